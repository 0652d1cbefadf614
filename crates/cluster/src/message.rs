//! The messages between the engines of two nodes. They may be lost, repeated or reordered.
//!
//! ```text
//! message := tag fields          a frame is any number of messages; numbers are varints
//! ```

use bytes::Bytes;
use menzil_model::wire::{Reader, Truncated, Writer};
use raft::eraftpb::{self, Entry, EntryType, MessageType};

use crate::group::{Claim, GroupId, Members, NodeId, decode_nodes, encode_nodes};

#[derive(Clone, Debug, PartialEq)]
pub struct Message(pub(crate) Body);

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Body {
    Raft(Box<Envelope>),
    /// The sender is alive. Idle groups send no Raft heartbeats, and rely on this message instead.
    Ping(Ping),
    /// All groups that the sender leads, each with the Raft index that it has applied.
    Claims(Vec<(Claim, u64)>),
    /// The sender has no replica of that group.
    NoReplica(GroupId),
}

/// A Raft message, with its group and the fields that Menzil adds.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Envelope {
    pub(crate) group: GroupId,
    /// The Raft index up to which every member has the log. Only a leader's value is used.
    pub(crate) min_replicated_index: u64,
    /// Whether this is the leader's last heartbeat before the idle group stops its timers.
    pub(crate) is_quiescing: bool,
    /// See [`Message::is_bulk`]. This flag is not encoded.
    pub(crate) is_bulk: bool,
    pub(crate) raft: eraftpb::Message,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ping {
    pub(crate) time_ms: u64,
    /// Whether the sender's disk can take more messages.
    pub(crate) has_disk_space: bool,
    /// Whether the sender's journal can still allocate segments, even if it is below its limit. Releases
    /// up to 0.3 never set this flag.
    pub(crate) can_allocate: bool,
    pub(crate) is_draining: bool,
    /// Release 0.2 ignores this flag, and never sets it.
    pub(crate) has_memory_alarm: bool,
    /// Whether the sender does not hear the receiver, whose link to it works in one direction only.
    pub(crate) has_lost_receiver: bool,
    /// How many nodes the sender cannot reach, up to [`LOST_NODES_MAX`].
    pub(crate) lost_nodes: u8,
}

/// The Raft messages that cross the network, by their codes. A proposal is never forwarded: its
/// facts were decided on a state that the new leader does not have.
const RAFT_TYPES: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgTimeoutNow,
];
const PING: u8 = 32;
const CLAIMS: u8 = 33;
const NO_REPLICA: u8 = 34;

// The flags of a ping.
const HAS_DISK_SPACE: u8 = 1;
const IS_DRAINING: u8 = 2;
const HAS_MEMORY_ALARM: u8 = 4;
const HAS_LOST_RECEIVER: u8 = 8;
const CAN_ALLOCATE: u8 = 16;
/// The remaining bits hold `LOST_NODES_MAX - lost_nodes`. Releases up to 0.3 ignore them and send
/// zeros, so their nodes never seem better connected than another.
const LOST_NODES_SHIFT: u8 = 5;
pub(crate) const LOST_NODES_MAX: u8 = u8::MAX >> LOST_NODES_SHIFT;

// The flags of a Raft message.
const IS_QUIESCING: u8 = 1;
const IS_REJECTION: u8 = 2;

impl Message {
    /// Whether the message belongs on the connection for large entries, where it delays no other
    /// message.
    pub fn is_bulk(&self) -> bool {
        matches!(&self.0, Body::Raft(envelope) if envelope.is_bulk)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        match &self.0 {
            Body::Raft(envelope) => envelope.encode(out),
            Body::Ping(ping) => {
                let flags = flag_if(ping.has_disk_space, HAS_DISK_SPACE)
                    | flag_if(ping.can_allocate, CAN_ALLOCATE)
                    | flag_if(ping.is_draining, IS_DRAINING)
                    | flag_if(ping.has_memory_alarm, HAS_MEMORY_ALARM)
                    | flag_if(ping.has_lost_receiver, HAS_LOST_RECEIVER)
                    | (LOST_NODES_MAX.saturating_sub(ping.lost_nodes) << LOST_NODES_SHIFT);
                out.put(&[PING, flags]);
                out.put_varint(ping.time_ms);
            }
            Body::Claims(claims) => {
                out.put_u8(CLAIMS);
                out.put_varint(claims.len() as u64);
                for (claim, index) in claims {
                    for number in [claim.group.0, claim.term, *index] {
                        out.put_varint(number);
                    }
                    claim.members.encode(out);
                    encode_nodes(&claim.lagging_members, out);
                }
            }
            Body::NoReplica(group) => {
                out.put_u8(NO_REPLICA);
                out.put_varint(group.0);
            }
        }
    }

