//! The changes of the resumption table, and their encoding as journal facts. The table is
//! replicated, and holds the transient objects and one *record* for each client whose connection
//! can continue on the next leader.
//!
//! ```text
//! value  := version:u8 kind:u8 fields       of a `Catalogued` fact in the section "resume"
//! client := node number                     numbers are varints
//! ```

use bytes::Bytes;
use menzil_model::fact::{Content, SessionChange};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Fact, Name, QueueId};

use super::record::ChannelExtras;
use super::retained::RetainedStart;
use crate::api::resume::{ClientId, Progress, put_numbers, read_name, read_numbers};

pub(super) const SECTION: &str = "resume";
const VERSION: u8 = 1;

// The `kind` byte of each change.
const STARTED: u8 = 1;
const STOPPED: u8 = 2;
const BATCH_SPLIT: u8 = 3;
const TRANSIENT_MESSAGES: u8 = 4;
const CLIENT_OPENED: u8 = 5;
const CLIENT_CLOSED: u8 = 6;
const PROGRESS: u8 = 7;
const CHANNEL_EXTRAS: u8 = 8;
const QUEUE_OWNER: u8 = 9;
const SESSION_ATTACHED: u8 = 10;
const QUEUE_HAD_CONSUMER: u8 = 11;
const TRANSIENT_FACT: u8 = 12;
// These need feature level 3.
const RETAINED_START: u8 = 13;
const OWN_RETAINED: u8 = 14;
const RENEWED_QUEUES: u8 = 15;

/// A change of the resumption table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ResumeChange {
    /// The table is empty and active.
    Started,
    /// The table is empty, and ignores all changes until the next start.
    Stopped,
    /// Whether the rest of a batch of commands is in a later Raft entry.
    BatchSplit(bool),
    /// Whether the leader has queued a transient message.
    TransientMessages(bool),
    /// A client has a new, empty record.
    ClientOpened(ClientId),
    /// A client's record is removed.
    ClientClosed(ClientId),
    /// Sets the counts of executed input for some of a client's channels. The outcomes of earlier
    /// publishes, such as nacks, are kept.
    Progress(ClientId, Progress),
    /// Sets channel state that only the broker knows, such as the direct reply-to address.
    ChannelExtras(ClientId, ChannelExtras),
    /// The client owns an exclusive queue.
    QueueOwner(ClientId, QueueId),
    /// The client is attached to an MQTT session.
    SessionAttached(ClientId, QueueId),
    /// An auto-delete queue has had a consumer.
    QueueHadConsumer(QueueId),
    /// A fact about a transient exchange, queue, binding or MQTT session.
    TransientFact(Fact),
    /// Sets which retained messages a session's subscription to this filter needs.
    RetainedStart(QueueId, Bytes, RetainedStart),
    /// A session has published the retained message at this journal index, and has a matching
    /// No Local subscription.
    OwnRetained(QueueId, u64),
    /// Sets the queues with `x-expires` that a client has renewed.
    RenewedQueues(ClientId, Vec<QueueId>),
}

impl ResumeChange {
    /// Returns the fact, and the size of its value.
    pub(super) fn to_fact(&self) -> (Fact, u64) {
        let mut value = Vec::with_capacity(64);
        value.put_u8(VERSION);
        self.encode(&mut value);
        let bytes = value.len() as u64;
        let fact = Fact::Catalogued {
            section: Name::from(SECTION),
            key: Vec::new(),
            value: Some(value.into()),
        };
        (fact, bytes)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let mut put_header = |kind: u8, client: &ClientId| {
            out.put_u8(kind);
            put_numbers([client.node, client.number], out);
        };
        match self {
            Self::Started => out.put_u8(STARTED),
            Self::Stopped => out.put_u8(STOPPED),
            Self::BatchSplit(flag) => out.put(&[BATCH_SPLIT, u8::from(*flag)]),
            Self::TransientMessages(flag) => out.put(&[TRANSIENT_MESSAGES, u8::from(*flag)]),
            Self::ClientOpened(client) => put_header(CLIENT_OPENED, client),
            Self::ClientClosed(client) => put_header(CLIENT_CLOSED, client),
            Self::Progress(client, progress) => {
                put_header(PROGRESS, client);
                progress.encode(out);
            }
            Self::ChannelExtras(client, extras) => {
                put_header(CHANNEL_EXTRAS, client);
                out.put_u16(extras.channel);
                put_numbers([extras.open_ordinal, extras.announces_ids.into()], out);
                out.put_short_string(extras.reply_address.as_ref().map_or(b"", Name::as_bytes));
            }
            Self::QueueOwner(client, queue) => {
                put_header(QUEUE_OWNER, client);
                out.put_varint(queue.0);
            }
            Self::SessionAttached(client, session) => {
                put_header(SESSION_ATTACHED, client);
                out.put_varint(session.0);
            }
            Self::QueueHadConsumer(queue) => {
                out.put_u8(QUEUE_HAD_CONSUMER);
                out.put_varint(queue.0);
            }
            Self::TransientFact(fact) => {
                out.put_u8(TRANSIENT_FACT);
                fact.encode(out);
            }
            Self::RetainedStart(session, filter, start) => {
                out.put_u8(RETAINED_START);
                put_numbers([session.0, start.index, start.stored_after], out);
                out.put(filter);
            }
            Self::OwnRetained(session, index) => {
                out.put_u8(OWN_RETAINED);
                put_numbers([session.0, *index], out);
            }
            Self::RenewedQueues(client, queues) => {
                put_header(RENEWED_QUEUES, client);
                for queue in queues {
                    out.put_varint(queue.0);
                }
            }
        }
    }

