//! Encodes the client's frames.
//!
//! Fields are written in the order of the AMQP 0-9-1 specification. The zero with which many
//! methods begin is the reserved `ticket` field.

use menzil_core::{Publish, Rejection, Request};
use menzil_model::Value;
use menzil_model::table::TableBuilder;
use menzil_model::wire::Writer;

use super::wire::{self, MethodId};
use crate::message::ClientMessage;

/// The negotiated maximum frame size.
pub(super) const FRAME_BYTES_MAX: usize = 4096;

/// Appends a frame.
pub(super) fn write_frame(out: &mut Vec<u8>, kind: u8, channel: u16, payload: &[u8]) {
    out.put_u8(kind);
    out.put_u16(channel);
    out.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    out.put(payload);
    out.put_u8(wire::FRAME_END);
}

/// Appends a method frame.
pub(super) fn write_method(
    out: &mut Vec<u8>,
    channel: u16,
    id: MethodId,
    arguments: impl FnOnce(&mut Vec<u8>),
) {
    let (class, method) = id;
    let mut payload = Vec::new();
    payload.put_u16(class);
    payload.put_u16(method);
    arguments(&mut payload);
    write_frame(out, wire::FRAME_METHOD, channel, &payload);
}

pub(super) fn write_start_ok(out: &mut Vec<u8>) {
    let capabilities = TableBuilder::new()
        .field("consumer_cancel_notify", Value::Bool(true))
        .field("basic.nack", Value::Bool(true))
        .field("publisher_confirms", Value::Bool(true))
        .build();
    let properties = TableBuilder::new()
        .field("product", Value::LongString(b"simulation"))
        .field("capabilities", Value::Table(capabilities.fields()))
        .build();
    write_method(out, 0, wire::CONNECTION_START_OK, |out| {
        out.put_long_string(properties.as_bytes());
        out.put_short_string(b"PLAIN");
        out.put_long_string(b"\0guest\0guest");
        out.put_short_string(b"en_US");
    });
}

/// Appends `connection.tune-ok` for 100 channels, frames of 4096 bytes and no heartbeats.
pub(super) fn write_tune_ok(out: &mut Vec<u8>) {
    write_method(out, 0, wire::CONNECTION_TUNE_OK, |out| {
        out.put_u16(100);
        out.put_u32(4096);
        out.put_u16(0);
    });
}

/// Appends `connection.open` for the virtual host `/`. The other two fields are reserved.
pub(super) fn write_open(out: &mut Vec<u8>) {
    write_method(out, 0, wire::CONNECTION_OPEN, |out| {
        out.put_short_string(b"/");
        out.put_short_string(b"");
        out.put_u8(0);
    });
}

pub(super) fn write_message(out: &mut Vec<u8>, message: &ClientMessage) {
    match message {
        ClientMessage::OpenChannel(channel) => {
            write_method(out, *channel, wire::CHANNEL_OPEN, |out| {
                out.put_short_string(b"");
            });
        }
        ClientMessage::CloseChannel(channel) => {
            write_method(out, *channel, wire::CHANNEL_CLOSE, write_close_arguments);
        }
        ClientMessage::CloseConnection => {
            write_method(out, 0, wire::CONNECTION_CLOSE, write_close_arguments);
        }
        ClientMessage::Request(channel, request) => write_request(out, *channel, request),
    }
}

/// Appends the arguments of a normal close: reply code 200, and no failing class or method.
fn write_close_arguments(out: &mut Vec<u8>) {
    out.put_u16(200);
    out.put_short_string(b"bye");
    out.put_u16(0);
    out.put_u16(0);
}

/// Packs flags into a byte, with the first flag in the lowest bit.
fn pack_flags(flags: &[bool]) -> u8 {
    flags
        .iter()
        .enumerate()
        .map(|(bit, flag)| u8::from(*flag) << bit)
        .sum()
}

