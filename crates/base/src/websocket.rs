//! The part of WebSocket (RFC 6455) that MQTT (MQTT 5.0 §6) and STOMP need: the handshake, and
//! incoming frames. `menzil-node` and `menzil-stomp` encode the outgoing data frames.
//!
//! Invariant: incoming messages are not buffered. Data is unmasked in place and passed on as it
//! arrives, because packets need not be aligned with frames (MQTT-6.0.0-2).

#![expect(clippy::mut_mut, reason = "input is a slice that gets shorter")]

mod decode;
mod handshake;

use std::sync::Arc;

use menzil_model::text_of;

pub use decode::{BINARY, CLOSE, PONG};
pub use handshake::{Credentials, Options};

use decode::{Decoder, Event};
use handshake::Handshake;

/// What comes from a client: first a request, then frames.
pub struct WebSocket {
    state: State,
    why_foreign: Option<Box<str>>,
    credentials: Option<Box<Credentials>>,
}

enum State {
    Request(Handshake),
    Frames(Decoder),
}

/// What is to be done for what came.
pub enum Came<'b> {
    /// Bytes of the protocol.
    Bytes(&'b mut [u8]),
    /// A handshake response or control frame to send.
    Answer(Saying),
    /// The connection ends: with that in the log, and that to be said.
    End(String, Saying),
}

/// What is said beside the protocol.
pub enum Saying {
    /// The upgrade is granted: bytes that go before all frames.
    Response(Vec<u8>),
    /// It is not: bytes in place of all frames.
    Refusal(Vec<u8>),
    /// The answer to a ping with that payload.
    Pong(Vec<u8>),
    /// The last frame, with that status code.
    Close(u16),
}

impl Saying {
    /// The bytes to send.
    pub fn encode(self) -> Vec<u8> {
        let (opcode, payload) = match self {
            Self::Response(bytes) | Self::Refusal(bytes) => return bytes,
            Self::Pong(payload) => (PONG, payload),
            Self::Close(status) => (CLOSE, status.to_be_bytes().to_vec()),
        };
        // The decoder refuses a ping of more than 125 bytes.
        let length = u8::try_from(payload.len()).unwrap_or_default();
        [&[0x80 | opcode, length], payload.as_slice()].concat()
    }
}

impl Default for WebSocket {
    fn default() -> Self {
        Self::new()
    }
}

impl WebSocket {
    /// For an MQTT client with any path and origin.
    pub fn new() -> Self {
        Self::with_options(Arc::default())
    }

    /// For a client of a listener with these options.
    pub fn with_options(options: Arc<Options>) -> Self {
        Self {
            state: State::Request(Handshake::new(options)),
            why_foreign: None,
            credentials: None,
        }
    }

    /// The Basic credentials of the request, if [`Options::reads_credentials`] is set.
    pub fn take_credentials(&mut self) -> Option<Box<Credentials>> {
        self.credentials.take()
    }

    /// Whether the handshake is over.
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Frames(_))
    }

    /// What shows that the request came through a reverse proxy or from a page of another machine.
    /// A loopback address then says nothing about where the client is. Contains the client's text.
    pub fn why_foreign(&self) -> Option<&str> {
        self.why_foreign.as_deref()
    }

    /// The next of what is in the input, which is shortened by it. `None` where more is to come.
    pub fn next<'b>(&mut self, input: &mut &'b mut [u8]) -> Option<Came<'b>> {
        match &mut self.state {
            State::Request(handshake) => match handshake.take(input)? {
                Ok(accepted) => {
                    self.why_foreign = accepted.why_foreign.map(String::into_boxed_str);
                    self.credentials = accepted.credentials;
                    self.state = State::Frames(Decoder::new(handshake.is_stomp()));
                    Some(Came::Answer(Saying::Response(accepted.response)))
                }
                Err(refused) => {
                    let last = Saying::Refusal(refused.response);
                    Some(Came::End(refused.why.to_owned(), last))
                }
            },
            State::Frames(decoder) => Some(match decoder.next(input)? {
                Ok(Event::Bytes(bytes)) => Came::Bytes(bytes),
                Ok(Event::Ping(payload)) => Came::Answer(Saying::Pong(payload)),
                Ok(Event::Close(status, reason)) => {
                    let why = match (status, reason.as_slice()) {
                        (None, _) => "closed by the peer".to_owned(),
                        (Some(status), []) => format!("closed by the peer: {status}"),
                        (Some(status), reason) => {
                            format!("closed by the peer: {status} {}", text_of(reason))
                        }
                    };
                    Came::End(why, Saying::Close(status.unwrap_or(NORMAL)))
                }
                Err(fault) => {
                    let why = format!("WebSocket protocol error: {}", fault.what);
                    Came::End(why, Saying::Close(fault.status))
                }
            }),
        }
    }
}

/// Normal closure (RFC 6455 §7.4.1).
pub const NORMAL: u16 = 1000;
/// Going away.
pub const GOING_AWAY: u16 = 1001;
