//! The client's side of one connection: it reads and writes the frames of its channels.
//!
//! The client is meant to stay connected when the leader changes. A channel's *role* decides what
//! it sends. The *ledger* records what clients know about each message. `env.is_recovering` marks
//! the last phase of a run, in which faults have ended and clients only finish their work.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_amqp::frame::{self, BODY, FRAME_BYTES_MIN, Frame, HEADER, METHOD, Split};
use menzil_amqp::method::MethodId;
use menzil_amqp::methods::{ConnectionClose, Method};
use menzil_cluster::GroupId;
use menzil_model::Properties;

use super::channel::Channel;
use super::requests::{handshake, method_frame};
use super::roles::{Role, Style};
use crate::body::{self, MessageNumber};
use crate::cluster::resume::ledger::{Ledger, PublishOutcome};
use crate::cluster::resume::protocol::Application;
use crate::cluster::world::Env;
use crate::cluster::{CheckResult, ensure};

pub(in crate::cluster::resume) struct AmqpApplication {
    group: GroupId,
    slots: Vec<Slot>,
    /// Whole frames for the socket.
    outgoing_frames: Vec<Vec<u8>>,
    is_open: bool,
    is_blocked: bool,
    has_sent_close: bool,
    is_closed: bool,
}

/// The state of one channel number, which the client opens and closes repeatedly.
struct Slot {
    role: Role,
    /// The channels with this number, oldest first. There are two if the client has reopened the
    /// channel without waiting for `channel.close-ok`.
    channels: VecDeque<Channel>,
    /// Frames that are not written yet.
    frames: VecDeque<Vec<u8>>,
}

impl Slot {
    /// Decides whether to open the channel, sometimes before its previous close is answered.
    fn should_open_channel(&self, env: &mut Env) -> bool {
        let Some(previous) = self.channels.front() else {
            return true;
        };
        // After a full disk, the broker may close the channel while the client reopens it.
        if self.channels.len() > 1 || env.ledger.has_had_full_disk {
            return false;
        }
        let may_reopen_early = previous.has_sent_close && previous.uses_pipelining;
        may_reopen_early && env.prng.one_in(4)
    }
}

/// A channel makes no new requests while it has this many unwritten frames.
const UNWRITTEN_FRAMES_MAX: usize = 200;

/// The parts of a received message that the client uses.
pub(super) struct Content {
    pub(super) number: MessageNumber,
    pub(super) reply_to: Option<Vec<u8>>,
}

impl AmqpApplication {
    pub(in crate::cluster::resume) fn new(group: GroupId, roles: &[Role]) -> Self {
        let slot = |role: &Role| Slot {
            role: *role,
            channels: VecDeque::new(),
            frames: VecDeque::new(),
        };
        Self {
            group,
            slots: roles.iter().map(slot).collect(),
            outgoing_frames: vec![handshake()],
            is_open: false,
            is_blocked: false,
            has_sent_close: false,
            is_closed: false,
        }
    }

    /// Lets each channel act, and moves some of its frames to `outgoing_frames`. The frames of
    /// different channels are interleaved at random.
    fn write(&mut self, env: &mut Env) -> CheckResult {
        if !self.is_open || self.has_sent_close {
            return Ok(());
        }
        for (number, slot) in (1..).zip(&mut self.slots) {
            if slot.should_open_channel(env) {
                slot.channels
                    .push_back(Channel::new(self.group, number, slot.role, env));
            }
            let channel = slot.channels.back_mut().expect("an opening");
            if slot.frames.len() < UNWRITTEN_FRAMES_MAX {
                channel.act(env)?;
            }
            slot.frames.append(&mut channel.frames);
        }
        for _ in 0..20 {
            let at = env.prng.index(self.slots.len());
            let frames = &mut self.slots[at].frames;
            let count = frames.len().min(env.prng.pick(&[1, 2, 30]));
            self.outgoing_frames.extend(frames.drain(..count));
        }
        if !env.is_recovering && env.prng.one_in(600) {
            self.close();
        }
        Ok(())
    }

    fn close(&mut self) {
        let frames = self.slots.iter_mut().flat_map(|slot| slot.frames.drain(..));
        self.outgoing_frames.extend(frames);
        let close = Method::ConnectionClose(ConnectionClose {
            reply_code: 200,
            reply_text: b"",
            class_id: 0,
            method_id: 0,
        });
        self.outgoing_frames.push(method_frame(0, &close));
        self.has_sent_close = true;
    }

