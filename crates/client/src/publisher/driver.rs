//! The publisher's task, which connects, sends messages and applies the broker's confirms.
//!
//! A message is *open* until it has an *outcome*, which is a confirm or a failure. The *window*
//! holds an *entry* for each open message. An entry is *unknown* if its channel was lost before its
//! confirm, so that the broker may or may not have the message.
//!
//! An *import* is an exported message that is restored through the exchange `amq.menzil.import`. If
//! its destination queue is full, the broker closes the channel, and the task retries later.
//!
//! Invariant: when the task ends, every open message gets an outcome, even if the runtime shuts
//! down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_amqp_codec::methods::{ConfirmSelect, Method};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use super::entry::Entry;
use super::window::Window;
use crate::connection::{Connection, Incoming};
use crate::connector::Connector;
use crate::{Error, ErrorKind, Event, Failure, OpenMessage, PublisherOptions, Snapshot};

/// The precision of timeouts and retry delays.
const TICK: Duration = Duration::from_millis(50);
/// The reply code with which the broker refuses an import because its destination is full (ADR
/// 0044).
const DESTINATION_FULL: u16 = 405;
/// The start of that reply's text if the destination is a stream. Waiting does not help then,
/// because consumers free no space in a stream.
const STREAM_FULL_PREFIX: &str = "405 RESOURCE_LOCKED - stream ";
const DESTINATION_FULL_DELAY: Duration = Duration::from_millis(250);
/// The connection errors that a message can cause: frame error, syntax error, unexpected frame, not
/// implemented and internal error.
const REFUSAL_CODES: [u16; 5] = [501, 502, 505, 540, 541];
const CONFIRM_MODE: [Method<'_>; 1] = [Method::ConfirmSelect(ConfirmSelect { nowait: false })];

pub(super) struct Shared {
    pub(super) options: PublisherOptions,
    pub(super) state: Mutex<State>,
    /// Enforces both limits of the window. It has one permit for each free byte.
    capacity: Semaphore,
    /// The number of permits that even the smallest message takes. It is the byte limit divided by
    /// the message limit, so the semaphore also limits the number of messages.
    permits_min: u32,
    /// The total number of permits. A message that exceeds the window takes all of them.
    permits_max: u32,
    wake_send_loop: Notify,
    wake_timer_loop: Notify,
    phase: watch::Sender<Phase>,
}

pub(super) struct State {
    pub(super) window: Window,
    /// The broker's reason for blocking publishers, while it does so.
    blocked: Option<String>,
    /// Why there is no connection, or why an import has been postponed.
    error: Option<Error>,
    /// The time at which open messages are abandoned. It is set once a close is requested.
    close_at: Option<Instant>,
    stop_reason: Option<Error>,
    /// The messages that were open when the publisher stopped.
    pub(super) abandoned: Vec<OpenMessage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Connecting,
    Connected,
    Stopped,
}

/// The publisher's task. Dropping it stops the publisher.
struct Driver {
    shared: Arc<Shared>,
}

pub(super) fn spawn(connector: Connector, options: PublisherOptions) -> Arc<Shared> {
    let bytes = to_permits(options.window_bytes);
    let messages = to_permits(options.window_messages).min(bytes);
    let permits_min = bytes / messages;
    let permits_max = permits_min * messages;
    let shared = Arc::new(Shared {
        state: Mutex::new(State {
            window: Window::new(&options),
            blocked: None,
            error: None,
            close_at: None,
            stop_reason: None,
            abandoned: Vec::new(),
        }),
        options,
        capacity: Semaphore::new(permits_max as usize),
        permits_min,
        permits_max,
        wake_send_loop: Notify::new(),
        wake_timer_loop: Notify::new(),
        phase: watch::Sender::new(Phase::Connecting),
    });
    let driver = Driver {
        shared: Arc::clone(&shared),
    };
    tokio::spawn(driver.run(connector));
    shared
}

/// Clamps a limit to the number of permits that a semaphore can grant at once.
fn to_permits(limit: usize) -> u32 {
    u32::try_from(limit.clamp(1, Semaphore::MAX_PERMITS)).unwrap_or(u32::MAX)
}

impl Shared {
    /// Waits for free capacity, and puts an entry into the window. The entry fails if it expires or
    /// the publisher closes first.
    pub(super) async fn admit(&self, mut entry: Entry) {
        let bytes = u32::try_from(entry.bytes()).unwrap_or(u32::MAX);
        let permits = bytes.clamp(self.permits_min, self.permits_max);
        let mut permit = self.capacity.try_acquire_many(permits).ok();
        if permit.is_none() {
            let acquired =
                tokio::time::timeout_at(entry.deadline.into(), self.capacity.acquire_many(permits))
                    .await;
            // Check the deadline again. The permits may come from earlier messages that expired at
            // the same deadline, and which the caller may publish again. If this message were sent
            // now, it would overtake them.
            if let Ok(Ok(acquired)) = acquired
                && Instant::now() < entry.deadline
            {
                permit = Some(acquired);
            }
        }

        let mut state = self.state.lock();
        if state.is_closing() || self.capacity.is_closed() {
            let reason = state.stop_reason().text;
            return state.window.fail(entry, Failure::Closed, None, reason);
        }
        let Some(permit) = permit else {
            let reason = expiry_reason(state.blocked.as_deref(), state.error.as_ref());
            return state.window.fail(entry, Failure::Expired, None, reason);
        };

        // `update` returns the permits after the entry has its outcome.
        permit.forget();
        entry.permits = permits;
        let was_empty = state.window.is_empty();
        let had_queued = state.window.has_queued();
        state.window.push(entry);
        drop(state);
        if !had_queued {
            self.wake_send_loop.notify_one();
        }
        if was_empty {
            self.wake_timer_loop.notify_one();
        }
    }

    pub(super) fn close_at(&self, deadline: Instant) {
        let mut state = self.state.lock();
        state.close_at = Some(
            state
                .close_at
                .map_or(deadline, |earlier| earlier.min(deadline)),
        );
        self.capacity.close();
        self.wake_timer_loop.notify_one();
    }

    pub(super) async fn wait_for_phase(&self, is_wanted: impl Fn(Phase) -> bool) -> Phase {
        let mut phases = self.phase.subscribe();
        match phases.wait_for(|phase| is_wanted(*phase)).await {
            Ok(phase) => *phase,
            Err(_) => Phase::Stopped,
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let state = self.state.lock();
        Snapshot {
            is_connected: *self.phase.borrow() == Phase::Connected,
            blocked: state.blocked.clone(),
            error: state.stop_reason.clone().or_else(|| state.error.clone()),
            counts: state.window.counts(),
            open: state.window.open_messages(),
        }
    }

    /// Changes the state, and then releases the permits of the entries that got an outcome.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let freed_permits = std::mem::take(&mut state.window.freed_permits);
        // A closing publisher waits for its last entry, so let the timer loop finish.
        if freed_permits > 0 && state.is_closing() && state.window.is_empty() {
            self.wake_timer_loop.notify_one();
        }
        drop(state);
        self.capacity.add_permits(freed_permits);
        result
    }
}

impl State {
    fn is_closing(&self) -> bool {
        self.close_at.is_some()
    }

    pub(super) fn stop_reason(&self) -> Error {
        match &self.stop_reason {
            Some(reason) => reason.clone(),
            None => Error::new(ErrorKind::Closed, "the publisher is closed"),
        }
    }

    fn set_blocked(&mut self, blocked: Option<&String>) {
        if self.blocked.as_ref() != blocked {
            self.blocked = blocked.cloned();
            self.window.events.emit(|| match blocked {
                Some(reason) => Event::Blocked {
                    reason: reason.clone(),
                },
                None => Event::Unblocked,
            });
        }
    }

    /// Applies the broker's input, and queues what can be sent.
    fn receive_and_send(&mut self, connection: &mut Connection) -> Result<(), Error> {
        let now = Instant::now();
        while let Some(incoming) = connection.receive()? {
            match incoming {
                Incoming::Confirm {
                    sequence,
                    multiple,
                    is_ack,
                } => {
                    self.error = None;
                    self.window.confirm(sequence, multiple, is_ack, now)?;
                }
                Incoming::Message(method, message) => {
                    let Method::BasicReturn(reply) = Incoming::method(&method)? else {
                        return Err(Error::protocol("a publisher got a delivery"));
                    };
                    self.window
                        .handle_return(reply.reply_code, reply.reply_text, &message)?;
                }
                Incoming::Other(method) => {
                    let id = Incoming::method(&method)?.id();
                    return Err(Error::protocol(format!("unexpected {id}")));
                }
            }
        }

        self.set_blocked(connection.blocked_reason.as_ref());
        while self.blocked.is_none()
            && !connection.is_full()
            && let Some(entry) = self.window.next_to_send(connection.properties_bytes_max())
        {
            connection.send_content(
                entry.encoded_method(),
                entry.encoded_properties(),
                &entry.body,
            );
        }
        Ok(())
    }
}

impl Driver {
    async fn run(self, mut connector: Connector) {
        let mut connection = None;
        let failure = tokio::select! {
            error = self.stay_connected(&mut connector, &mut connection) => Some(error),
            () = self.run_timers() => None,
        };
        // A broker that blocks publishers, or has not confirmed every message, would not answer a
        // close soon.
        let is_responsive = self.stop(failure);
        if let Some(connection) = connection
            && is_responsive
        {
            let _ = connection.close().await;
        }
    }

    /// Serves one connection after another, and keeps the current one in `current_connection`.
    /// Returns only if the first connection fails, or if an import must stop.
    async fn stay_connected(
        &self,
        connector: &mut Connector,
        current_connection: &mut Option<Connection>,
    ) -> Error {
        loop {
            let report = |event| self.report(&event);
            let connection = match connector.connect(&CONFIRM_MODE, report).await {
                Ok(connection) => current_connection.insert(connection),
                Err(error) => return error,
            };
            let error = loop {
                let error = self.serve(connection).await;
                if error.kind != ErrorKind::ChannelClosed {
                    break error;
                }
                if let Err(error) = self.handle_channel_loss(error).await {
                    return error;
                }
                let topology = &connector.options.topology;
                if let Err(error) = connection.open_channel(topology, &CONFIRM_MODE).await {
                    break error;
                }
            };
            *current_connection = None;
            self.handle_connection_loss(&error);
        }
    }

    /// Handles a channel that the broker has closed, and returns when the next one may be opened.
    /// Fails if the publisher must stop.
    async fn handle_channel_loss(&self, error: Error) -> Result<(), Error> {
        let is_destination_full = error.reply_code == Some(DESTINATION_FULL)
            && self.shared.state.lock().window.has_pending_import();
        let unknown = self.shared.update(|state| {
            let unknown = if is_destination_full {
                state.error = Some(error.clone());
                state.window.postpone_import()
            } else {
                state.window.handle_channel_loss(Some(&error))
            };
            state.window.events.emit(|| Event::ChannelLost {
                error: error.clone(),
                unknown,
            });
            unknown
        });
        if is_destination_full {
            // A closing publisher avoids another attempt, because its deadline could interrupt the
            // attempt and leave the outcome unknown.
            let is_closing = self.shared.state.lock().is_closing();
            let should_give_up = is_closing || error.text.starts_with(STREAM_FULL_PREFIX);
            // An outcome that is already unknown can be learned only by retrying.
            if should_give_up && unknown == 0 {
                return Err(error);
            }
            tokio::time::sleep(DESTINATION_FULL_DELAY).await;
        }
        Ok(())
    }

    /// Sends messages and applies confirms until the channel or connection fails. Returns the
    /// cause.
    async fn serve(&self, connection: &mut Connection) -> Error {
        loop {
            if let Err(error) = self
                .shared
                .update(|state| state.receive_and_send(connection))
            {
                return error;
            }
            tokio::select! {
                biased;
                result = connection.transfer() => if let Err(error) = result {
                    return error;
                },
                () = self.shared.wake_send_loop.notified() => {}
            }
        }
    }

    /// Records and emits the result of a connection attempt, which is `Connected` or
    /// `ConnectFailed`.
    fn report(&self, event: &Event) {
        let mut state = self.shared.state.lock();
        if let Event::ConnectFailed { error } = event {
            state.error = Some(error.clone());
        } else {
            state.error = None;
            self.shared.phase.send_replace(Phase::Connected);
        }
        state.window.events.emit(|| event.clone());
    }

    fn handle_connection_loss(&self, error: &Error) {
        let is_refusal = error
            .reply_code
            .is_some_and(|code| REFUSAL_CODES.contains(&code));
        self.shared.update(|state| {
            let unknown = state
                .window
                .handle_channel_loss(is_refusal.then_some(error));
            self.shared.phase.send_replace(Phase::Connecting);
            state.blocked = None;
            state.error = Some(error.clone().context("the connection was lost"));
            state.window.events.emit(|| Event::ConnectionLost {
                error: error.clone(),
                unknown,
            });
        });
    }

    /// Expires and retries messages, until the publisher is closed and has nothing more to wait
    /// for.
    async fn run_timers(&self) {
        loop {
            let now = Instant::now();
            let (is_empty, close_at) = self.shared.update(|state| {
                let reason = || expiry_reason(state.blocked.as_deref(), state.error.as_ref());
                state.window.tick(now, reason);
                if state.window.has_queued() {
                    self.shared.wake_send_loop.notify_one();
                }
                (state.window.is_empty(), state.close_at)
            });
            if close_at.is_some_and(|deadline| is_empty || deadline <= now) {
                return;
            }
            tokio::select! {
                () = self.shared.wake_timer_loop.notified() => {}
                () = tokio::time::sleep(TICK), if !is_empty => {}
            }
        }
    }

    /// Fails all open messages, unless the publisher has already stopped. Returns whether the
    /// broker is likely to answer a close promptly: no message was open, and it does not block
    /// publishers.
    fn stop(&self, failure: Option<Error>) -> bool {
        let mut state = self.shared.state.lock();
        self.shared.capacity.close();
        if state.stop_reason.is_none() {
            let reason = failure.unwrap_or_else(|| state.stop_reason());
            state.abandoned = state.window.open_messages();
            state.window.stop(&reason);
            state.stop_reason = Some(reason);
        }
        state.abandoned.is_empty() && state.blocked.is_none()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stop(None);
        self.shared.phase.send_replace(Phase::Stopped);
    }
}

fn expiry_reason(blocked: Option<&str>, error: Option<&Error>) -> String {
    match (blocked, error) {
        (Some(reason), _) => format!("the broker blocks publishers: {reason}"),
        (None, Some(error)) => error.to_string(),
        (None, None) => "the broker did not confirm the message in time".to_owned(),
    }
}
