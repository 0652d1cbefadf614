//! Moves messages from a connected source to a destination.
//!
//! The source stays connected while the destination is replaced, so an outage there causes no
//! redelivery, which would count against the source queue's delivery limit.
//!
//! The [`Window`] holds the messages that the destination has not confirmed. An *end* is the
//! connection to the source or the destination. Only a Menzil broker supports *message IDs*, by
//! which it recognizes duplicates. An *import* is a shovel that migrates a queue into this broker.

mod connect;
mod demand;
mod disconnect;
mod handover;
mod http;
mod sampling;
mod streams;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_core::forwarding::{self, IDS_MAX, Identify, RESENT};
use menzil_core::{Consume, Request};
use menzil_model::{DeliveryTag, Name, Table, Value};
use menzil_node::client::ClientError;
use menzil_node::driver::shard_driver::LinkAdmission;
use tokio::time::Instant;

use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, Event, FOREIGN_BLOCK_TEXT, LinkError};
use crate::federation::UpstreamBindings;
use crate::headers::Headers;
use crate::memory::MemoryShare;
use crate::pace::Throttle;
use crate::rewrite::{DeliveryFlags, Peer};
use crate::shovel::DROP_UNROUTABLE;
use crate::spec::{MessageLimit, Queue, Source, UnroutableAction};
use crate::status::{RateSample, State};
use crate::task::{Backoff, Context, Side, TaskCommand, sleep_until_or_forever};
use crate::window::{Refusal, Window};

use connect::open_destination;
use demand::QueueDemand;
pub use handover::LOCK_QUEUE_PREFIX;
use handover::OrderCheck;
use http::HttpFailures;
pub(crate) use streams::KnownStreams;

/// How long a link that stops waits for the confirms of what it has sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a destination that takes no messages is checked again.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a federated queue is checked for idle consumers, and a blocked destination for room.
const DEMAND_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most messages that one acknowledgement covers. The source delivers as many new messages as
/// are acknowledged, so small steps keep both ends busy.
const ACK_BATCH_MAX: u64 = 250;

const TOO_LARGE_ERROR: &str = "the next message exceeds message_bytes_max: raise that setting, but \
    first give the source queue a dead-letter exchange if it has a delivery limit, which can \
    discard the messages that a restart returns";

/// Why a link has disconnected.
pub(crate) enum DisconnectReason {
    Stopped,
    Restarted,
    /// The virtual host of the link, or of its source, is getting another leader.
    LeaderChanging,
    /// The shovel has reached the message count or the duration after which it deletes itself.
    Finished,
    Failed(LinkError),
}

enum Destination {
    Connected(BrokerConnection),
    Connecting(Pin<Box<dyn Future<Output = Result<BrokerConnection, LinkError>> + Send>>),
}

pub(crate) struct Forwarder {
    cx: Arc<Context>,
    source: BrokerConnection,
    peer: Peer,
    queue: Queue,
    /// The bindings that an exchange federation link has made on its upstream.
    upstream_bindings: Option<UpstreamBindings>,
    is_consuming: bool,
    demand: QueueDemand,
    /// Whether the source queue may keep non-persistent messages on disk too. Every message then
    /// counts as durable, unless the source marks it as transient.
    source_may_persist_all: bool,
    /// Whether a message has arrived. The first one shows whether the source is a stream.
    has_delivered: bool,
    order_check: OrderCheck,
    /// The reasons for dropped messages that this connection has logged.
    logged_drops: Vec<&'static str>,
    /// The ID by which the destination knows this link, if the source gives message identifiers.
    link_id: Option<u64>,
    destination: Destination,
    window: Window,
    /// This link's use of the memory that all links share.
    memory: MemoryShare,
    backoff: Backoff,
    /// When refused messages are sent again.
    retry_at: Option<Instant>,
    http_failures: HttpFailures,
    throttle: Throttle,
    acked_tag: u64,
    /// How many more deliveries the link may take, if it deletes itself after a number of messages.
    deliveries_left: Option<u64>,
    sample: RateSample,
    is_busy: bool,
    /// The end that must be closed, because its virtual host is getting another leader.
    moving_end: Option<Side>,
    /// When the bindings on the source are next made again.
    rebind_at: Instant,
}

