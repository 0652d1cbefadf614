//! The firehose: traces each publish and each delivery, with RabbitMQ's keys and headers.

use menzil_model::table::Fields;
use menzil_model::{ConnectionId, Message, Name, Properties, QueueId, Table, TableBuilder, Value};

use super::{DeliveryRecipient, Monitoring, Notice, NoticeKind, Shard};
use crate::api::ChannelKey;
use crate::delivery::Consumer;
use crate::headers::is_firehose_trace;
use crate::queue::{Queue, QueueItem};
use crate::shard::queues::Queues;

impl Shard {
    /// Turns the firehose on or off.
    pub fn set_tracing(&mut self, is_tracing: bool) {
        self.monitoring.is_tracing = is_tracing;
        self.monitoring.update_flags();
    }
}

impl Monitoring {
    pub(super) fn trace_publish(
        &mut self,
        queues: &Queues,
        connection: ConnectionId,
        channel: u16,
        message: &Message,
        targets: impl Iterator<Item = QueueId>,
    ) {
        let names = targets
            .filter_map(|id| queues.by_id.get(&id))
            .filter(|queue| queue.role.is_visible_to_clients())
            .map(|queue| queue.definition.name.as_bytes());
        let mut notice = build_trace_message(
            b"publish.",
            message.exchange(),
            connection,
            channel,
            message,
        );
        notice.headers = notice.headers.texts("routed_queues", names);
        self.notices.push(notice);
    }

    /// Passes a delivery from a queue to the firehose. If an operator's message trace has selected
    /// the message, also adds the delivery to its recorded steps.
    #[inline(never)]
    pub(crate) fn observe_delivery(
        &mut self,
        consumer: &Consumer,
        user: &Name,
        queue: &Queue,
        item: &QueueItem,
        message: &Message,
    ) {
        if self.is_tracing {
            self.trace_delivery(
                consumer.channel,
                &queue.definition.name,
                message,
                item.redelivered,
            );
        }
        let key = (queue.definition.id, item.sequence);
        if let Some(recorder) = &mut self.recorder
            && recorder.is_entry_traced(key)
        {
            recorder.record_delivery(
                key,
                &DeliveryRecipient::for_consumer(consumer, user),
                item.redelivered,
            );
        }
    }

    /// Whether any of the next `count` entries of a queue needs [`Self::observe_delivery`].
    #[inline(never)]
    pub(crate) fn observes_next_entries(&self, queue: &Queue, count: u64) -> bool {
        if self.is_tracing {
            return true;
        }
        let Some(recorder) = &self.recorder else {
            return false;
        };
        let Some(head) = queue.index.head() else {
            return false;
        };
        let first = head.sequence.0;
        recorder.is_any_entry_traced(queue.definition.id, first..=first.saturating_add(count))
    }

    #[cold]
    pub(crate) fn trace_delivery(
        &mut self,
        to: ChannelKey,
        queue: &Name,
        message: &Message,
        redelivered: bool,
    ) {
        // Tracing the delivery of a trace message would loop forever.
        if is_firehose_trace(message) {
            return;
        }
        let notice = build_trace_message(
            b"deliver.",
            queue.as_bytes(),
            to.connection,
            to.channel.number(),
            message,
        );
        self.notices
            .push(notice.with("redelivered", Value::I32(redelivered.into())));
    }
}

/// Builds a trace whose routing key is `key_prefix` followed by the name of an exchange or queue.
fn build_trace_message(
    key_prefix: &[u8],
    name: &[u8],
    connection: ConnectionId,
    channel: u16,
    message: &Message,
) -> Notice {
    let properties = Properties::of_stored(message.properties());
    let headers = TableBuilder::new()
        .field("channel", Value::I32(channel.into()))
        .field("exchange_name", Value::LongString(message.exchange()))
        .field(
            "properties",
            Value::Table(properties_as_table(&properties).fields()),
        );
    let headers = match crate::RoutingKeys::new(message.routing_key(), &properties) {
        Ok(keys) => headers.texts("routing_keys", keys.iter()),
        Err(_) => headers.texts("routing_keys", [message.routing_key()]),
    };
    Notice {
        kind: NoticeKind::Trace,
        routing_key: Name::truncated_from(&[key_prefix, name].concat()),
        headers,
        connection: Some(connection),
        body: message.body_parts().collect(),
        log_type: None,
    }
}

fn properties_as_table(properties: &Properties<'_>) -> Table {
    let text = Value::LongString;
    let number = |number: u8| Value::I32(number.into());
    let seconds = |seconds: u64| Value::I64(seconds.cast_signed());
    let fields = [
        ("content_type", properties.content_type.map(text)),
        ("content_encoding", properties.content_encoding.map(text)),
        (
            "headers",
            properties.headers.map(Fields::of).map(Value::Table),
        ),
        ("delivery_mode", properties.delivery_mode.map(number)),
        ("priority", properties.priority.map(number)),
        ("correlation_id", properties.correlation_id.map(text)),
        ("reply_to", properties.reply_to.map(text)),
        ("expiration", properties.expiration.map(text)),
        ("message_id", properties.message_id.map(text)),
        ("timestamp", properties.timestamp.map(seconds)),
        ("type", properties.kind.map(text)),
        ("user_id", properties.user_id.map(text)),
        ("app_id", properties.app_id.map(text)),
        ("cluster_id", properties.cluster_id.map(text)),
    ];

    let mut table = TableBuilder::new();
    for (name, value) in fields {
        if let Some(value) = value {
            table = table.field(name, value);
        }
    }
    table.build()
}