    /// Decodes the value of a fact. Returns `None` if it is malformed or has another version.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(value.strip_prefix(&[VERSION])?);
        let read_queue = |reader: &mut Reader<'_>| reader.varint().ok().map(QueueId);
        Some(match reader.u8().ok()? {
            STARTED => Self::Started,
            STOPPED => Self::Stopped,
            BATCH_SPLIT => Self::BatchSplit(reader.u8().ok()? != 0),
            TRANSIENT_MESSAGES => Self::TransientMessages(reader.u8().ok()? != 0),
            CLIENT_OPENED => Self::ClientOpened(read_client(reader)?),
            CLIENT_CLOSED => Self::ClientClosed(read_client(reader)?),
            PROGRESS => Self::Progress(read_client(reader)?, Progress::decode(reader)?),
            CHANNEL_EXTRAS => Self::ChannelExtras(read_client(reader)?, read_extras(reader)?),
            QUEUE_OWNER => Self::QueueOwner(read_client(reader)?, read_queue(reader)?),
            SESSION_ATTACHED => Self::SessionAttached(read_client(reader)?, read_queue(reader)?),
            QUEUE_HAD_CONSUMER => Self::QueueHadConsumer(read_queue(reader)?),
            TRANSIENT_FACT => Self::TransientFact(Fact::decode(reader.rest(), Content::Keep).ok()?),
            RETAINED_START => {
                let [session, index, stored_after] = read_numbers(reader)?;
                let filter = Bytes::copy_from_slice(reader.rest());
                Self::RetainedStart(
                    QueueId(session),
                    filter,
                    RetainedStart {
                        index,
                        stored_after,
                    },
                )
            }
            OWN_RETAINED => Self::OwnRetained(read_queue(reader)?, reader.varint().ok()?),
            RENEWED_QUEUES => {
                let client = read_client(reader)?;
                Self::RenewedQueues(client, std::iter::from_fn(|| read_queue(reader)).collect())
            }
            _ => return None,
        })
    }

    /// Whether the change makes checkpoints larger. Such a change must not use the disk space that
    /// is reserved for deletions.
    pub(super) fn grows_checkpoints(&self) -> bool {
        match self {
            Self::Started
            | Self::Stopped
            | Self::BatchSplit(_)
            | Self::TransientMessages(_)
            | Self::ClientClosed(_)
            | Self::QueueHadConsumer(_) => false,
            Self::ClientOpened(_)
            | Self::Progress(..)
            | Self::ChannelExtras(..)
            | Self::QueueOwner(..)
            | Self::RetainedStart(..)
            | Self::OwnRetained(..)
            | Self::RenewedQueues(..)
            | Self::SessionAttached(..) => true,
            Self::TransientFact(fact) => !matches!(
                fact,
                Fact::QueueDeleted { .. }
                    | Fact::ExchangeDeleted { .. }
                    | Fact::Unbound(_)
                    | Fact::Session {
                        change: SessionChange::Unsubscribed { .. },
                        ..
                    }
            ),
        }
    }
}

/// Whether the fact is a change of the resumption table. Once a shard writes such facts, the facts
/// of each batch of commands must be in one Raft entry, or be marked with [`batch_split_fact`].
pub fn is_resume_fact(fact: &Fact) -> bool {
    matches!(fact, Fact::Catalogued { section, .. } if section.as_bytes() == SECTION.as_bytes())
}

/// Returns the fact that marks a batch of commands as split across Raft entries. With `true`, it
/// ends an entry in the middle of the batch, and with `false`, it ends the batch. A new leader
/// whose log ends between the two facts resumes no client.
pub fn batch_split_fact(is_split: bool) -> Fact {
    let (fact, _) = ResumeChange::BatchSplit(is_split).to_fact();
    fact
}

fn read_client(reader: &mut Reader<'_>) -> Option<ClientId> {
    let [node, number] = read_numbers(reader)?;
    Some(ClientId { node, number })
}

fn read_extras(reader: &mut Reader<'_>) -> Option<ChannelExtras> {
    let channel = reader.u16().ok()?;
    let [open_ordinal, announces_ids] = read_numbers(reader)?;
    Some(ChannelExtras {
        channel,
        open_ordinal,
        announces_ids: announces_ids != 0,
        reply_address: Some(read_name(reader)?).filter(|name| !name.is_empty()),
    })
}