impl Destination {
    /// Waits for the connection or for events. Returns whether it has just connected. It is cancel
    /// safe.
    async fn wait_for_progress(&mut self, events: &mut Vec<Event>) -> Result<bool, LinkError> {
        match self {
            Self::Connected(end) => end.receive_events(events, true).await.map(|()| false),
            Self::Connecting(connecting) => {
                *self = Self::Connected(connecting.await?);
                Ok(true)
            }
        }
    }
}

/// Whether the definition says that the queue keeps only persistent messages on disk. Another
/// broker does not report the type of a queue, so any other queue may be a quorum queue or a
/// stream, which keeps all messages on disk.
fn is_classic(queue: &Queue) -> bool {
    let kind = queue.arguments.find(b"x-queue-type");
    !queue.durable || matches!(kind, Some(Value::LongString(b"classic")))
}

impl Forwarder {
    /// Forwards messages until the source fails or the link is to disconnect. Updates `remaining`,
    /// the number of messages after which the shovel deletes itself.
    pub(crate) async fn run(
        mut self,
        remaining: &mut Option<u64>,
        admission: &mut LinkAdmission,
    ) -> DisconnectReason {
        let cx = Arc::clone(&self.cx);
        let failed = |error| DisconnectReason::Failed(cx.add_error_context(Side::Source, &error));
        let result = self.forward(admission).await;
        match &result {
            Ok(_) => drop(tokio::time::timeout(DRAIN_TIMEOUT, self.drain()).await),
            Err(error) => streams::detect_deleted_stream(&cx, &self.queue, error),
        }
        let unconfirmed = (self.window.len() - self.window.done_tags().count()) as u64;
        // Unconfirmed messages return to the source, so they still have to be moved.
        *remaining = self.deliveries_left.map(|count| count + unconfirmed);
        let reason = match result {
            Ok(reason) => match (self.close(&reason).await, reason) {
                (Err(error), DisconnectReason::Finished) => failed(error),
                (_, reason) => reason,
            },
            Err(error) => failed(error),
        };
        let mut status = cx.link.status.lock();
        status.pending = 0;
        status.rate = 0;
        status.source_length = None;
        reason
    }

