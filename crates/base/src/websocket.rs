//! The part of WebSocket (RFC 6455) that MQTT (MQTT 5.0 §6) and STOMP need: the handshake, and
//! incoming frames. `menzil-node` and `menzil-stomp` encode the outgoing data frames.
//!
//! Invariant: incoming messages are not buffered. Data is unmasked in place and passed on as it
//! arrives, because packets need not be aligned with frames (MQTT-6.0.0-2).

#![expect(
    clippy::mut_mut,
    reason = "the parsers advance the caller's input slice"
)]

mod decode;
mod handshake;

use std::sync::Arc;

use menzil_model::text_of;

pub use decode::{BINARY, CLOSE, PONG};
pub use handshake::{Credentials, Options};

use decode::{Decoder, Event, FIN};
use handshake::Handshake;

/// The receiving side of a WebSocket connection. It parses the upgrade request, and then frames.
pub struct WebSocket {
    state: State,
    non_local_reason: Option<Box<str>>,
    credentials: Option<Box<Credentials>>,
}

enum State {
    Request(Handshake),
    Frames(Decoder),
}

/// An event in the client's input, on which the connection must act.
pub enum WebSocketEvent<'b> {
    /// Unmasked MQTT or STOMP bytes.
    Bytes(&'b mut [u8]),
    /// A handshake response or control frame to send.
    Reply(WebSocketReply),
    /// The connection must close. The fields are the reason for the log, and the last reply to
    /// send.
    Close(String, WebSocketReply),
}

/// A reply of the WebSocket layer itself: a handshake response or a control frame.
pub enum WebSocketReply {
    /// The HTTP response that accepts the upgrade. It precedes all frames.
    Response(Vec<u8>),
    /// The HTTP response that refuses the upgrade. No frames follow it.
    Refusal(Vec<u8>),
    /// A pong frame with the payload of the ping.
    Pong(Vec<u8>),
    /// A close frame with this status code.
    Close(u16),
}

impl WebSocketReply {
    /// The bytes to send.
    pub fn encode(self) -> Vec<u8> {
        let (opcode, payload) = match self {
            Self::Response(bytes) | Self::Refusal(bytes) => return bytes,
            Self::Pong(payload) => (PONG, payload),
            Self::Close(status) => (CLOSE, status.to_be_bytes().to_vec()),
        };
        // The length fits in the header's second byte: a pong repeats a ping's payload, which the
        // decoder limits to 125 bytes.
        let length = u8::try_from(payload.len()).unwrap_or_default();
        [&[FIN | opcode, length], payload.as_slice()].concat()
    }
}

impl Default for WebSocket {
    fn default() -> Self {
        Self::new()
    }
}

impl WebSocket {
    /// Creates a parser that accepts an MQTT client with any path and origin.
    pub fn new() -> Self {
        Self::with_options(Arc::default())
    }

    /// Creates a parser that accepts the requests which `options` allow.
    pub fn with_options(options: Arc<Options>) -> Self {
        Self {
            state: State::Request(Handshake::new(options)),
            non_local_reason: None,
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

    /// Explains why the client may be remote even if it connects from a loopback address.
    ///
    /// The text describes a request header which shows that the request came through a reverse
    /// proxy, or from a web page on another machine. It may contain text from the client. Returns
    /// `None` if there is no such header.
    pub fn non_local_reason(&self) -> Option<&str> {
        self.non_local_reason.as_deref()
    }

    /// Returns the next event and advances `input` past it. Returns `None` if more input is needed.
    pub fn next<'b>(&mut self, input: &mut &'b mut [u8]) -> Option<WebSocketEvent<'b>> {
        match &mut self.state {
            State::Request(handshake) => match handshake.read_request(input)? {
                Ok(accepted) => {
                    self.non_local_reason = accepted.non_local_reason.map(String::into_boxed_str);
                    self.credentials = accepted.credentials;
                    let accepts_text = handshake.is_stomp();
                    self.state = State::Frames(Decoder::new(accepts_text));
                    Some(WebSocketEvent::Reply(WebSocketReply::Response(
                        accepted.response,
                    )))
                }
                Err(refused) => {
                    let reply = WebSocketReply::Refusal(refused.response);
                    Some(WebSocketEvent::Close(refused.reason.to_owned(), reply))
                }
            },
            State::Frames(decoder) => Some(match decoder.next(input)? {
                Ok(Event::Bytes(bytes)) => WebSocketEvent::Bytes(bytes),
                Ok(Event::Ping(payload)) => WebSocketEvent::Reply(WebSocketReply::Pong(payload)),
                Ok(Event::Close(status, reason)) => WebSocketEvent::Close(
                    describe_close(status, &reason),
                    WebSocketReply::Close(status.unwrap_or(NORMAL_CLOSURE)),
                ),
                Err(error) => {
                    let reason = format!("WebSocket protocol error: {}", error.reason);
                    WebSocketEvent::Close(reason, WebSocketReply::Close(error.status))
                }
            }),
        }
    }
}

/// Describes the client's close frame for the log.
fn describe_close(status: Option<u16>, reason: &[u8]) -> String {
    match status {
        None => "closed by the peer".to_owned(),
        Some(status) if reason.is_empty() => format!("closed by the peer: {status}"),
        Some(status) => format!("closed by the peer: {status} {}", text_of(reason)),
    }
}

/// The status code for a normal closure (RFC 6455 §7.4.1).
pub const NORMAL_CLOSURE: u16 = 1000;
/// The status code for an endpoint that is going away.
pub const GOING_AWAY: u16 = 1001;
