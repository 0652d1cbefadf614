//! The firehose: traces each publish and each delivery, with RabbitMQ's keys and headers.

use menzil_model::table::Fields;
use menzil_model::{ConnectionId, Message, Name, Properties, QueueId, Table, TableBuilder, Value};

use super::{MonitoringState, Notice, NoticeKind, Recipient, Shard};
use crate::api::ChannelKey;
use crate::delivery::Consumer;
use crate::headers::is_firehose_trace;
use crate::queue::{Queue, QueueItem};
use crate::shard::queues::Queues;

impl Shard {
    /// Turns the firehose on or off.
    pub fn set_tracing(&mut self, is_tracing: bool) {
        self.watch.is_tracing = is_tracing;
        self.watch.update_flags();
    }
}

impl MonitoringState {
    pub(super) fn trace_publish(
        &mut self,
        queues: &Queues,
        from: (ConnectionId, u16),
        message: &Message,
        targets: impl Iterator<Item = QueueId>,
    ) {
        let names = targets
            .filter_map(|id| queues.by_id.get(&id))
            .filter(|queue| queue.role.is_visible_to_clients())
            .map(|queue| queue.definition.name.as_bytes());
        let mut notice = build_trace_message([b"publish.", message.exchange()], from, message);
        notice.headers = notice.headers.texts("routed_queues", names);
        self.notices.push(notice);
    }
}

impl MonitoringState {
    /// Passes a delivery from a queue to the firehose and to the message's story.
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
        if let Some(recorder) = self.recorder.as_deref_mut().filter(|one| one.follows(key)) {
            recorder.record_delivery(key, &Recipient::consumer(consumer, user), item.redelivered);
        }
    }

    /// Whether any of the next `count` entries of a queue needs [`Self::observe_delivery`].
    #[inline(never)]
    pub(crate) fn observes_next_entries(&self, queue: &Queue, count: u64) -> bool {
        let head = queue.index.head().map(|item| item.sequence.0);
        self.is_tracing
            || self
                .recorder
                .as_deref()
                .zip(head)
                .is_some_and(|(recorder, head)| {
                    recorder.follows_any(queue.definition.id, head..=head.saturating_add(count))
                })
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
        let to = (to.connection, to.channel.number());
        let notice = build_trace_message([b"deliver.", queue.as_bytes()], to, message);
        self.notices
            .push(notice.with("redelivered", Value::I32(redelivered.into())));
    }
}

fn build_trace_message(
    key: [&[u8]; 2],
    (connection, channel): (ConnectionId, u16),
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
        routing_key: Name::cut(&key.concat()),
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
    [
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
    ]
    .into_iter()
    .filter_map(|(name, value)| Some((name, value?)))
    .fold(TableBuilder::new(), |table, (name, value)| {
        table.field(name, value)
    })
    .build()
}