    /// Moves messages until the link is to disconnect. An error means that the source has failed.
    async fn forward(
        &mut self,
        admission: &mut LinkAdmission,
    ) -> Result<DisconnectReason, LinkError> {
        let cx = Arc::clone(&self.cx);
        let mut bindings = cx.bindings.clone();
        let mut interrupted = Box::pin(cx.wait_for_interrupt());
        let mut move_begun = Box::pin(admission.wait_for_move());
        bindings.mark_changed();
        if cx.spec.consumer.federated_queue.is_some() {
            // This link consumes only on demand, so it runs even without a consumer.
            cx.link.set_state(State::Running);
        }

        let mut source_events = Vec::new();
        let mut destination_events = Vec::new();
        loop {
            if self.deliveries_left == Some(0) && self.window.len() == 0 {
                return Ok(DisconnectReason::Finished);
            }
            match self.moving_end.take() {
                _ if cx.has_lost_leadership() => return Ok(DisconnectReason::LeaderChanging),
                Some(Side::Source) => return Ok(DisconnectReason::LeaderChanging),
                Some(Side::Destination) => {
                    Box::pin(self.leave_destination()).await;
                    continue;
                }
                None => {}
            }
            self.consume_if_wanted().await?;
            if self.must_return_messages() {
                return Ok(DisconnectReason::Restarted);
            }
            // The last read may have ended after the stop, with messages that the link's creator is
            // no longer permitted to move.
            if *cx.command.borrow() != TaskCommand::Run {
                return Ok(DisconnectReason::Stopped);
            }

            let before = self.window.in_flight();
            let sent = self.publish_batch().await;
            let send_at = match sent {
                Ok(send_at) => send_at,
                Err(error) => match self.replace_destination(&error) {
                    Some(reason) => return Ok(reason),
                    None => None,
                },
            };

            // After a batch was published, acknowledgements wait for the next iteration. The batch
            // is thus written first, and the destination processes it while the source delivers
            // more. An HTTP shovel does not wait, because it sends in almost every iteration.
            let defers_acks = self.window.in_flight() > before && cx.spec.webhook().is_none();
            let has_more_acks = self
                .acknowledge(if defers_acks { 0 } else { ACK_BATCH_MAX })
                .await?;
            let resume_at = if has_more_acks {
                Some(Instant::now())
            } else {
                send_at
            };
            let wake_at = self.update_status(resume_at);
            let should_read = self.may_read();

            tokio::select! {
                biased;
                reason = &mut interrupted => return Ok(reason),
                () = &mut move_begun => return Ok(DisconnectReason::LeaderChanging),
                Ok(()) = bindings.changed(), if self.upstream_bindings.is_some() => {
                    self.update_bindings().await?;
                }
                result = self.destination.wait_for_progress(&mut destination_events) => {
                    destination_events.drain(..).for_each(|event| self.on_destination_event(event));
                    let reason = match result {
                        Ok(has_connected) => self.after_destination_progress(has_connected),
                        Err(error) => self.replace_destination(&error),
                    };
                    if let Some(reason) = reason {
                        return Ok(reason);
                    }
                }
                result = self.source.receive_events(&mut source_events, should_read) => {
                    result?;
                    source_events.drain(..).for_each(|event| self.on_source_event(event));
                    // The outcome of a dead-lettering can end the last request in flight.
                    if cx.spec.webhook().is_some()
                        && let Some(reason) = self.after_destination_progress(false)
                    {
                        return Ok(reason);
                    }
                }
                () = sleep_until_or_forever(Some(wake_at)) => {}
            }
            let is_idle = self.sample_if_due().await?;
            if is_idle {
                // Free the buffers.
                source_events = Vec::new();
                destination_events = Vec::new();
            }
        }
    }

    /// Whether there is memory to read more from the source.
    fn may_read(&mut self) -> bool {
        // The awaited answer can be behind deliveries, whose size the other node limits.
        if !self.http_failures.awaiting_source.is_empty() {
            return true;
        }
        // A local end counts its deliveries itself, and limits them at their queue.
        if !matches!(self.source, BrokerConnection::Local(_)) {
            self.memory.set_bytes(self.window.bytes());
        }
        self.window.has_capacity() && self.memory.has_capacity(&self.cx.connect_context.node)
    }

    async fn cancel_consumer(&mut self) -> Result<(), LinkError> {
        let cancel = Request::Cancel {
            consumer_tag: self.cx.spec.consumer.tag.clone(),
            nowait: false,
        };
        self.source.send(cancel).await
    }

    async fn start_consumer(&mut self) -> Result<(), LinkError> {
        let consumer = &self.cx.spec.consumer;
        let consumer_tag = consumer.tag.clone();
        let mut arguments = Headers(consumer.arguments.as_bytes().to_vec());
        if self.source.supports_message_ids() {
            let name = Value::LongString(consumer.name.as_bytes());
            arguments.set(forwarding::ARGUMENT, name);
            streams::reset_offset_if_recreated(&self.cx, &self.queue, &mut arguments);
            // Messages wait for an HTTP server for as long as it fails. In AMQP 1.0, this argument
            // would become a filter.
            if self.cx.spec.webhook().is_some()
                && !matches!(self.source, BrokerConnection::Amqp10(_))
            {
                arguments.set("x-consumer-timeout", Value::I64(0));
            }
        }
        let arguments =
            Table::new(arguments.0.into()).map_err(|_| "the consumer arguments are invalid")?;
        let consume = Consume {
            queue: self.queue.name.clone(),
            consumer_tag,
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments,
            entropy: fastrand::u128(..),
            reply_entropy: 0,
        };
        self.source.send(Request::Consume(consume)).await
    }

