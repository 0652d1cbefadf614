//! The queues and bindings that every AMQP client declares when it connects.

use std::num::NonZeroU16;

use menzil_core::{ChannelKey, Command, QueueBind, QueueDeclare, Request};
use menzil_model::table::TableBuilder;
use menzil_model::{ChannelId, Name, Table, Value};

use crate::cluster::client::ClientContext;
use crate::cluster::driver::Input;
use crate::cluster::history::Target;

pub(super) const QUEUES: [Target; 7] = [
    Target::First,
    Target::Second,
    Target::Backlog,
    Target::DeadLetters,
    Target::Work,
    Target::Expiring,
    Target::Bound,
];
pub(super) const FAN_OUT: [Target; 3] = [Target::First, Target::Second, Target::Backlog];
/// The exchange whose binding changes.
pub(super) const REBOUND_EXCHANGE: &str = "amq.direct";

/// Returns the name of a queue, which is one letter: `a` for the first target, and so on.
pub(super) fn name_of(target: Target) -> Name {
    Name::truncated_from(&[b'a' + target as u8])
}

pub(super) fn request(context: &ClientContext<'_>, request: Request) -> Input {
    let channel = channel_of(context);
    Input::Command(Command::Request { channel, request })
}

pub(super) fn binding(exchange: &'static str, target: Target) -> QueueBind {
    QueueBind {
        queue: name_of(target),
        exchange: Name::from(exchange),
        routing_key: name_of(target),
        nowait: false,
        arguments: Table::empty(),
    }
}

/// Opens the channel, declares the topology, and sends `requests`.
pub(super) fn open(context: &mut ClientContext<'_>, requests: impl IntoIterator<Item = Request>) {
    let opened = Command::ChannelOpened(channel_of(context));
    context.inputs.push(Input::Command(opened));
    let bindings = FAN_OUT.map(|target| {
        Request::QueueBind(QueueBind {
            nowait: true,
            ..binding("amq.fanout", target)
        })
    });
    let topology = QUEUES.map(declaration).into_iter().chain(bindings);
    for next in topology.chain(requests) {
        let input = request(context, next);
        context.inputs.push(input);
    }
}

fn channel_of(context: &ClientContext<'_>) -> ChannelKey {
    ChannelKey {
        connection: context.connection,
        channel: ChannelId(NonZeroU16::MIN),
    }
}

fn declaration(target: Target) -> Request {
    let mut arguments = TableBuilder::new();
    if matches!(target, Target::Work | Target::Expiring) {
        let dead_letter_queue = name_of(Target::DeadLetters);
        arguments = arguments
            .field("x-dead-letter-exchange", Value::LongString(b""))
            .field(
                "x-dead-letter-routing-key",
                Value::LongString(dead_letter_queue.as_bytes()),
            );
    }
    if target == Target::Expiring {
        arguments = arguments.field("x-message-ttl", Value::I64(300));
    }
    Request::QueueDeclare(QueueDeclare {
        queue: name_of(target),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: true,
        arguments: arguments.build(),
        entropy: 0,
    })
}
