//! The entry types of the catalog.
//!
//! Invariant: field names are stored in the journal. A field may be added with a default, but never
//! renamed.
//!
//! A cluster's *feature level* is the newest format that all of its members can read. Level 2 is
//! the format of release 0.3.0.

use std::collections::BTreeMap;

use menzil_base::password::StoredPassword;
use menzil_cluster::NodeId;
use menzil_core::{Right, VirtualHostOptions};
use serde::{Deserialize, Serialize};

use super::{Expression, MessageTrace};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct User {
    pub(crate) password: StoredPassword,
    /// A random value that identifies the password. It changes with each new password, but not when
    /// the same password is rehashed.
    pub(crate) serial: [u8; 8],
    pub tags: Vec<String>,
}

/// The permissions of a user in a virtual host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Permission {
    pub configure: Expression,
    pub write: Expression,
    pub read: Expression,
}

impl Permission {
    pub fn full_access() -> Self {
        Self {
            configure: Expression::new(".*"),
            write: Expression::new(".*"),
            read: Expression::new(".*"),
        }
    }

    /// Checks that the three patterns are valid. The error names the field.
    pub fn check(&self) -> Result<(), String> {
        [Right::Configure, Right::Write, Right::Read]
            .into_iter()
            .try_for_each(|right| self.pattern_for(right).check(right.name()))
    }

    /// Whether it grants that right on a queue or exchange with that name.
    pub fn allows(&self, right: Right, name: &[u8]) -> bool {
        self.pattern_for(right).is_match(name)
    }

    pub(crate) fn is_full_access(&self) -> bool {
        self.configure.matches_everything()
            && self.write.matches_everything()
            && self.read.matches_everything()
    }

    pub(crate) fn pattern_for(&self, right: Right) -> &Expression {
        match right {
            Right::Configure => &self.configure,
            Right::Write => &self.write,
            Right::Read => &self.read,
        }
    }
}

/// The permissions of a user on the routing keys of one topic exchange.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopicPermission {
    pub write: Expression,
    pub read: Expression,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VirtualHost {
    /// Whether the API or an import created the virtual host. Users then have no implicit
    /// permissions in it.
    pub(crate) is_added: bool,
    pub description: String,
    pub tags: Vec<String>,
    /// Whether the default queue type is `quorum`.
    pub(crate) prefers_quorum: bool,
    /// Whether the default queue type is `stream`. It is written only from feature level 2.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) prefers_stream: bool,
    pub protected_from_deletion: bool,
    pub tracing: bool,
    /// The message traces of the virtual host. They are written only from feature level 2.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub message_traces: Vec<MessageTrace>,
    pub limits: Limits,
}

impl VirtualHost {
    pub fn default_queue_type(&self) -> &'static str {
        if self.prefers_quorum {
            "quorum"
        } else if self.prefers_stream {
            "stream"
        } else {
            "classic"
        }
    }

    /// The limits and defaults that the shard needs.
    pub fn options(&self) -> VirtualHostOptions {
        VirtualHostOptions {
            queues_max: self.limits.get(Limits::QUEUES),
            prefers_quorum: self.prefers_quorum,
            prefers_stream: self.prefers_stream,
        }
    }
}

/// The limits of a user or a virtual host, under RabbitMQ's names.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Limits(pub BTreeMap<String, i64>);

impl<'de> Deserialize<'de> for Limits {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut limits = BTreeMap::new();
        for (name, value) in BTreeMap::<String, serde_json::Value>::deserialize(deserializer)? {
            let value = Self::parse_value(&name, &value).map_err(serde::de::Error::custom)?;
            limits.insert(name, value);
        }
        Ok(Self(limits))
    }
}

impl Limits {
    pub const CONNECTIONS: &str = "max-connections";
    pub(crate) const CHANNELS: &str = "max-channels";
    pub const QUEUES: &str = "max-queues";
    /// The limit on the size of a virtual host's messages. RabbitMQ does not have it.
    pub const BYTES: &str = "max-bytes";

    /// Reads the value of the limit `name`. The error gives an example.
    pub fn parse_value(name: &str, value: &serde_json::Value) -> Result<i64, String> {
        let (example, value_min) = if name == Self::BYTES {
            ("1073741824 for 1 GiB", -1)
        } else {
            // RabbitMQ takes any negative value for no limit.
            ("1000", i64::MIN)
        };
        match value.as_i64() {
            Some(value) if value >= value_min => Ok(value),
            Some(_) | None => Err(format!(
                "the value of {name:?} must be an integer, such as {example}, or -1 for no limit"
            )),
        }
    }

    /// The value of a limit. A negative value means no limit.
    pub fn get(&self, name: &str) -> Option<u64> {
        u64::try_from(*self.0.get(name)?).ok()
    }

    pub(crate) fn check(&self, valid_names: &[&str]) -> Result<(), String> {
        match self
            .0
            .keys()
            .find(|name| !valid_names.contains(&name.as_str()))
        {
            Some(name) => Err(format!(
                "unknown limit {name:?}: valid limits are {}",
                valid_names.join(", ")
            )),
            None => Ok(()),
        }
    }
}

/// Tags as tools send them.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "tags must be a list of strings or one comma-separated string"
)]
pub enum TagList {
    List(Vec<String>),
    Text(String),
}

impl TagList {
    pub fn names(&self) -> Vec<String> {
        let tags: Vec<&str> = match self {
            Self::List(list) => list.iter().map(String::as_str).collect(),
            Self::Text(text) => text.split(',').collect(),
        };
        tags.into_iter()
            .map(str::trim)
            .filter(|tag| !tag.is_empty())
            .map(str::to_owned)
            .collect()
    }
}

/// The stored form of a [`menzil_core::IndirectCause`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredBlock {
    pub(crate) queue: u64,
    #[serde(default)]
    pub(crate) target: Option<u64>,
    pub(crate) message_count: u64,
    pub(crate) bytes: u64,
    pub(crate) was_trimmed: bool,
    pub(crate) is_joint: bool,
}

/// The stored form of a [`menzil_core::QuotaBlock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredQuotaBlock {
    pub(crate) bytes_max: u64,
    pub(crate) start_bytes: u64,
    #[serde(default)]
    pub(crate) link_debt_bytes: u64,
}

/// A member's disk at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberDisk {
    /// The space that was left before the alarm.
    pub(crate) headroom_bytes: u64,
    /// The headroom at which the member begins to throttle publishers.
    pub(crate) margin_bytes: u64,
    /// Identifies the replicas that other members lacked. A change outdates the entry.
    pub(crate) placement_digest: u64,
    /// For each other member, the size of the data that both stored.
    pub(crate) shared_bytes: BTreeMap<NodeId, u64>,
}