    /// Decodes the messages in a frame from the node `from`. Returns `None` if it is malformed.
    pub fn decode_all(from: NodeId, frame: &Bytes) -> Option<Vec<Self>> {
        let mut reader = Reader::new(frame);
        let mut messages = Vec::new();
        while !reader.is_empty() {
            messages.push(Self(decode(from, frame, &mut reader).ok()?));
        }
        Some(messages)
    }
}

fn decode(from: NodeId, frame: &Bytes, reader: &mut Reader<'_>) -> Result<Body, Truncated> {
    Ok(match reader.u8()? {
        PING => {
            let flags = reader.u8()?;
            Body::Ping(Ping {
                time_ms: reader.varint()?,
                has_disk_space: flags & HAS_DISK_SPACE != 0,
                can_allocate: flags & CAN_ALLOCATE != 0,
                is_draining: flags & IS_DRAINING != 0,
                has_memory_alarm: flags & HAS_MEMORY_ALARM != 0,
                has_lost_receiver: flags & HAS_LOST_RECEIVER != 0,
                lost_nodes: LOST_NODES_MAX - (flags >> LOST_NODES_SHIFT),
            })
        }
        CLAIMS => {
            let claims = (0..reader.varint()?).map(|_| decode_claim(from, reader));
            Body::Claims(claims.collect::<Result<_, _>>()?)
        }
        NO_REPLICA => Body::NoReplica(GroupId(reader.varint()?)),
        code => {
            let msg_type = RAFT_TYPES.get(usize::from(code)).ok_or(Truncated)?;
            let mut envelope = Envelope::decode(frame, reader)?;
            envelope.raft.msg_type = *msg_type;
            envelope.raft.from = from;
            Body::Raft(Box::new(envelope))
        }
    })
}

fn decode_claim(leader: NodeId, reader: &mut Reader<'_>) -> Result<(Claim, u64), Truncated> {
    let group = reader.varint()?;
    let term = reader.varint()?;
    let index = reader.varint()?;
    let claim = Claim {
        group: GroupId(group),
        leader,
        term,
        members: Members::decode(reader)?,
        lagging_members: decode_nodes(reader)?,
    };
    Ok((claim, index))
}

impl Envelope {
    /// Whether a message of that type may be sent.
    pub(crate) fn is_allowed_type(msg_type: MessageType) -> bool {
        RAFT_TYPES.contains(&msg_type)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let raft = &self.raft;
        // A type's code is its position in `RAFT_TYPES`. Other types get a code that receivers
        // reject.
        let code_and_type = (0..)
            .zip(RAFT_TYPES)
            .find(|(_, msg_type)| *msg_type == raft.msg_type);
        out.put_u8(code_and_type.map_or(u8::MAX, |(code, _)| code));
        out.put_u8(flag_if(self.is_quiescing, IS_QUIESCING) | flag_if(raft.reject, IS_REJECTION));
        for number in [
            self.group.0,
            self.min_replicated_index,
            raft.term,
            raft.log_term,
            raft.index,
            raft.commit,
            raft.commit_term,
            raft.reject_hint,
        ] {
            out.put_varint(number);
        }
        out.put_short_string(&raft.context);
        out.put_varint(raft.entries.len() as u64);
        for entry in &raft.entries {
            out.put_u8(u8::from(entry.entry_type != EntryType::EntryNormal));
            out.put_varint(entry.term);
            out.put_long_string(&entry.context);
            out.put_long_string(&entry.data);
        }
    }

    fn decode(frame: &Bytes, reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        let flags = reader.u8()?;
        let group = GroupId(reader.varint()?);
        let min_replicated_index = reader.varint()?;
        let mut raft = eraftpb::Message {
            reject: flags & IS_REJECTION != 0,
            term: reader.varint()?,
            log_term: reader.varint()?,
            index: reader.varint()?,
            commit: reader.varint()?,
            commit_term: reader.varint()?,
            reject_hint: reader.varint()?,
            context: frame.slice_ref(reader.short_string()?),
            ..eraftpb::Message::default()
        };
        // Entry indexes are not sent, because they follow consecutively after `raft.index`.
        for number in 1..=reader.varint()? {
            raft.entries.push(Entry {
                entry_type: match reader.u8()? {
                    0 => EntryType::EntryNormal,
                    _ => EntryType::EntryConfChange,
                },
                index: raft.index.checked_add(number).ok_or(Truncated)?,
                term: reader.varint()?,
                context: frame.slice_ref(reader.long_string()?),
                data: frame.slice_ref(reader.long_string()?),
                ..Entry::default()
            });
        }
        Ok(Self {
            group,
            min_replicated_index,
            is_quiescing: flags & IS_QUIESCING != 0,
            is_bulk: false,
            raft,
        })
    }
}

fn flag_if(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

#[cfg(test)]
mod tests;
