//! Stops reading from the publishers of one virtual host while a planned move needs its queues to
//! stop growing. Connections that have never published continue.
//!
//! Invariant: a connection that was told to pause is woken when it may continue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use menzil_model::ConnectionId;
use parking_lot::Mutex;

use crate::driver::connection::ConnectionHandle;

#[derive(Default)]
pub struct PublisherPause {
    /// Whether `state` is `Some`. It spares publishers the lock.
    is_active: AtomicBool,
    state: Mutex<Option<State>>,
}

/// Each collection has at most one item for each connection of the virtual host.
#[derive(Default)]
struct State {
    waiting: BTreeMap<ConnectionId, Arc<ConnectionHandle>>,
    exempt: BTreeSet<ConnectionId>,
}

impl PublisherPause {
    /// Returns true if the publisher must pause until it is woken.
    #[inline]
    pub fn applies_to(&self, connection: &Arc<ConnectionHandle>) -> bool {
        self.is_active.load(Ordering::Acquire) && self.add_waiter(connection)
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    #[cold]
    fn add_waiter(&self, connection: &Arc<ConnectionHandle>) -> bool {
        match &mut *self.state.lock() {
            Some(state) if !state.exempt.contains(&connection.id) => {
                state.waiting.insert(connection.id, Arc::clone(connection));
                true
            }
            Some(_) | None => false,
        }
    }

    /// Lets a connection continue for the rest of the current pause.
    pub fn exempt(&self, id: ConnectionId) {
        if let Some(state) = &mut *self.state.lock() {
            state.exempt.insert(id);
            if let Some(connection) = state.waiting.remove(&id) {
                connection.wake.notify_one();
            }
        }
    }

    /// Pauses each publisher after its next read or notification.
    pub(crate) fn begin(&self) {
        let mut state = self.state.lock();
        state.get_or_insert_default();
        self.is_active.store(true, Ordering::Release);
    }

    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        self.is_active.store(false, Ordering::Release);
        for connection in state.take().unwrap_or_default().waiting.values() {
            connection.wake.notify_one();
        }
    }
}
