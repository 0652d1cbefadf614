//! Decodes the broker's frames.

use bytes::Bytes;
use menzil_core::Reply;
use menzil_model::Name;
use menzil_model::wire::{Reader, Truncated};

use super::wire::{self, MethodId};
use super::{Codec, PartialMessage, Phase, encode};
use crate::message::{ServerMessage, ServerMethod};

/// A raw AMQP 0-9-1 frame.
#[derive(Debug)]
pub(super) struct Frame {
    kind: u8,
    channel: u16,
    payload: Vec<u8>,
    end: u8,
}

enum MethodError {
    Truncated,
    Invalid(String),
}

impl From<Truncated> for MethodError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

/// The reply code of an unroutable message.
const NO_ROUTE: u16 = 312;

/// Removes and returns the first complete frame in the buffer.
pub(super) fn split_frame(buffer: &mut Vec<u8>) -> Option<Frame> {
    let mut reader = Reader::new(buffer);
    let kind = reader.u8().ok()?;
    let channel = reader.u16().ok()?;
    let size = usize::try_from(reader.u32().ok()?).ok()?;
    let payload = reader.bytes(size).ok()?.to_vec();
    let end = reader.u8().ok()?;
    buffer.drain(..size + wire::FRAME_OVERHEAD_BYTES);
    Some(Frame {
        kind,
        channel,
        payload,
        end,
    })
}

impl Codec {
    /// Handles one frame. An error describes how the frame violates the protocol.
    pub(super) fn handle_frame(&mut self, frame: &Frame) -> Result<(), String> {
        if frame.end != wire::FRAME_END {
            return Err(format!("it ends with {}", frame.end));
        }
        if frame.payload.len() + wire::FRAME_OVERHEAD_BYTES > encode::FRAME_BYTES_MAX
            && self.phase == Phase::Running
        {
            return Err("it is larger than agreed".to_owned());
        }
        match frame.kind {
            wire::FRAME_METHOD => {
                if self.partial_messages.contains_key(&frame.channel) {
                    return Err("a method in the middle of a content".to_owned());
                }
                self.handle_method(frame).map_err(|error| match error {
                    MethodError::Truncated => "it ends early".to_owned(),
                    MethodError::Invalid(reason) => reason,
                })
            }
            wire::FRAME_HEADER => self.handle_header(frame),
            wire::FRAME_BODY => self.handle_body(frame),
            wire::FRAME_HEARTBEAT => Ok(()),
            kind => Err(format!("type {kind}")),
        }
    }

    fn handle_header(&mut self, frame: &Frame) -> Result<(), String> {
        let partial = self.partial_messages.get_mut(&frame.channel);
        let Some(partial) = partial.filter(|partial| partial.missing.is_none()) else {
            return Err("a header that nobody waits for".to_owned());
        };
        let mut reader = Reader::new(&frame.payload);
        // The body size follows the class and the weight, of two bytes each.
        let size = reader.bytes(4).and_then(|_| reader.u64());
        partial.missing = Some(size.map_err(|Truncated| "it ends early".to_owned())?);
        self.deliver_if_complete(frame.channel);
        Ok(())
    }

    fn handle_body(&mut self, frame: &Frame) -> Result<(), String> {
        let Some(PartialMessage {
            missing: Some(missing),
            parts,
            ..
        }) = self.partial_messages.get_mut(&frame.channel)
        else {
            return Err("a body that nobody waits for".to_owned());
        };
        let Some(remaining) = missing.checked_sub(frame.payload.len() as u64) else {
            return Err("more body than announced".to_owned());
        };
        *missing = remaining;
        parts.push(Bytes::copy_from_slice(&frame.payload));
        self.deliver_if_complete(frame.channel);
        Ok(())
    }

    /// Passes the channel's message to the client if its body is complete.
    fn deliver_if_complete(&mut self, channel: u16) {
        let is_complete = self
            .partial_messages
            .get(&channel)
            .is_some_and(|partial| partial.missing == Some(0));
        if !is_complete {
            return;
        }
        let Some(mut partial) = self.partial_messages.remove(&channel) else {
            return;
        };
        if let ServerMethod::Content { body, .. } | ServerMethod::Returned { body } =
            &mut partial.method
        {
            *body = partial.parts;
        }
        self.received.push_back(ServerMessage {
            channel,
            method: partial.method,
        });
    }

    fn handle_method(&mut self, frame: &Frame) -> Result<(), MethodError> {
        let mut reader = Reader::new(&frame.payload);
        let id = (reader.u16()?, reader.u16()?);
        if frame.channel == 0 {
            return self
                .handle_connection_method(id, &mut reader)
                .map_err(MethodError::Invalid);
        }

        let method = decode_channel_method(id, &mut reader)?;
        let channel = frame.channel;
        match method {
            ServerMethod::Content { .. } | ServerMethod::Returned { .. } => {
                self.begin_content(channel, method);
            }
            _ => self.received.push_back(ServerMessage { channel, method }),
        }
        Ok(())
    }

    /// Holds `method` back until its content header and body have arrived.
    fn begin_content(&mut self, channel: u16, method: ServerMethod) {
        self.partial_messages.insert(
            channel,
            PartialMessage {
                method,
                missing: None,
                parts: Vec::new(),
            },
        );
    }

