//! A minimal AMQP 0-9-1 client codec. It is independent of the broker's codec, so that the two do
//! not share bugs.

mod decode;
mod encode;
mod wire;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::message::{ClientMessage, ServerMessage, ServerMethod};

/// The phase of the connection handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Start,
    Tune,
    Open,
    Running,
}

/// An incoming message whose content frames have not all arrived.
#[derive(Debug)]
struct PartialMessage {
    method: ServerMethod,
    /// The body bytes still expected, or `None` before the content header.
    missing: Option<u64>,
    parts: Vec<Bytes>,
}

/// The client's codec for one connection.
#[derive(Debug)]
pub(crate) struct Codec {
    phase: Phase,
    /// Messages to send once the handshake is complete.
    deferred: Vec<ClientMessage>,
    /// Bytes to send to the broker.
    outgoing: Vec<u8>,
    /// Received bytes that do not form a complete frame yet.
    incoming: Vec<u8>,
    partial_messages: BTreeMap<u16, PartialMessage>,
    received: VecDeque<ServerMessage>,
    /// The broker's first protocol violation.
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

    /// Removes and returns up to `count` bytes to send.
    pub(crate) fn take_outgoing(&mut self, count: usize) -> Vec<u8> {
        self.outgoing
            .drain(..count.min(self.outgoing.len()))
            .collect()
    }

    pub(crate) fn outgoing_bytes(&self) -> usize {
        self.outgoing.len()
    }

    /// Returns the next message from the broker. A `channel.close` is answered here, not when it is
    /// decoded, because the client keeps using the channel until it sees the close.
    pub(crate) fn next_message(&mut self) -> Option<ServerMessage> {
        let message = self.received.pop_front()?;
        if matches!(message.method, ServerMethod::Refused { .. }) {
            encode::write_method(
                &mut self.outgoing,
                message.channel,
                wire::CHANNEL_CLOSE_OK,
                |_| {},
            );
        }
        Some(message)
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Decodes bytes from the broker, which may be split at any point.
    pub(crate) fn receive(&mut self, bytes: &[u8]) {
        self.incoming.extend_from_slice(bytes);
        while let Some(frame) = decode::split_frame(&mut self.incoming) {
            if let Err(error) = self.handle_frame(&frame) {
                let what = format!("the broker's frame {frame:?} is wrong: {error}");
                self.failure.get_or_insert(what);
            }
        }
    }
}
