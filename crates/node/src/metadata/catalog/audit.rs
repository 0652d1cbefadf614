//! The audit trail: who changed or deleted what, when and from where (ADR 0040).

pub(crate) mod eviction;
mod trail;

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;

use bytes::Bytes;
use menzil_base::clock::system_ms;
use menzil_model::{Name, text_of};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use trail::{AuditTrail, Counts};

/// The protocols of requests that are not from a messaging client.
pub const HTTP: &str = "http";
pub const LOCAL_SOCKET: &str = "local-socket";
pub const RESTORE: &str = "restore";
const DEFINITIONS: &str = "definitions";

/// The actions that applications may repeat through the API in a loop. They belong to
/// [`Category::Client`], so that they cannot evict the records of operators.
const CLIENT_ACTIONS: [&str; 3] = [
    "messages.published",
    "messages.consumed",
    "messages.requeued",
];

/// An object's name or a detail that is longer than this is shortened.
const DETAIL_BYTES_MAX: usize = 512;

/// Who performs an action, and from where.
#[derive(Clone)]
pub struct Actor {
    /// The user on whose behalf the action is performed.
    pub user: Name,
    /// The protocol of the request. It is `None` for the broker's own changes, which are not
    /// recorded.
    pub protocol: Option<&'static str>,
    pub address: Option<SocketAddr>,
    pub system_user: Option<SystemUser>,
}

/// The operating system's user of a process that uses the socket in the data directory.
#[derive(Clone, Serialize, Deserialize)]
pub struct SystemUser {
    pub name: String,
    /// The user who originally logged in, if that user differs from `name`, as after `sudo`.
    pub login: Option<String>,
}

impl Actor {
    /// The broker, when it imports the definitions that its settings name.
    pub fn definitions_import() -> Self {
        Self {
            user: Name::from("menzil"),
            protocol: Some(DEFINITIONS),
            address: None,
            system_user: None,
        }
    }

    /// The record of an action that happens now. `None` for the broker's own changes.
    pub fn new_record(&self, action: &str, vhost: Option<&[u8]>, object: &[u8]) -> Option<Record> {
        let canonical =
            |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let mut record = Record {
            protocol: self.protocol?.to_owned(),
            time_ms: system_ms(),
            action: action.to_owned(),
            vhost: vhost.map(text_of),
            object: shortened(text_of(object)),
            user: text_of(self.user.as_bytes()),
            address: self.address.map(canonical),
            details: Map::new(),
            revision: None,
        };
        if let Some(user) = &self.system_user {
            record.add_detail("system_user", user.name.as_str());
            if let Some(login) = &user.login {
                record.add_detail("login_user", login.as_str());
            }
        }
        Some(record)
    }
}

impl From<&Name> for Actor {
    fn from(user: &Name) -> Self {
        Self {
            user: user.clone(),
            protocol: None,
            address: None,
            system_user: None,
        }
    }
}

impl From<&Self> for Actor {
    fn from(actor: &Self) -> Self {
        actor.clone()
    }
}

/// The audit record of one action. It never holds a secret or a part of a message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub time_ms: u64,
    /// RabbitMQ's name for the event if it has one, such as `queue.deleted`.
    pub action: String,
    pub vhost: Option<String>,
    pub object: String,
    pub user: String,
    pub protocol: String,
    pub address: Option<SocketAddr>,
    pub details: Map<String, Value>,
    /// The revision, if the record was first written before its action began. A cluster writes this
    /// field only once all members run release 0.4.0 or later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
}

/// Identifies one version of a request's record. A record can be written before its action begins,
/// and is then replaced when the action ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The identifier of the request. It is random, so that nodes need not agree on it.
    pub(crate) request: u64,
    pub stage: Stage,
}

impl Revision {
    pub fn first() -> Self {
        Self {
            request: RandomState::new().hash_one(system_ms()),
            stage: Stage::Begun,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Begun,
    Finished,
    /// The request was refused, so its record is removed.
    Withdrawn,
}

impl Record {
    /// Adds a detail. A long value is shortened.
    pub fn add_detail(&mut self, name: &str, value: impl Into<Value>) {
        let mut value: Value = value.into();
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        if text.len() > DETAIL_BYTES_MAX {
            value = shortened(text).into();
        }
        self.details.insert(name.to_owned(), value);
    }

    pub(crate) fn request(&self) -> Option<u64> {
        self.revision.map(|revision| revision.request)
    }

    pub(crate) fn stage(&self) -> Stage {
        self.revision
            .map_or(Stage::Finished, |revision| revision.stage)
    }

    pub fn category(&self) -> Category {
        let is_messaging_client =
            ![HTTP, LOCAL_SOCKET, RESTORE, DEFINITIONS].contains(&self.protocol.as_str());
        if is_messaging_client || CLIENT_ACTIONS.contains(&self.action.as_str()) {
            return Category::Client;
        }
        // Users who are not administrators cause this action too, by starting traces. It is kept
        // out of `Access`, so that they cannot evict those records.
        if self.action == "vhost.updated" {
            return Category::Configuration;
        }
        let object_kind = self.action.split('.').next().unwrap_or_default();
        match object_kind {
            "user" | "permission" | "topic" | "vhost" | "auth" | "audit" => Category::Access,
            "policy" | "parameter" | "link" | "ingest" | "definitions" => Category::Configuration,
            _ => Category::Operation,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        // A record holds only strings, numbers and string-keyed maps.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

fn shortened(text: String) -> String {
    if text.len() <= DETAIL_BYTES_MAX {
        return text;
    }
    text.char_indices()
        .take_while(|(offset, _)| *offset < DETAIL_BYTES_MAX)
        .map(|(_, character)| character)
        .chain(['…'])
        .collect()
}

/// A class of audit records. Each category has its own limit on the number of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    /// Users, permissions, virtual hosts and limits.
    Access,
    /// Policies, parameters, links, ingest rules and imports.
    Configuration,
    /// Other actions through the HTTP API.
    Operation,
    /// Purges and deletions by messaging clients, and messages published or consumed through the
    /// API.
    Client,
}

impl Category {
    pub const ALL: [Self; 4] = [
        Self::Access,
        Self::Configuration,
        Self::Operation,
        Self::Client,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Access => "access",
            Self::Configuration => "configuration",
            Self::Operation => "operation",
            Self::Client => "client",
        }
    }
}
