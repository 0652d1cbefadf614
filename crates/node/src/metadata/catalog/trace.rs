//! A message trace as its virtual host's catalog entry stores it (ADR 0039).

use menzil_core::story::{Trace, TraceKind};
use menzil_model::Name;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MessageTrace {
    #[serde(with = "StoredKind")]
    pub kind: TraceKind,
    pub name: String,
    /// When the trace started, in milliseconds since 1970. `ends_at` has the same unit.
    pub started_at: u64,
    pub ends_at: u64,
    pub user: String,
    /// The internal user whose permissions the trace needs. This field and `object` are written
    /// only from feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    /// The identifier of its queue or exchange, which differs for a later one of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "TraceKind", rename_all = "snake_case")]
enum StoredKind {
    Exchange,
    Queue,
    Topic,
}

impl MessageTrace {
    /// Whether a shard's trace was made from this one. Their ends may differ.
    pub(crate) fn is_same_as(&self, live: &Trace) -> bool {
        live.kind == self.kind
            && live.name.as_bytes() == self.name.as_bytes()
            && live.started_at == self.started_at
    }

    pub(crate) fn to_core(&self) -> Trace {
        Trace {
            kind: self.kind,
            name: Name::truncated_from(self.name.as_bytes()),
            started_at: self.started_at,
            ends_at: self.ends_at,
            traced: 0,
            skipped: 0,
        }
    }
}
