//! The subscription's task: it connects, buffers deliveries and sends settlements.
//!
//! A *settlement* is the ack, requeue or rejection of a delivery. The *generation* counts the
//! channels that have ended. A delivery of an earlier generation is *stale*, and cannot be settled.
//!
//! Invariant: the buffered deliveries and settlements belong to the current channel. When it ends,
//! both are discarded and the generation changes, under one lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use menzil_amqp_codec::methods::{BasicRecover, Method};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::flow::{FlowControl, Settlement};
use super::stream::{Position, STREAM_ID, STREAM_OFFSET};
use crate::connection::{CLOSE_TIMEOUT, Connection, Incoming, with_timeout};
use crate::connector::Connector;
use crate::event::Subscribers;
use crate::{Acknowledger, Delivery, Error, ErrorKind, Event, Message, SubscriptionOptions};

/// If a channel is closed within this time of being opened, its connection is replaced too, so that
/// the reconnect backoff applies.
const CHANNEL_LIFE_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Announces each new generation to tasks that wait for a delivery to become stale.
    pub(super) generations: watch::Sender<u64>,
    pub(super) close_requested: Notify,
    wake_driver: Notify,
    wake_application: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// The number of channels that have ended.
    pub(super) generation: u64,
    /// How many more deliveries the application may take, if the subscription has a limit.
    pub(super) remaining_deliveries: Option<u64>,
    /// Whether the connected broker is Menzil.
    is_menzil: bool,
    /// The position in a stream, if support for streams is enabled.
    pub(super) stream_position: Option<Position>,
    pub(super) events: Subscribers,
    /// Why the first connection failed.
    pub(super) failure: Option<Error>,
    buffered: VecDeque<BufferedDelivery>,
    /// The settlements that have not been sent yet, each with its delivery tag.
    settlements: VecDeque<(u64, Settlement)>,
    /// How many deliveries of this channel the application holds.
    unsettled_count: usize,
    /// The newest generation with an ack or a rejection that the broker may not have read.
    unflushed_generation: Option<u64>,
    last_channel_error: Option<Error>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Connecting,
    Connected,
    Stopped,
}

struct BufferedDelivery {
    tag: u64,
    redelivered: bool,
    message: Box<Message>,
}

/// The subscription's task. Dropping it stops the subscription.
struct Driver {
    shared: Arc<Shared>,
}

/// A connection on which the consumer has started.
struct Subscribed<'a> {
    connection: Connection,
    flow: FlowControl<'a>,
    is_stream: bool,
}

pub(super) fn spawn(connector: Connector, options: SubscriptionOptions) -> Arc<Shared> {
    let shared = Arc::new(Shared::default());
    shared.state.lock().remaining_deliveries = options.limit;
    shared.state.lock().stream_position = options
        .on_stream_gap
        .map(|on_gap| Position::new(options.arguments.get(STREAM_OFFSET), on_gap));
    let driver = Driver {
        shared: Arc::clone(&shared),
    };
    tokio::spawn(driver.run(connector, options));
    shared
}

impl Shared {
    /// Waits until `check` has a result.
    pub(super) async fn wait_until<T>(&self, check: impl Fn(&mut State) -> Option<T>) -> T {
        loop {
            // Register before the check, so that a change after the check is not missed.
            let changed = self.wake_application.notified();
            if let Some(result) = check(&mut self.state.lock()) {
                return result;
            }
            changed.await;
        }
    }

    pub(super) fn settle(
        &self,
        generation: u64,
        tag: u64,
        settlement: Settlement,
    ) -> Result<(), Error> {
        let mut state = self.state.lock();
        // Record this even for a stale delivery, so that `close` reports the lost settlement. A
        // lost requeue is harmless, because the broker requeues the message anyway.
        if settlement != Settlement::Requeue {
            state.unflushed_generation = state.unflushed_generation.max(Some(generation));
        }
        if generation != state.generation {
            let text = "the delivery's channel has ended; the broker will deliver it again";
            return Err(Error::new(ErrorKind::Stale, text));
        }
        state.unsettled_count -= 1;
        state.settlements.push_back((tag, settlement));
        let is_first = state.settlements.len() == 1;
        drop(state);
        if is_first {
            self.wake_driver.notify_one();
        }
        Ok(())
    }

    /// Makes the channel's deliveries stale. Returns how many of them the application holds.
    fn end_channel(&self, state: &mut State) -> usize {
        state.generation += 1;
        self.generations.send_replace(state.generation);
        state.buffered.clear();
        state.settlements.clear();
        std::mem::take(&mut state.unsettled_count)
    }
}

