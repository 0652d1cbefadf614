//! The handoff: the state that a planned change of leader sends to the successor, because the
//! journal lacks it (ADR 0037). Exchanges, queues, bindings and subscriptions are in the journal.
//! The *driver* is the code outside this crate that performs the shard's I/O.
//!
//! ```text
//! handoff := 1 state messages                      the only form that release 0.3.0 reads
//!          | part* 2 identity windows messages state entries*
//!                                                  `entries` replaces those of each queue
//! part    := 3 messages                            it is sent before the export
//! ```
//!
//! # States
//!
//! | Type | Node | Next step |
//! |---|---|---|
//! | [`HandoffCopy`] | Old leader | The driver sends its parts, and calls [`Shard::export_after_copy`] |
//! | [`HandoffExport`] | Old leader | The driver reads the messages on disk, and calls [`HandoffExport::encode`] |
//! | Bytes | In transit | [`HandoffDecoder`] |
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

mod copy;
mod export;
mod identity;
mod import;
mod losses;
mod messages;
mod runs;
mod state;
mod validate;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::wire::Reader;
use menzil_model::{ConnectionId, Message, Name, Sequence};

use crate::api::{Context, FetchRequest, Log};
use crate::shard::Shard;
use crate::shard::publish::forwarded::MovedWindow;
pub use copy::{HandoffCopy, HandoffGrowth};
pub use identity::TransientIdentity;
pub(crate) use losses::LossCounter;
pub use losses::TemporaryQueue;
use messages::MessageTable;
use state::HandoffState;
pub(crate) use state::{MovedSession, MovedSessionClient};
use wire::HandoffCodec as _;

const WHOLE_TAG: u8 = 1;
const REMAINDER_TAG: u8 = 2;
const PART_TAG: u8 = 3;

const UNREADABLE: &str = "a transient message cannot be read from disk";
const MALFORMED: &str = "the handoff is malformed or has an unknown version";

/// A handoff on the old leader. Some of its messages may still have to be read from disk.
#[derive(Debug)]
pub struct HandoffExport {
    state: HandoffState,
    messages: MessageTable,
    /// The parts of the copy that preceded the export, if there was one.
    parts: Option<Vec<u8>>,
    identity: Option<TransientIdentity>,
    /// The identifiers of the messages that links have stored.
    windows: Vec<MovedWindow>,
}

/// Decodes a handoff whose parts arrive one by one.
#[derive(Debug, Default)]
pub struct HandoffDecoder {
    identity: Option<TransientIdentity>,
    windows: Vec<MovedWindow>,
    messages: Vec<Arc<Message>>,
}

/// A handoff on the successor.
#[derive(Debug)]
pub struct Handoff {
    identity: Option<TransientIdentity>,
    windows: Vec<MovedWindow>,
    state: HandoffState,
    messages: Vec<Arc<Message>>,
}

impl HandoffExport {
    fn new(
        state: HandoffState,
        mut messages: MessageTable,
        parts: Option<Vec<u8>>,
        identity: Option<TransientIdentity>,
        windows: Vec<MovedWindow>,
    ) -> Self {
        debug_assert!(
            state.queues.is_sorted_by(|a, b| a.id < b.id),
            "queues must be listed once each, in the order of their ids"
        );
        messages.sort_disk_reads();
        Self {
            state,
            messages,
            parts,
            identity,
            windows,
        }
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
    /// `None` if the read failed. The result begins with the parts of the copy.
    pub fn encode(
        mut self,
        read: Vec<(Sequence, Option<Arc<Message>>)>,
    ) -> Result<Vec<u8>, String> {
        let follows_copy = self.parts.is_some();
        let mut out = self.parts.unwrap_or_default();
        if follows_copy {
            out.push(REMAINDER_TAG);
            TransientIdentity::write_next(self.identity, &mut out);
            self.windows.write(&mut out);
        } else {
            out.push(WHOLE_TAG);
            self.state.write(&mut out);
            out.reserve(usize::try_from(self.messages.bytes()).unwrap_or_default());
        }
        if !self.messages.encode(read, &mut out) {
            return Err(UNREADABLE.to_owned());
        }
        if follows_copy {
            let mut entries = Vec::new();
            for queue in &mut self.state.queues {
                runs::write_entries(&std::mem::take(&mut queue.entries), &mut entries);
            }
            self.state.write(&mut out);
            out.append(&mut entries);
        }
        Ok(out)
    }
}

impl Handoff {
    /// The inverse of [`HandoffExport::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        HandoffDecoder::default().finish(bytes)
    }
}

impl HandoffDecoder {
    /// Decodes the next result of [`HandoffCopy::encode_part`].
    pub fn add_part(&mut self, part: &[u8]) -> Result<(), String> {
        let reader = &mut Reader::new(part);
        let is_valid = reader.u8() == Ok(PART_TAG)
            && messages::read_messages(reader, &mut self.messages).is_some()
            && reader.is_empty();
        if is_valid {
            Ok(())
        } else {
            Err(MALFORMED.to_owned())
        }
    }

    /// Decodes all that follows the added parts.
    pub fn finish(mut self, bytes: &[u8]) -> Result<Handoff, String> {
        let reader = &mut Reader::new(bytes);
        match self.read_remainder(reader) {
            Some(state) if reader.is_empty() => Ok(Handoff {
                identity: self.identity,
                windows: self.windows,
                state,
                messages: self.messages,
            }),
            _ => Err(MALFORMED.to_owned()),
        }
    }

    fn read_remainder(&mut self, reader: &mut Reader<'_>) -> Option<HandoffState> {
        loop {
            match reader.u8().ok()? {
                PART_TAG => messages::read_messages(reader, &mut self.messages)?,
                WHOLE_TAG => {
                    let state = HandoffState::read(reader)?;
                    messages::read_messages(reader, &mut self.messages)?;
                    return Some(state);
                }
                REMAINDER_TAG => {
                    TransientIdentity::read(reader, &mut self.identity)?;
                    self.windows = Vec::read(reader)?;
                    messages::read_messages(reader, &mut self.messages)?;
                    let mut state = HandoffState::read(reader)?;
                    for queue in &mut state.queues {
                        queue.entries = runs::read_entries(reader, self.messages.len())?;
                    }
                    return Some(state);
                }
                _ => return None,
            }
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
