//! Handles frames on channels: tracks the state of each channel and assembles its content.
//!
//! ```text
//!         channel.open       channel.close                    core replies
//!  (none) ───────────> Open ─────────────────> ClosedByClient ───────────> (none)
//!                       │  channel error in session or core  │
//!                       └─────────────> Closing <────────────┘
//!                                          └────── close-ok ─────────────> (none)
//! ```
//!
//! The *session* is this crate's protocol state machine, and the *core* executes requests on
//! exchanges and queues. A handler that returns a `Violation` closes the whole connection;
//! `Violation::by` names the method that caused the error.

use bytes::Bytes;

use menzil_core::{Body, ChannelKey, Command, Publish, PublishRef, Request};
use menzil_model::wire::Reader;
use menzil_model::{ChannelId, Name, Properties, PropertiesError};

use super::Inbound;
use super::assembly::{PartialMessage, PublishFields};
use super::request::to_shard_request;
use crate::action::{Action, Outgoing, Sink};
use crate::frame::{BODY, Frame, HEADER, HEARTBEAT, METHOD, write_frame};
use crate::method::{MethodError, MethodId};
use crate::methods::{
    AccessRequestOk, BasicPublish, ChannelClose, ChannelCloseOk, ChannelFlowOk, ChannelOpen,
    Method, TxCommit,
};
use crate::term;
use crate::violation::{Code, Violation};

/// The state of a channel number that is in use.
#[derive(Debug)]
pub(super) enum ChannelState {
    /// The channel is open.
    Open(Box<Channel>),
    /// The client closed the channel and has not received close-ok yet. Frames on it are ignored,
    /// except for a `channel.open` that reuses the number.
    ClosedByClient,
    /// The broker closed the channel with an error. Frames are ignored until close-ok arrives.
    Closing,
}

/// An open channel.
#[derive(Debug)]
pub(super) struct Channel {
    expected: ExpectedFrame,
    last: LastPublish,
}

/// The next frame that an open channel must receive. A publish consists of a method frame, a
/// content header and body frames, in that order.
#[derive(Debug)]
enum ExpectedFrame {
    Method,
    Header(PublishFields),
    Body(PartialMessage),
}

/// The exchange and routing key of the last publish. Most publishers repeat them, which then needs
/// no allocation.
#[derive(Debug)]
struct LastPublish {
    exchange: Name,
    routing_key: Name,
}

impl ChannelState {
    /// Returns the state of a channel that was just opened.
    pub(super) fn open() -> Self {
        Self::Open(Box::new(Channel::new()))
    }

    /// Appends the channel's partially received message as frames.
    pub(super) fn write_incomplete(&self, channel: u16, payload_max: usize, out: &mut Vec<u8>) {
        if let Self::Open(open) = self {
            match &open.expected {
                ExpectedFrame::Method => {}
                ExpectedFrame::Header(fields) => fields.write_frame(channel, out),
                ExpectedFrame::Body(message) => message.write_frames(channel, payload_max, out),
            }
        }
    }

    /// Returns the memory used by the channel's partially received message.
    pub(super) fn memory_bytes(&self) -> u64 {
        match self {
            Self::Open(channel) => match &channel.expected {
                ExpectedFrame::Body(message) => message.memory_bytes(),
                ExpectedFrame::Method | ExpectedFrame::Header(_) => 0,
            },
            Self::ClosedByClient | Self::Closing => 0,
        }
    }
}

impl Inbound {
    /// Handles a channel frame on an open connection. An error closes the connection.
    pub(super) fn handle_channel_frame(
        &mut self,
        channel: ChannelId,
        frame: Frame<'_>,
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        match frame.kind {
            METHOD => self.handle_method_frame(channel, frame, entropy, out),
            HEADER => self.handle_header_frame(channel, frame, out),
            BODY => self.handle_body_frame(channel, frame.payload, out),
            HEARTBEAT if frame.payload.is_empty() => Err(unexpected_frame_error(frame)),
            _ => Err(unknown_frame_error(frame)),
        }
    }

