//! Moves messages from a connected source to a destination.
//!
//! The source stays connected while the destination is replaced, so an outage there causes no
//! redelivery, which would count against the source queue's delivery limit.
//!
//! The [`Window`] holds the messages that the destination has not confirmed. An end that `supports_message_ids`
//! is a Menzil broker, which recognizes duplicates by message identifiers. An *import* is a shovel
//! that migrates a queue into this broker.

mod excess;
mod handover;
mod streams;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_core::forwarding::{self, IDS_MAX, Identify, RESENT};
use menzil_core::{Consume, Rejection, Request};
use menzil_model::{DeliveryTag, Name, Table, Value};
use tokio::time::Instant;

use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, Event, LinkError};
use crate::federation::{UpstreamBindings, queue_bind_request};
use crate::headers::Headers;
use crate::namesake;
use crate::pace::Throttle;
use crate::rewrite::{DeliveryFlags, Peer};
use crate::shovel::DROP_UNROUTABLE;
use crate::spec::{MessageLimit, Queue, Source, UnroutableAction, Upstream};
use crate::status::{RateSample, State};
use crate::task::{Backoff, Context, Side, TaskCommand, sleep_until_or_forever};
use crate::window::{Refusal, Window};

use excess::SharedMemoryUsage;
use handover::OrderCheck;
pub(crate) use streams::KnownStreams;

/// How long a link that stops waits for the confirms of what it has sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a destination that takes no messages is checked again.
const ROOM_POLL: Duration = Duration::from_millis(10);
/// How often a federated queue is checked for idle consumers, and a blocked destination for room.
const DEMAND_POLL: Duration = Duration::from_millis(100);
/// How often an import that has not started checks whether an alarm has ended.
const ALARM_POLL: Duration = Duration::from_secs(1);
/// How often a busy link measures its rate and lag, and how often an idle one checks its source.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
const IDLE_SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// Bindings are made again after [`IDLE_SAMPLE_PERIOD`], or after this time per binding if that is
/// longer.
const REPAIR_PAUSE: Duration = Duration::from_millis(10);
/// The most messages that one acknowledgement covers. The source delivers as many new messages as
/// are acknowledged, so small steps keep both ends busy.
const ACKS_AT_ONCE: u64 = 250;

const TOO_LARGE: &str = "the next message exceeds message_bytes_max: raise that setting, but first \
    give the source queue a dead-letter exchange if it has a delivery limit, which can discard the \
    messages that a restart returns";

/// Why a link has disconnected.
pub(crate) enum DisconnectReason {
    Stopped,
    Restarted,
    /// The shovel has reached the message count or the duration after which it deletes itself.
    Finished,
    Failed(LinkError),
}

enum Destination {
    Up(BrokerConnection),
    Connecting(Pin<Box<dyn Future<Output = Result<BrokerConnection, LinkError>> + Send>>),
}

pub(crate) struct Forwarder {
    cx: Arc<Context>,
    source: BrokerConnection,
    peer: Peer,
    queue: Queue,
    /// The bindings that an exchange federation link has made on its upstream.
    bound: Option<UpstreamBindings>,
    is_consuming: bool,
    /// Whether the source queue may keep non-persistent messages on disk too. Every message then
    /// counts as durable, unless the source marks it as transient.
    may_store_all: bool,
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
    excess: SharedMemoryUsage,
    backoff: Backoff,
    /// When refused messages are sent again.
    retry_at: Option<Instant>,
    pace: Throttle,
    acked_tag: u64,
    /// How many more deliveries the link may take, if it deletes itself after a number of messages.
    deliveries_left: Option<u64>,
    sample: RateSample,
    is_busy: bool,
    /// When the bindings on the source are next made again.
    repair_at: Instant,
}

