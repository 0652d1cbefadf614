//! The keys of the STOMP and Web STOMP plugins that are more than a setting under another name.

use super::super::entry::{Entries, Entry};
use super::Translation;
use crate::config::ConfigError;

/// Runs first, because any key of a plugin opens its listener.
pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for plugin in ["stomp", "web_stomp"] {
        if entries.has_under(plugin) {
            super::listeners::open_plugin(plugin, out);
        }
    }
    if entries.get("web_stomp.tcp.port").is_none()
        && let Some(entry) = entries.take("web_stomp.port")
    {
        let key = "web_stomp.tcp.port".to_owned();
        entries.insert(Entry { key, ..entry });
    }
    super::listeners::origins("web_stomp.allow_origins", "stomp_ws_origins", entries, out)?;
    default_user(entries, out)
}

/// Menzil checks no password but that of `guest`, so the default user is for local clients only.
fn default_user(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let password = entries.take("stomp.default_pass");
    let user = entries.take("stomp.default_user");
    match (user.filter(|user| user.value != "guest"), password) {
        (Some(user), Some(_)) => {
            let what = "applies only to loopback, and stomp.default_pass is not checked; for all \
                        clients, set MENZIL_STOMP_ANONYMOUS=always";
            out.report(&user, what.to_owned());
            out.set("stomp_default_user", user.value.as_str(), &user)
        }
        (Some(user), None) => {
            out.ignore(
                &user,
                "stomp.default_pass is not set, so clients need a login",
            );
            out.set("stomp_anonymous", "never", &user)
        }
        (None, Some(password)) if password.value != "guest" => {
            out.ignore(
                &password,
                "clients without a login need guest's default password",
            );
            Ok(())
        }
        (None, _) => Ok(()),
    }
}