    fn on_source_event(&mut self, event: Event) {
        let cx = &self.cx;
        match event {
            // A delivery beyond the shovel's limit stays unacknowledged, and is requeued.
            Event::Delivery { .. } if self.deliveries_left == Some(0) => {}
            Event::Delivery {
                tag,
                is_redelivered,
                id,
                is_transient,
                is_too_large,
                mut message,
            } => {
                if !self.has_delivered {
                    self.has_delivered = true;
                    streams::detect_stream(cx, &self.source, &self.queue, &message);
                }
                self.order_check.record_delivery(cx, is_redelivered);
                if self.link_id.is_none()
                    && let Some(id) = id
                {
                    let key = &cx.link.key;
                    let names = [&key.vhost, &key.name, &key.upstream, &key.remote_name];
                    self.link_id = Some(forwarding::link_id(id.source, &names.map(Name::as_bytes)));
                }
                // Without an identifier, the number is used only for the idempotency key of HTTP.
                let mut id_number = id.map_or_else(|| fastrand::u64(..), |id| id.number);
                if is_redelivered {
                    id_number |= RESENT;
                }

                self.deliveries_left = self.deliveries_left.map(|count| count - 1);
                self.is_busy = true;
                message.mandatory = cx.spec.destination.unroutable != UnroutableAction::Ignore;
                let flags = DeliveryFlags {
                    is_redelivered,
                    is_durable: self.source_may_persist_all && !is_transient,
                };
                let message = cx.spec.rewrite.apply(message, flags, &self.peer);
                match &message {
                    // This message and all later ones stay at the source, which keeps their order.
                    Ok(_) if is_too_large => self.window.close(),
                    Ok(_) => {}
                    Err(reason) => self.report_drop(reason),
                }
                self.window.push(tag, id_number, message.ok());
            }
            Event::ConsumerStarted if matches!(self.destination, Destination::Connected(_)) => {
                cx.link.set_state(State::Running);
            }
            Event::QueueLength(length) => {
                cx.link.status.lock().source_length = Some(length.into());
                // The initial length of a stream includes messages that the link had already moved,
                // so the count is lowered here. That is safe only with Menzil, which sends the
                // length in order with its deliveries.
                if cx.spec.lifetime.messages == Some(MessageLimit::QueueLength)
                    && self.source.supports_message_ids()
                {
                    self.deliveries_left =
                        self.deliveries_left.map(|count| count.min(length.into()));
                }
            }
            Event::LeaderChanging => self.moving_end = Some(Side::Source),
            Event::DeadLetterOutcome { kept_reason } => {
                self.on_dead_letter_outcome(kept_reason.as_deref());
            }
            Event::ConsumerStarted
            | Event::Confirm { .. }
            | Event::RequestFailed { .. }
            | Event::Returned(_) => {}
        }
    }

    fn report_drop(&mut self, reason: &'static str) {
        let link = &self.cx.link;
        link.status.lock().dropped += 1;
        if !self.logged_drops.contains(&reason) {
            self.logged_drops.push(reason);
            let message = "a federation link drops messages";
            link.log(log::info, message, Some(("why", &reason)));
        }
    }

    /// Publishes one batch. Returns when to try again if sending must be resumed by a timer.
    async fn publish_batch(&mut self) -> Result<Option<Instant>, LinkError> {
        let now = Instant::now();
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.window.retry();
        }
        // The window was closed at an oversized message, and all earlier messages are forwarded.
        if self.window.is_drained() && matches!(self.destination, Destination::Connected(_)) {
            self.cx.link.fail(ErrorCause::Other, TOO_LARGE_ERROR);
        }
        let end = match &mut self.destination {
            Destination::Connected(end) if self.window.can_send() => end,
            // Another node or broker reports a block only after the messages were sent.
            Destination::Connected(end) if self.window.refusal.is_none() => {
                let unanswered = match &*end {
                    BrokerConnection::Amqp10(end) => end.reason_if_unanswered(),
                    _ => None,
                };
                let reason = end.publish_capacity().err().or(unanswered);
                let has_in_flight = self.window.in_flight() > 0;
                self.cx.link.set_blocked(reason.filter(|_| has_in_flight));
                return Ok(self.retry_at);
            }
            _ => return Ok(self.retry_at),
        };

