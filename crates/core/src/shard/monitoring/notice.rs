//! Notices: the events, traces and log lines that the broker itself publishes.
//!
//! A shard collects its notices. The code that performs the shard's I/O takes them, adds connection
//! details, and publishes them with [`Shard::announce`]. Events usually go to another shard.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::{ConnectionId, Message, Name, Properties, QueueId, TableBuilder, Value};

use super::Shard;
use super::backlog::Measurement;
use super::growth::IGNORED_GROWTH_BYTES;
use crate::api::{Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::headers::TRACE_EXCHANGE;
use crate::shard::publish::{PendingEntries, SourceChanges};
use crate::topology::RoutingKeys;

pub(crate) const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";
pub(crate) const LOG_EXCHANGE: &str = "amq.rabbitmq.log";

/// An event or trace message that is waiting to be published.
#[derive(Clone, Debug)]
pub struct Notice {
    /// Whether the message is for the event exchange or the trace exchange.
    pub kind: NoticeKind,
    /// The routing key, such as `queue.created` or `publish.orders`.
    pub routing_key: Name,
    /// The headers, which carry the details.
    pub headers: TableBuilder,
    /// The connection that caused the event or is its subject.
    pub connection: Option<ConnectionId>,
    /// The body of the traced message.
    pub body: Vec<Bytes>,
    /// The content type if the notice is a log line, and otherwise `None`. A log line has the kind
    /// `Trace`, but is published to `amq.rabbitmq.log`.
    #[doc(hidden)]
    pub log_type: Option<&'static str>,
}

/// The exchange to which the broker publishes an event or trace message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// `amq.rabbitmq.event`
    Event,
    /// `amq.rabbitmq.trace`
    Trace,
}

impl Notice {
    /// Creates an event without headers.
    pub fn event(routing_key: &str) -> Self {
        Self {
            kind: NoticeKind::Event,
            routing_key: Name::truncated_from(routing_key.as_bytes()),
            headers: TableBuilder::new(),
            connection: None,
            body: Vec::new(),
            log_type: None,
        }
    }

    /// Adds a header.
    ///
    /// The values in events come from clients of any virtual host, and must not break a consumer. A
    /// value that a consumer might fail to decode is left out, and a header with the suffix
    /// `_omitted` gives the reason.
    #[must_use]
    pub fn with(mut self, name: &str, value: Value<'_>) -> Self {
        let reason_to_omit = match self.kind {
            NoticeKind::Event => reason_to_omit_header(value, 0),
            NoticeKind::Trace => None,
        };
        self.headers = match reason_to_omit {
            None => self.headers.field(name, value),
            Some(reason) => self.headers.field(
                &format!("{name}_omitted"),
                Value::LongString(reason.as_bytes()),
            ),
        };
        self
    }

    /// Adds a string header.
    #[must_use]
    pub fn text(self, name: &str, text: &[u8]) -> Self {
        self.with(name, Value::LongString(text))
    }

    fn exchange_name(&self) -> &'static str {
        match self.kind {
            NoticeKind::Event => EVENT_EXCHANGE,
            NoticeKind::Trace if self.log_type.is_some() => LOG_EXCHANGE,
            NoticeKind::Trace => TRACE_EXCHANGE,
        }
    }

    /// Estimates the memory that the message uses.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.headers.bytes() + self.body.iter().map(Bytes::len).sum::<usize>()
    }
}

impl Shard {
    /// Returns the messages collected since the last call, and the journal index that must be
    /// committed before they are published.
    pub fn take_notices(&mut self) -> (Vec<Notice>, u64) {
        (
            std::mem::take(&mut self.monitoring.notices),
            self.topology_index,
        )
    }