impl State {
    /// Takes the next buffered delivery for the application, unless the limit is reached.
    pub(super) fn take_delivery(&mut self, shared: &Arc<Shared>) -> Option<Delivery> {
        if self.remaining_deliveries == Some(0) {
            return None;
        }
        let next = self.buffered.pop_front()?;
        self.remaining_deliveries = self.remaining_deliveries.map(|count| count - 1);
        if self.remaining_deliveries == Some(0) {
            shared.wake_application.notify_waiters();
        }
        self.unsettled_count += 1;
        if let Some(position) = &mut self.stream_position {
            // A jump in the offsets proves a gap only on Menzil, because RabbitMQ also gives
            // offsets to records that are not messages.
            let has_consecutive_offsets = self.is_menzil;
            position.on_taken(&next.message, has_consecutive_offsets);
        }
        Some(Delivery {
            message: *next.message,
            redelivered: next.redelivered,
            acknowledger: Acknowledger {
                shared: Arc::clone(shared),
                generation: self.generation,
                tag: next.tag,
                requeues_on_drop: true,
            },
        })
    }

    fn on_subscribed(&mut self, connection: &Connection, is_stream: bool) -> Result<(), Error> {
        self.is_menzil = connection.is_menzil();
        self.phase = Phase::Connected;
        if let Some(position) = &mut self.stream_position
            && self.remaining_deliveries != Some(0)
        {
            if is_stream {
                position.on_stream_consumer(&connection.consumer_tag)?;
            } else {
                position.on_queue_consumer();
            }
        }
        Ok(())
    }

    /// A resumed stream starts with the last message that the application took. If that repeated
    /// message has arrived, this method acknowledges it and removes it from `arrived`.
    fn skip_repeat(&mut self, arrived: &mut VecDeque<BufferedDelivery>) -> Result<(), Error> {
        if let Some(position) = &mut self.stream_position
            && let Some(next) = arrived.front()
            && position.is_repeat(&next.message)?
        {
            self.settlements.push_back((next.tag, Settlement::Ack));
            arrived.pop_front();
        }
        Ok(())
    }

    pub(super) fn stop_reason(&self) -> Error {
        match &self.failure {
            Some(error) => error.clone(),
            None => Error::new(ErrorKind::Closed, "the subscription is closed"),
        }
    }

    pub(super) fn close_result(&self) -> Result<(), Error> {
        if self.unflushed_generation.is_none() {
            return Ok(());
        }
        let cause = self
            .last_channel_error
            .clone()
            .unwrap_or_else(|| self.stop_reason());
        Err(cause.context("the broker may not have received the last acknowledgements"))
    }
}

impl Driver {
    async fn run(self, mut connector: Connector, options: SubscriptionOptions) {
        let mut current_connection = None;
        tokio::select! {
            Err(error) = self.stay_connected(&mut connector, &options, &mut current_connection) => {
                self.shared.state.lock().failure = Some(error);
            }
            () = self.shared.close_requested.notified() => {}
        }
        if let Some(position) = &mut self.shared.state.lock().stream_position {
            position.on_close();
        }
        if let Some((connection, flow)) = current_connection {
            self.disconnect(connection, flow).await;
        }
    }

    /// Subscribes again after each loss, and keeps the connection that is being served in
    /// `current_connection`. Returns only if the first connection fails.
    async fn stay_connected<'a>(
        &self,
        connector: &mut Connector,
        options: &'a SubscriptionOptions,
        current_connection: &mut Option<(Connection, FlowControl<'a>)>,
    ) -> Result<(), Error> {
        let mut reusable: Option<Connection> = None;
        loop {
            let Some(Subscribed {
                connection,
                flow,
                is_stream,
            }) = self.subscribe(connector, options, reusable.take()).await?
            else {
                continue;
            };
            let position_check = self
                .shared
                .state
                .lock()
                .on_subscribed(&connection, is_stream);
            self.shared.wake_application.notify_waiters();

            let opened_at = Instant::now();
            let (connection, flow) = current_connection.insert((connection, flow));
            let error = match position_check {
                Ok(()) => self.serve(connection, flow).await,
                Err(error) => error,
            };
            self.handle_channel_loss(&error);

            // Keep the connection if possible, because its exclusive queues end with it.
            if error.kind == ErrorKind::ChannelClosed && opened_at.elapsed() > CHANNEL_LIFE_MIN {
                reusable = current_connection.take().map(|(connection, _)| connection);
            } else {
                *current_connection = None;
            }
        }
    }