        let mut capacity = end.publish_capacity().map_err(str::to_owned);
        if let BrokerConnection::Local(local) = &mut *end
            && local.shard.has_blocks()
            && let Ok(count) = capacity
        {
            let messages = self.window.peek_unsent(count);
            match local.count_unblocked(&messages).await {
                Ok(count) if count == messages.len() => {}
                Err(ClientError::Blocked(reason)) if local.shard.name == self.cx.shard.name => {
                    capacity = Err(reason.to_string());
                }
                Err(ClientError::Blocked(_)) => capacity = Err(FOREIGN_BLOCK_TEXT.to_owned()),
                unblocked => capacity = Ok(unblocked?),
            }
        }
        self.cx
            .link
            .set_blocked(capacity.as_ref().err().map(String::as_str));
        let count = match capacity {
            Ok(0) => return Ok(Some(now + CAPACITY_POLL_INTERVAL)),
            Ok(capacity) => capacity.min(self.throttle.batch_max()),
            Err(_) => return Ok(Some(now + DEMAND_POLL_INTERVAL)),
        };
        if let Some(at) = self.throttle.throttled_until() {
            return Ok(Some(at));
        }
        if let Some(at) = *self.cx.not_before.lock()
            && at > now
        {
            let reason = "the HTTP server has asked for a pause with Retry-After";
            self.cx.link.status.lock().blocked_reason = Some(reason.to_owned());
            return Ok(Some(at));
        }