    fn handle_method_frame(
        &mut self,
        channel: ChannelId,
        frame: Frame<'_>,
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        let (id, fields) = split_method_id(frame)?;
        match self.channels.get_mut(channel) {
            None => self.open_channel(channel, id, fields, out),
            Some(ChannelState::ClosedByClient) if id == ChannelOpen::ID => {
                self.open_channel(channel, id, fields, out)
            }
            Some(ChannelState::ClosedByClient) => Ok(()),
            Some(ChannelState::Closing) => self.handle_method_while_closing(channel, id, out),
            Some(ChannelState::Open(open)) => {
                match open.expected {
                    ExpectedFrame::Method => {}
                    ExpectedFrame::Header(_) => return Err(expected_header_error()),
                    ExpectedFrame::Body(_) => return Err(expected_body_error()),
                }
                let method = decode(id, fields)?;
                if let Method::BasicPublish(publish) = method {
                    return open.start_publish(publish);
                }
                self.handle_method_while_open(channel, method, entropy, out)
            }
        }
    }

    /// Handles the first method on a channel number, which must be `channel.open`.
    fn open_channel(
        &mut self,
        channel: ChannelId,
        id: MethodId,
        fields: &[u8],
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        self.check_channel_count()?;
        let Method::ChannelOpen(_) = decode(id, fields)? else {
            return Err(Violation::new(Code::ChannelError, "expected 'channel.open'").by(id));
        };
        self.channels.insert(channel, ChannelState::open());
        out.action(Action::Command(Command::ChannelOpened(
            self.channel_key(channel),
        )));
        Ok(())
    }

    fn check_channel_count(&self) -> Result<(), Violation> {
        let open = self
            .channels
            .values()
            .filter(|state| !matches!(state, ChannelState::ClosedByClient))
            .count();
        let max = usize::from(self.channel_max);
        if open < max {
            return Ok(());
        }
        let text = format!(
            "number of channels opened ({open}) has reached the negotiated channel_max ({max})"
        );
        Err(Violation::new(Code::NotAllowed, text))
    }

    fn handle_method_while_closing(
        &mut self,
        channel: ChannelId,
        id: MethodId,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        match id {
            ChannelCloseOk::ID => {
                self.channels.remove(channel);
            }
            // Both sides closed at once: answer the client's close, and keep waiting for its
            // close-ok. Our close-ok must follow any replies that are waiting for a commit.
            ChannelClose::ID => out.action(Action::Send(Outgoing::ChannelCloseOk { channel })),
            ChannelOpen::ID => return Err(second_open_error()),
            _ => {}
        }
        Ok(())
    }

