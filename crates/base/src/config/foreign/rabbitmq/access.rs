//! Translates RabbitMQ's keys for the default user, definitions, loopback users, SASL mechanisms,
//! anonymous logins and passwords.
//!
//! Each function removes the keys that it understands from `entries`, and writes Menzil's settings
//! to `out`. Settings in `out.fallback` apply only if the settings file does not set them.

use super::super::entry::{Entries, Entry};
use super::Translation;
use super::backends::translate_verification;
use crate::config::ConfigError;

const GUEST: &str = "guest";

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    // The order matters: loopback users and definitions depend on the default user's entries, and
    // anonymous logins depend on the settings that the earlier steps produce.
    translate_loopback_users(entries, out)?;
    translate_definitions(entries, out)?;
    translate_default_user(entries, out)?;
    translate_mechanisms(entries, out)?;
    translate_anonymous_user(entries, out)?;
    translate_credential_validator(entries, out)?;
    translate_client_id_field(entries, out)?;
    if let Some(entry) = entries.take("password_hashing_module") {
        match entry.value.strip_prefix("rabbit_password_hashing_") {
            Some(name @ ("sha256" | "sha512")) => out.set("password_hashing", name, &entry)?,
            _ => out.report_ignored(&entry, "new passwords are hashed with argon2id"),
        }
    }
    Ok(())
}

fn translate_client_id_field(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let Some(entry) = entries.take("mqtt.ssl_cert_client_id_from") else {
        return Ok(());
    };
    let field = match entry.first_word() {
        "distinguished_name" => entry.first_word().to_owned(),
        "subject_alternative_name" => {
            let kind = entries.take("mqtt.ssl_cert_login_san_type");
            let index = entries
                .take("mqtt.ssl_cert_login_san_index")
                .map_or(Ok(0), |index| index.parse_number())?;
            format!("{}:{index}", kind.as_ref().map_or("dns", Entry::first_word))
        }
        _ => {
            return Err(entry.invalid_value_error("distinguished_name or subject_alternative_name"));
        }
    };
    out.set("tls_client_id_from", field, &entry)
}

fn translate_credential_validator(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let Some(backend) = entries.take("credential_validator.validation_backend") else {
        return Ok(());
    };
    let mut take_required = |key: &str| {
        let key = format!("credential_validator.{key}");
        entries
            .take(&key)
            .ok_or_else(|| backend.error(format_args!("set {key} too")))
    };
    match backend.value.strip_prefix("rabbit_credential_validator_") {
        Some("accept_everything") => Ok(()),
        Some("min_password_length") => {
            let entry = take_required("min_length")?;
            out.set_number("password_bytes_min", entry.parse_number()?, &entry)
        }
        Some("password_regexp") => {
            let entry = take_required("regexp")?;
            out.set("password_pattern", entry.value.as_str(), &entry)
        }
        _ => {
            out.report_ignored(
                &backend,
                "it is an Erlang module; set MENZIL_PASSWORD_PATTERN",
            );
            Ok(())
        }
    }
}

/// Takes the entries `PREFIX.NAME`. Returns the names whose value is true, and the last entry as
/// the source for errors. Returns `None` if there is no such entry.
fn take_enabled_names(
    prefix: &str,
    entries: &mut Entries,
) -> Result<Option<(Vec<String>, Entry)>, ConfigError> {
    let mut names = Vec::new();
    let mut last = None;
    for (name, entry) in entries.take_with_prefix(prefix) {
        if entry.parse_boolean()? {
            names.push(name);
        }
        last = Some(entry);
    }
    Ok(last.map(|entry| (names, entry)))
}

fn translate_loopback_users(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let listed = take_enabled_names("loopback_users", entries)?;
    if let Some(entry) = entries.take("loopback_users") {
        if entry.value != "none" {
            return Err(entry.invalid_value_error("none, or loopback_users.NAME = true"));
        }
        return out.set("loopback_users", Vec::<String>::new(), &entry);
    }
    if let Some((names, entry)) = listed {
        return out.set("loopback_users", names, &entry);
    }

    // RabbitMQ's container image lets `guest` log in from any address. Menzil does so only if the
    // default user is `guest` and a variable explicitly sets its name or password to `guest`.
    let user = entries.get("default_user");
    let password = entries.get("default_pass");
    let is_guest_variable =
        |entry: &Entry| entry.value == GUEST && entry.place.starts_with("RABBITMQ_");
    if user.is_none_or(|entry| entry.value == GUEST)
        && user.into_iter().chain(password).any(is_guest_variable)
    {
        let nobody = Vec::<String>::new();
        out.fallback.insert("loopback_users".into(), nobody.into());
    }
    Ok(())
}