impl Destination {
    /// Waits for the connection or for events. Returns whether it has just connected. It is cancel
    /// safe.
    async fn progress(&mut self, events: &mut Vec<Event>) -> Result<bool, LinkError> {
        match self {
            Self::Up(end) => end.receive_events(events, true).await.map(|()| false),
            Self::Connecting(connecting) => {
                *self = Self::Up(connecting.await?);
                Ok(true)
            }
        }
    }
}

/// Waits for `pause`, and then connects to the destination and prepares it for publishing.
async fn open_destination(
    cx: Arc<Context>,
    pause: Duration,
) -> Result<BrokerConnection, LinkError> {
    let clock = &cx.connect_context.node.clock;
    // The guard tells a test that controls the clock that timed work is in progress.
    let _round = if pause.is_zero() {
        clock.begin_timer_work()
    } else {
        clock.sleep(pause).await
    };
    let (mut end, _) = cx.connect(Side::Destination).await?;
    handover::check_leadership(&cx)?;
    let queue = cx.spec.destination.queue.as_ref();
    if let Some(queue) = queue {
        streams::ensure_queue(&cx, Side::Destination, &mut end, queue).await?;
    }
    end.start_publishing(queue.map(|queue| &queue.name)).await?;
    Ok(end)
}

/// Opens the destination before the source is connected. An import also waits until the destination
/// has no alarm, because the source may discard messages that are taken and returned.
async fn open_first_destination(cx: &Arc<Context>) -> Result<BrokerConnection, LinkError> {
    let mut pause = Duration::ZERO;
    loop {
        let end = open_destination(Arc::clone(cx), pause).await?;
        match end.publish_capacity() {
            Err(reason) if cx.spec.imports_from_remote_source() => {
                cx.fail_destination(&reason.into());
            }
            Ok(_) | Err(_) => return Ok(end),
        }
        pause = ALARM_POLL;
    }
}

/// Makes a federation link's bindings, and finds out whether its peer is a namesake, which is
/// another broker with the same cluster name. If making the bindings changes the exchanges of this
/// broker, the peer is this broker itself.
async fn bind(
    cx: &Context,
    source: &mut BrokerConnection,
    upstream: &Upstream,
    peer: &mut Peer,
    queue: &Name,
) -> Result<UpstreamBindings, LinkError> {
    peer.has_same_cluster_name = namesake::is_ambiguous(upstream, peer);
    let local_exchanges = || {
        Box::pin(namesake::internal_exchanges_exist_locally(
            &cx.connect_context,
            upstream,
            peer,
            queue,
        ))
    };
    let before = if peer.has_same_cluster_name {
        local_exchanges().await
    } else {
        None
    };
    let bindings = Arc::clone(&cx.bindings.borrow());
    let bound = UpstreamBindings::set_up(
        source,
        &cx.connect_context,
        upstream,
        peer,
        queue,
        &bindings,
    )
    .await?;
    if let Some(before) = before {
        let after = local_exchanges().await;
        peer.has_same_cluster_name = after.is_none_or(|after| after == before);
    }
    Ok(bound)
}

/// Whether the definition says that the queue keeps only persistent messages on disk. Another broker
/// does not tell the type of a queue, and its quorum queues and streams keep all.
fn is_classic(queue: &Queue) -> bool {
    let kind = queue.arguments.find(b"x-queue-type");
    !queue.durable || matches!(kind, Some(Value::LongString(b"classic")))
}

/// Whether the definition says that the queue has no delivery limit.
fn is_unlimited(queue: &Queue) -> bool {
    let limit = queue.arguments.find(b"x-delivery-limit");
    limit.is_some_and(|limit| limit.as_integer() == Some(-1))
}

