//! RabbitMQ's authentication backends: their order, and the keys of LDAP, HTTP and OAuth 2.

use std::collections::BTreeMap;

use toml::Table;

use super::super::entry::{Entries, Entry};
use super::super::translation::address;
use super::Translation;
use crate::config::ConfigError;

/// Keys whose value is that of a setting.
#[rustfmt::skip]
const TEXTS: &[(&str, &str)] = &[
    ("auth_http.http_method", "auth_http.http_method"),
    ("auth_http.user_path", "auth_http.user_path"),
    ("auth_http.vhost_path", "auth_http.vhost_path"),
    ("auth_http.resource_path", "auth_http.resource_path"),
    ("auth_http.topic_path", "auth_http.topic_path"),
    ("auth_http.ssl_options.password", "auth_http.key_password"),
    ("auth_ldap.user_dn_pattern", "ldap.user_dn_pattern"),
    ("auth_ldap.user_bind_pattern", "ldap.user_bind_pattern"),
    ("auth_ldap.dn_lookup_bind", "ldap.dn_lookup_bind"),
    ("auth_ldap.dn_lookup_bind.user_dn", "ldap.bind_dn"),
    ("auth_ldap.dn_lookup_bind.password", "ldap.bind_password"),
    ("auth_ldap.ssl_options.password", "ldap.key_password"),
    ("auth_oauth2.resource_server_id", "oauth2.resource_server_id"),
    ("auth_oauth2.scope_prefix", "oauth2.scope_prefix"),
    ("auth_oauth2.default_key", "oauth2.default_key"),
    ("auth_oauth2.issuer", "oauth2.issuer"),
    ("auth_oauth2.jwks_url", "oauth2.jwks_uri"),
    ("auth_oauth2.jwks_uri", "oauth2.jwks_uri"),
    ("auth_oauth2.token_endpoint", "oauth2.token_endpoint"),
    ("auth_oauth2.authorization_endpoint", "oauth2.authorization_endpoint"),
];

/// Keys whose value is a path.
#[rustfmt::skip]
const PATHS: &[(&str, &str)] = &[
    ("auth_http.ssl_options.cacertfile", "auth_http.ca"),
    ("auth_http.ssl_options.certfile", "auth_http.certificate"),
    ("auth_http.ssl_options.keyfile", "auth_http.key"),
    ("auth_ldap.ssl_options.cacertfile", "ldap.ca"),
    ("auth_ldap.ssl_options.certfile", "ldap.certificate"),
    ("auth_ldap.ssl_options.keyfile", "ldap.key"),
    ("auth_oauth2.https.cacertfile", "oauth2.ca"),
];

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let order = order(entries, out)?;
    for (backend, prefix) in [
        ("http", "auth_http"),
        ("ldap", "auth_ldap"),
        ("oauth2", "auth_oauth2"),
    ] {
        if !order.iter().any(|names| names.contains(backend)) {
            for (_, entry) in entries.take_under(prefix) {
                out.ignore(&entry, &format!("auth_backends does not list {backend}"));
            }
            continue;
        }
        match backend {
            "http" => out.set_in("auth_http", "http_method", "get"),
            "ldap" => ldap(entries, out)?,
            _ => oauth2(entries, out)?,
        }
    }
    for (key, setting) in TEXTS {
        if let Some(entry) = entries.take(key).filter(|entry| entry.value != "none") {
            out.set(setting, entry.value.as_str(), &entry)?;
        }
    }
    for (key, setting) in PATHS {
        if let Some(entry) = entries.take(key) {
            out.set(setting, entry.path(), &entry)?;
        }
    }
    for key in ["auth_ldap.timeout", "auth_http.request_timeout"] {
        if let Some(entry) = entries.take(key) {
            let limit = entry.limit()?;
            let seconds = if limit == u64::MAX {
                limit
            } else {
                limit.div_ceil(1000)
            };
            out.set_number("auth_timeout_seconds", seconds, &entry)?;
        }
    }
    Ok(())
}

/// Translates `auth_backends.N`, `auth_backends.N.authn` and `auth_backends.N.authz`.
fn order(entries: &mut Entries, out: &mut Translation) -> Result<Vec<String>, ConfigError> {
    let listed = entries.take_under("auth_backends");
    let has_cache = listed
        .iter()
        .any(|(_, entry)| entry.value.ends_with("cache"));
    let cached = ["", ".authn", ".authz"].map(|role| {
        let key = has_cache.then(|| format!("auth_cache.cached_backend{role}"))?;
        entries.take(&key)
    });
    let mut positions = BTreeMap::<u64, [Option<&str>; 2]>::new();
    for (name, entry) in &listed {
        let (position, role) = name.split_once('.').unwrap_or((name, ""));
        let position = position.parse().ok();
        let position = position.filter(|_| matches!(role, "" | "authn" | "authz"));
        let position = position.ok_or_else(|| entry.error("write auth_backends.NUMBER"))?;
        let [authn, authz] = positions.entry(position).or_default();
        let [both, cached_authn, cached_authz] = &cached;
        for (slot, other, cached) in [
            (authn, "authz", cached_authn),
            (authz, "authn", cached_authz),
        ] {
            if role != other {
                *slot = Some(backend(entry, cached.as_ref().or(both.as_ref()))?);
            }
        }
    }
    let order: Vec<String> = (positions.into_values())
        .filter_map(
            |[authn, authz]| match (authn.or(authz)?, authz.or(authn)?) {
                (authn, authz) if authn == authz => Some(authn.to_owned()),
                (authn, authz) => Some(format!("{authn}+{authz}")),
            },
        )
        .collect();
    if let Some((_, first)) = listed.first() {
        out.set("auth_backends", order.clone(), first)?;
    }
    Ok(order)
}

