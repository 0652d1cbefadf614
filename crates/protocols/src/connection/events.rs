//! The events that a connection's task waits for: input, writability, notifications and its timer.
//!
//! This replaces a `select!`, whose state would take a tenth of an idle task's memory.
//!
//! Invariant: no source starves another, because each wait polls a different one first.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use menzil_base::login::LoginRefused;
use menzil_node::driver::connection::ConnectionHandle;
use tokio::sync::futures::Notified;
use tokio::time::Sleep;

use super::turn::QuotaWait;

pub(super) enum Event {
    /// That many bytes were read and processed.
    Read(usize),
    /// A publisher that waited for its share of the journal's capacity may be read again.
    QuotaAvailable,
    /// A full socket has room again.
    Writable,
    /// Another task has notified the connection.
    Notified,
    Timer,
    /// A check of changed permissions has new answers from the authorization backend, or is due.
    PermissionReview,
    /// The backend has answered the checks that input waits for, or stays unavailable.
    PermissionLookup(Result<(), LoginRefused>),
}

/// The sources of events.
pub(super) struct Events<'a, 'l> {
    connection: &'l ConnectionHandle,
    /// The notification from other tasks. It stays registered between reads.
    notification: Pin<&'a mut Notified<'l>>,
    pub(super) timer: Pin<&'a mut Sleep>,
    pub(super) quota_wait: QuotaWait,
    /// Whether the publisher waits for [`Event::QuotaAvailable`]. The socket is not read meanwhile.
    pub(super) awaits_quota: bool,
    /// Whether the protocol takes no input now, so that the socket is not read.
    pub(super) is_paused: bool,
    /// Whether the node that forwards the client counted as down at the last check.
    pub(super) was_entry_node_silent: bool,
    /// The source to poll first.
    first_source: u8,
}

impl<'a, 'l> Events<'a, 'l> {
    pub(super) fn new(
        connection: &'l ConnectionHandle,
        notification: Pin<&'a mut Notified<'l>>,
        timer: Pin<&'a mut Sleep>,
    ) -> Self {
        Self {
            connection,
            notification,
            timer,
            quota_wait: QuotaWait::default(),
            awaits_quota: false,
            is_paused: false,
            was_entry_node_silent: false,
            first_source: 0,
        }
    }

    /// Stops waiting for notifications. One that has already arrived passes to the next waiter.
    pub(super) fn unregister(&mut self) {
        // Dropping the old future unregisters it. The new one registers only when it is polled.
        self.notification.set(self.connection.wake.notified());
    }

    /// Returns the next event. `read` reads and processes input.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut read: impl FnMut(&mut Context<'_>) -> Poll<usize>,
    ) -> Poll<Event> {
        for offset in 0..SOURCE_COUNT {
            let event = match (self.first_source + offset) % SOURCE_COUNT {
                INPUT if self.awaits_quota => {
                    self.quota_wait.poll(cx).map(|()| Event::QuotaAvailable)
                }
                INPUT if !self.is_paused => read(cx).map(Event::Read),
                OUTPUT if self.connection.is_write_blocked.load(Ordering::Acquire) => {
                    let writer = self.connection.writer();
                    writer.poll_write_ready(cx).map(|_| Event::Writable)
                }
                NOTIFICATION => self.notification.as_mut().poll(cx).map(|()| {
                    self.notification.set(self.connection.wake.notified());
                    Event::Notified
                }),
                TIMER => self.timer.as_mut().poll(cx).map(|()| Event::Timer),
                _ => Poll::Pending,
            };
            if event.is_ready() {
                self.first_source = (self.first_source + 1) % SOURCE_COUNT;
                return event;
            }
        }
        Poll::Pending
    }
}

// The sources, numbered in the order in which they are polled.
const INPUT: u8 = 0;
const OUTPUT: u8 = 1;
const NOTIFICATION: u8 = 2;
const TIMER: u8 = 3;
const SOURCE_COUNT: u8 = 4;
