//! `connection` sections, which become entries of `mqtt_bridges` with the same keys.

use toml::{Table, Value};

use crate::config::ConfigError;
use crate::config::foreign::entry::Entry;
use crate::config::foreign::translation::Translation;

/// Adds a key to the bridge whose section it is in.
pub(super) fn add(
    bridge: &mut Table,
    entry: &Entry,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let (key, text) = (entry.key.as_str(), entry.value.as_str());
    let number = |word: Option<&str>| {
        let number = word.and_then(|word| word.parse::<i64>().ok());
        number
            .map(Value::from)
            .ok_or_else(|| entry.error("write a number of seconds"))
    };
    let (key, value) = match key {
        "topic" => {
            let topics = bridge.entry(key).or_insert(Value::Array(Vec::new()));
            topics
                .as_array_mut()
                .into_iter()
                .for_each(|all| all.push(text.into()));
            return Ok(());
        }
        "address" | "addresses" => (
            "address",
            text.split_whitespace().collect::<Vec<_>>().into(),
        ),
        "clientid" => ("remote_clientid", text.into()),
        "username" => ("remote_username", text.into()),
        "password" => ("remote_password", text.into()),
        "remote_clientid"
        | "remote_username"
        | "remote_password"
        | "local_clientid"
        | "notification_topic"
        | "bridge_protocol_version"
        | "bridge_cafile"
        | "bridge_certfile"
        | "bridge_keyfile" => (key, text.into()),
        "cleansession"
        | "local_cleansession"
        | "try_private"
        | "notifications"
        | "notifications_local_only"
        | "bridge_outgoing_retain"
        | "bridge_tls_use_os_certs" => (key, entry.boolean()?.into()),
        "keepalive_interval" => (key, number(Some(text))?),
        // With two numbers, the second is the longest pause.
        "restart_timeout" => (key, number(text.split_whitespace().take(2).last())?),
        "start_type" if text == "automatic" => return Ok(()),
        // Without them the bridge would connect in plain text, or carry more than it may.
        "bridge_capath" | "bridge_psk" | "bridge_identity" => {
            return Err(entry.error(
                "Menzil does not support it: use bridge_cafile or bridge_tls_use_os_certs",
            ));
        }
        "local_username" | "local_password" => {
            out.ignore(entry, "only its topic lines restrict a bridge");
            return Ok(());
        }
        _ => {
            out.ignore(entry, "Menzil's bridges do not have this option");
            return Ok(());
        }
    };
    bridge.insert(key.to_owned(), value);
    Ok(())
}