    /// Handles any method other than `basic.publish` on an open channel. Most methods become
    /// requests to the core, and the session answers the others itself.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "everything not named is unimplemented"
    )]
    fn handle_method_while_open(
        &mut self,
        channel: ChannelId,
        method: Method<'_>,
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        let refuse = |code, text: &str| Err(Violation::new(code, text).by(method.id()));
        if let Some(request) = to_shard_request(method, entropy) {
            out.action(self.request_action(channel, request));
            return Ok(());
        }

        let reply = match method {
            Method::ChannelClose(_) => {
                self.channels.insert(channel, ChannelState::ClosedByClient);
                out.action(Action::Command(Command::ChannelClosed(
                    self.channel_key(channel),
                )));
                return Ok(());
            }
            Method::ChannelOpen(_) => {
                return Err(second_open_error());
            }
            Method::ChannelFlow(flow) if !flow.active => {
                return refuse(Code::NotImplemented, "active=false");
            }
            Method::ChannelFlow(_) => Method::ChannelFlowOk(ChannelFlowOk { active: true }),
            // This method is obsolete. It always succeeds, and the ticket is never checked.
            Method::AccessRequest(_) => Method::AccessRequestOk(AccessRequestOk { ticket: 1 }),
            _ => return refuse(Code::CommandInvalid, "unimplemented method"),
        };

        out.action(Action::Send(Outgoing::ChannelFrame {
            channel,
            frame: method_frame(channel.number(), &reply),
        }));
        Ok(())
    }

    /// Whether the frame is the content header of a publish that must wait. The header completes
    /// what routing needs, so the body of such a publish is never assembled. An invalid header does
    /// not wait for its error.
    #[cold]
    pub(super) fn must_wait_at_header(&self, frame: Frame<'_>, out: &mut dyn Sink) -> bool {
        if frame.kind == HEADER
            && let Some(channel) = ChannelId::new(frame.channel)
            && let Some(ChannelState::Open(open)) = self.channels.get(channel)
            && let ExpectedFrame::Header(fields) = &open.expected
            && let Some(header) = ContentHeader::read(frame.payload)
            && header.body_bytes <= self.config.message_bytes_max
            && Properties::check(header.properties).is_ok()
        {
            let publish = PublishRef {
                exchange: fields.exchange.as_bytes(),
                routing_key: fields.routing_key.as_bytes(),
                mandatory: fields.mandatory,
                properties: header.properties,
                body: Body::Whole(&[]),
            };
            return out.must_wait(self.channel_key(channel), &publish, header.body_bytes);
        }
        false
    }

    /// Whether the frame continues a large message whose backlog was blocked after its header.
    #[cold]
    pub(super) fn must_wait_in_body(&self, frame: Frame<'_>, out: &mut dyn Sink) -> bool {
        if frame.kind == BODY
            && let Some(channel) = ChannelId::new(frame.channel)
            && let Some(ChannelState::Open(open)) = self.channels.get(channel)
            && let ExpectedFrame::Body(message) = &open.expected
            && message.is_large()
        {
            return out.must_rest_wait(self.channel_key(channel), &message.without_body());
        }
        false
    }

    /// Whether the frame continues a message that began before an alarm, and that may not fit on
    /// the disk.
    #[cold]
    pub(super) fn must_wait_for_space(&self, frame: Frame<'_>, out: &mut dyn Sink) -> bool {
        if matches!(frame.kind, HEADER | BODY)
            && let Some(channel) = ChannelId::new(frame.channel)
            && let Some(ChannelState::Open(open)) = self.channels.get(channel)
            && !open.is_idle()
        {
            return out.must_wait_for_space();
        }
        false
    }

    /// Whether the frame commits a transaction whose backlog was blocked after its publishes.
    #[inline]
    pub(super) fn must_wait_at_commit(&self, frame: Frame<'_>, out: &mut dyn Sink) -> bool {
        if frame.kind == METHOD
            && split_method_id(frame).is_ok_and(|(id, _)| id == TxCommit::ID)
            && let Some(channel) = ChannelId::new(frame.channel)
            && let Some(ChannelState::Open(_)) = self.channels.get(channel)
        {
            return out.must_commit_wait(self.channel_key(channel));
        }
        false
    }

    fn handle_header_frame(
        &mut self,
        channel: ChannelId,
        frame: Frame<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        let header =
            ContentHeader::read(frame.payload).ok_or_else(|| unknown_frame_error(frame))?;
        let open = match self.channels.get_mut(channel) {
            None => return Err(expected_method_error()),
            Some(ChannelState::ClosedByClient | ChannelState::Closing) => return Ok(()),
            Some(ChannelState::Open(open)) => open,
        };
        // The state can be taken, because any error below closes the channel or the connection.
        let fields = match std::mem::replace(&mut open.expected, ExpectedFrame::Method) {
            ExpectedFrame::Method => return Err(expected_method_error()),
            ExpectedFrame::Body(message) => {
                self.assembling_bytes -= message.memory_bytes();
                return Err(expected_body_error());
            }
            ExpectedFrame::Header(_) if header.weight != 0 => return Err(expected_header_error()),
            ExpectedFrame::Header(_) if header.class != BasicPublish::ID.class => {
                return Err(wrong_class_error(header.class));
            }
            ExpectedFrame::Header(fields) => fields,
        };
        if header.body_bytes > BODY_BYTES_CAP {
            return Err(body_over_cap_error(header.body_bytes));
        }

        let properties = checked_properties(header.properties)?;
        if header.body_bytes > self.config.message_bytes_max {
            let violation = too_large_error(header.body_bytes, self.config.message_bytes_max);
            self.close_channel_with_error(channel, violation, out);
            return Ok(());
        }

        let message = PartialMessage::new(
            fields,
            properties,
            header.body_bytes,
            self.config.chunk_bytes,
        );
        let message_bytes = message.memory_bytes();
        open.expected = ExpectedFrame::Body(message);
        // A message with an empty body has no body frame, so it is already complete.
        if let Some(publish) = open.take_complete() {
            out.action(self.request_action(channel, Request::Publish(publish)));
            return Ok(());
        }
        self.assembling_bytes += message_bytes;
        self.check_assembling_limit(message_bytes)
    }

    fn handle_body_frame(
        &mut self,
        channel: ChannelId,
        payload: &[u8],
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        let open = match self.channels.get_mut(channel) {
            None => return Err(expected_method_error()),
            Some(ChannelState::ClosedByClient | ChannelState::Closing) => return Ok(()),
            Some(ChannelState::Open(open)) => open,
        };
        let message = match &mut open.expected {
            ExpectedFrame::Method => return Err(expected_method_error()),
            ExpectedFrame::Header(_) => return Err(expected_header_error()),
            ExpectedFrame::Body(message) => message,
        };
        let message_bytes = message.memory_bytes();
        if !message.append(payload) {
            let text = "content body frame exceeds remaining content size";
            return Err(Violation::new(Code::FrameError, text).by(BasicPublish::ID));
        }

        if let Some(publish) = open.take_complete() {
            self.assembling_bytes -= message_bytes;
            out.action(self.request_action(channel, Request::Publish(publish)));
            return Ok(());
        }
        let added_bytes = payload.len() as u64;
        self.assembling_bytes += added_bytes;
        self.check_assembling_limit(message_bytes + added_bytes)
    }

    /// Checks the limit on partially received messages after one has grown to `message_bytes`. A
    /// single message is always allowed, because its body and properties have their own limits.
    fn check_assembling_limit(&self, message_bytes: u64) -> Result<(), Violation> {
        let max = self.assembling_bytes_max();
        if self.assembling_bytes <= max || self.assembling_bytes == message_bytes {
            return Ok(());
        }
        let text = format!(
            "incomplete messages on this connection hold {} bytes, more than configured max size \
             {max}: publish on fewer channels at once",
            self.assembling_bytes
        );
        Err(Violation::new(Code::ResourceError, text).by(BasicPublish::ID))
    }

    /// Closes an open channel with an error, and notifies the core.
    fn close_channel_with_error(
        &mut self,
        channel: ChannelId,
        violation: Violation,
        out: &mut dyn Sink,
    ) {
        self.mark_closing(channel);
        out.action(Action::Send(Outgoing::ChannelException {
            channel,
            violation,
        }));
        out.action(Action::Command(Command::ChannelClosed(
            self.channel_key(channel),
        )));
    }

    /// Ignores input on the channel until the client sends close-ok.
    pub(super) fn mark_closing(&mut self, channel: ChannelId) {
        if let Some(state) = self.channels.insert(channel, ChannelState::Closing) {
            self.assembling_bytes -= state.memory_bytes();
        }
    }

    fn request_action(&self, channel: ChannelId, request: Request) -> Action {
        Action::Command(Command::Request {
            channel: self.channel_key(channel),
            request,
        })
    }

    pub(super) fn channel_key(&self, channel: ChannelId) -> ChannelKey {
        ChannelKey {
            connection: self.connection,
            channel,
        }
    }
}

