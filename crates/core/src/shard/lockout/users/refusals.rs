//! Remembers when each user was last refused. A queue whose expiry is due looks up its readers
//! here, so a refusal visits no queue and writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{ConnectionId, Name};

use super::QueueUser;
use crate::shard::Shard;

/// After this many new users, those who have read no queue are forgotten.
const NEW_USERS_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct Refusals {
    times: BTreeMap<Name, u64>,
    /// How many users the last cleanup kept.
    kept: usize,
}

impl Refusals {
    /// When a reader among these users was last refused, or 0.
    pub(super) fn latest_of(&self, users: &[QueueUser]) -> u64 {
        users
            .iter()
            .filter(|user| user.is_reader)
            .filter_map(|user| self.times.get(&user.name).copied())
            .max()
            .unwrap_or(0)
    }
}

impl Shard {
    /// Restarts the expiry of the queues that this authenticated user has read.
    #[doc(hidden)]
    pub fn renew_queues_of(&mut self, now: u64, user: Name) {
        let mut refusals = std::mem::take(&mut self.lockout.users.refusals);
        refusals.times.insert(user, now);
        if refusals.times.len() > refusals.kept + NEW_USERS_MAX {
            let users = self.lockout.users.all().flat_map(|(_, users)| users.iter());
            let readers: BTreeSet<_> = users
                .filter(|user| user.is_reader)
                .map(|user| &user.name)
                .collect();
            refusals.times.retain(|name, _| readers.contains(name));
            refusals.kept = refusals.times.len();
        }
        self.lockout.users.refusals = refusals;
    }

    /// Records that a permission or a limit has refused a request of this connection.
    pub(in crate::shard) fn note_refusal(&mut self, now: u64, connection: ConnectionId) {
        if let Some(connection) = self.clients.connections.get(&connection) {
            self.renew_queues_of(now, connection.user.clone());
        }
    }
}