        let link_id = if end.supports_message_ids() {
            self.link_id
        } else {
            None
        };
        let batch_max = if link_id.is_some() {
            count.min(IDS_MAX)
        } else {
            count
        };
        let (batch, ids) = self.window.take_unsent(batch_max);
        self.throttle.record_sent(batch.len());
        if let BrokerConnection::Http(http) = end {
            let link = u128::from(self.link_id.unwrap_or_default());
            for (message, id) in batch.into_iter().zip(ids) {
                let key = link << 64 | u128::from(id & !RESENT);
                http.post(&self.cx.link.key.name, key, message);
            }
            return Ok(self.window.can_send().then_some(now));
        }
        if let Some(link) = link_id {
            let identify = Identify {
                link,
                prefetch: self.cx.spec.options.prefetch,
                ids,
            };
            end.send(Request::Identify(identify)).await?;
        }
        end.publish(batch).await?;
        // A local destination is always ready, so other tasks need a turn.
        tokio::task::consume_budget().await;
        Ok(self.window.can_send().then_some(now))
    }

    fn on_destination_event(&mut self, event: Event) {
        match event {
            Event::Confirm {
                sequence,
                multiple,
                is_accepted,
            } => {
                let count = self.window.confirm(sequence, multiple, is_accepted);
                let dropped = std::mem::take(&mut self.window.dropped);
                if count + dropped > 0 {
                    self.backoff.reset();
                    self.http_failures.since = None;
                    let mut status = self.cx.link.status.lock();
                    status.forwarded += count;
                    status.dropped += dropped;
                    drop(status);
                    self.cx.link.set_state(State::Running);
                }
            }
            Event::RequestFailed {
                sequence,
                started_at,
                failure,
            } => self.on_request_failed(sequence, started_at, failure),
            Event::Returned(message) => {
                let drops = self.cx.spec.destination.unroutable == UnroutableAction::Drop;
                self.window.record_return(&message, drops);
            }
            Event::LeaderChanging => self.moving_end = Some(Side::Destination),
            Event::Delivery { .. }
            | Event::DeadLetterOutcome { .. }
            | Event::ConsumerStarted
            | Event::QueueLength(_) => {}
        }
    }

    /// Schedules a retry or a new connection if the destination has refused messages. Returns a
    /// reason if the link must stop.
    fn after_destination_progress(&mut self, has_connected: bool) -> Option<DisconnectReason> {
        let link = &self.cx.link;
        let spec = &self.cx.spec;
        // If there are messages to send, the link counts as running only after their first confirm.
        if has_connected && self.window.len() == 0 {
            link.set_state(State::Running);
        }
        if self.window.in_flight() > 0 || self.retry_at.is_some() {
            return None;
        }

        let blocked_reason = match self.window.refusal.as_ref()? {
            // A new connection declares the queue again.
            Refusal::Unroutable(..) if spec.destination.queue.is_some() => {
                return self.replace_destination(&"the queue was deleted".into());
            }
            Refusal::Unroutable(exchange, key) => {
                let mut error = format!(
                    "exchange '{exchange}' has no route for key '{key}': add a binding or an alternate exchange"
                );
                if spec.consumer.federated_queue.is_none() {
                    error.extend([", or set ", DROP_UNROUTABLE, " to drop such messages"]);
                }
                self.cx.fail_destination(&error.into());
                None
            }
            Refusal::Rejected if spec.webhook().is_some() => return self.schedule_http_retry(),
            // The outcomes of AMQP 1.0 do not reliably distinguish these two causes.
            Refusal::Rejected
                if matches!(
                    self.destination,
                    Destination::Connected(BrokerConnection::Amqp10(_))
                ) =>
            {
                Some(
                    "the destination refuses messages: a queue is full, or the exchange has no binding for them",
                )
            }
            Refusal::Rejected => {
                Some("the destination refuses messages, for example because a queue is full")
            }
        };
        if let Some(reason) = blocked_reason {
            link.status.lock().blocked_reason = Some(reason.to_owned());
        }
        self.retry_at = Some(Instant::now() + self.backoff.next_delay());
        None
    }

    /// Starts a new connection to the destination after a failure. Returns a reason if the link
    /// must not reconnect.
    fn replace_destination(&mut self, error: &LinkError) -> Option<DisconnectReason> {
        let error = self.cx.add_error_context(Side::Destination, error);
        let pause = self.backoff.next_delay();
        self.reconnect_destination(pause);
        if self.cx.has_lost_leadership() || self.cx.spec.options.reconnect_delay.is_zero() {
            return Some(DisconnectReason::Failed(error));
        }
        self.cx.link.fail(error.cause, &error.text);
        None
    }

    /// Waits for the destination's confirms, and then connects to its next leader.
    async fn leave_destination(&mut self) {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.drain()).await;
        self.reconnect_destination(Duration::ZERO);
    }

    fn reconnect_destination(&mut self, pause: Duration) {
        let connecting = open_destination(Arc::clone(&self.cx), pause);
        self.destination = Destination::Connecting(Box::pin(connecting));
        self.retry_at = None;
        self.window.restart();
    }

    /// Acknowledges up to `count_max` messages at the source. Returns whether more are left.
    async fn acknowledge(&mut self, count_max: u64) -> Result<bool, LinkError> {
        let last = self.window.ack_tag(self.cx.spec.options.acks_on_publish);
        let tag = last.min(self.acked_tag.saturating_add(count_max));
        if tag > self.acked_tag {
            self.acked_tag = tag;
            self.source
                .send(Request::Ack {
                    delivery_tag: DeliveryTag(tag),
                    multiple: true,
                })
                .await?;
        }
        Ok(tag < last)
    }

    /// Updates the status, and returns when the forwarder must run again.
    fn update_status(&self, send_at: Option<Instant>) -> Instant {
        let pending = self.window.len() as u64;
        let mut status = self.cx.link.status.lock();
        status.pending = pending;
        status.remaining = self.deliveries_left.map(|count| count + pending);
        if pending == 0 {
            status.blocked_reason = None;
        }

        let mut wake_at = self.next_sample_at();
        if let Some(send_at) = send_at {
            wake_at = wake_at.min(send_at);
        }
        if self.cx.spec.consumer.federated_queue.is_some() {
            wake_at = wake_at.min(Instant::now() + DEMAND_POLL_INTERVAL);
        }
        wake_at
    }

    async fn update_bindings(&mut self) -> Result<(), LinkError> {
        if let (Some(upstream_bindings), Source::Upstream(upstream)) =
            (&mut self.upstream_bindings, &self.cx.spec.source)
        {
            let bindings = Arc::clone(&self.cx.bindings.borrow());
            for request in upstream_bindings.update(upstream, &self.peer, &bindings) {
                self.source.send(request).await?;
            }
        }
        Ok(())
    }
}
