//! The tables `[[mqtt_topics]]`: who may read and write which topics.

use serde::{Deserialize, Serialize};

use super::rules::Rule;

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicRule {
    /// A topic filter, in which `{client_id}` and `{username}` stand for the client's.
    pub filter: String,
    /// What it says of these topics.
    pub access: Access,
    /// Whom it is for; everybody where this is left out.
    pub users: Option<Vec<String>>,
    /// The reason code of SUBACK where it denies; 0x87 where this is left out.
    pub code: Option<u8>,
}

/// What a rule says of its topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Their messages may be got.
    Read,
    /// They may be published to.
    Write,
    /// Both.
    ReadWrite,
    /// Neither, whatever other rules say.
    Deny,
}

/// What a key of such a table may be, or why there is no such key.
pub(super) fn rule_of(key: &str) -> Result<Rule, String> {
    match key {
        "filter" => Ok(Rule::Filter),
        "access" => Ok(Rule::OneOf(&["read", "write", "readwrite", "deny"])),
        "users" => Ok(Rule::Names),
        "code" => Ok(Rule::SubAckCode),
        _ => Err("valid rule settings are filter, access, users and code".to_owned()),
    }
}
