//! A message trace as its virtual host's catalog entry stores it (ADR 0039).

use menzil_core::story::{Trace, TraceKind};
use menzil_model::Name;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MessageTrace {
    #[serde(with = "StoredKind")]
    pub kind: TraceKind,
    pub name: String,
    /// In milliseconds since 1970, as is `ends_at`.
    pub started_at: u64,
    pub ends_at: u64,
    pub user: String,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "TraceKind", rename_all = "snake_case")]
enum StoredKind {
    Exchange,
    Queue,
    Topic,
}

impl MessageTrace {
    pub(crate) fn to_core(&self) -> Trace {
        Trace {
            kind: self.kind,
            name: Name::cut(self.name.as_bytes()),
            started_at: self.started_at,
            ends_at: self.ends_at,
            traced: 0,
            skipped: 0,
        }
    }
}
