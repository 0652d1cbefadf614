//! Connects the source and the destination of a shovel or federation link, and declares their
//! queues and bindings. An *import* is a shovel that migrates a queue into this broker.

use std::sync::Arc;
use std::time::Duration;

use menzil_core::Request;
use menzil_model::Name;
use tokio::time::Instant;

use super::demand::QueueDemand;
use super::handover::{self, OrderCheck};
use super::http::{self, HttpFailures};
use super::{Destination, Forwarder, is_classic, streams};
use crate::end::{BrokerConnection, LinkError};
use crate::federation::{UpstreamBindings, queue_bind_request};
use crate::memory::{MemoryShare, Pool};
use crate::namesake;
use crate::pace::Throttle;
use crate::rewrite::Peer;
use crate::spec::{MessageLimit, Source, Upstream};
use crate::status::RateSample;
use crate::task::{Backoff, Context, Side};
use crate::uri::{Protocol, Uri};
use crate::window::Window;

/// How often an import that has not started checks whether an alarm has ended.
const ALARM_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
                .map_err(|error| cx.add_error_context(Side::Destination, &error))?;
            let forwarder = Self::connect_source(cx, destination, remaining)
                .await
                .map_err(|error| cx.add_error_context(Side::Source, &error))?;
            // An alarm can begin while an import waits for other consumers to leave the source. No
            // message has been taken yet, so the link can safely start again.
            let has_alarm = match &forwarder.destination {
                Destination::Connected(end) => end.publish_capacity().is_err(),
                Destination::Connecting(_) => false,
            };
            if !has_alarm || cx.spec.consumer_wait().is_none() {
                return Ok(forwarder);
            }
            cx.link.status.lock().source_length = None;
        }
    }

    async fn connect_source(
        cx: &Arc<Context>,
        destination: BrokerConnection,
        remaining: Option<u64>,
    ) -> Result<Self, LinkError> {
        // The guard tells a test that controls the clock that timed work is in progress.
        let _timer_guard = cx.connect_context.node.clock.begin_timer_work();
        let spec = &cx.spec;
        let (mut source, uri) = cx.connect(Side::Source).await?;
        let mut peer = Peer {
            uri: uri.clone(),
            cluster: source.cluster_name(),
            has_same_cluster_name: false,
        };
        let queue = spec.source.queue(&uri.vhost);
        let mut window = Window::new(spec.options.prefetch.into());
        let mut backoff = Backoff::new(spec.options.reconnect_delay);
        if let Some(webhook) = spec.webhook() {
            http::prepare_source(&mut source, &queue).await?;
            window.limit_concurrency(webhook.concurrency);
            backoff.start_at(http::RETRY_DELAY_MIN);
        }
        // A refused lock closes the channel, so the lock precedes `basic.qos`.
        let wait_started_at = Instant::now();
        handover::lock_source(cx, &mut source, &queue, wait_started_at).await?;
        let length = streams::ensure_queue(cx, Side::Source, &mut source, &queue).await?;

        let upstream_bindings = bind_source(cx, &mut source, &mut peer, &queue.name).await?;

        let deliveries_left_for = |length: u32| match spec.lifetime.messages {
            Some(MessageLimit::QueueLength) => Some(u64::from(length)),
            Some(MessageLimit::Exactly(_)) | None => remaining,
        };
        let prefetch = spec.options.prefetch;
        // Prefetch no more than the shovel will move, but at least 1, because 0 means no limit.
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
        let length = handover::wait_for_no_consumers(cx, &mut source, &queue, wait_started_at)
            .await?
            .unwrap_or(length);
        let mut status = cx.link.status.lock();
        let reports_length = !matches!(source, BrokerConnection::Amqp10(_));
        status.source_length = reports_length.then_some(length.into());
        Ok(Self {
            cx: Arc::clone(cx),
            source_may_persist_all: source.supports_message_ids() || !is_classic(&queue),
            memory: MemoryShare::new(memory_pool(cx, &source)),
            has_delivered: false,
            order_check: OrderCheck::default(),
            logged_drops: Vec::new(),
            source,
            peer,
            queue,
            upstream_bindings,
            is_consuming: false,
            demand: QueueDemand::default(),
            link_id: None,
            destination: Destination::Connected(destination),
            window,
            backoff,
            retry_at: None,
            http_failures: HttpFailures::default(),
            throttle: Throttle::new(spec.options.rate_limit),
            acked_tag: 0,
            deliveries_left: deliveries_left_for(length),
            sample: RateSample {
                at: Instant::now(),
                forwarded: status.forwarded,
            },
            is_busy: length > 0,
            moving_end: None,
            rebind_at: Instant::now(),
        })
    }
}

fn memory_pool(cx: &Context, source: &BrokerConnection) -> Pool {
    if source.supports_message_ids() {
        return Pool::Menzil;
    }
    match &cx.spec.rewrite.import_into {
        Some(target) if target.disconnects_max.is_some() => Pool::OtherBrokerWithReserve,
        Some(_) | None => Pool::OtherBroker,
    }
}

/// Waits for `pause`, and then connects to the destination and prepares it for publishing.
pub(super) async fn open_destination(
    cx: Arc<Context>,
    pause: Duration,
) -> Result<BrokerConnection, LinkError> {
    let clock = &cx.connect_context.node.clock;
    // The guard tells a test that controls the clock that timed work is in progress.
    let _timer_guard = if pause.is_zero() {
        clock.begin_timer_work()
    } else {
        clock.sleep(pause).await
    };
    let (mut end, uri) = cx.connect(Side::Destination).await?;
    handover::check_leadership(&cx)?;
    let is_same = |source: &Uri| source.protocol == Protocol::Local && source.vhost == uri.vhost;
    if cx.spec.source_uris.iter().all(is_same) {
        let source = cx.spec.source.queue(&uri.vhost).name;
        end.set_same_virtual_host(&cx.connect_context.node, source)?;
    }
    let queue = cx.spec.destination.queue.as_ref();
    if let Some(queue) = queue {
        streams::ensure_queue(&cx, Side::Destination, &mut end, queue).await?;
    }
    end.start_publishing(queue.map(|queue| &queue.name)).await?;
    Ok(end)
}

/// Opens the destination before the source is connected. An import also waits until the destination
/// has no alarm, because the source queue's delivery limit may discard messages that are delivered
/// and then requeued.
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
        pause = ALARM_POLL_INTERVAL;
    }
}

/// Binds the source queue if the link reads from an exchange. Returns the bindings of an exchange
/// federation link.
async fn bind_source(
    cx: &Context,
    source: &mut BrokerConnection,
    peer: &mut Peer,
    queue: &Name,
) -> Result<Option<UpstreamBindings>, LinkError> {
    match &cx.spec.source {
        Source::Queue(_) => Ok(None),
        Source::Exchange { exchange, key, .. } => {
            let bind = queue_bind_request(queue, exchange, key);
            source.call(Request::QueueBind(bind)).await?;
            Ok(None)
        }
        Source::Upstream(upstream) => bind_upstream(cx, source, upstream, peer, queue)
            .await
            .map(Some),
    }
}

/// Makes a federation link's bindings, and finds out whether its peer is a namesake, which is
/// another broker with the same cluster name. If making the bindings changes the exchanges of this
/// broker, the peer is this broker itself.
async fn bind_upstream(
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
    let upstream_bindings = UpstreamBindings::set_up(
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
    Ok(upstream_bindings)
}
