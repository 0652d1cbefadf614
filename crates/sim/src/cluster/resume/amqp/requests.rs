//! The topology of the resuming clients, and the methods that they send.
//!
//! A resuming client keeps its connection when the leader changes.

use menzil_amqp::PROTOCOL_HEADER;
use menzil_amqp::frame::{FRAME_BYTES_MIN, METHOD, write_frame};
use menzil_amqp::method::MethodId;
use menzil_amqp::methods::{
    BasicConsume, BasicQos, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, ExchangeDeclare,
    Method, QueueBind, QueueDeclare,
};
use menzil_model::Value;
use menzil_model::table::TableBuilder;

use crate::body::MessageNumber;
use crate::cluster::resume::ledger::Queue;

/// The queue that keeps a copy of each fanned-out message until the final check.
pub(super) const ARCHIVE: &[u8] = b"archive";
pub(super) const FAN_OUT: &[u8] = b"amq.fanout";
pub(super) const DIRECT: &[u8] = b"amq.direct";
pub(super) const GROUP_HEADER: &str = "group";

// The values of a method's `nowait` flag.
pub(super) const WITH_REPLY: bool = false;
const WITHOUT_REPLY: bool = true;

/// A method to send on a channel, and what its reply will prove.
pub(super) struct Request {
    pub(super) id: MethodId,
    pub(super) payload: Vec<u8>,
    pub(super) has_reply: bool,
    /// Whether the request declares a queue from which the channel consumes.
    pub(super) declares_consumed_queue: bool,
    /// The messages that the reply proves to be stored.
    pub(super) stored_messages: Vec<MessageNumber>,
    /// The messages that the reply proves to be removed from their queue.
    pub(super) removed_messages: Vec<MessageNumber>,
}

impl Request {
    pub(super) fn new(method: &Method<'_>) -> Self {
        let nowait = match method {
            Method::QueueDeclare(fields) => fields.nowait,
            Method::QueueBind(fields) => fields.nowait,
            Method::BasicConsume(fields) => fields.nowait,
            Method::ConfirmSelect(fields) => fields.nowait,
            _ => false,
        };
        let mut payload = Vec::new();
        method.write(&mut payload);
        Self {
            id: method.id(),
            payload,
            has_reply: !nowait,
            declares_consumed_queue: false,
            stored_messages: Vec::new(),
            removed_messages: Vec::new(),
        }
    }
}

pub(super) fn name_of(queue: Queue) -> &'static [u8] {
    match queue {
        Queue::FirstWork => b"first",
        Queue::SecondWork => b"second",
        Queue::SingleActive => b"single",
        Queue::Grouped => b"grouped",
        Queue::Limited => b"limited",
        // An empty name refers to the queue that the channel declared last.
        Queue::Own => b"",
    }
}

/// Returns the requests that declare and bind the durable queues. `nowait` applies to the last
/// request. The earlier requests never ask for a reply.
pub(super) fn topology(nowait: bool) -> Vec<Request> {
    let limit = TableBuilder::new()
        .field("x-max-length", Value::I64(4))
        .field("x-overflow", Value::LongString(b"reject-publish"))
        .build();
    let limited = declare(name_of(Queue::Limited), limit.as_bytes(), WITHOUT_REPLY);
    let mut requests = vec![Request::new(&limited)];
    for (queue, argument, value) in [
        (
            Queue::SingleActive,
            "x-single-active-consumer",
            Value::Bool(true),
        ),
        (
            Queue::Grouped,
            "x-group-header",
            Value::LongString(GROUP_HEADER.as_bytes()),
        ),
    ] {
        let arguments = TableBuilder::new().field(argument, value).build();
        let methods = [
            declare(name_of(queue), arguments.as_bytes(), WITHOUT_REPLY),
            bind(name_of(queue), FAN_OUT, b"", WITHOUT_REPLY),
        ];
        requests.extend(methods.iter().map(Request::new));
    }
    for queue in [
        name_of(Queue::FirstWork),
        name_of(Queue::SecondWork),
        ARCHIVE,
    ] {
        let is_last = queue == ARCHIVE;
        let bindings = [
            bind(queue, b"amq.topic", b"data", WITHOUT_REPLY),
            bind(queue, FAN_OUT, b"", nowait || !is_last),
        ];
        requests.push(Request::new(&declare(queue, b"", WITHOUT_REPLY)));
        requests.extend(bindings.iter().map(Request::new));
    }
    requests
}