fn write_request(out: &mut Vec<u8>, channel: u16, request: &Request) {
    let mut send = |id, arguments: &dyn Fn(&mut Vec<u8>)| write_method(out, channel, id, arguments);
    match request {
        Request::ExchangeDeclare(declare) => send(wire::EXCHANGE_DECLARE, &|out| {
            out.put_u16(0);
            out.put_short_string(declare.exchange.as_bytes());
            out.put_short_string(declare.kind.as_bytes());
            out.put_u8(pack_flags(&[
                declare.passive,
                declare.durable,
                declare.auto_delete,
                declare.internal,
                declare.nowait,
            ]));
            out.put_long_string(declare.arguments.as_bytes());
        }),
        Request::ExchangeDelete {
            exchange,
            if_unused,
            nowait,
        } => send(wire::EXCHANGE_DELETE, &|out| {
            out.put_u16(0);
            out.put_short_string(exchange.as_bytes());
            out.put_u8(pack_flags(&[*if_unused, *nowait]));
        }),
        Request::ExchangeBind(bind) | Request::ExchangeUnbind(bind) => {
            let is_bind = matches!(request, Request::ExchangeBind(_));
            let id = if is_bind {
                wire::EXCHANGE_BIND
            } else {
                wire::EXCHANGE_UNBIND
            };
            send(id, &|out| {
                out.put_u16(0);
                out.put_short_string(bind.destination.as_bytes());
                out.put_short_string(bind.source.as_bytes());
                out.put_short_string(bind.routing_key.as_bytes());
                out.put_u8(pack_flags(&[bind.nowait]));
                out.put_long_string(bind.arguments.as_bytes());
            });
        }
        Request::QueueDeclare(declare) => send(wire::QUEUE_DECLARE, &|out| {
            out.put_u16(0);
            out.put_short_string(declare.queue.as_bytes());
            out.put_u8(pack_flags(&[
                declare.passive,
                declare.durable,
                declare.exclusive,
                declare.auto_delete,
                declare.nowait,
            ]));
            out.put_long_string(declare.arguments.as_bytes());
        }),
        Request::QueueBind(bind) => send(wire::QUEUE_BIND, &|out| {
            out.put_u16(0);
            out.put_short_string(bind.queue.as_bytes());
            out.put_short_string(bind.exchange.as_bytes());
            out.put_short_string(bind.routing_key.as_bytes());
            out.put_u8(pack_flags(&[bind.nowait]));
            out.put_long_string(bind.arguments.as_bytes());
        }),
        Request::QueueUnbind(bind) => send(wire::QUEUE_UNBIND, &|out| {
            out.put_u16(0);
            out.put_short_string(bind.queue.as_bytes());
            out.put_short_string(bind.exchange.as_bytes());
            out.put_short_string(bind.routing_key.as_bytes());
            out.put_long_string(bind.arguments.as_bytes());
        }),
        Request::QueuePurge { queue, nowait } => send(wire::QUEUE_PURGE, &|out| {
            out.put_u16(0);
            out.put_short_string(queue.as_bytes());
            out.put_u8(pack_flags(&[*nowait]));
        }),
        Request::QueueDelete {
            queue,
            if_unused,
            if_empty,
            nowait,
        } => send(wire::QUEUE_DELETE, &|out| {
            out.put_u16(0);
            out.put_short_string(queue.as_bytes());
            out.put_u8(pack_flags(&[*if_unused, *if_empty, *nowait]));
        }),
        Request::Qos {
            prefetch_size,
            prefetch_count,
            global,
        } => send(wire::BASIC_QOS, &|out| {
            out.put_u32(*prefetch_size);
            out.put_u16(*prefetch_count);
            out.put_u8(pack_flags(&[*global]));
        }),
        Request::Consume(consume) => send(wire::BASIC_CONSUME, &|out| {
            out.put_u16(0);
            out.put_short_string(consume.queue.as_bytes());
            out.put_short_string(consume.consumer_tag.as_bytes());
            out.put_u8(pack_flags(&[
                consume.no_local,
                consume.no_ack,
                consume.exclusive,
                consume.nowait,
            ]));
            out.put_long_string(consume.arguments.as_bytes());
        }),
        Request::Cancel {
            consumer_tag,
            nowait,
        } => send(wire::BASIC_CANCEL, &|out| {
            out.put_short_string(consumer_tag.as_bytes());
            out.put_u8(pack_flags(&[*nowait]));
        }),
        Request::Publish(publish) => write_publish(out, channel, publish),
        Request::Get { queue, no_ack } => send(wire::BASIC_GET, &|out| {
            out.put_u16(0);
            out.put_short_string(queue.as_bytes());
            out.put_u8(pack_flags(&[*no_ack]));
        }),
        Request::Ack {
            delivery_tag,
            multiple,
        } => send(wire::BASIC_ACK, &|out| {
            out.put_u64(delivery_tag.0);
            out.put_u8(pack_flags(&[*multiple]));
        }),
        Request::Reject {
            delivery_tag,
            requeue,
            method: Rejection::Reject,
            ..
        } => send(wire::BASIC_REJECT, &|out| {
            out.put_u64(delivery_tag.0);
            out.put_u8(pack_flags(&[*requeue]));
        }),
        Request::Reject {
            delivery_tag,
            multiple,
            requeue,
            method: Rejection::Nack,
        } => send(wire::BASIC_NACK, &|out| {
            out.put_u64(delivery_tag.0);
            out.put_u8(pack_flags(&[*multiple, *requeue]));
        }),
        Request::Recover { requeue, reply } => {
            let id = if *reply {
                wire::BASIC_RECOVER
            } else {
                wire::BASIC_RECOVER_ASYNC
            };
            send(id, &|out| {
                out.put_u8(pack_flags(&[*requeue]));
            });
        }
        Request::ConfirmSelect { nowait } => {
            send(wire::CONFIRM_SELECT, &|out| {
                out.put_u8(pack_flags(&[*nowait]));
            });
        }
        Request::TxSelect => send(wire::TX_SELECT, &|_| {}),
        Request::TxCommit => send(wire::TX_COMMIT, &|_| {}),
        Request::TxRollback => send(wire::TX_ROLLBACK, &|_| {}),
        // Simulated clients speak standard AMQP 0-9-1.
        Request::Link(_) | Request::Identify(_) => {}
    }
}

fn write_publish(out: &mut Vec<u8>, channel: u16, publish: &Publish) {
    write_method(out, channel, wire::BASIC_PUBLISH, |out| {
        out.put_u16(0);
        out.put_short_string(publish.exchange.as_bytes());
        out.put_short_string(publish.routing_key.as_bytes());
        // The second flag is `immediate`.
        out.put_u8(pack_flags(&[publish.mandatory, false]));
    });
    let body = publish.body.concat();
    let mut header = Vec::new();
    // The content header begins with class 60 (`basic`) and a weight of 0.
    header.put_u16(60);
    header.put_u16(0);
    header.put_u64(body.len() as u64);
    header.put(&publish.properties);
    write_frame(out, wire::FRAME_HEADER, channel, &header);
    for part in body.chunks(FRAME_BYTES_MAX - wire::FRAME_OVERHEAD_BYTES) {
        write_frame(out, wire::FRAME_BODY, channel, part);
    }
}