    /// Starts the consumer on the `reusable` connection, or on a new one if there is none. Returns
    /// `None` if the reusable connection fails.
    async fn subscribe<'a>(
        &self,
        connector: &mut Connector,
        options: &'a SubscriptionOptions,
        reusable: Option<Connection>,
    ) -> Result<Option<Subscribed<'a>>, Error> {
        let remaining_deliveries = self.shared.state.lock().remaining_deliveries;
        let start_offset = self
            .shared
            .state
            .lock()
            .stream_position
            .as_ref()
            .map(Position::start_offset);
        // `start_offset` is set only if support for streams is enabled. An application that also
        // passes its own offset expects a stream.
        let must_be_stream =
            start_offset.is_some() && options.arguments.get(STREAM_OFFSET).is_some();
        let may_be_stream = start_offset.is_some() && remaining_deliveries != Some(0);
        let mut stream_options = options.clone();
        if let Some(start_offset) = start_offset {
            stream_options.arguments.insert(STREAM_OFFSET, start_offset);
            stream_options.arguments.insert(STREAM_ID, true);
        }

        // The consumer tag is empty, so that the broker generates one.
        let for_stream = FlowControl::for_stream(&stream_options, b"")?.start_requests();
        let for_queue = FlowControl::new(options, remaining_deliveries)?.start_requests();
        let requests = if must_be_stream {
            &for_stream
        } else {
            &for_queue
        };
        // If the type of the queue is unknown, first try the requests that only a stream accepts.
        let probe = (may_be_stream && !must_be_stream).then_some(for_stream.as_slice());
        let opened = self
            .open_channel(connector, reusable, probe, requests)
            .await?;
        let Some((connection, is_probe_accepted)) = opened else {
            return Ok(None);
        };

        let is_stream = must_be_stream || is_probe_accepted;
        let flow = if is_stream {
            FlowControl::for_stream(options, &connection.consumer_tag)?
        } else {
            FlowControl::new(options, remaining_deliveries)?
        };
        Ok(Some(Subscribed {
            connection,
            flow,
            is_stream,
        }))
    }

    /// Opens a channel on the `reusable` connection or on a new one. The requests in `probe` are
    /// tried first, and `requests` are sent if there is no probe or the broker refuses it. Returns
    /// the connection and whether the broker accepted `probe`, or `None` if the reusable connection
    /// fails.
    async fn open_channel(
        &self,
        connector: &mut Connector,
        reusable: Option<Connection>,
        probe: Option<&[Method<'_>]>,
        requests: &[Method<'_>],
    ) -> Result<Option<(Connection, bool)>, Error> {
        if let Some(mut connection) = reusable {
            let topology = &connector.options.topology;
            match connection
                .open_channel_with_probe(topology, probe, requests)
                .await
            {
                Ok(is_probe_accepted) => Ok(Some((connection, is_probe_accepted))),
                Err(error) => {
                    self.report(&Event::ConnectFailed { error });
                    Ok(None)
                }
            }
        } else {
            let report = |event| self.report(&event);
            connector
                .connect_with_probe(probe, requests, report)
                .await
                .map(Some)
        }
    }

    /// Buffers deliveries and sends settlements until the channel ends. Returns the cause.
    async fn serve(&self, connection: &mut Connection, flow: &mut FlowControl<'_>) -> Error {
        let mut arrived = VecDeque::new();
        loop {
            if let Err(error) = receive(connection, flow, &mut arrived) {
                return error;
            }
            let has_arrived = !arrived.is_empty();
            {
                let mut state = self.shared.state.lock();
                if let Err(error) = state.skip_repeat(&mut arrived) {
                    return error;
                }
                state.buffered.append(&mut arrived);
                flow.send_settlements(&mut state.settlements, connection);
            }
            if has_arrived {
                self.shared.wake_application.notify_waiters();
            }

            let deadline = flow.deadline();
            let timer = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                result = connection.transfer() => if let Err(error) = result {
                    return error;
                },
                () = self.shared.wake_driver.notified() => {}
                () = timer => {}
            }
        }
    }

    fn report(&self, event: &Event) {
        self.shared.state.lock().events.emit(|| event.clone());
    }

    fn handle_channel_loss(&self, error: &Error) {
        let mut state = self.shared.state.lock();
        let unknown = self.shared.end_channel(&mut state);
        state.phase = Phase::Connecting;
        state.last_channel_error = Some(error.clone());
        state.events.emit(|| {
            let error = error.clone();
            if matches!(error.kind, ErrorKind::ChannelClosed | ErrorKind::Cancelled) {
                Event::ChannelLost { error, unknown }
            } else {
                Event::ConnectionLost { error, unknown }
            }
        });
    }

    async fn disconnect(&self, mut connection: Connection, mut flow: FlowControl<'_>) {
        let (generation, mut settlements) = {
            let mut state = self.shared.state.lock();
            let generation = state.generation;
            let settlements = std::mem::take(&mut state.settlements);
            self.shared.end_channel(&mut state);
            (generation, settlements)
        };
        let close = async {
            flow.send_settlements(&mut settlements, &mut connection);
            // `FlowControl` holds settlements back while it replaces its consumer near the
            // subscription's limit. Wait for that to finish, because they must be sent before the
            // cancellation.
            while !settlements.is_empty() {
                flush(&mut connection, &mut flow).await?;
                flow.send_settlements(&mut settlements, &mut connection);
            }
            flow.cancel(&mut connection);
            // Requeue the unsettled messages. Unlike closing the channel, `basic.recover` does not
            // count toward a delivery limit on Menzil. A nack with tag 0 is no substitute, because
            // a cluster may drop it after a leader's crash.
            connection.send(&Method::BasicRecover(BasicRecover { requeue: true }));
            flush(&mut connection, &mut flow).await?;
            connection.close().await
        };
        let result = with_timeout(CLOSE_TIMEOUT, close).await;
        let mut state = self.shared.state.lock();
        match result {
            Ok(()) if state.unflushed_generation == Some(generation) => {
                state.unflushed_generation = None;
            }
            Ok(()) => {}
            Err(error) => state.last_channel_error = Some(error),
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        self.shared.end_channel(&mut state);
        state.phase = Phase::Stopped;
        state.events.close();
        self.shared.wake_application.notify_waiters();
    }
}

/// Waits until the broker has passed the settlements on to the queue.
///
/// A RabbitMQ channel holds settlements back while a quorum queue is busy, and discards them when
/// it closes. `basic.cancel` makes the channel wait for the queue. This function therefore makes
/// two round trips. The first reply shows that the wait is over. The second shows that the channel
/// has processed what the queue sent meanwhile.
async fn flush(connection: &mut Connection, flow: &mut FlowControl<'_>) -> Result<(), Error> {
    for _ in 0..2 {
        // A ping is a `basic.qos` that is sent only for its reply. Deliveries are discarded
        // meanwhile.
        flow.ping(connection);
        while flow.qos_pending > 0 {
            connection.transfer().await?;
            receive(connection, flow, &mut VecDeque::new())?;
        }
    }
    Ok(())
}

/// Applies the broker's input.
fn receive(
    connection: &mut Connection,
    flow: &mut FlowControl<'_>,
    arrived: &mut VecDeque<BufferedDelivery>,
) -> Result<(), Error> {
    while let Some(incoming) = connection.receive()? {
        let (method, message) = match incoming {
            Incoming::Message(method, message) => (method, Some(message)),
            Incoming::Other(method) => (method, None),
            Incoming::Confirm { .. } => return Err(Error::protocol("a consumer got a confirm")),
        };
        match (Incoming::method(&method)?, message) {
            (Method::BasicDeliver(deliver), Some(message)) => {
                flow.on_delivery(deliver.consumer_tag, deliver.delivery_tag);
                arrived.push_back(BufferedDelivery {
                    tag: deliver.delivery_tag,
                    redelivered: deliver.redelivered,
                    message,
                });
            }
            (Method::BasicQosOk(_), _) => flow.qos_pending = flow.qos_pending.saturating_sub(1),
            (Method::BasicConsumeOk(_) | Method::BasicRecoverOk(_), _) => {}
            (Method::BasicCancelOk(_), _) => flow.on_cancel_ok(),
            (Method::BasicCancel(_), _) => {
                let text = "the broker cancelled the consumer, for example after a failover, a \
                            consumer timeout or the deletion of its queue";
                return Err(Error::new(ErrorKind::Cancelled, text));
            }
            (other, _) => return Err(Error::protocol(format!("unexpected {}", other.id()))),
        }
    }
    Ok(())
}
