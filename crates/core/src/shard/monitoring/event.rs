//! Events for objects created and deleted in a virtual host, with RabbitMQ's keys and headers.

use menzil_model::fact::{Binding, Destination};
use menzil_model::{ExchangeId, Fact, QueueId, Value};

use super::Notice;
use crate::api::ChannelKey;
use crate::delivery::Consumer;
use crate::shard::ShardSettings;
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::topology::Topology;

impl ShardSettings {
    #[inline]
    pub(crate) fn emits_events(&self) -> bool {
        self.event_virtual_host.is_some()
    }
}

impl Monitoring {
    /// Emits the events for a journal fact. Call it before applying the fact, while the names of
    /// deleted objects can still be looked up.
    pub(crate) fn emit_fact_events(&mut self, queues: &Queues, topology: &Topology, fact: &Fact) {
        for part in fact.parts() {
            if let Some(mut notice) = broker_event_for_change(queues, topology, part) {
                // The event is attributed to the connection whose command is being executed.
                notice.connection = self.acting_connection;
                self.notices.push(notice);
            }
        }
    }

    pub(crate) fn emit_channel_event(
        &mut self,
        settings: &ShardSettings,
        routing_key: &str,
        key: ChannelKey,
    ) {
        if settings.emits_events() {
            let number = Value::I32(key.channel.number().into());
            let mut notice = Notice::event(routing_key).with("number", number);
            notice.connection = Some(key.connection);
            self.notices.push(notice);
        }
    }

    pub(crate) fn emit_consumer_event(
        &mut self,
        queues: &Queues,
        settings: &ShardSettings,
        routing_key: &str,
        consumer: &Consumer,
    ) {
        if settings.emits_events() {
            let mut notice = Notice::event(routing_key)
                .text("consumer_tag", consumer.tag.as_bytes())
                .text(
                    "queue",
                    queues.name_of_queue(consumer.queue).unwrap_or_default(),
                )
                .with(
                    "channel",
                    Value::I32(consumer.channel.channel.number().into()),
                )
                .with("ack_required", Value::Bool(!consumer.no_ack))
                .with("exclusive", Value::Bool(consumer.exclusive))
                .with(
                    "prefetch_count",
                    Value::I64(consumer.prefetch.cast_signed()),
                );
            notice.connection = Some(consumer.channel.connection);
            self.notices.push(notice);
        }
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "most facts are no events")]
fn broker_event_for_change(queues: &Queues, topology: &Topology, fact: &Fact) -> Option<Notice> {
    let event_with_name = |routing_key, name: &[u8]| Notice::event(routing_key).text("name", name);
    Some(match fact {
        Fact::ExchangeDeclared(exchange) => {
            event_with_name("exchange.created", exchange.name.as_bytes())
                .text("type", exchange.kind.name().as_bytes())
                .with("durable", Value::Bool(exchange.durable))
                .with("auto_delete", Value::Bool(exchange.auto_delete))
                .with("internal", Value::Bool(exchange.internal))
                .with("arguments", Value::Table(exchange.arguments.fields()))
        }
        Fact::ExchangeDeleted { id } => {
            event_with_name("exchange.deleted", name_of_exchange(topology, *id)?)
        }
        // The internal queues that feed the database produce no events.
        Fact::QueueDeclared(queue) if !queue.id.is_backlog() => {
            event_with_name("queue.created", queue.name.as_bytes())
                .with("durable", Value::Bool(queue.durable))
                .with("auto_delete", Value::Bool(queue.auto_delete))
                .with("exclusive", Value::Bool(queue.exclusive))
                .with("arguments", Value::Table(queue.arguments.fields()))
        }
        Fact::QueueDeleted { id } => event_with_name("queue.deleted", queues.name_of_queue(*id)?),
        Fact::Bound(binding) => {
            broker_event_for_binding(queues, topology, "binding.created", binding)?
        }
        Fact::Unbound(binding) => {
            broker_event_for_binding(queues, topology, "binding.deleted", binding)?
        }
        Fact::PolicySet(policy) => event_with_name("policy.set", policy.name.as_bytes())
            .text("pattern", &policy.pattern)
            .text("apply-to", policy.apply_to.name().as_bytes())
            .with("priority", Value::I64(policy.priority))
            .with("definition", Value::Table(policy.definition.fields()))
            .with("operator", Value::Bool(policy.is_operator)),
        Fact::PolicyCleared { name, is_operator } => {
            event_with_name("policy.cleared", name.as_bytes())
                .with("operator", Value::Bool(*is_operator))
        }
        _ => return None,
    })
}

fn broker_event_for_binding(
    queues: &Queues,
    topology: &Topology,
    routing_key: &str,
    binding: &Binding,
) -> Option<Notice> {
    let (kind, name) = match binding.destination {
        Destination::Queue(id) => ("queue", queues.name_of_queue(id)?),
        Destination::Exchange(id) => ("exchange", name_of_exchange(topology, id)?),
    };
    let notice = Notice::event(routing_key)
        .text("source_kind", b"exchange")
        .text("source_name", name_of_exchange(topology, binding.source)?)
        .text("destination_kind", kind.as_bytes())
        .text("destination_name", name)
        .text("routing_key", binding.key.as_bytes())
        .with("arguments", Value::Table(binding.arguments.fields()));
    Some(notice)
}

fn name_of_exchange(topology: &Topology, id: ExchangeId) -> Option<&[u8]> {
    Some(topology.exchange_by_id(id)?.name.as_bytes())
}

impl Queues {
    fn name_of_queue(&self, id: QueueId) -> Option<&[u8]> {
        let queue = self
            .by_id
            .get(&id)
            .filter(|queue| queue.role.is_visible_to_clients())?;
        Some(queue.definition.name.as_bytes())
    }
}
