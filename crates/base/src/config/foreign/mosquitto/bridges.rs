//! Translates the `connection` sections of `mosquitto.conf`. Each describes a bridge to another
//! broker, and becomes an entry of `mqtt_bridges` with the same keys.

use toml::{Table, Value};

use crate::config::ConfigError;
use crate::config::foreign::entry::Entry;
use crate::config::foreign::translation::Translation;

const KEEPALIVE_SECONDS_MIN: i64 = 5;
const STAYS_CONNECTED: &str = "the bridge stays connected, and sends each message at once";

/// Keys that have no effect, and the reason.
#[rustfmt::skip]
const IGNORED: &[(&[&str], &str)] = &[
    (&["idle_timeout", "threshold"], STAYS_CONNECTED),
    (&["local_username", "local_password"], "only its topic lines restrict a bridge"),
    (&["bridge_ciphers", "bridge_ciphers_tls1.3"],
     "a bridge offers only AES-GCM and ChaCha20-Poly1305, with forward secrecy"),
    (&["bridge_max_topic_alias"], "a bridge sends and receives whole topic names"),
    (&["bridge_reload_type"], "a change to a bridge takes effect at the next start"),
    (&["bridge_tcp_keepalive", "bridge_tcp_user_timeout"],
     "keepalive_interval detects a broken connection"),
];

/// Adds a key to the bridge whose section it is in.
pub(super) fn add_entry(
    bridge: &mut Table,
    entry: &Entry,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let key = entry.key.as_str();
    let text = entry.value.as_str();
    let words = || {
        text.split_whitespace()
            .take_while(|word| !word.starts_with('#'))
    };
    // Like mosquitto, use the minimum in place of a smaller number.
    let parse_at_least = |word: &str, min: i64| match word.parse::<i64>() {
        Ok(number) => Ok(number.max(min)),
        Err(_) => Err(entry.invalid_value_error("a whole number")),
    };

    let (key, value): (&str, Value) = match key {
        "topic" => {
            let topics = bridge.entry(key).or_insert(Value::Array(Vec::new()));
            if let Some(topics) = topics.as_array_mut() {
                topics.push(text.into());
            }
            return Ok(());
        }
        "address" | "addresses" => ("address", words().collect::<Vec<_>>().into()),
        "clientid" => ("remote_clientid", text.into()),
        "username" => ("remote_username", text.into()),
        "password" => ("remote_password", text.into()),
        "remote_clientid" | "remote_username" | "remote_password" | "local_clientid"
        | "notification_topic" | "bridge_alpn" => (key, text.into()),
        "bridge_cafile" | "bridge_capath" | "bridge_certfile" | "bridge_keyfile" => {
            (key, entry.path().into())
        }
        "start_type" if entry.first_word() == "lazy" => {
            out.report_ignored(entry, STAYS_CONNECTED);
            return Ok(());
        }
        "start_type" if entry.first_word() == "manual" => {
            out.report_ignored(entry, "the bridge starts with the server");
            return Ok(());
        }
        "start_type" | "bridge_protocol_version" | "bridge_tls_version" | "bridge_bind_address" => {
            (key, entry.first_word().into())
        }
        "cleansession"
        | "local_cleansession"
        | "try_private"
        | "round_robin"
        | "notifications"
        | "notifications_local_only"
        | "bridge_attempt_unsubscribe"
        | "bridge_fatal_sub_errors"
        | "bridge_insecure"
        | "bridge_outgoing_retain"
        | "bridge_tls_use_os_certs" => (key, entry.parse_boolean()?.into()),
        "keepalive_interval" => (
            key,
            parse_at_least(entry.first_word(), KEEPALIVE_SECONDS_MIN)?.into(),
        ),
        "bridge_max_packet_size" | "bridge_receive_maximum" | "bridge_session_expiry_interval" => {
            (key, parse_at_least(entry.first_word(), 0)?.into())
        }
        // One number is a constant pause before reconnecting. Two numbers are the shortest and the
        // longest pause.
        "restart_timeout" => {
            let longest = words().take(2).last().unwrap_or_default();
            (
                key,
                vec![
                    parse_at_least(entry.first_word(), 1)?,
                    parse_at_least(longest, 1)?,
                ]
                .into(),
            )
        }
        _ => return report_untranslated(entry, out),
    };
    bridge.insert(key.to_owned(), value);
    Ok(())
}

/// Handles a key that has no setting. One that may be meant for TLS is an error, because a
/// misspelt `bridge_cafile` would send the password in plain text.
fn report_untranslated(entry: &Entry, out: &mut Translation) -> Result<(), ConfigError> {
    let key = entry.key.as_str();
    if let Some((_, reason)) = IGNORED.iter().find(|(keys, _)| keys.contains(&key)) {
        out.report_ignored(entry, reason);
        return Ok(());
    }
    match key {
        "bridge_psk" | "bridge_identity" => {
            return Err(entry.error(
                "Menzil has no pre-shared keys: use certificates, with bridge_cafile and \
                 bridge_certfile",
            ));
        }
        "bridge_require_ocsp" if entry.parse_boolean()? => {
            return Err(entry.unsupported_restriction_error(
                "it does not check OCSP responses; remove the key",
            ));
        }
        "bridge_require_ocsp" => {}
        _ if may_concern_tls(key) => return Err(super::keys::unknown_key_error(entry)),
        _ => out.report_ignored(entry, "mosquitto has no such key; correct or remove it"),
    }
    Ok(())
}

fn may_concern_tls(key: &str) -> bool {
    let parts = [
        "_ca", "cert", "crl", "file", "key", "path", "psk", "secure", "ssl", "tls",
    ];
    let key = key.to_ascii_lowercase();
    parts.iter().any(|part| key.contains(part))
}