/// The entry with the URL, if `definitions.import_backend` selects a download.
fn take_definitions_url(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Option<Entry>, ConfigError> {
    let Some(backend) = entries.take("definitions.import_backend") else {
        return Ok(None);
    };
    // The value may be a full Erlang module name, whose last word identifies the backend.
    match backend.first_word().rsplit('_').next() {
        Some("local" | "filesystem") => return Ok(None),
        Some("http" | "https") => {}
        _ => return Err(backend.invalid_value_error("local_filesystem or https")),
    }
    let url = entries
        .take("definitions.https.url")
        .ok_or_else(|| backend.error("set definitions.https.url too"))?;
    if !url.value.starts_with("https://") && !url.value.starts_with("http://") {
        return Err(url.error("write a URL such as https://HOST/PATH"));
    }

    translate_definitions_tls(entries, out)?;
    Ok(Some(url))
}

fn translate_definitions_tls(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for (key, setting) in [
        ("cacertfile", "ca"),
        ("certfile", "certificate"),
        ("keyfile", "key"),
    ] {
        if let Some(entry) = entries.take(&format!("definitions.tls.{key}")) {
            out.set_in_table("definitions_tls", setting, entry.path());
        }
    }
    if let Some(entry) = entries.take("definitions.tls.password") {
        out.set_in_table("definitions_tls", "key_password", entry.value);
    }
    translate_verification("definitions.tls.verify", "definitions_tls", entries, out);
    for (name, entry) in entries.take_with_prefix("definitions.tls") {
        if name == "crl_check" && !entry.is_false() {
            return Err(entry.unsupported_restriction_error(
                "it checks no revocation lists for downloads; remove the key",
            ));
        }
        out.report_ignored(
            &entry,
            "downloads use TLS 1.2 or 1.3, without further options",
        );
    }
    Ok(())
}

/// Translates the source of the definitions, which several keys can name. As in RabbitMQ, each of
/// these keys except `management.load_definitions` prevents the creation of the default user.
fn translate_definitions(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let url = take_definitions_url(entries, out)?;
    let legacy = entries.take("management.load_definitions");
    let path = url.or_else(|| entries.take("definitions.local.path"));
    let top_level = entries.take("load_definitions");
    let replaces_default_user = path.is_some() || top_level.is_some();
    let mut files = [top_level, path, legacy].into_iter().flatten();
    let Some(file) = files.next() else {
        return Ok(());
    };
    if let Some(other) = files.find(|other| other.value != file.value) {
        let advice = format!("{} names other definitions: keep one of the two", file.key);
        return Err(other.error(advice));
    }
    out.set("definitions", file.path(), &file)?;

    if replaces_default_user {
        // An empty name means that no default user is created.
        out.set_derived("default_user", "");
        let keys = ["default_user", "default_pass", "default_vhost"];
        for entry in keys.into_iter().filter_map(|key| entries.take(key)) {
            let reason = format!("as in RabbitMQ, {} replaces the default user", file.key);
            out.report_ignored(&entry, &reason);
        }
    }
    Ok(())
}

fn translate_default_user(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for key in ["default_user", "default_pass", "default_vhost"] {
        if let Some(entry) = entries.take(key) {
            out.set(key, entry.value.as_str(), &entry)?;
        }
    }
    if let Some((tags, entry)) = take_enabled_names("default_user_tags", entries)? {
        out.set("default_user_tags", tags, &entry)?;
    }

    let permissions = ["configure", "write", "read"]
        .map(|right| entries.take(&format!("default_permissions.{right}")));
    if let Some(entry) = permissions.iter().flatten().next() {
        let pattern =
            |entry: &Option<Entry>| entry.as_ref().map_or(".*", |entry| &entry.value).to_owned();
        let patterns: Vec<_> = permissions.iter().map(pattern).collect();
        out.set("default_permissions", patterns, entry)?;
    }
    Ok(())
}

/// Translates `auth_mechanisms.N` into the list of SASL mechanisms for AMQP.
fn translate_mechanisms(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let listed = entries.take_with_prefix("auth_mechanisms");
    let mut names = Vec::new();
    for (_, entry) in &listed {
        match entry.value.as_str() {
            name @ ("PLAIN" | "AMQPLAIN" | "ANONYMOUS" | "EXTERNAL") => names.push(name),
            _ => out.report_ignored(entry, "Menzil has PLAIN, AMQPLAIN, ANONYMOUS and EXTERNAL"),
        }
    }
    match listed.first() {
        Some((_, first)) => out.set("amqp_mechanisms", names, first),
        None => Ok(()),
    }
}

/// Translates the user of anonymous AMQP and MQTT logins.
fn translate_anonymous_user(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let all_protocols_user = entries.take("anonymous_login_user");
    let is_anonymous_disabled = all_protocols_user
        .as_ref()
        .is_some_and(|entry| entry.value == "none");
    if is_anonymous_disabled {
        let mechanisms = out.table.entry("amqp_mechanisms");
        let mechanisms = mechanisms.or_insert(vec!["AMQPLAIN", "PLAIN"].into());
        if let Some(names) = mechanisms.as_array_mut() {
            names.retain(|name| name.as_str() != Some("ANONYMOUS"));
        }
        out.set_derived("mqtt_anonymous", "never");
    } else if let Some(entry) = all_protocols_user
        .as_ref()
        .filter(|entry| entry.value != GUEST)
    {
        out.set("amqp_anonymous_user", entry.value.as_str(), entry)?;
    }

    let mqtt_user = entries.take("mqtt.default_user").or(all_protocols_user);
    let user = mqtt_user.as_ref().map_or(GUEST, |entry| &entry.value);
    if let Some(entry) = &mqtt_user
        && !is_anonymous_disabled
    {
        out.set("mqtt_anonymous_user", user, entry)?;
    }
    if let Some(entry) = entries.take("mqtt.allow_anonymous") {
        if entry.parse_boolean()? && !is_anonymous_disabled {
            allow_anonymous_mqtt(user, &entry, entries, out)?;
        } else {
            out.set("mqtt_anonymous", "never", &entry)?;
        }
    }
    // The passwords have been read before, together with the variables that override them.
    entries.take("anonymous_login_pass");
    entries.take("mqtt.default_pass");
    Ok(())
}

/// Returns the password with which RabbitMQ logs in anonymous MQTT clients.
pub(super) fn anonymous_password(entries: &Entries) -> &str {
    entries
        .get("mqtt.default_pass")
        .or_else(|| entries.get("anonymous_login_pass"))
        .map_or(GUEST, |entry| &entry.value)
}

/// Translates `entry`, which is `mqtt.allow_anonymous = true`.
///
/// Remote clients are allowed only if the file is known to create `user` with the password that
/// RabbitMQ would use for anonymous logins, and only for as long as the user has that password.
fn allow_anonymous_mqtt(
    user: &str,
    entry: &Entry,
    entries: &Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let setting_text = |key| out.table.get(key).and_then(|value| value.as_str());
    let password = anonymous_password(entries);
    let is_created = setting_text("default_user").unwrap_or(GUEST) == user
        && setting_text("default_pass").unwrap_or(GUEST) == password;
    let loopback = out
        .table
        .get("loopback_users")
        .or_else(|| out.fallback.get("loopback_users"));
    // If `loopback_users` is not set, only `guest` is restricted to loopback addresses.
    let is_loopback_only = loopback
        .and_then(|names| names.as_array())
        .map_or(user == GUEST, |names| names.contains(&user.into()));

    if is_created && !is_loopback_only {
        out.set_derived("mqtt_anonymous_password", password);
        return out.set("mqtt_anonymous", "always", entry);
    }
    if !is_loopback_only {
        let what = format!(
            "applies only to loopback: make sure that the user {user:?} exists, then set \
             MENZIL_MQTT_ANONYMOUS=always"
        );
        out.add_notice(entry, what);
    }
    Ok(())
}