impl Forwarder {
    /// Connects the destination, and then the source. `remaining` is the number of messages left
    /// for a shovel that deletes itself after a count.
    pub(crate) async fn connect(
        cx: &Arc<Context>,
        remaining: Option<u64>,
    ) -> Result<Self, LinkError> {
        loop {
            let destination = open_first_destination(cx)
                .await
                .map_err(|fault| cx.add_error_context(Side::Destination, &fault))?;
            let pump = Self::with_source(cx, destination, remaining)
                .await
                .map_err(|fault| cx.add_error_context(Side::Source, &fault))?;
            // An alarm can begin while an import waits for other consumers to leave the source. No
            // message has been taken yet, so the link can safely start again.
            let has_alarm = matches!(&pump.destination, Destination::Up(end) if end.publish_capacity().is_err());
            if !has_alarm || cx.spec.consumer_wait().is_none() {
                return Ok(pump);
            }
            cx.link.status.lock().source_length = None;
        }
    }

    async fn with_source(
        cx: &Arc<Context>,
        destination: BrokerConnection,
        remaining: Option<u64>,
    ) -> Result<Self, LinkError> {
        // The guard tells a test that controls the clock that timed work is in progress.
        let _round = cx.connect_context.node.clock.begin_timer_work();
        let spec = &cx.spec;
        let (mut source, uri) = cx.connect(Side::Source).await?;
        let mut peer = Peer {
            uri: uri.clone(),
            cluster: source.cluster_name(),
            has_same_cluster_name: false,
        };
        let queue = spec.source.queue(&uri.vhost);
        let length = streams::ensure_queue(cx, Side::Source, &mut source, &queue).await?;

        let mut bound = None;
        match &spec.source {
            Source::Queue(_) => {}
            Source::Exchange { exchange, key, .. } => {
                source
                    .call(Request::QueueBind(queue_bind_request(
                        &queue.name,
                        exchange,
                        key,
                    )))
                    .await?;
            }
            Source::Upstream(upstream) => {
                bound = Some(bind(cx, &mut source, upstream, &mut peer, &queue.name).await?);
            }
        }

        let deliveries_left_for = |length: u32| match spec.lifetime.messages {
            Some(MessageLimit::QueueLength) => Some(u64::from(length)),
            Some(MessageLimit::Exactly(_)) | None => remaining,
        };
        let prefetch = spec.options.prefetch;
        let prefetch_count = deliveries_left_for(length)
            .and_then(|count| u16::try_from(count).ok())
            .map_or(prefetch, |count| count.clamp(1, prefetch));
        source
            .call(Request::Qos {
                prefetch_size: 0,
                prefetch_count,
                global: false,
            })
            .await?;

        // The wait comes last, so that no other request separates it from `basic.consume`.
        let length = handover::wait_for_no_consumers(cx, &mut source, &queue)
            .await?
            .unwrap_or(length);
        let mut status = cx.link.status.lock();
        status.source_length =
            (!matches!(source, BrokerConnection::Amqp10(_))).then_some(length.into());
        Ok(Self {
            cx: Arc::clone(cx),
            may_store_all: source.supports_message_ids() || !is_classic(&queue),
            has_delivered: false,
            order_check: OrderCheck::default(),
            logged_drops: Vec::new(),
            source,
            peer,
            queue,
            bound,
            is_consuming: false,
            link_id: None,
            destination: Destination::Up(destination),
            window: Window::new(prefetch.into()),
            excess: SharedMemoryUsage::default(),
            backoff: Backoff::new(spec.options.reconnect_delay),
            retry_at: None,
            pace: Throttle::new(spec.options.rate_limit),
            acked_tag: 0,
            deliveries_left: deliveries_left_for(length),
            sample: RateSample {
                at: Instant::now(),
                forwarded: status.forwarded,
            },
            is_busy: length > 0,
            repair_at: Instant::now(),
        })
    }

