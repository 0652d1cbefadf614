//! Converts AMQP methods into core requests.
//!
//! The requests are executed by the *shard*, the state machine of one virtual host. It has no
//! source of randomness, so a request that may generate a name carries random bits, called
//! *entropy*. `Name::truncated_from` truncates to 255 bytes, which never affects an AMQP short
//! string.

use menzil_core::forwarding::Identify;
use menzil_core::{
    Consume, DIRECT_REPLY_TO, ExchangeBind, ExchangeDeclare, QueueBind, QueueDeclare, Rejection,
    Request,
};
use menzil_model::{DeliveryTag, Name, Table};

use crate::methods::Method;

/// Returns the shard request for a method, or `None` for methods that the session answers itself or
/// that clients may not send. `entropy` is called only if a name may need to be generated.
pub fn to_shard_request(method: Method<'_>, entropy: &mut dyn FnMut() -> u128) -> Option<Request> {
    Some(match method {
        Method::ExchangeDeclare(m) => Request::ExchangeDeclare(ExchangeDeclare {
            exchange: strip_line_breaks(m.exchange),
            kind: Name::truncated_from(m.kind),
            passive: m.passive,
            durable: m.durable,
            auto_delete: m.auto_delete,
            internal: m.internal,
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
        }),
        Method::ExchangeDelete(m) => Request::ExchangeDelete {
            exchange: strip_line_breaks(m.exchange),
            if_unused: m.if_unused,
            nowait: m.nowait,
        },
        Method::ExchangeBind(m) => Request::ExchangeBind(ExchangeBind {
            destination: strip_line_breaks(m.destination),
            source: strip_line_breaks(m.source),
            routing_key: Name::truncated_from(m.routing_key),
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
        }),
        Method::ExchangeUnbind(m) => Request::ExchangeUnbind(ExchangeBind {
            destination: strip_line_breaks(m.destination),
            source: strip_line_breaks(m.source),
            routing_key: Name::truncated_from(m.routing_key),
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
        }),
        Method::QueueDeclare(m) => Request::QueueDeclare(QueueDeclare {
            queue: strip_line_breaks(m.queue),
            passive: m.passive,
            durable: m.durable,
            exclusive: m.exclusive,
            auto_delete: m.auto_delete,
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
            entropy: entropy(),
        }),
        Method::QueueBind(m) => Request::QueueBind(QueueBind {
            queue: strip_line_breaks(m.queue),
            exchange: strip_line_breaks(m.exchange),
            routing_key: Name::truncated_from(m.routing_key),
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
        }),
        Method::QueueUnbind(m) => Request::QueueUnbind(QueueBind {
            queue: strip_line_breaks(m.queue),
            exchange: strip_line_breaks(m.exchange),
            routing_key: Name::truncated_from(m.routing_key),
            nowait: false,
            arguments: copy_table(m.arguments),
        }),
        Method::QueuePurge(m) => Request::QueuePurge {
            queue: Name::truncated_from(m.queue),
            nowait: m.nowait,
        },
        Method::QueueDelete(m) => Request::QueueDelete {
            queue: strip_line_breaks(m.queue),
            if_unused: m.if_unused,
            if_empty: m.if_empty,
            nowait: m.nowait,
        },
        Method::BasicQos(m) => Request::Qos {
            prefetch_size: m.prefetch_size,
            prefetch_count: m.prefetch_count,
            global: m.global,
        },
        Method::BasicConsume(m) => Request::Consume(Consume {
            queue: Name::truncated_from(m.queue),
            consumer_tag: Name::truncated_from(m.consumer_tag),
            no_local: m.no_local,
            no_ack: m.no_ack,
            exclusive: m.exclusive,
            nowait: m.nowait,
            arguments: copy_table(m.arguments),
            entropy: entropy(),
            // A direct reply-to consumer also needs a generated name for its reply address.
            reply_entropy: if m.queue == DIRECT_REPLY_TO {
                entropy()
            } else {
                0
            },
        }),
        Method::BasicCancel(m) => Request::Cancel {
            consumer_tag: Name::truncated_from(m.consumer_tag),
            nowait: m.nowait,
        },
        // RabbitMQ takes this answer to its own `basic.cancel` as a cancel without reply.
        Method::BasicCancelOk(m) => Request::Cancel {
            consumer_tag: Name::truncated_from(m.consumer_tag),
            nowait: true,
        },
        Method::BasicGet(m) => Request::Get {
            queue: Name::truncated_from(m.queue),
            no_ack: m.no_ack,
        },
        Method::BasicAck(m) => Request::Ack {
            delivery_tag: DeliveryTag(m.delivery_tag),
            multiple: m.multiple,
        },
        Method::BasicReject(m) => Request::Reject {
            delivery_tag: DeliveryTag(m.delivery_tag),
            multiple: false,
            requeue: m.requeue,
            method: Rejection::Reject,
        },
        Method::BasicNack(m) => Request::Reject {
            delivery_tag: DeliveryTag(m.delivery_tag),
            multiple: m.multiple,
            requeue: m.requeue,
            method: Rejection::Nack,
        },
        Method::BasicRecoverAsync(m) => Request::Recover {
            requeue: m.requeue,
            reply: false,
        },
        Method::BasicRecover(m) => Request::Recover {
            requeue: m.requeue,
            reply: true,
        },
        Method::ConfirmSelect(m) => Request::ConfirmSelect { nowait: m.nowait },
        // This method is a Menzil extension that carries the identifiers of forwarded messages.
        Method::ConfirmIdentify(m) => Request::Identify(Identify {
            link: m.link,
            prefetch: m.prefetch_count,
            ids: message_ids(m.ids),
        }),
        Method::TxSelect(_) => Request::TxSelect,
        Method::TxCommit(_) => Request::TxCommit,
        Method::TxRollback(_) => Request::TxRollback,
        Method::ConnectionStart(_)
        | Method::ConnectionStartOk(_)
        | Method::ConnectionSecure(_)
        | Method::ConnectionSecureOk(_)
        | Method::ConnectionTune(_)
        | Method::ConnectionTuneOk(_)
        | Method::ConnectionOpen(_)
        | Method::ConnectionOpenOk(_)
        | Method::ConnectionClose(_)
        | Method::ConnectionCloseOk(_)
        | Method::ConnectionBlocked(_)
        | Method::ConnectionUnblocked(_)
        | Method::ConnectionUpdateSecret(_)
        | Method::ConnectionUpdateSecretOk(_)
        | Method::ChannelOpen(_)
        | Method::ChannelOpenOk(_)
        | Method::ChannelFlow(_)
        | Method::ChannelFlowOk(_)
        | Method::ChannelClose(_)
        | Method::ChannelCloseOk(_)
        | Method::AccessRequest(_)
        | Method::AccessRequestOk(_)
        | Method::ExchangeDeclareOk(_)
        | Method::ExchangeDeleteOk(_)
        | Method::ExchangeBindOk(_)
        | Method::ExchangeUnbindOk(_)
        | Method::QueueDeclareOk(_)
        | Method::QueueBindOk(_)
        | Method::QueuePurgeOk(_)
        | Method::QueueDeleteOk(_)
        | Method::QueueUnbindOk(_)
        | Method::BasicQosOk(_)
        | Method::BasicConsumeOk(_)
        | Method::BasicPublish(_)
        | Method::BasicReturn(_)
        | Method::BasicDeliver(_)
        | Method::BasicGetOk(_)
        | Method::BasicGetEmpty(_)
        | Method::BasicRecoverOk(_)
        | Method::ConfirmSelectOk(_)
        | Method::TxSelectOk(_)
        | Method::TxCommitOk(_)
        | Method::TxRollbackOk(_) => return None,
    })
}

/// Removes line breaks from a name, as RabbitMQ does in declarations.
pub(crate) fn strip_line_breaks(bytes: &[u8]) -> Name {
    let is_line_break = |byte: &u8| matches!(byte, b'\r' | b'\n');
    if bytes.iter().any(is_line_break) {
        let stripped: Vec<u8> = bytes
            .iter()
            .copied()
            .filter(|b| !is_line_break(b))
            .collect();
        return Name::truncated_from(&stripped);
    }
    Name::truncated_from(bytes)
}

/// Decodes the 64-bit message identifiers of `confirm.identify`.
fn message_ids(bytes: &[u8]) -> Vec<u64> {
    let (ids, _) = bytes.as_chunks();
    ids.iter().copied().map(u64::from_be_bytes).collect()
}

/// Copies a field table that the decoder has already validated.
fn copy_table(content: &[u8]) -> Table {
    Table::copy_from(content).unwrap_or_default()
}