impl Channel {
    fn new() -> Self {
        Self {
            expected: ExpectedFrame::Method,
            last: LastPublish {
                exchange: Name::empty(),
                routing_key: Name::empty(),
            },
        }
    }

    /// Takes the assembled message if it is complete. The channel then expects a method again.
    #[inline]
    fn take_complete(&mut self) -> Option<Publish> {
        if !matches!(&self.expected, ExpectedFrame::Body(message) if message.is_complete()) {
            return None;
        }
        match std::mem::replace(&mut self.expected, ExpectedFrame::Method) {
            ExpectedFrame::Body(message) => Some(message.finish()),
            ExpectedFrame::Method | ExpectedFrame::Header(_) => None,
        }
    }

    /// Whether the channel expects a method frame next.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.expected, ExpectedFrame::Method)
    }

    /// Starts a publish: stores its fields, and expects the content header next.
    fn start_publish(&mut self, publish: BasicPublish<'_>) -> Result<(), Violation> {
        if publish.immediate {
            let violation = Violation::new(Code::NotImplemented, "immediate=true");
            return Err(violation.by(BasicPublish::ID));
        }
        self.expected = ExpectedFrame::Header(PublishFields {
            exchange: cached_name(&mut self.last.exchange, publish.exchange),
            routing_key: cached_name(&mut self.last.routing_key, publish.routing_key),
            mandatory: publish.mandatory,
        });
        Ok(())
    }
}

/// Validates and copies the property list.
fn checked_properties(bytes: &[u8]) -> Result<Bytes, Violation> {
    Properties::check(bytes).map_err(|error| {
        let text = format!(
            "cannot decode content header properties: {}",
            describe_error(error)
        );
        Violation::new(Code::SyntaxError, text).by(BasicPublish::ID)
    })?;
    Ok(Bytes::copy_from_slice(bytes))
}

fn describe_error(error: PropertiesError) -> String {
    match error {
        PropertiesError::Truncated => "a value runs past the end of the frame".to_owned(),
        PropertiesError::Trailing => "bytes are left over after the last property".to_owned(),
        PropertiesError::UnknownFlag => "an undefined property flag is set".to_owned(),
        PropertiesError::Headers(error) => MethodError::Table(error).to_string(),
    }
}