    /// Pumps until the source fails or the link is to disconnect. Updates `remaining`.
    pub(crate) async fn run(mut self, remaining: &mut Option<u64>) -> DisconnectReason {
        let cx = Arc::clone(&self.cx);
        let failed = |fault| DisconnectReason::Failed(cx.add_error_context(Side::Source, &fault));
        let ending = self.pump().await;
        match &ending {
            Ok(_) => drop(tokio::time::timeout(DRAIN_TIMEOUT, self.drain()).await),
            Err(fault) => streams::detect_deleted_stream(&cx, &self.queue, fault),
        }
        let unconfirmed = (self.window.len() - self.window.done_tags().count()) as u64;
        // Unconfirmed messages return to the source, so they still have to be moved.
        *remaining = self.deliveries_left.map(|count| count + unconfirmed);
        let ending = match ending {
            Ok(ending) => match (self.close(&ending).await, ending) {
                (Err(fault), DisconnectReason::Finished) => failed(fault),
                (_, ending) => ending,
            },
            Err(fault) => failed(fault),
        };
        let mut status = cx.link.status.lock();
        status.pending = 0;
        status.rate = 0;
        status.source_length = None;
        ending
    }

    /// Moves messages until the link is to disconnect. An error means that the source has failed.
    async fn pump(&mut self) -> Result<DisconnectReason, LinkError> {
        let cx = Arc::clone(&self.cx);
        let mut bindings = cx.bindings.clone();
        let mut interrupted = Box::pin(cx.wait_for_interrupt());
        bindings.mark_changed();
        if cx.spec.consumer.federated_queue.is_some() {
            cx.link.set_state(State::Running);
        }

        let mut deliveries = Vec::new();
        let mut answers = Vec::new();
        loop {
            if self.deliveries_left == Some(0) && self.window.len() == 0 {
                return Ok(DisconnectReason::Finished);
            }
            self.consume_if_wanted().await?;

            let before = self.window.in_flight();
            let sent = self.send().await;
            let send_at = match sent {
                Ok(send_at) => send_at,
                Err(fault) => match self.replace_destination(&fault) {
                    Some(ending) => return Ok(ending),
                    None => None,
                },
            };

            // A batch is written first, so that the destination works while the source delivers.
            let has_sent = self.window.in_flight() > before;
            let has_more_acks = self
                .acknowledge(if has_sent { 0 } else { ACKS_AT_ONCE })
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
                ending = &mut interrupted => return Ok(ending),
                Ok(()) = bindings.changed(), if self.bound.is_some() => self.update_bindings().await?,
                result = self.destination.progress(&mut answers) => {
                    answers.drain(..).for_each(|event| self.on_answer(event));
                    let ending = match result {
                        Ok(has_connected) => self.after_answers(has_connected),
                        Err(fault) => self.replace_destination(&fault),
                    };
                    if let Some(ending) = ending {
                        return Ok(ending);
                    }
                }
                result = self.source.receive_events(&mut deliveries, should_read) => {
                    result?;
                    deliveries.drain(..).for_each(|event| self.on_source_event(event));
                }
                () = sleep_until_or_forever(Some(wake_at)) => {}
            }
            if self.sample().await? {
                // The link is idle, so free its buffers.
                deliveries = Vec::new();
                answers = Vec::new();
            }
        }
    }

    /// Whether there is memory to read more from the source. A Menzil source gets none of the
    /// shared memory: it can wait, because it counts no return by a link as a failed delivery.
    fn may_read(&mut self) -> bool {
        let bytes = self.window.excess_bytes();
        if bytes > 0 && self.source.supports_message_ids() {
            return false;
        }
        self.excess.set(bytes);
        self.window.has_capacity() && self.excess.has_capacity(&self.cx)
    }

    /// Starts or cancels the consumer. A federated queue consumes from its upstream only while it
    /// has an idle consumer of its own. Every other link always consumes.
    async fn consume_if_wanted(&mut self) -> Result<(), LinkError> {
        let consumer = &self.cx.spec.consumer;
        let is_wanted = consumer.federated_queue.as_ref().is_none_or(|queue| {
            self.cx
                .shard
                .inspect(|shard| shard.has_idle_consumer(queue.as_bytes()))
        });
        // A new consumer gets a full prefetch count, so it starts only after the previous
        // consumer's messages are settled.
        if is_wanted == self.is_consuming || is_wanted && self.window.len() > 0 {
            return Ok(());
        }
        self.is_consuming = is_wanted;
        let consumer_tag = consumer.tag.clone();
        if !is_wanted {
            return self
                .source
                .send(Request::Cancel {
                    consumer_tag,
                    nowait: false,
                })
                .await;
        }

        let mut arguments = Headers(consumer.arguments.as_bytes().to_vec());
        if self.source.supports_message_ids() {
            let name = Value::LongString(consumer.name.as_bytes());
            arguments.set(forwarding::ARGUMENT, name);
            streams::reset_offset_if_recreated(&self.cx, &self.queue, &mut arguments);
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
                let mut id_number = id.map_or(0, |id| id.number);
                if is_redelivered {
                    id_number |= RESENT;
                }

                self.deliveries_left = self.deliveries_left.map(|count| count - 1);
                self.is_busy = true;
                message.mandatory = cx.spec.destination.unroutable != UnroutableAction::Ignore;
                let delivered = DeliveryFlags {
                    is_redelivered,
                    is_durable: self.may_store_all && !is_transient,
                };
                let message = cx.spec.rewrite.apply(message, delivered, &self.peer);
                match &message {
                    // This message and all later ones stay at the source, which keeps their order.
                    Ok(_) if is_too_large => self.window.close(),
                    Ok(_) => {}
                    Err(reason) => self.report_drop(reason),
                }
                self.window.push(tag, id_number, message.ok());
            }
            Event::ConsumerStarted if matches!(self.destination, Destination::Up(_)) => {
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
            Event::ConsumerStarted | Event::Confirm { .. } | Event::Returned(_) => {}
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

    /// Publishes one batch. Returns when to try again if messages are left that no event will send.
    async fn send(&mut self) -> Result<Option<Instant>, LinkError> {
        let now = Instant::now();
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.window.retry();
        }
        if self.window.is_drained() && matches!(self.destination, Destination::Up(_)) {
            self.cx.link.fail(ErrorCause::Other, TOO_LARGE);
        }
        let end = match &mut self.destination {
            Destination::Up(end) if self.window.can_send() => end,
            _ => return Ok(self.retry_at),
        };

        let room = end.publish_capacity();
        self.cx.link.status.lock().blocked_reason = room.err().map(str::to_owned);
        let count = match room {
            Ok(0) => return Ok(Some(now + ROOM_POLL)),
            Ok(room) => room.min(self.pace.batch_max()),
            Err(_) => return Ok(Some(now + DEMAND_POLL)),
        };
        if let Some(at) = self.pace.throttled_until() {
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
        if let Some(link) = link_id {
            let identify = Identify {
                link,
                prefetch: self.cx.spec.options.prefetch,
                ids,
            };
            end.send(Request::Identify(identify)).await?;
        }
        self.pace.record_sent(batch.len());
        end.publish(batch).await?;
        // A local destination is always ready, so other tasks need a turn.
        tokio::task::consume_budget().await;
        Ok(self.window.can_send().then_some(now))
    }

    fn on_answer(&mut self, event: Event) {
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
                    let mut status = self.cx.link.status.lock();
                    status.forwarded += count;
                    status.dropped += dropped;
                    drop(status);
                    self.cx.link.set_state(State::Running);
                }
            }
            Event::Returned(message) => {
                let drops = self.cx.spec.destination.unroutable == UnroutableAction::Drop;
                self.window.record_return(&message, drops);
            }
            Event::Delivery { .. } | Event::ConsumerStarted | Event::QueueLength(_) => {}
        }
    }

    /// Schedules a retry or a new connection if the destination has refused messages. Returns an
    /// ending if the link must stop.
    fn after_answers(&mut self, has_connected: bool) -> Option<DisconnectReason> {
        let link = &self.cx.link;
        let spec = &self.cx.spec;
        // If there are messages to send, the link counts as running only after their first confirm.
        if has_connected && self.window.len() == 0 {
            link.set_state(State::Running);
        }
        if self.window.in_flight() > 0 || self.retry_at.is_some() {
            return None;
        }

        let fault = match self.window.refusal.as_ref()? {
            // A new connection declares the queue again.
            Refusal::Unroutable(..) if spec.destination.queue.is_some() => {
                return self.replace_destination(&"the queue was deleted".into());
            }
            Refusal::Unroutable(exchange, key) => {
                let mut fault = format!(
                    "exchange '{exchange}' has no route for key '{key}': add a binding or an alternate exchange"
                );
                if spec.consumer.federated_queue.is_none() {
                    fault.extend([", or set ", DROP_UNROUTABLE, " to drop such messages"]);
                }
                self.cx.fail_destination(&fault.into());
                None
            }
            // The outcomes of AMQP 1.0 do not reliably distinguish these two causes.
            Refusal::Rejected
                if matches!(
                    self.destination,
                    Destination::Up(BrokerConnection::Amqp10(_))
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
        if let Some(reason) = fault {
            link.status.lock().blocked_reason = Some(reason.to_owned());
        }
        self.retry_at = Some(Instant::now() + self.backoff.next_delay());
        None
    }

    /// Starts a new connection to the destination after a failure. Returns an ending if the link
    /// must not reconnect.
    fn replace_destination(&mut self, fault: &LinkError) -> Option<DisconnectReason> {
        let fault = self.cx.add_error_context(Side::Destination, fault);
        let connecting = open_destination(Arc::clone(&self.cx), self.backoff.next_delay());
        self.destination = Destination::Connecting(Box::pin(connecting));
        self.retry_at = None;
        self.window.restart();
        // Stop at once if this node has lost its leadership. The new leader's shovel waits for this
        // one to disconnect, and the supervisor may notice the change late.
        let is_replaced = handover::check_leadership(&self.cx).is_err();
        if is_replaced || self.cx.spec.options.reconnect_delay.is_zero() {
            return Some(DisconnectReason::Failed(fault));
        }
        self.cx.link.fail(fault.cause, &fault.text);
        None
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

    /// Updates the status, and returns when the pump must run again.
    fn update_status(&self, send_at: Option<Instant>) -> Instant {
        let pending = self.window.len() as u64;
        let mut status = self.cx.link.status.lock();
        status.pending = pending;
        status.remaining = self.deliveries_left.map(|count| count + pending);
        if pending == 0 {
            status.blocked_reason = None;
        }

        let mut wake_at = self.sample_at();
        if let Some(send_at) = send_at {
            wake_at = wake_at.min(send_at);
        }
        if self.cx.spec.consumer.federated_queue.is_some() {
            wake_at = wake_at.min(Instant::now() + DEMAND_POLL);
        }
        wake_at
    }

    fn sample_at(&self) -> Instant {
        let period = if self.is_busy {
            SAMPLE_PERIOD
        } else {
            IDLE_SAMPLE_PERIOD
        };
        self.sample.at + period
    }

    /// Measures the rate and asks for the lag, if that is due. Returns whether the link became idle.
    async fn sample(&mut self) -> Result<bool, LinkError> {
        let now = Instant::now();
        if now < self.sample_at() {
            return Ok(false);
        }
        let forwarded = self.cx.link.status.lock().forwarded;
        let before = self.sample.forwarded;
        self.cx
            .link
            .status
            .lock()
            .set_rate(before, now - self.sample.at);
        self.sample = RateSample { at: now, forwarded };
        self.is_busy = forwarded > before || self.window.len() > 0;
        // A passive declaration asks for the queue's length. It is skipped while the source is not
        // read, because its replies would pile up.
        if self.may_read() {
            self.source
                .send(Request::QueueDeclare(self.queue.declare_request(true)))
                .await?;
            if now >= self.repair_at {
                self.restore_bindings().await?;
            }
        }
        if !self.is_busy {
            self.window.shrink();
        }
        Ok(!self.is_busy)
    }

    /// Makes the link's bindings again, because nothing tells a link that its source exchange was
    /// deleted and declared again.
    async fn restore_bindings(&mut self) -> Result<(), LinkError> {
        let requests = match (&self.cx.spec.source, &self.bound) {
            (Source::Upstream(upstream), Some(bound)) => bound.rebind_requests(upstream),
            (Source::Exchange { exchange, key, .. }, _) => {
                vec![Request::QueueBind(queue_bind_request(
                    &self.queue.name,
                    exchange,
                    key,
                ))]
            }
            _ => Vec::new(),
        };
        let count = u32::try_from(requests.len()).unwrap_or(u32::MAX);
        self.repair_at = self.sample.at + IDLE_SAMPLE_PERIOD.max(REPAIR_PAUSE * count);
        for request in requests {
            self.source.send(request).await?;
        }
        Ok(())
    }

    async fn update_bindings(&mut self) -> Result<(), LinkError> {
        if let (Some(bound), Source::Upstream(upstream)) = (&mut self.bound, &self.cx.spec.source) {
            let bindings = Arc::clone(&self.cx.bindings.borrow());
            for request in bound.update(upstream, &self.peer, &bindings) {
                self.source.send(request).await?;
            }
        }
        Ok(())
    }

    /// Waits for the confirms of what was sent.
    async fn drain(&mut self) -> Result<(), LinkError> {
        let mut answers = Vec::new();
        while self.window.in_flight() > 0 {
            let result = self.destination.progress(&mut answers).await;
            answers.drain(..).for_each(|event| self.on_answer(event));
            result?;
        }
        Ok(())
    }

    /// Acknowledges what is confirmed, returns the rest, and disconnects.
    async fn close(mut self, ending: &DisconnectReason) -> Result<(), LinkError> {
        let is_final = matches!(ending, DisconnectReason::Finished)
            || matches!(
                *self.cx.command.borrow(),
                TaskCommand::StopAndAbandonQueue | TaskCommand::StopAndDeleteQueue
            );
        if is_final {
            self.source.release_source().await?;
        }

        // Decide whether unconfirmed messages are returned by closing the channel or by a nack. An
        // ordered import's successor starts as soon as this consumer is gone, and closing the
        // channel returns the messages in that same step. However, a close can count toward the
        // delivery limit of another broker's quorum queue. If that queue has no limit, closing is
        // still better, because RabbitMQ then puts nacked messages at the back.
        let returns_by_closing = self.cx.spec.consumer_wait().is_some()
            && if self.source.supports_message_ids() || is_classic(&self.queue) {
                !is_final
            } else {
                is_unlimited(&self.queue)
            };
        // Without a cancel, RabbitMQ can drop the last acknowledgements, which causes duplicates.
        if self.is_consuming && (is_final || !returns_by_closing) {
            let consumer_tag = self.cx.spec.consumer.tag.clone();
            self.source
                .send(Request::Cancel {
                    consumer_tag,
                    nowait: false,
                })
                .await?;
        }

        self.acknowledge(u64::MAX).await?;
        for tag in self.window.done_tags().filter(|tag| *tag > self.acked_tag) {
            self.source
                .send(Request::Ack {
                    delivery_tag: DeliveryTag(tag),
                    multiple: false,
                })
                .await?;
        }

        // Tag 0 with `multiple` returns all unacknowledged messages. Menzil does not count this
        // against a delivery limit, but RabbitMQ 4.2 counts every return.
        let requeue = Request::Reject {
            delivery_tag: DeliveryTag(0),
            multiple: true,
            requeue: true,
            method: Rejection::Nack,
        };
        if !returns_by_closing {
            self.source.send(requeue).await?;
        }

        let destination = async {
            if let Destination::Up(end) = self.destination {
                let _ = end.close().await;
            }
        };
        let (closed, ()) = tokio::join!(self.source.close(), destination);
        closed
    }
}