    /// Reads one method, with its content if it has any, and advances `rest` past it.
    fn read_message(&mut self, rest: &mut &[u8], env: &mut Env) -> CheckResult {
        let frame = next_frame(rest, METHOD)?;
        let read_u16 = |at: usize| u16::from_be_bytes([frame.payload[at], frame.payload[at + 1]]);
        let id = MethodId {
            class: read_u16(0),
            method: read_u16(2),
        };
        let method = Method::decode(id, &frame.payload[4..]).map_err(|error| error.to_string())?;
        // Channel 0 is the connection itself, and channel `n` uses slot `n - 1`.
        let Some(at) = frame.channel.checked_sub(1) else {
            return self.on_connection_method(&method, env);
        };
        let has_content = id
            .description()
            .is_some_and(|description| description.content);
        let content = if has_content {
            Some(read_content(rest)?)
        } else {
            None
        };
        let slot = &mut self.slots[usize::from(at)];
        let is_reopened = slot.channels.len() > 1;
        let channel = slot
            .channels
            .front_mut()
            .ok_or_else(|| format!("{id} on a closed channel"))?;
        channel.receive(method, content, is_reopened, env)?;
        slot.frames.append(&mut channel.frames);
        slot.channels.pop_front_if(|channel| channel.is_closed);
        Ok(())
    }

    fn on_connection_method(&mut self, method: &Method<'_>, env: &mut Env) -> CheckResult {
        match method {
            Method::ConnectionOpenOk(_) => self.is_open = true,
            Method::ConnectionBlocked(_) | Method::ConnectionUnblocked(_) => {
                // The two notifications must alternate.
                self.is_blocked = !self.is_blocked;
                let is_blocked = matches!(method, Method::ConnectionBlocked(_));
                ensure(is_blocked == self.is_blocked, || "a notice repeats".into())?;
                env.report.increment("blocked notices", is_blocked.into());
            }
            Method::ConnectionCloseOk(_) => {
                self.is_closed = true;
                self.record_unconfirmed_as_stored(env)?;
            }
            Method::ConnectionClose(close) => {
                self.is_closed = true;
                ensure(env.ledger.has_had_full_disk, || {
                    let reason = String::from_utf8_lossy(close.reply_text);
                    format!("the leader closes the connection: {reason}")
                })?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that the publishes without confirms are stored. `connection.close-ok` proves this,
    /// unless a full disk may have dropped them.
    fn record_unconfirmed_as_stored(&mut self, env: &mut Env) -> CheckResult {
        if env.ledger.has_had_full_disk {
            return Ok(());
        }
        for channel in self.channels() {
            if channel.role != Role::Plain || channel.is_closing() {
                continue;
            }
            for number in &channel.published {
                env.ledger.set_outcome(*number, PublishOutcome::Stored)?;
            }
        }
        Ok(())
    }

    fn channels(&mut self) -> impl Iterator<Item = &mut Channel> {
        self.slots.iter_mut().flat_map(|slot| &mut slot.channels)
    }
}

impl Application for AmqpApplication {
    fn act(&mut self, env: &mut Env) -> CheckResult<Vec<Vec<u8>>> {
        self.write(env)?;
        Ok(std::mem::take(&mut self.outgoing_frames))
    }

    fn read(&mut self, mut bytes: &[u8], env: &mut Env) -> CheckResult {
        while !bytes.is_empty() && !self.is_closed {
            self.read_message(&mut bytes, env)?;
        }
        Ok(())
    }

    fn on_leader_crash(&mut self, _: &Ledger) {
        self.channels().for_each(Channel::on_leader_crash);
    }

    fn on_local_leader_move(&mut self) {
        let transactional = self
            .channels()
            .filter(|channel| channel.role == Role::Transactions);
        transactional.for_each(|channel| channel.style = Style::OnOldLeader);
    }

    fn has_sent_close(&self) -> bool {
        self.has_sent_close
    }

    fn is_closed(&self) -> bool {
        self.is_closed
    }

    fn check_done(&self, _: &Ledger) -> CheckResult {
        ensure(!self.is_blocked, || "the client stays blocked".into())?;
        self.slots.iter().try_for_each(|slot| {
            ensure(slot.frames.is_empty(), || "frames are unwritten".into())?;
            slot.channels
                .front()
                .ok_or("a channel is not open")?
                .check_done()
        })
    }
}

fn next_frame<'a>(rest: &mut &'a [u8], kind: u8) -> CheckResult<Frame<'a>> {
    match frame::split(rest, FRAME_BYTES_MIN) {
        Split::Whole(frame, length) if frame.kind == kind => {
            *rest = &rest[length..];
            Ok(frame)
        }
        other => Err(format!("instead of a frame of type {kind}: {other:?}")),
    }
}

/// Reads a content header and its body frames. The header has the body size at offset 4 and the
/// properties from offset 12.
fn read_content(rest: &mut &[u8]) -> CheckResult<Content> {
    let header = next_frame(rest, HEADER)?.payload;
    let length = u64::from_be_bytes(*header[4..].first_chunk().expect("a body size"));
    let properties = Properties::parse(&header[12..]).map_err(|error| format!("{error:?}"))?;
    let mut whole = Vec::new();
    while (whole.len() as u64) < length {
        whole.extend(next_frame(rest, BODY)?.payload);
    }
    let (number, _) = body::verify_body(&[Bytes::from(whole)])?;
    Ok(Content {
        number,
        reply_to: properties.reply_to.map(<[u8]>::to_vec),
    })
}