/// Returns `bytes` as a name. The allocation of `last` is reused if the name is unchanged.
fn cached_name(last: &mut Name, bytes: &[u8]) -> Name {
    if last.as_bytes() != bytes {
        *last = Name::truncated_from(bytes);
    }
    last.clone()
}

/// The payload of a content header frame.
struct ContentHeader<'a> {
    class: u16,
    weight: u16,
    body_bytes: u64,
    properties: &'a [u8],
}

impl<'a> ContentHeader<'a> {
    fn read(payload: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(payload);
        Some(Self {
            class: reader.u16().ok()?,
            weight: reader.u16().ok()?,
            body_bytes: reader.u64().ok()?,
            properties: reader.rest(),
        })
    }
}

/// Splits a method frame into its method identifier and its encoded fields.
pub(super) fn split_method_id(frame: Frame<'_>) -> Result<(MethodId, &[u8]), Violation> {
    let mut reader = Reader::new(frame.payload);
    let (Ok(class), Ok(method)) = (reader.u16(), reader.u16()) else {
        return Err(unknown_frame_error(frame));
    };
    Ok((MethodId { class, method }, reader.rest()))
}

/// Decodes a method, converting a decoding error into a protocol violation.
pub(super) fn decode(id: MethodId, fields: &[u8]) -> Result<Method<'_>, Violation> {
    Method::decode(id, fields).map_err(|error| match error {
        // RabbitMQ closes the socket without a reply for an unknown method or an invalid table.
        MethodError::Unknown => Violation::new(Code::CommandInvalid, "unimplemented method").by(id),
        MethodError::Table(_) => {
            Violation::new(Code::SyntaxError, format!("cannot decode {id}: {error}")).by(id)
        }
        MethodError::NotUtf8 => Violation::new(Code::FrameError, error.to_string()),
        MethodError::Truncated | MethodError::Trailing => {
            let text = format!("cannot decode {}", term::format_binary(fields));
            Violation::new(Code::FrameError, text).by(id)
        }
    })
}

/// Returns the error for an unknown or malformed frame.
pub(super) fn unknown_frame_error(frame: Frame<'_>) -> Violation {
    let kind = frame.kind;
    let snippet = term::format_snippet(frame.payload);
    Violation::new(
        Code::FrameError,
        format!("type {kind}, {snippet}: unknown_frame"),
    )
}

/// Returns the error for a valid frame that is not allowed in the current state.
pub(super) fn unexpected_frame_error(frame: Frame<'_>) -> Violation {
    let kind = frame.kind;
    let snippet = term::format_snippet(frame.payload);
    Violation::new(Code::UnexpectedFrame, format!("type {kind}, {snippet}"))
}

fn second_open_error() -> Violation {
    Violation::new(Code::ChannelError, "second 'channel.open' seen").by(ChannelOpen::ID)
}

fn expected_method_error() -> Violation {
    let text = "expected method frame, got non method frame instead";
    Violation::new(Code::UnexpectedFrame, text)
}

fn expected_header_error() -> Violation {
    let text = "expected content header for class 60, got non content header frame instead";
    Violation::new(Code::UnexpectedFrame, text).by(BasicPublish::ID)
}

fn expected_body_error() -> Violation {
    let text = "expected content body, got non content body frame instead";
    Violation::new(Code::UnexpectedFrame, text).by(BasicPublish::ID)
}

fn wrong_class_error(class: u16) -> Violation {
    let text = format!("expected content header for class 60, got one for class {class} instead");
    Violation::new(Code::UnexpectedFrame, text).by(BasicPublish::ID)
}

fn body_over_cap_error(body_bytes: u64) -> Violation {
    let text =
        format!("content body size {body_bytes} exceeds maximum allowed size {BODY_BYTES_CAP}");
    Violation::new(Code::FrameError, text).by(BasicPublish::ID)
}

fn too_large_error(body_bytes: u64, max: u64) -> Violation {
    let configured = if max == BODY_BYTES_CAP {
        ""
    } else {
        "configured "
    };
    let text = format!("message size {body_bytes} is larger than {configured}max size {max}");
    Violation::new(Code::PreconditionFailed, text).by(BasicPublish::ID)
}

/// Encodes a method as a complete frame.
pub(super) fn method_frame(channel: u16, method: &Method<'_>) -> Bytes {
    let mut frame = Vec::new();
    write_frame(&mut frame, METHOD, channel, |out| method.write(out));
    Bytes::from(frame)
}

/// The hard limit on a message body, regardless of the configuration.
pub(crate) const BODY_BYTES_CAP: u64 = 512 << 20;
