//! A small client's side of AMQP 0-9-1, written on its own so that a mistake of the broker's
//! codec is not made twice.

mod decode;
mod encode;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::message::{ClientMessage, ServerMessage, ServerMethod};

/// What the handshake waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Start,
    Tune,
    Open,
    Running,
}

/// A message on its way in.
#[derive(Debug)]
struct PartialMessage {
    method: ServerMethod,
    /// `None` before the content header.
    missing: Option<u64>,
    parts: Vec<Bytes>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Codec {
    phase: Phase,
    /// What waits for the handshake.
    deferred: Vec<ClientMessage>,
    /// To the broker.
    outgoing: Vec<u8>,
    /// From the broker: not yet a whole frame.
    incoming: Vec<u8>,
    partial_messages: BTreeMap<u16, PartialMessage>,
    received: VecDeque<ServerMessage>,
    /// The broker broke the protocol.
    failure: Option<String>,
}

impl Codec {
    pub(crate) fn new() -> Self {
        Self {
            phase: Phase::Start,
            deferred: Vec::new(),
            outgoing: b"AMQP\0\0\x09\x01".to_vec(),
            incoming: Vec::new(),
            partial_messages: BTreeMap::new(),
            received: VecDeque::new(),
            failure: None,
        }
    }

    pub(crate) fn send(&mut self, message: ClientMessage) {
        if self.phase == Phase::Running {
            encode::write_message(&mut self.outgoing, &message);
        } else {
            self.deferred.push(message);
        }
    }

    /// Whether bytes wait to be sent.
    pub(crate) fn has_client_output(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Takes the first bytes that are to be sent.
    pub(crate) fn take_outgoing(&mut self, count: usize) -> Vec<u8> {
        self.outgoing
            .drain(..count.min(self.outgoing.len()))
            .collect()
    }

    pub(crate) fn outgoing_bytes(&self) -> usize {
        self.outgoing.len()
    }

    /// What comes next. A channel that the broker closed is confirmed closed now, not when the
    /// bytes came: until now the client went on talking on it.
    pub(crate) fn next_message(&mut self) -> Option<ServerMessage> {
        let message = self.received.pop_front()?;
        if matches!(message.method, ServerMethod::Refused { .. }) {
            encode::method(&mut self.outgoing, message.channel, (20, 41), |_| {});
        }
        Some(message)
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Takes bytes of the broker, split anywhere.
    pub(crate) fn receive(&mut self, bytes: &[u8]) {
        self.incoming.extend_from_slice(bytes);
        while let Some(frame) = decode::split(&mut self.incoming) {
            if let Err(why) = self.frame(&frame) {
                let what = format!("the broker's frame {frame:?} is wrong: {why}");
                self.failure.get_or_insert(what);
            }
        }
    }
}
