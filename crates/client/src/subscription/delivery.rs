//! A received message and its acknowledgement.
//!
//! To *settle* a delivery is to acknowledge, requeue or reject it.
//!
//! Invariant: a delivery is settled at most once, and only on the channel on which it arrived.

use std::fmt;
use std::sync::Arc;

use super::driver::Shared;
use super::flow::Settlement;
use crate::{Error, Message};

/// A received message. If it is dropped without being settled, it is requeued.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "a dropped delivery is requeued"]
pub struct Delivery {
    /// The message, with the exchange, routing key and properties that the broker sent.
    pub message: Message,
    /// Whether the broker may have delivered it before.
    pub redelivered: bool,
    pub(super) acknowledger: Acknowledger,
}

/// Settles one delivery. If it is dropped without being settled, the message is requeued.
///
/// Its methods do not wait: the subscription's task sends the settlements in their order. They fail
/// with [`ErrorKind::Stale`](crate::ErrorKind::Stale) if the delivery's channel has ended. Nothing
/// is sent in that case, and the broker delivers the message again.
#[must_use = "a dropped delivery is requeued"]
pub struct Acknowledger {
    pub(super) shared: Arc<Shared>,
    /// Identifies the delivery's channel. The subscription's generation increases whenever a
    /// channel ends.
    pub(super) generation: u64,
    pub(super) tag: u64,
    pub(super) requeues_on_drop: bool,
}

impl Delivery {
    /// See [`Acknowledger::ack`].
    pub fn ack(self) -> Result<(), Error> {
        self.acknowledger.ack()
    }

    /// See [`Acknowledger::requeue`].
    pub fn requeue(self) -> Result<(), Error> {
        self.acknowledger.requeue()
    }

    /// See [`Acknowledger::reject`].
    pub fn reject(self) -> Result<(), Error> {
        self.acknowledger.reject()
    }

    /// See [`Acknowledger::is_stale`].
    pub fn is_stale(&self) -> bool {
        self.acknowledger.is_stale()
    }

    /// Keeps the message unacknowledged if the delivery is dropped, so that it returns to its queue
    /// when the channel ends. Requeueing it at once would count toward a delivery limit.
    #[doc(hidden)]
    pub fn hold_until_close(&mut self) {
        self.acknowledger.requeues_on_drop = false;
    }

    /// Takes the message, so that it can be passed on and acknowledged later.
    pub fn into_parts(self) -> (Message, Acknowledger) {
        (self.message, self.acknowledger)
    }
}

impl Acknowledger {
    /// Removes the message from its queue.
    pub fn ack(mut self) -> Result<(), Error> {
        self.settle(Settlement::Ack)
    }

    /// Returns the message to its queue, which may deliver it again at once.
    pub fn requeue(mut self) -> Result<(), Error> {
        self.settle(Settlement::Requeue)
    }

    /// Sends the message to its queue's dead-letter exchange. Without one, the broker discards it.
    pub fn reject(mut self) -> Result<(), Error> {
        self.settle(Settlement::Reject)
    }

    /// Whether the delivery's channel has ended, so that it can no longer be settled.
    pub fn is_stale(&self) -> bool {
        self.shared.state.lock().generation != self.generation
    }

    /// Waits until the delivery is stale.
    pub async fn stale(&self) {
        let mut generations = self.shared.generations.subscribe();
        let _ = generations
            .wait_for(|current| *current != self.generation)
            .await;
    }

    fn settle(&mut self, settlement: Settlement) -> Result<(), Error> {
        self.requeues_on_drop = false;
        self.shared.settle(self.generation, self.tag, settlement)
    }
}

impl Drop for Acknowledger {
    fn drop(&mut self) {
        if self.requeues_on_drop {
            let _ = self.settle(Settlement::Requeue);
        }
    }
}

impl fmt::Debug for Acknowledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acknowledger")
            .field("tag", &self.tag)
            .finish_non_exhaustive()
    }
}
