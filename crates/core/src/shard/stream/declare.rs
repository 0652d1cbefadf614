//! Creates and deletes streams and super streams for the stream protocol.
//!
//! A super stream is a direct exchange whose bindings lead to its partitions, as in RabbitMQ.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{
    ConnectionId, ExchangeId, Fact, Name, Properties, QueueId, Set, TableBuilder, Value,
};

use super::Shard;
use crate::api::{Context, QueueDeclare};
use crate::shard::declare::exchange::{DeletedObject, cascade_deleted_exchanges};
use crate::shard::declare::queue::{
    build_queue_definition, check_equivalent_settings, check_new_queue,
};
use crate::shard::queues::Queues;
use crate::stream::{Pairs, StreamError, to_queue_arguments};
use crate::topology::{RoutingKeys, Targets, Topology};

/// The most partitions of a super stream by default, as in RabbitMQ.
const DEFAULT_PARTITIONS_MAX: usize = 1000;

/// An upper bound on the journal bytes for declaring and binding one partition, without its
/// arguments.
const PARTITION_BYTES: u64 = 640;

const SUPER_STREAM_ARGUMENT: &str = "x-super-stream";
const PARTITION_ORDER_ARGUMENT: &str = "x-stream-partition-order";

impl Shard {
    pub(super) fn create_stream(
        &mut self,
        cx: &mut Context<'_>,
        name: &[u8],
        arguments: &Pairs<'_>,
    ) -> Result<(), StreamError> {
        let declare = stream_queue_declaration(name, arguments)?;
        if let Some(queue) = self
            .queue_id(name)
            .and_then(|id| self.queues.by_id.get(&id))
        {
            check_equivalent_settings(&queue.definition, &declare)?;
            return Err(StreamError::StreamExists);
        }
        let other_new_queues = 0;
        self.check_room_for_queue(other_new_queues, &declare.queue)?;
        self.settings.rules.check_queue(&declare)?;
        self.create_queue_unchecked(cx, &declare)?;
        Ok(())
    }

    /// Creates the exchange, the partitions and their bindings in one record.
    pub(super) fn create_super_stream(
        &mut self,
        cx: &mut Context<'_>,
        name: &[u8],
        partitions: &[&[u8]],
        binding_keys: &[&[u8]],
        arguments: &Pairs<'_>,
    ) -> Result<(), StreamError> {
        self.check_partitions(partitions, binding_keys)?;
        let exchange = validate_new_name(name)?;
        if self.topology.exchange(name).is_some()
            || partitions
                .iter()
                .any(|partition| self.queue_id(partition).is_some())
        {
            return Err(StreamError::StreamExists);
        }

        self.check_room_for_exchange(&exchange)?;
        let source = ExchangeId(self.next_exchange);
        let mut facts = vec![Fact::ExchangeDeclared(super_stream_exchange(
            source, exchange,
        ))];
        let mut record_bytes = PARTITION_BYTES;
        for (order, (partition, key)) in (0_u16..).zip(partitions.iter().zip(binding_keys)) {
            let declare = stream_queue_declaration(partition, arguments)?;
            self.settings.rules.check_queue(&declare)?;
            self.check_room_for_queue(order.into(), &declare.queue)?;
            let id = QueueId(self.next_queue + u64::from(order));
            record_bytes += PARTITION_BYTES + declare.arguments.as_bytes().len() as u64;
            facts.push(Fact::QueueDeclared(build_queue_definition(id, &declare)));
            facts.push(Fact::Bound(partition_binding(source, id, key, order)?));
        }

        if !cx.log.may_grow(record_bytes) || !cx.log.has_room_for_record(record_bytes) {
            return Err(StreamError::NoRoom);
        }
        let write_to_journal = true;
        self.journal_and_apply(cx, Fact::Group(facts), write_to_journal);
        self.queues.counters.queues_created += partitions.len() as u64;
        Ok(())
    }

    /// Checks the number of partitions, and that each has a distinct name and one binding key.
    fn check_partitions(
        &self,
        partitions: &[&[u8]],
        binding_keys: &[&[u8]],
    ) -> Result<(), StreamError> {
        let partitions_max = self
            .settings
            .rules
            .partitions_max
            .unwrap_or(DEFAULT_PARTITIONS_MAX);
        if partitions.len() != binding_keys.len() || partitions.len() > partitions_max {
            return Err(StreamError::Invalid(
                "a super stream has at most stream_partitions_max partitions, each with one binding key",
            ));
        }

        if partitions.iter().collect::<Set<_>>().len() < partitions.len() {
            return Err(StreamError::Invalid("two partitions have the same name"));
        }
        Ok(())
    }

