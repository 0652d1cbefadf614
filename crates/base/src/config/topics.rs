//! The `[[mqtt_topics]]` tables, which grant or deny access to MQTT topics.

use serde::{Deserialize, Serialize};

use super::rules::Rule;

/// An entry of `[[mqtt_topics]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicRule {
    /// A topic filter, which may contain the placeholders `{client_id}` and `{username}`.
    pub filter: String,
    /// The access to matching topics.
    pub access: Access,
    /// The users that the rule applies to. Default all.
    pub users: Option<Vec<String>>,
    /// The SUBACK reason code for a denial. Default 0x87.
    pub code: Option<u8>,
}

/// The access that a topic rule gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Clients may receive messages.
    Read,
    /// Clients may publish.
    Write,
    /// Clients may publish and receive messages.
    ReadWrite,
    /// Clients may neither publish nor receive messages. This overrides other rules.
    Deny,
}

/// The valid values of a key of `[[mqtt_topics]]`. The error lists the valid keys.
pub(super) fn rule_for_key(key: &str) -> Result<Rule, String> {
    match key {
        "filter" => Ok(Rule::Filter),
        "access" => Ok(Rule::OneOf(&["read", "write", "readwrite", "deny"])),
        "users" => Ok(Rule::Names),
        "code" => Ok(Rule::SubAckCode),
        _ => Err("valid rule settings are filter, access, users and code".to_owned()),
    }
}
