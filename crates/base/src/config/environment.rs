//! Sorts the `MENZIL_*` variables into settings and others.

use super::rules::rule_for_setting;

const PREFIX: &str = "MENZIL_";
const TEST_PREFIX: &str = "MENZIL_TEST_";

/// Variables with the prefix that are not settings.
const NOT_SETTINGS: [&str; 9] = [
    "MENZIL_COMMIT",
    "MENZIL_FROM_URL",
    "MENZIL_CONTROL",
    "MENZIL_CONFIG",
    "MENZIL_COPIED_FILES",
    "MENZIL_DEFAULTS",
    "MENZIL_READY_LINE",
    "MENZIL_URL",
    "MENZIL_AMQP_URL",
];

/// The variables of the process.
#[derive(Clone, Copy)]
pub(super) struct Environment<'a>(pub(super) &'a [(String, String)]);

impl<'a> Environment<'a> {
    /// Returns the value of a variable. An empty variable counts as unset.
    pub(super) fn get(self, name: &str) -> Option<&'a str> {
        // If a name occurs twice, the last value applies.
        let (_, value) = self.0.iter().rfind(|(key, _)| key == name)?;
        Some(value.as_str()).filter(|value| !value.is_empty())
    }

    /// The variables that are meant as settings, whether or not those settings exist.
    pub(super) fn settings(self) -> impl Iterator<Item = Variable<'a>> {
        self.0.iter().filter_map(|(name, value)| {
            let key = name.strip_prefix(PREFIX)?.to_ascii_lowercase();
            let is_other = NOT_SETTINGS.contains(&name.as_str())
                || name.starts_with(TEST_PREFIX)
                || (rule_for_setting(&key).is_none() && is_service_link(name, value));
            if is_other {
                return None;
            }
            Some(Variable { name, key, value })
        })
    }
}

/// A variable that is meant as a setting.
pub(super) struct Variable<'a> {
    pub(super) name: &'a str,
    /// The name of the setting: the variable's name in lower case, without the prefix.
    pub(super) key: String,
    pub(super) value: &'a str,
}

/// Whether this is a variable that Kubernetes or Docker sets for a service named `menzil` or
/// `menzil-…`, such as `MENZIL_PORT_5672_TCP`. `MENZIL_AMQP_PORT=5673` does not count, because it
/// is probably a mistaken setting that should be reported.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_numbered_port = name.split("_PORT_").skip(1).any(|rest| {
        let protocol = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let known = ["_TCP", "_UDP", "_SCTP"];
        protocol != rest && known.iter().any(|suffix| protocol.starts_with(suffix))
    });
    let is_service_address = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    let is_port_url = name.ends_with("_PORT") && (value.contains("://") || name == "MENZIL_PORT");
    is_service_address || is_port_url || is_numbered_port
}