    /// Publishes an event as a persistent message, or a trace as a transient one. Returns false if
    /// it could not be published, or a target queue refused it or is blocked.
    pub fn announce(
        &mut self,
        now: u64,
        notice: Notice,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> bool {
        let is_event = notice.kind == NoticeKind::Event;
        let is_log = notice.log_type.is_some();
        let Some(exchange) = self.topology.exchange(notice.exchange_name().as_bytes()) else {
            return false;
        };

        let now_seconds = self.settings.to_wall_clock(now) / 1000;
        let headers = notice.headers.build();
        let properties = Properties {
            headers: Some(headers.as_bytes()),
            delivery_mode: is_event.then_some(PERSISTENT),
            content_type: notice.log_type.map(str::as_bytes),
            timestamp: (is_event || is_log).then_some(now_seconds),
            ..Properties::default()
        };
        let keys = RoutingKeys::one(notice.routing_key.as_bytes());
        let _routed =
            self.topology
                .route_broker_event(exchange.id, &keys, &properties, &mut self.targets);
        // The stores are the internal queues in which exchanges keep delayed or retained messages.
        let mut targets = [self.targets.queues(), self.targets.stores()].concat();
        let routed_count = targets.len();
        if self.has_blocks() {
            targets.retain(|id| !self.is_blocked_for_notice(*id, notice.kind));
        }
        let reaches_all = targets.len() == routed_count;
        if targets.is_empty() {
            return reaches_all;
        }

        let mut encoded_properties = Vec::new();
        properties.write(&mut encoded_properties);
        // Tables from clients are combined and nested deeper in these headers, so the result may
        // exceed the size or nesting limit.
        if encoded_properties.len() > PROPERTIES_BYTES_MAX
            || Properties::parse(&encoded_properties).is_err()
        {
            return false;
        }

        let chunk_bytes = self.settings.chunk_bytes;
        let message = Message::new(
            &exchange.name,
            &notice.routing_key,
            &encoded_properties,
            notice.body,
            chunk_bytes,
        );
        if self.monitoring.is_near_watermark {
            // A notice has no publisher that could be throttled.
            let _charged_bytes = self.monitoring.blocks.observe_publish(
                &self.queues.by_id,
                targets.iter().copied(),
                message.total_bytes(),
            );
        }
        let publish = RoutedPublish {
            message: Arc::new(message),
            persistent: is_event,
            ttl: None,
            priority: 0,
            delay_ms: 0,
            targets,
            sessions: Vec::new(),
            shared_queues: Vec::new(),
            retain: false,
            has_viewers: false,
            reply_addresses: Vec::new(),
            unroutable: false,
            is_moved: false,
        };
        self.enqueue_notice(&mut Context { now, log, effects }, publish) && reaches_all
    }

    /// A notice cannot wait. Traces stop at a block, as they do at an alarm, and events pass it for as
    /// long as anything does. The quota stops neither for a queue whose consumer keeps up.
    fn is_blocked_for_notice(&self, queue: QueueId, kind: NoticeKind) -> bool {
        let Some(block) = self.find_queue_block(queue) else {
            return false;
        };
        let measurement = Measurement::of(&self.queues.by_id, queue);
        let keeps_up = measurement.has_consumer && measurement.message_bytes < IGNORED_GROWTH_BYTES;
        let may_pass = kind == NoticeKind::Event && block.has_exemptions();
        !(may_pass || (block.is_quota && keeps_up))
    }

    /// Enqueues a routed event or trace. Returns false if a target queue refused it.
    fn enqueue_notice(&mut self, cx: &mut Context<'_>, publish: RoutedPublish) -> bool {
        let mut pending = PendingEntries::default();
        // A queue that refuses the message does not prevent the other queues from getting it.
        let atomic = false;
        let admission =
            self.admission_checker()
                .check_admission(cx, &publish, atomic, &mut pending);
        let is_accepted = !admission.is_refused();
        self.enqueue_message(
            cx,
            publish.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        self.process_pending_work(cx);
        is_accepted
    }
}

/// Returns why common clients might fail to decode the value, if so.
#[expect(clippy::wildcard_enum_match_arm, reason = "most values are harmless")]
fn reason_to_omit_header(value: Value<'_>, depth: usize) -> Option<&'static str> {
    match value {
        _ if depth > HEADER_NESTING_MAX => Some("nested too deep"),
        Value::LongString(text) if text.len() > HEADER_BYTES_MAX => Some("too large"),
        Value::Table(fields) if fields.rest().len() > HEADER_BYTES_MAX => Some("too large"),
        Value::Table(mut fields) => fields.find_map(|(name, value)| match str::from_utf8(name) {
            Ok(_) => reason_to_omit_header(value, depth + 1),
            Err(_) => Some("a name is not UTF-8"),
        }),
        Value::Array(mut items) => items.find_map(|item| reason_to_omit_header(item, depth + 1)),
        Value::Timestamp(YEAR_10000..) => Some("a timestamp is out of range"),
        Value::F32(number) => reason_to_omit_header(Value::F64(number.into()), depth),
        Value::F64(number) if !number.is_finite() => Some("a number is not finite"),
        _ => None,
    }
}

/// The delivery mode of a persistent message.
const PERSISTENT: u8 = 2;
/// The maximum size of one header of an event.
const HEADER_BYTES_MAX: usize = 4 << 10;
const HEADER_NESTING_MAX: usize = 8;
/// The start of the year 10000 in seconds since 1970. Python and .NET cannot represent later dates.
const YEAR_10000: u64 = 253_402_300_800;
/// The maximum size of the properties of an event or trace. It fits in a frame of the default size,
/// so a large table cannot end a consumer's connection.
const PROPERTIES_BYTES_MAX: usize = 127 << 10;
