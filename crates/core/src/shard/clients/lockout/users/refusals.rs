//! Postpones the expiry of queues whose readers the broker refuses.
//!
//! A refusal *renews* the queues that the user has read: their `x-expires` period starts again.
//! Only the time of each user's last refusal is stored, and a queue looks it up when it is due to
//! expire. A refusal therefore visits no queue and writes nothing.
//!
//! A queue that would have expired without renewals is *overdue*. It counts as *replaced*, and is
//! no longer renewed, when its reader begins to read another expiring queue. This keeps the queues
//! of an application's past instances from accumulating.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{ConnectionId, Name, QueueId};

use super::QueueUsers;
use crate::shard::Shard;

/// The number of newly refused users that triggers a cleanup. The cleanup forgets the users who
/// have read no queue.
const NEW_USERS_MAX: usize = 4096;

/// The times at which users were refused, and the queues whose expiry this has postponed.
#[derive(Clone, Debug, Default)]
pub(super) struct UserRefusals {
    /// When each user was last refused.
    last_refused_at: BTreeMap<Name, u64>,
    /// How many users the last cleanup kept.
    users_after_cleanup: usize,
    /// The queues that would have expired without renewals.
    overdue: BTreeSet<QueueId>,
    /// The queues that are no longer renewed, each with the time of its last renewal.
    replaced: BTreeMap<QueueId, u64>,
}

impl UserRefusals {
    /// Stops tracking a queue that is used again or deleted.
    pub(super) fn remove_queue(&mut self, id: QueueId) {
        self.overdue.remove(&id);
        self.replaced.remove(&id);
    }
}

impl QueueUsers {
    /// Returns when a refusal of a reader last renewed the queue, or 0 if none has.
    pub(crate) fn refused_at(&self, id: QueueId) -> u64 {
        if let Some(refused_at) = self.refusals.replaced.get(&id) {
            return *refused_at;
        }
        self.of_queue(id)
            .iter()
            .filter(|user| user.is_reader)
            .filter_map(|user| self.refusals.last_refused_at.get(&user.name).copied())
            .max()
            .unwrap_or(0)
    }

    /// Records that a due queue's expiry period restarted at `since`. The queue becomes overdue if
    /// a refusal was the cause.
    pub(crate) fn record_expiry_renewal(&mut self, id: QueueId, since: u64) {
        if since == self.refused_at(id) && !self.refusals.replaced.contains_key(&id) {
            self.refusals.overdue.insert(id);
        }
    }

    /// Marks the overdue queues that this user renews as replaced, if the user reads `new_queue`
    /// for the first time.
    pub(super) fn mark_overdue_queues_replaced(&mut self, new_queue: QueueId, user: &Name) {
        let Some(refused_at) = self.refusals.last_refused_at.get(user).copied() else {
            return;
        };
        if self.has_reader(new_queue, user) {
            return;
        }

        for id in self.refusals.overdue.clone() {
            // A queue that another reader has renewed more recently is left alone.
            if self.has_reader(id, user) && self.refused_at(id) == refused_at {
                self.refusals.overdue.remove(&id);
                self.refusals.replaced.insert(id, refused_at);
            }
        }
    }

    pub(crate) fn has_reader(&self, id: QueueId, name: &Name) -> bool {
        self.of_queue(id)
            .iter()
            .any(|user| user.is_reader && user.name == *name)
    }
}

impl Shard {
    /// The queues that would have expired without refusals.
    pub(crate) fn overdue_queues(&self) -> impl Iterator<Item = QueueId> {
        self.lockout
            .users
            .refusals
            .overdue
            .iter()
            .filter_map(|id| self.queues.by_id.get(id))
            .filter(|queue| queue.settings.expires.is_some())
            .map(|queue| queue.definition.id)
    }

    /// Records that an authenticated user was refused at `now`, which restarts the expiry period of
    /// the queues that the user has read.
    #[doc(hidden)]
    pub fn renew_queue_expiry_for_user(&mut self, now: u64, user: Name) {
        // The refusals are taken out so that they can be changed while the lists of users are
        // borrowed.
        let mut refusals = std::mem::take(&mut self.lockout.users.refusals);
        refusals.last_refused_at.insert(user, now);
        if refusals.last_refused_at.len() > refusals.users_after_cleanup + NEW_USERS_MAX {
            let readers: BTreeSet<_> = self
                .lockout
                .users
                .all()
                .flat_map(|(_, users)| users.iter())
                .filter(|user| user.is_reader)
                .map(|user| &user.name)
                .collect();
            refusals
                .last_refused_at
                .retain(|name, _| readers.contains(name));
            refusals.users_after_cleanup = refusals.last_refused_at.len();
        }
        self.lockout.users.refusals = refusals;
    }

    /// Makes a replaced queue overdue again, because a reader that is refused on the queue itself
    /// still needs it.
    pub(crate) fn resume_expiry_renewals(&mut self, connection: ConnectionId, queue: &Name) {
        if let Some(id) = self.queue_id(queue.as_bytes())
            && let Some(connection) = self.clients.connections.get(&connection)
            && self.lockout.users.has_reader(id, &connection.user)
            && self.lockout.users.refusals.replaced.remove(&id).is_some()
        {
            self.lockout.users.refusals.overdue.insert(id);
        }
    }

    /// Records that a permission or a limit has refused a request of this connection.
    pub(crate) fn record_refusal(&mut self, now: u64, connection: ConnectionId) {
        if let Some(connection) = self.clients.connections.get(&connection) {
            self.renew_queue_expiry_for_user(now, connection.user.clone());
        }
    }
}
