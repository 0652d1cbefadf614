//! The handoff: the state that a planned change of leader sends to the successor, because the
//! journal lacks it (ADR 0037). Exchanges, queues, bindings and subscriptions are in the journal.
//! The *driver* is the code outside this crate that performs the shard's I/O.
//!
//! ```text
//! handoff := version:u8 state messages
//! ```
//!
//! # States
//!
//! | Type | Node | Next step |
//! |---|---|---|
//! | [`HandoffExport`] | Old leader | The driver reads the messages on disk, and calls [`HandoffExport::encode`] |
//! | Bytes | In transit | [`Handoff::decode`] |
//! | [`Handoff`] | Successor | [`Shard::start_after_move`] checks it against the recovered shard |
//! | `ValidatedHandoff` | Successor | It is imported, which cannot fail |
//!
//! # Why a handoff is safe
//!
//! - The old leader executes nothing after the export, so its log and the handoff together describe
//!   its final state. The driver gives a handoff only to a shard that has applied exactly that log.
//! - Only a `ValidatedHandoff` can be imported, and validation changes nothing. A shard therefore
//!   has either the whole handoff or none of it, in which case it starts as after a crash.
//! - A connection that does not move is treated as after a crash, so its deliveries are requeued.

mod export;
mod import;
mod messages;
mod state;
mod validate;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::wire::Reader;
use menzil_model::{ConnectionId, Message, Name, Sequence};

use crate::api::{Context, FetchRequest, Log};
use crate::shard::Shard;
use messages::MessageTable;
use state::HandoffState;
pub(crate) use state::{MovedSession, MovedSessionClient};
use wire::HandoffCodec as _;

const VERSION: u8 = 1;

/// A handoff on the old leader. Some of its messages may still have to be read from disk.
#[derive(Debug)]
pub struct HandoffExport {
    state: HandoffState,
    messages: MessageTable,
}

/// A handoff on the successor.
#[derive(Debug)]
pub struct Handoff {
    state: HandoffState,
    messages: Vec<Arc<Message>>,
}

impl HandoffExport {
    fn new(state: HandoffState, mut messages: MessageTable) -> Self {
        debug_assert!(
            state.queues.is_sorted_by(|a, b| a.id < b.id),
            "queues must be listed once each, in the order of their ids"
        );
        messages.sort_disk_reads();
        Self { state, messages }
    }

    /// The connections that move.
    pub fn connections(&self) -> Vec<ConnectionId> {
        self.state
            .connections
            .iter()
            .map(|connection| connection.id)
            .collect()
    }

    /// The messages to read for [`HandoffExport::encode`]. They can be read as long as the shard
    /// exists.
    pub fn pending_disk_reads(&self) -> &[FetchRequest] {
        self.messages.disk_reads()
    }

    /// Encodes the handoff. `read` holds the results of the requests from
    /// [`HandoffExport::pending_disk_reads`]: the sequence of each request, with its message or
    /// `None` if the read failed.
    pub fn encode(self, read: Vec<(Sequence, Option<Arc<Message>>)>) -> Result<Vec<u8>, String> {
        let mut out = vec![VERSION];
        self.state.write(&mut out);
        out.reserve(usize::try_from(self.messages.bytes()).unwrap_or_default());
        self.messages.encode(read, &mut out)?;
        Ok(out)
    }
}

impl Handoff {
    /// The inverse of [`HandoffExport::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let reader = &mut Reader::new(bytes);
        if reader.u8() != Ok(VERSION) {
            return Err("the handoff has an unknown version".to_owned());
        }
        let state = HandoffState::read(reader);
        let messages = messages::read_messages(reader);
        match (state, messages) {
            (Some(state), Some(messages)) if reader.is_empty() => Ok(Self { state, messages }),
            _ => Err("the handoff is malformed".to_owned()),
        }
    }
}

impl Shard {
    /// Like [`Shard::start`], but continues from the previous leader's handoff. `ids` gives the new
    /// id of each connection that moves. None has delivery credit until it gets a
    /// [`crate::Command::Drained`] with [`crate::shard::ShardSettings::credit_bytes`].
    ///
    /// If the handoff is invalid, this returns an error, and the shard starts without the handoff,
    /// as it would after a crash.
    #[doc(hidden)]
    pub fn start_after_move(
        &mut self,
        now: u64,
        name: &Name,
        mut handoff: Handoff,
        ids: &BTreeMap<ConnectionId, ConnectionId>,
        log: &mut dyn Log,
    ) -> Result<(), String> {
        let effects = &mut Vec::new();
        let mut cx = Context { now, log, effects };
        self.recover_state(&mut cx, name);
        handoff.state.remap_connection_ids(ids);
        let result = handoff
            .validate(self)
            .map(|validated| validated.import(self, &mut cx));
        self.start_serving(&mut cx);
        result.map_err(|reason| format!("the handoff does not match the log: {reason}"))
    }
}