/// Declares a queue. A queue without a name is exclusive, and any other is durable.
pub(super) fn declare<'a>(queue: &'a [u8], arguments: &'a [u8], nowait: bool) -> Method<'a> {
    Method::QueueDeclare(QueueDeclare {
        ticket: 0,
        queue,
        passive: false,
        durable: !queue.is_empty(),
        exclusive: queue.is_empty(),
        auto_delete: false,
        nowait,
        arguments,
    })
}

/// Declares a transient auto-delete queue.
pub(super) fn declare_auto_delete(queue: &[u8]) -> Method<'_> {
    Method::QueueDeclare(auto_delete_fields(queue))
}

/// Looks a queue up without creating it.
pub(super) fn declare_passively(queue: &[u8]) -> Method<'_> {
    Method::QueueDeclare(QueueDeclare {
        passive: true,
        ..auto_delete_fields(queue)
    })
}

fn auto_delete_fields(queue: &[u8]) -> QueueDeclare<'_> {
    QueueDeclare {
        ticket: 0,
        queue,
        passive: false,
        durable: false,
        exclusive: false,
        auto_delete: true,
        nowait: false,
        arguments: b"",
    }
}

/// Declares a transient auto-delete exchange.
pub(super) fn declare_exchange(exchange: &[u8]) -> Method<'_> {
    Method::ExchangeDeclare(ExchangeDeclare {
        ticket: 0,
        exchange,
        kind: b"fanout",
        passive: false,
        durable: false,
        auto_delete: true,
        internal: false,
        nowait: false,
        arguments: b"",
    })
}

pub(super) fn bind<'a>(
    queue: &'a [u8],
    exchange: &'a [u8],
    routing_key: &'a [u8],
    nowait: bool,
) -> Method<'a> {
    Method::QueueBind(QueueBind {
        ticket: 0,
        queue,
        exchange,
        routing_key,
        nowait,
        arguments: b"",
    })
}

pub(super) fn qos(prefetch_count: u16) -> Method<'static> {
    Method::BasicQos(BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global: false,
    })
}

/// Whether a consumer acknowledges its deliveries itself.
#[derive(Clone, Copy)]
pub(super) enum AckMode {
    Manual,
    Automatic,
}

pub(super) fn consume<'a>(
    queue: &'a [u8],
    tag: &'a [u8],
    ack_mode: AckMode,
    nowait: bool,
) -> Method<'a> {
    Method::BasicConsume(BasicConsume {
        ticket: 0,
        queue,
        consumer_tag: tag,
        no_local: false,
        no_ack: matches!(ack_mode, AckMode::Automatic),
        exclusive: false,
        nowait,
        arguments: b"",
    })
}

pub(super) fn method_frame(channel: u16, method: &Method<'_>) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, METHOD, channel, |out| method.write(out));
    frame
}

/// A whole handshake, without heartbeats.
pub(super) fn handshake() -> Vec<u8> {
    let capabilities = TableBuilder::new()
        .field("consumer_cancel_notify", Value::Bool(true))
        .field("connection.blocked", Value::Bool(true))
        .build();
    let properties = TableBuilder::new()
        .field("capabilities", Value::Table(capabilities.fields()))
        .build();
    let methods = [
        Method::ConnectionStartOk(ConnectionStartOk {
            client_properties: properties.as_bytes(),
            mechanism: b"PLAIN",
            response: b"\0guest\0guest",
            locale: b"en_US",
        }),
        Method::ConnectionTuneOk(ConnectionTuneOk {
            channel_max: 100,
            frame_max: FRAME_BYTES_MIN,
            heartbeat: 0,
        }),
        Method::ConnectionOpen(ConnectionOpen {
            virtual_host: b"/",
            capabilities: b"",
            insist: false,
        }),
    ];
    let frames = methods.iter().flat_map(|method| method_frame(0, method));
    PROTOCOL_HEADER.into_iter().chain(frames).collect()
}
