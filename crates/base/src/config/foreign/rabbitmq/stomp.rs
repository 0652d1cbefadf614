//! Translates the keys of RabbitMQ's STOMP and Web STOMP plugins that do not map directly to one
//! setting.

use super::super::entry::Entries;
use super::Translation;
use crate::config::ConfigError;

/// Translates the plugins' keys. This must run before other translations remove keys from
/// `entries`, because the presence of any key of a plugin opens that plugin's listener.
pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for plugin in ["stomp", "web_stomp"] {
        if entries.has_prefix(plugin) {
            super::listeners::enable_plugin_listeners(plugin, out);
        }
    }
    if entries.get("web_stomp.tcp.port").is_none()
        && let Some(entry) = entries.take("web_stomp.port")
    {
        entries.insert(entry.with_key("web_stomp.tcp.port"));
    }
    super::listeners::translate_origins(
        "web_stomp.allow_origins",
        "stomp_ws_origins",
        entries,
        out,
    )?;
    translate_default_user(entries, out)
}

/// Translates the user that STOMP clients act as if they send no login. As in earlier releases,
/// only local clients get this user by default.
fn translate_default_user(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let password = entries.take("stomp.default_pass");
    let user = entries.take("stomp.default_user");
    match (user, password) {
        (None, None) => Ok(()),
        (Some(user), Some(password)) if user.value == "guest" => {
            out.set("stomp_default_pass", password.value.as_str(), &password)
        }
        (Some(user), Some(password)) => {
            out.set("stomp_default_pass", password.value.as_str(), &password)?;
            let what =
                "applies only to loopback; for all clients, set MENZIL_STOMP_ANONYMOUS=always";
            out.add_notice(&user, what.to_owned());
            out.set("stomp_default_user", user.value.as_str(), &user)
        }
        (Some(user), None) if user.value.is_empty() => out.set("stomp_anonymous", "never", &user),
        (Some(entry), None) | (None, Some(entry)) => {
            let reason = "clients need a login unless both stomp.default_user and stomp.default_pass are set";
            out.report_ignored(&entry, reason);
            out.set("stomp_anonymous", "never", &entry)
        }
    }
}