    pub(super) fn delete_stream(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        id: QueueId,
    ) {
        self.audit_queue_deletion(cx, connection, id);
        self.delete_queue(cx, id);
    }

    /// Deletes a super stream. The exchange is deleted after the partitions, so that a deletion
    /// which a crash interrupts can be repeated.
    pub(super) fn delete_super_stream(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        name: &[u8],
    ) -> Result<(), StreamError> {
        if let Some(exchange) = self.topology.exchange(name)
            && exchange
                .arguments
                .find(SUPER_STREAM_ARGUMENT.as_bytes())
                .is_none()
        {
            return Err(StreamError::Invalid(
                "the exchange is not a super stream: it lacks the argument x-super-stream",
            ));
        }
        let partitions = self
            .queues
            .super_stream_partitions(&self.topology, name)
            .ok_or(StreamError::NoStream)?;
        for partition in partitions {
            self.delete_stream(cx, connection, partition);
        }
        if let Some(exchange) = self.topology.exchange(name) {
            let deleted =
                cascade_deleted_exchanges(&self.topology, DeletedObject::Exchange(exchange.id));
            self.audit_exchange_deletion(cx, connection, name);
            self.record_cascading_deletion(cx, None, &deleted);
        }
        Ok(())
    }
}

impl Queues {
    /// The streams that are bound to an exchange, in the order of their partitions.
    pub(super) fn super_stream_partitions(
        &self,
        topology: &Topology,
        exchange: &[u8],
    ) -> Option<Vec<QueueId>> {
        let bindings = topology.ranked_bindings_from(topology.exchange(exchange)?.id);
        let mut streams = Vec::new();
        for (rank, binding) in bindings {
            if let Destination::Queue(id) = binding.destination
                && self.stream(id).is_some()
            {
                // Bindings without an order come last.
                let order = partition_order(binding).unwrap_or(i128::MAX);
                streams.push((order, rank, id));
            }
        }
        streams.sort_unstable();
        Some(streams.into_iter().map(|(.., id)| id).collect())
    }

    /// The streams to which an exchange routes a key.
    pub(super) fn route_to_streams(
        &self,
        topology: &Topology,
        exchange: &[u8],
        routing_key: &[u8],
    ) -> Option<Vec<QueueId>> {
        let exchange = topology.exchange(exchange)?.id;
        let mut targets = Targets::default();
        let keys = RoutingKeys::one(routing_key);
        // Only the queues that routing adds to `targets` are needed here.
        let _routed = topology.route(exchange, &keys, &Properties::default(), &mut targets);
        let queues = targets.queues().iter().copied();
        Some(queues.filter(|id| self.stream(*id).is_some()).collect())
    }
}

fn super_stream_exchange(id: ExchangeId, name: Name) -> ExchangeDefinition {
    ExchangeDefinition {
        id,
        name,
        kind: ExchangeKind::Direct,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: TableBuilder::new()
            .field(SUPER_STREAM_ARGUMENT, Value::Bool(true))
            .build(),
    }
}

fn partition_binding(
    source: ExchangeId,
    partition: QueueId,
    key: &[u8],
    order: u16,
) -> Result<Binding, StreamError> {
    Ok(Binding {
        source,
        destination: Destination::Queue(partition),
        key: Name::new(key).ok_or(StreamError::Invalid("a binding key exceeds 255 bytes"))?,
        arguments: TableBuilder::new()
            .field(PARTITION_ORDER_ARGUMENT, Value::I64(order.into()))
            .build(),
    })
}

/// Returns a binding's `x-stream-partition-order`, which may be a number or a string.
fn partition_order(binding: &Binding) -> Option<i128> {
    let order = binding
        .arguments
        .find(PARTITION_ORDER_ARGUMENT.as_bytes())?;
    if let Value::LongString(text) = order {
        str::from_utf8(text).ok()?.parse().ok()
    } else {
        order.as_integer()
    }
}

fn stream_queue_declaration(
    name: &[u8],
    arguments: &Pairs<'_>,
) -> Result<QueueDeclare, StreamError> {
    let declare = QueueDeclare {
        queue: validate_new_name(name)?,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: to_queue_arguments(arguments)?,
        // Randomness is needed only to generate a name, and a stream always has one.
        entropy: 0,
    };
    check_new_queue(&declare)?;
    Ok(declare)
}

fn validate_new_name(name: &[u8]) -> Result<Name, StreamError> {
    let is_allowed = !name.is_empty()
        && !name.starts_with(b"amq.")
        && !name.iter().any(|byte| b"\r\n".contains(byte));
    match Name::new(name) {
        Some(name) if is_allowed => Ok(name),
        Some(_) | None => Err(StreamError::Invalid(
            "a name must have 1 to 255 bytes and no line breaks, and must not begin with amq.",
        )),
    }
}