/// The cache stands for the backend behind it.
fn backend(entry: &Entry, cached: Option<&Entry>) -> Result<&'static str, ConfigError> {
    let name = entry.value.as_str();
    match name.strip_prefix("rabbit_auth_backend_").unwrap_or(name) {
        "internal" => Ok("internal"),
        "ldap" => Ok("ldap"),
        "http" => Ok("http"),
        "oauth" | "oauth2" => Ok("oauth2"),
        "cache" => cached.map_or(Ok("internal"), |cached| backend(cached, None)),
        _ => Err(entry.refusal("its backends are internal, ldap, http and oauth2")),
    }
}

fn values(entries: &mut Entries, prefix: &str) -> Vec<String> {
    let listed = entries.take_under(prefix).into_iter();
    listed.map(|(_, entry)| entry.value).collect()
}

fn ldap(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let is_tls = entries.take_boolean("auth_ldap.use_ssl")? == Some(true);
    let scheme = if is_tls { "ldaps" } else { "ldap" };
    let port = entries.take("auth_ldap.port");
    let port = port.map_or(Ok(389), |entry| entry.port(&entry.value))?;
    let url = |host: &String| format!("{scheme}://{}", address(host, port));
    let servers = values(entries, "auth_ldap.servers");
    out.set_in(
        "ldap",
        "servers",
        servers.iter().map(url).collect::<Vec<_>>(),
    );
    if let Some(is_on) = entries.take_boolean("auth_ldap.use_starttls")? {
        out.set_in("ldap", "use_starttls", is_on);
    }
    // RabbitMQ's defaults: the login name is the DN, and without queries all resources are allowed.
    out.set_in("ldap", "user_dn_pattern", "${username}");
    out.set_in("ldap", "dn_lookup_bind", "as_user");
    let everything = vec!["configure:*/*", "write:*/*", "read:*/*"];
    out.set_in("ldap", "scopes", everything);
    let attribute = entries.take("auth_ldap.dn_lookup_attribute");
    if let Some(attribute) = attribute.filter(|entry| entry.value != "none") {
        let base = entries.take("auth_ldap.dn_lookup_base");
        let base = base.ok_or_else(|| attribute.error("set auth_ldap.dn_lookup_base too"))?;
        out.set_in("ldap", "dn_lookup_attribute", attribute.value);
        out.set_in("ldap", "dn_lookup_base", base.value);
    }
    Ok(())
}

fn oauth2(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    out.set_in("oauth2", "verify_iss", false);
    if let Some(is_on) = entries.take_boolean("auth_oauth2.verify_aud")? {
        out.set_in("oauth2", "verify_aud", is_on);
    }
    let claims = values(entries, "auth_oauth2.preferred_username_claims");
    out.set_in("oauth2", "preferred_username_claims", claims);
    let mut algorithms = entries.take_under("auth_oauth2.algorithms");
    // Alone, it stays and stops the start: an empty list would accept every algorithm.
    if algorithms.iter().any(|(_, entry)| entry.value != "ES512") {
        for (_, entry) in algorithms.extract_if(.., |(_, entry)| entry.value == "ES512") {
            out.ignore(&entry, "Menzil does not have ES512");
        }
    }
    let algorithms = algorithms.into_iter().map(|(_, entry)| entry.value);
    out.set_in("oauth2", "algorithms", algorithms.collect::<Vec<_>>());
    if let Some(entry) = entries.take("auth_oauth2.additional_scopes_key") {
        out.set_in("oauth2", "additional_scopes_keys", words(&entry));
    }
    let keys = entries.take_under("auth_oauth2.signing_keys").into_iter();
    let keys: Table = keys.map(|(id, entry)| (id, entry.path().into())).collect();
    out.set_in("oauth2", "signing_keys", keys);
    out.set_in("oauth2", "scope_aliases", scope_aliases(entries));
    if entries.take_boolean("management.oauth_enabled")? == Some(true) {
        for (key, setting) in [
            ("management.oauth_client_id", "client_id"),
            ("management.oauth_client_secret", "client_secret"),
            ("management.oauth_scopes", "login_scopes"),
            ("management.oauth_provider_url", "issuer"),
        ] {
            if let Some(entry) = entries.take(key) {
                out.set_in("oauth2", setting, entry.value);
            }
        }
    }
    Ok(())
}

/// Reads `scope_aliases.ALIAS = SCOPES`, and `scope_aliases.N.alias` with `scope_aliases.N.scope`.
fn scope_aliases(entries: &mut Entries) -> Table {
    let listed: BTreeMap<_, _> = (entries.take_under("auth_oauth2.scope_aliases"))
        .into_iter()
        .collect();
    let alias_of = |name: &String| match name.strip_suffix(".scope") {
        Some(index) => Some(listed.get(&format!("{index}.alias"))?.value.clone()),
        None => Some(name.clone()).filter(|name| name.strip_suffix(".alias").is_none()),
    };
    (listed.iter())
        .filter_map(|(name, entry)| Some((alias_of(name)?, words(entry).into())))
        .collect()
}

fn words(entry: &Entry) -> Vec<&str> {
    entry.value.split_whitespace().collect()
}
