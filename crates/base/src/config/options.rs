//! Settings that hold URL paths, lists of `NAME=VALUE` or lists of known words.

pub(crate) mod logging;

use hyper::header::{HeaderName, HeaderValue};
use menzil_model::Name;

use super::Settings;
use super::constraints::SettingError;

/// The values of `disabled_features`.
const FEATURES: &[&str] = &[
    "basic_auth",
    "classic_queues",
    "global_qos",
    "local_random_exchanges",
    "operator_policy_changes",
    "public_api_docs",
    "queue_master_locator",
    "queue_type_check",
    "quorum_queues",
    "stream_queues",
    "transient_queues",
];

/// The values of `message_stamps`.
const STAMPS: &[&str] = &[
    "timestamp",
    "timestamp_overwrite",
    "node",
    "node_overwrite",
    "mqtt_client_id",
    "sent_time",
];

/// The protocols of `protocol_connections_max`.
const LIMITED_PROTOCOLS: &[&str] = &["mqtt", "mqtt_ws", "resp", "stomp", "stomp_ws", "stream"];

/// The names and values of a list of `NAME=VALUE`.
pub fn name_value_pairs(list: &[String]) -> impl Iterator<Item = (&str, &str)> {
    list.iter()
        .filter_map(|item| item.split_once('='))
        .map(|(name, value)| (name.trim(), value.trim()))
}

/// Normalises a URL path to one leading slash and no trailing slash. The root path becomes an empty
/// string.
pub fn normalize_url_path(text: &str) -> String {
    match text.trim_matches('/') {
        "" => String::new(),
        inner => format!("/{inner}"),
    }
}

impl Settings {
    /// Whether `disabled_features` lists the feature.
    #[doc(hidden)]
    pub fn is_feature_disabled(&self, feature: &str) -> bool {
        self.disabled_features.iter().any(|item| item == feature)
    }

    /// Checks the syntax of the settings that hold words, paths or `NAME=VALUE` items.
    pub(super) fn check_options(&self) -> Result<(), SettingError> {
        for (key, list, known) in [
            ("disabled_features", &self.disabled_features, FEATURES),
            ("message_stamps", &self.message_stamps, STAMPS),
        ] {
            if let Some(word) = list.iter().find(|word| !known.contains(&word.as_str())) {
                let known = known.join(", ");
                return Err(SettingError::new(
                    key,
                    format!("{key} has {word:?}: valid values are {known}"),
                ));
            }
        }

        self.check_url_paths()?;

        if self.cluster_name.len() > Name::BYTES_MAX {
            let message = "cluster_name must be at most 255 bytes long";
            return Err(SettingError::new("cluster_name", message));
        }
        if self.log_virtual_host.len() > Name::BYTES_MAX {
            let message = "log_virtual_host must be at most 255 bytes long";
            return Err(SettingError::new("log_virtual_host", message));
        }
        self.check_logging()?;
        self.check_pair_lists()
    }

    fn check_url_paths(&self) -> Result<(), SettingError> {
        for (key, path) in [
            ("http_path_prefix", &self.http_path_prefix),
            ("metrics_path", &self.metrics_path),
        ] {
            if !path
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte))
            {
                let message = format!("{key} is {path:?}: it must be a path such as /rabbitmq");
                return Err(SettingError::new(key, message));
            }
        }
        if normalize_url_path(&self.http_path_prefix) == "/api" {
            let message = "http_path_prefix is /api, which would hide the API: choose another path";
            return Err(SettingError::new("http_path_prefix", message));
        }
        Ok(())
    }

    fn check_pair_lists(&self) -> Result<(), SettingError> {
        // Tags can have any name and value, so only their form is checked.
        check_pairs("node_tags", &self.node_tags, "NAME=VALUE", |_, _| true)?;
        check_pairs("cluster_tags", &self.cluster_tags, "NAME=VALUE", |_, _| {
            true
        })?;
        check_pairs(
            "parameters_max",
            &self.parameters_max,
            "COMPONENT=NUMBER, such as shovel=10",
            |_, number| number.parse::<usize>().is_ok(),
        )?;
        check_pairs(
            "protocol_connections_max",
            &self.protocol_connections_max,
            "PROTOCOL=NUMBER, with mqtt, mqtt_ws, resp, stomp, stomp_ws or stream",
            |name, number| LIMITED_PROTOCOLS.contains(&name) && number.parse::<usize>().is_ok(),
        )?;
        check_pairs(
            "http_headers",
            &self.http_headers,
            "NAME=VALUE, with a header name and a value without control characters",
            |name, value| {
                HeaderName::try_from(name).is_ok() && HeaderValue::try_from(value).is_ok()
            },
        )
    }
}

/// Checks that each item is a `NAME=VALUE` that passes `is_valid`. The error gives the item's
/// number and not its text, which may be secret.
fn check_pairs(
    key: &'static str,
    list: &[String],
    form: &str,
    is_valid: fn(&str, &str) -> bool,
) -> Result<(), SettingError> {
    for (number, item) in (1_usize..).zip(list) {
        let pair = name_value_pairs(std::slice::from_ref(item)).next();
        if !pair.is_some_and(|(name, value)| !name.is_empty() && is_valid(name, value)) {
            return Err(SettingError::new(
                key,
                format!("item {number} of {key} must be {form}"),
            ));
        }
    }
    Ok(())
}
