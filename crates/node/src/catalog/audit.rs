//! The audit trail: who changed or deleted what, when and from where (ADR 0040).
//!
//! Invariant: each [`Category`] has its own limit, and every record that it loses is counted.

use std::net::SocketAddr;

use bytes::Bytes;
use menzil_base::clock::system_ms;
use menzil_model::{Name, text_of};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::section::Section;

/// The protocols of requests that are not from a messaging client.
pub const HTTP: &str = "http";
pub const LOCAL_SOCKET: &str = "local-socket";
const DEFINITIONS: &str = "definitions";

const TEXT_BYTES_MAX: usize = 512;

/// Who performs an action, and from where.
#[derive(Clone)]
pub struct Actor {
    pub user: Name,
    /// `None` for the broker's own changes, which are not recorded.
    pub protocol: Option<&'static str>,
    pub address: Option<SocketAddr>,
}

impl Actor {
    /// The broker, when it imports the definitions that its settings name.
    pub fn definitions() -> Self {
        Self {
            user: Name::from("menzil"),
            protocol: Some(DEFINITIONS),
            address: None,
        }
    }

    /// The record of an action that happens now. `None` for the broker's own changes.
    pub fn record(&self, action: &str, vhost: Option<&[u8]>, object: &[u8]) -> Option<Record> {
        let canonical = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
        Some(Record {
            protocol: self.protocol?.to_owned(),
            time_ms: system_ms(),
            action: action.to_owned(),
            vhost: vhost.map(text_of),
            object: shortened(text_of(object)),
            user: text_of(self.user.as_bytes()),
            address: self.address.map(canonical),
            details: Map::new(),
        })
    }
}

impl From<&Name> for Actor {
    fn from(user: &Name) -> Self {
        Self {
            user: user.clone(),
            protocol: None,
            address: None,
        }
    }
}

impl From<&Self> for Actor {
    fn from(actor: &Self) -> Self {
        actor.clone()
    }
}

/// One action. It never holds a password, a parameter's value or a message.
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
}

impl Record {
    /// Adds a detail. A long value is shortened.
    pub fn add_detail(&mut self, name: &str, value: impl Into<Value>) {
        let mut value: Value = value.into();
        let text = (value.as_str()).map_or_else(|| value.to_string(), str::to_owned);
        if text.len() > TEXT_BYTES_MAX {
            value = shortened(text).into();
        }
        self.details.insert(name.to_owned(), value);
    }

    pub fn category(&self) -> Category {
        match self.action.split('.').next().unwrap_or_default() {
            _ if ![HTTP, LOCAL_SOCKET, DEFINITIONS].contains(&self.protocol.as_str()) => {
                Category::Client
            }
            // Applications may consume through the API in a loop.
            _ if self.action == "messages.consumed" => Category::Client,
            // Users who are not administrators cause it too, by starting traces.
            _ if self.action == "vhost.updated" => Category::Configuration,
            "user" | "permission" | "topic" | "vhost" | "audit" => Category::Access,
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
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let fitting = text
        .char_indices()
        .take_while(|(at, _)| *at < TEXT_BYTES_MAX);
    fitting
        .map(|(_, character)| character)
        .chain(['…'])
        .collect()
}

/// Records that share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    /// Users, permissions, virtual hosts and limits.
    Access,
    /// Policies, parameters, links, ingest rules and imports.
    Configuration,
    /// Other actions through the HTTP API.
    Operation,
    /// Purges and deletions by messaging clients, and messages consumed through the API.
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

/// The counters of a category.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    pub records: u64,
    pub evicted: u64,
    /// The time of the newest evicted record.
    pub evicted_through_ms: u64,
}

impl Counts {
    pub(crate) fn count_eviction(&mut self, time_ms: u64) {
        self.evicted += 1;
        self.evicted_through_ms = self.evicted_through_ms.max(time_ms);
    }
}

/// The catalog's sections for the audit trail.
#[derive(Clone, Default)]
pub struct Trail {
    /// By category and zero-padded ID.
    pub(super) records: Section<2, Record>,
    pub(super) counts: Section<1, Counts>,
    /// For each virtual host, the number of the last record taken from its outbox.
    pub(crate) cursors: Section<1, u64>,
}

impl Trail {
    /// All records with their IDs, by category.
    pub fn records(&self) -> impl Iterator<Item = (u64, &Record)> {
        let all = self.records.iter();
        all.map(|([_, id], record)| (id.to_string().parse().unwrap_or(0), record))
    }

    pub fn counts(&self, category: Category) -> Counts {
        let counts = self.counts.get([category.name()]);
        counts.copied().unwrap_or_default()
    }

    pub(crate) fn append(&mut self, record: Record) {
        let all = self.counts.iter();
        let id = 1 + all.map(|(_, one)| one.records + one.evicted).sum::<u64>();
        let category = record.category();
        let id = Name::cut(format!("{id:016}").as_bytes());
        self.records.set([Name::from(category.name()), id], record);
        self.update(category, |counts| counts.records += 1);
    }

    /// Counts records that were evicted before they reached the catalog.
    pub(crate) fn add_evictions(&mut self, category: Category, lost: Counts) {
        self.update(category, |counts| {
            counts.evicted += lost.evicted;
            counts.evicted_through_ms = counts.evicted_through_ms.max(lost.evicted_through_ms);
        });
    }

    /// Evicts the oldest records of each category that has more than `records_max`, but at most
    /// `evictions_max` of them.
    pub(crate) fn trim(&mut self, records_max: u64, evictions_max: u64) {
        for category in Category::ALL {
            let excess = self.counts(category).records.saturating_sub(records_max);
            for _ in 0..excess.min(evictions_max) {
                let oldest = self.records.under(category.name().as_bytes()).next();
                let Some((key, time_ms)) = oldest.map(|(key, one)| (key.clone(), one.time_ms))
                else {
                    break;
                };
                self.records.remove(key);
                self.update(category, |counts| {
                    counts.records -= 1;
                    counts.count_eviction(time_ms);
                });
            }
        }
    }

    fn update(&mut self, category: Category, change: impl FnOnce(&mut Counts)) {
        let mut counts = self.counts(category);
        change(&mut counts);
        self.counts.set([Name::from(category.name())], counts);
    }
}
