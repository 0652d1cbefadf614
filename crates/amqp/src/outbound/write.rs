//! Writes a channel's output to the *outbox*, which holds the bytes that are ready for the socket.
//!
//! A delivery carries flow-control *credit*, which is returned when it is sent or dropped.

use menzil_core::{Outbox, Output, credit_bytes};
use menzil_model::wire::Writer;
use menzil_model::{ChannelId, Message};

use super::channel_buffer::PendingOutput;
use super::confirms::ConfirmFrame;
use super::{CloseState, Outbound, encode, property_list};
use crate::frame::FRAME_OVERHEAD_BYTES;
use crate::methods::{
    BasicAck, BasicCancel, BasicDeliver, BasicGetOk, BasicNack, BasicReturn, ChannelCloseOk, Method,
};
use crate::violation::{Code, Violation};

impl Outbound {
    pub(super) fn write_item(&mut self, channel: ChannelId, item: &PendingOutput) {
        match item {
            PendingOutput::Output(output) => self.write_output(channel, output),
            PendingOutput::Frame(frame) => self.outbox.write(|out| out.put(frame)),
            PendingOutput::CloseOk => {
                let close_ok = Method::ChannelCloseOk(ChannelCloseOk {});
                encode::write_method(&mut self.outbox, channel.number(), &close_ok);
            }
            PendingOutput::Close(violation) if violation.code.is_hard() => {
                // A hard error closes the connection. Its index is already committed, so it waits
                // only for the output of other channels.
                self.close_state = CloseState::AwaitingCommit(0, Some(violation.clone()));
            }
            PendingOutput::Close(violation) => self
                .outbox
                .write(|out| violation.write_channel_close(channel.number(), out)),
        }
    }

    #[inline]
    pub(super) fn write_output(&mut self, channel: ChannelId, output: &Output) {
        match output {
            Output::Reply(reply) => encode::write_reply(&mut self.outbox, channel.number(), reply),
            Output::Deliver {
                consumer_tag,
                delivery_tag,
                redelivered,
                properties,
                message,
            } => {
                let start = self.outbox.end();
                let method = Method::BasicDeliver(BasicDeliver {
                    consumer_tag: consumer_tag.as_bytes(),
                    delivery_tag: delivery_tag.0,
                    redelivered: *redelivered,
                    exchange: message.exchange(),
                    routing_key: message.routing_key(),
                });
                if self.write_content(channel, &method, message, properties.as_deref()) {
                    self.outbox.mark(start, credit_bytes(message));
                } else {
                    self.drop_output(output);
                }
            }
            Output::GetOk {
                delivery_tag,
                redelivered,
                message_count,
                properties,
                message,
            } => {
                let start = self.outbox.end();
                let method = Method::BasicGetOk(BasicGetOk {
                    delivery_tag: delivery_tag.0,
                    redelivered: *redelivered,
                    exchange: message.exchange(),
                    routing_key: message.routing_key(),
                    message_count: *message_count,
                });
                if self.write_content(channel, &method, message, properties.as_deref()) {
                    self.outbox.mark(start, credit_bytes(message));
                } else {
                    self.drop_output(output);
                }
            }
            Output::Return { message } => {
                let method = Method::BasicReturn(BasicReturn {
                    reply_code: Code::NoRoute.number(),
                    reply_text: Code::NoRoute.name().as_bytes(),
                    exchange: message.exchange(),
                    routing_key: message.routing_key(),
                });
                self.write_content(channel, &method, message, None);
            }
            Output::Cancelled { consumer_tag } => {
                let method = Method::BasicCancel(BasicCancel {
                    consumer_tag: consumer_tag.as_bytes(),
                    nowait: true,
                });
                encode::write_method(&mut self.outbox, channel.number(), &method);
            }
            // `handle_channel_output` handles confirms and refusals.
            // Link outputs belong to AMQP 1.0.
            Output::Confirm { .. } | Output::Refused { .. } | Output::Link(_) => {}
        }
    }

    /// Encodes a method and its content. Returns false if the content header exceeds a frame. If
    /// `properties` is given, it replaces the message's own properties, and includes the headers
    /// that the broker added for this delivery.
    fn write_content<'a>(
        &mut self,
        channel: ChannelId,
        method: &Method<'_>,
        message: &'a Message,
        properties: Option<&'a [u8]>,
    ) -> bool {
        let max = self.frame_bytes_max as usize;
        // Omit the headers that the broker added if they would not fit in the frame.
        let properties = match properties.map(property_list) {
            Some(list) if encode::header_frame_bytes(list) <= max => list,
            _ => property_list(message.properties()),
        };
        let header = encode::header_frame_bytes(properties);
        if header > max {
            let text = format!(
                "content header of {header} bytes does not fit into the negotiated frame_max \
                 ({max}): negotiate a larger one"
            );
            self.failure = Some(Violation::new(Code::FrameError, text).by(method.id()));
            return false;
        }

        encode::write_method(&mut self.outbox, channel.number(), method);
        let payload_max = max - FRAME_OVERHEAD_BYTES;
        encode::write_content(
            &mut self.outbox,
            channel.number(),
            message,
            properties,
            payload_max,
        );
        true
    }
}

pub(super) fn write_confirm(outbox: &mut Outbox, channel: ChannelId, frame: ConfirmFrame) {
    let delivery_tag = frame.sequence;
    let multiple = frame.multiple;
    let method = if frame.is_ack {
        Method::BasicAck(BasicAck {
            delivery_tag,
            multiple,
        })
    } else {
        Method::BasicNack(BasicNack {
            delivery_tag,
            multiple,
            requeue: false,
        })
    };
    encode::write_method(outbox, channel.number(), &method);
}
