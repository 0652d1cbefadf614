//! The users, limits and operator policies that a virtual host gets when it is created.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An entry of `default_users`. The user is created if it is missing, and gets permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DefaultUser {
    /// A regular expression for the names of virtual hosts. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub vhost_pattern: String,
    /// The password of a new user. Default none.
    pub password: Option<String>,
    /// The tags of a new user.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The configure permission. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub configure: String,
    /// The write permission. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub write: String,
    /// The read permission. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub read: String,
}

/// An entry of `default_limits`. A negative limit is no limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DefaultLimits {
    /// A regular expression for the names of virtual hosts. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub vhost_pattern: String,
    /// The limit `max-connections`.
    pub max_connections: Option<i64>,
    /// The limit `max-queues`.
    pub max_queues: Option<i64>,
}

/// An entry of `default_policies`, which is an operator policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DefaultPolicy {
    /// A regular expression for the names of virtual hosts. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub vhost_pattern: String,
    /// The policy's pattern. Default `.*`.
    #[serde(default = "match_all_pattern")]
    pub queue_pattern: String,
    /// The kind of objects that it applies to. Default `all`.
    pub apply_to: Option<String>,
    /// The policy's keys and values, such as `max-length`.
    #[serde(default)]
    pub definition: BTreeMap<String, i64>,
}

fn match_all_pattern() -> String {
    ".*".to_owned()
}