    fn handle_connection_method(
        &mut self,
        id: MethodId,
        reader: &mut Reader<'_>,
    ) -> Result<(), String> {
        match (id, self.phase) {
            (wire::CONNECTION_START, Phase::Start) => {
                encode::write_start_ok(&mut self.outgoing);
                self.phase = Phase::Tune;
            }
            (wire::CONNECTION_TUNE, Phase::Tune) => {
                encode::write_tune_ok(&mut self.outgoing);
                encode::write_open(&mut self.outgoing);
                self.phase = Phase::Open;
            }
            (wire::CONNECTION_OPEN_OK, Phase::Open) => {
                self.phase = Phase::Running;
                for message in std::mem::take(&mut self.deferred) {
                    encode::write_message(&mut self.outgoing, &message);
                }
            }
            (wire::CONNECTION_CLOSE_OK, Phase::Running) => self.received.push_back(ServerMessage {
                channel: 0,
                method: ServerMethod::ConnectionClosed,
            }),
            (wire::CONNECTION_CLOSE, _) => {
                let code = reader.u16().unwrap_or_default();
                let text = reader.short_string().unwrap_or_default();
                let text = String::from_utf8_lossy(text);
                return Err(format!("connection.close {code} {text}"));
            }
            _ => return Err(format!("{id:?} in {:?}", self.phase)),
        }
        Ok(())
    }
}

fn decode_channel_method(
    id: MethodId,
    reader: &mut Reader<'_>,
) -> Result<ServerMethod, MethodError> {
    Ok(match id {
        wire::CHANNEL_CLOSE => {
            let code = reader.u16()?;
            let text = reader.short_string()?;
            ServerMethod::Refused {
                why: format!("{code} {}", String::from_utf8_lossy(text)),
            }
        }
        wire::BASIC_CANCEL => ServerMethod::Cancelled,
        wire::BASIC_ACK => ServerMethod::Confirm {
            sequence: reader.u64()?,
            multiple: read_first_flag(reader)?,
            accepted: true,
        },
        wire::BASIC_NACK => ServerMethod::Confirm {
            sequence: reader.u64()?,
            multiple: read_first_flag(reader)?,
            accepted: false,
        },
        wire::BASIC_DELIVER => ServerMethod::Content {
            consumer_tag: Some(reader.short_string()?.to_vec()),
            delivery_tag: reader.u64()?,
            redelivered: read_first_flag(reader)?,
            body: Vec::new(),
        },
        wire::BASIC_GET_OK => ServerMethod::Content {
            consumer_tag: None,
            delivery_tag: reader.u64()?,
            redelivered: read_first_flag(reader)?,
            body: Vec::new(),
        },
        wire::BASIC_RETURN => {
            if reader.u16()? != NO_ROUTE {
                return Err(MethodError::Invalid("a return that is not 312".to_owned()));
            }
            ServerMethod::Returned { body: Vec::new() }
        }
        _ => match decode_reply(id, reader)? {
            Some(reply) => ServerMethod::Reply(reply),
            None => return Err(MethodError::Invalid(format!("no such method: {id:?}"))),
        },
    })
}

/// Decodes the reply to a request. Returns `None` if `id` is not a reply.
fn decode_reply(id: MethodId, reader: &mut Reader<'_>) -> Result<Option<Reply>, Truncated> {
    Ok(Some(match id {
        wire::CHANNEL_OPEN_OK => Reply::ChannelOpened,
        wire::CHANNEL_CLOSE_OK => Reply::ChannelClosed,
        wire::EXCHANGE_DECLARE_OK => Reply::ExchangeDeclareOk,
        wire::EXCHANGE_DELETE_OK => Reply::ExchangeDeleteOk,
        wire::EXCHANGE_BIND_OK => Reply::ExchangeBindOk,
        wire::EXCHANGE_UNBIND_OK => Reply::ExchangeUnbindOk,
        wire::QUEUE_DECLARE_OK => Reply::QueueDeclareOk {
            queue: Name::truncated_from(reader.short_string()?),
            message_count: reader.u32()?,
            consumer_count: reader.u32()?,
        },
        wire::QUEUE_BIND_OK => Reply::QueueBindOk,
        wire::QUEUE_PURGE_OK => Reply::QueuePurgeOk {
            message_count: reader.u32()?,
        },
        wire::QUEUE_DELETE_OK => Reply::QueueDeleteOk {
            message_count: reader.u32()?,
        },
        wire::QUEUE_UNBIND_OK => Reply::QueueUnbindOk,
        wire::BASIC_QOS_OK => Reply::QosOk,
        wire::BASIC_CONSUME_OK => Reply::ConsumeOk {
            consumer_tag: Name::truncated_from(reader.short_string()?),
        },
        wire::BASIC_CANCEL_OK => Reply::CancelOk {
            consumer_tag: Name::truncated_from(reader.short_string()?),
        },
        wire::BASIC_GET_EMPTY => Reply::GetEmpty,
        wire::BASIC_RECOVER_OK => Reply::RecoverOk,
        wire::CONFIRM_SELECT_OK => Reply::ConfirmSelectOk,
        wire::TX_SELECT_OK => Reply::TxSelectOk,
        wire::TX_COMMIT_OK => Reply::TxCommitOk,
        wire::TX_ROLLBACK_OK => Reply::TxRollbackOk,
        _ => return Ok(None),
    }))
}

/// Reads a byte of flags, and returns the flag in its lowest bit.
fn read_first_flag(reader: &mut Reader<'_>) -> Result<bool, Truncated> {
    Ok(reader.u8()? & 1 == 1)
}
