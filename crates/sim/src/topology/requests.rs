//! The requests that declare the queues, exchanges and bindings that every simulation uses.

use menzil_core::{ExchangeDeclare, QueueBind, QueueDeclare, Request};
use menzil_model::table::TableBuilder;
use menzil_model::{Name, Table, Value};

use super::{
    BINDING_COUNTS, BINDINGS, DEAD_LETTER_EXCHANGE, EXCHANGE_COUNTS, EXCHANGES, FeatureLevel,
    GROUP_HEADER, QUEUES, QueueNumber, QueueSpec, queues,
};

/// Returns the requests that declare the topology. They can be repeated at any time.
pub(crate) fn declarations(level: FeatureLevel) -> Vec<Request> {
    let mut requests = Vec::new();
    for (name, kind) in EXCHANGES.into_iter().take(EXCHANGE_COUNTS[level]) {
        requests.push(Request::ExchangeDeclare(declare_exchange(name, kind)));
    }
    requests.extend(
        queues(level)
            .iter()
            .map(|queue| Request::QueueDeclare(declare_queue(queue))),
    );
    for (exchange, key, queue) in BINDINGS.into_iter().take(BINDING_COUNTS[level]) {
        requests.push(bind(exchange, key, queue));
    }
    for queue in queues(level) {
        for target in queue.dead_letter_queues {
            requests.push(bind(DEAD_LETTER_EXCHANGE, queue.name, *target));
        }
    }
    // This request must come last, because it tells the oracle that the topology is complete.
    requests.push(Request::ExchangeBind(menzil_core::ExchangeBind {
        destination: Name::from("fan"),
        source: Name::from("fan2"),
        routing_key: Name::empty(),
        nowait: false,
        arguments: Table::empty(),
    }));
    requests
}

fn declare_exchange(name: &'static str, kind: &'static str) -> ExchangeDeclare {
    let builder = TableBuilder::new();
    let arguments = match name {
        "atom" => builder.field("atomic-routing", Value::Bool(true)).build(),
        "late" => builder
            .field("x-delayed-type", Value::LongString(b"direct"))
            .build(),
        "slow" => builder.field("x-delayed", Value::Bool(true)).build(),
        _ => Table::empty(),
    };
    ExchangeDeclare {
        exchange: Name::from(name),
        kind: Name::from(kind),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments,
    }
}

fn bind(exchange: &'static str, key: &'static str, queue: QueueNumber) -> Request {
    Request::QueueBind(QueueBind {
        queue: Name::from(QUEUES[queue].name),
        exchange: Name::from(exchange),
        routing_key: Name::from(key),
        nowait: false,
        arguments: Table::empty(),
    })
}

fn declare_queue(queue: &QueueSpec) -> QueueDeclare {
    QueueDeclare {
        queue: Name::from(queue.name),
        passive: false,
        durable: queue.durable,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: queue_arguments(queue),
        entropy: 0,
    }
}

fn queue_arguments(queue: &QueueSpec) -> Table {
    let mut arguments = TableBuilder::new();
    let number = |value: u64| Value::I64(i64::try_from(value).unwrap_or(i64::MAX));
    if let Some(ttl) = queue.ttl_ms {
        arguments = arguments.field("x-message-ttl", number(ttl));
    }
    if let Some(length) = queue.length_max {
        arguments = arguments.field("x-max-length", number(length));
    }
    if let Some(bytes) = queue.bytes_max {
        arguments = arguments.field("x-max-length-bytes", number(bytes));
    }
    if queue.rejects_on_overflow {
        arguments = arguments.field("x-overflow", Value::LongString(b"reject-publish"));
    }
    if queue.has_dead_letter_queues() {
        arguments = arguments
            .field(
                "x-dead-letter-exchange",
                Value::LongString(DEAD_LETTER_EXCHANGE.as_bytes()),
            )
            .field(
                "x-dead-letter-routing-key",
                Value::LongString(queue.name.as_bytes()),
            );
    }
    if queue.at_least_once {
        arguments = arguments.field(
            "x-dead-letter-strategy",
            Value::LongString(b"at-least-once"),
        );
    }
    if let Some(limit) = queue.delivery_limit {
        arguments = arguments.field("x-delivery-limit", number(limit));
    }
    if queue.is_grouped {
        arguments = arguments.field("x-group-header", Value::LongString(GROUP_HEADER.as_bytes()));
    }
    if queue.deduplicates {
        arguments = arguments.field("x-deduplication", Value::Bool(true));
    }
    if queue.priority_max > 0 {
        arguments = arguments.field("x-max-priority", number(queue.priority_max.into()));
    }
    arguments.build()
}
