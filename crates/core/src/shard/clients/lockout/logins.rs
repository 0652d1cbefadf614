//! Outdated logins: open connections whose user's password was cleared after they logged in.
//!
//! Invariant: such a connection never ends the hold on a queue, because its client could not log in
//! again.
//!
//! A queue that is *on hold* is neither expired nor auto-deleted. Its *readers* are the users who
//! have consumed from it or sent `basic.get`.

use menzil_model::{ConnectionId, Name, QueueId};

use super::may_be_deleted_when_unused;
use crate::api::Log;
use crate::shard::Shard;

impl Shard {
    /// Sets whether the logins of the selected users' open connections are outdated.
    #[doc(hidden)]
    pub fn set_logins_outdated(&mut self, is_selected: impl Fn(&Name) -> bool, is_outdated: bool) {
        let connections = &self.clients.connections;
        for id in connections.keys() {
            if !connections
                .get(id)
                .is_some_and(|connection| is_selected(&connection.user))
            {
                continue;
            }
            if is_outdated {
                self.lockout.outdated_logins.insert(*id);
            } else {
                self.lockout.outdated_logins.remove(id);
            }
        }
    }

    /// Puts a queue on hold if one of its readers has an outdated login. Call this when a policy
    /// may have given the queue an expiry.
    pub(crate) fn hold_for_outdated_logins(&mut self, id: QueueId, log: &mut dyn Log) {
        let Some(queue) = self
            .queues
            .by_id
            .get(&id)
            .filter(|queue| may_be_deleted_when_unused(queue))
        else {
            return;
        };

        // A reader does not count if a later user has replaced it as the queue's consumer.
        let has_outdated_reader = self
            .lockout
            .outdated_logins
            .iter()
            .filter_map(|connection| self.clients.connections.get(connection))
            .any(|connection| {
                self.lockout.users.has_reader(id, &connection.user)
                    && !self.is_user_replaced(&queue.definition.name, &connection.user)
            });
        if has_outdated_reader {
            self.hold_queue(id, log);
        }
    }

    /// Marks the login of a connection from the previous leader as outdated. Call this before its
    /// consumers are restored.
    #[doc(hidden)]
    pub fn mark_login_outdated(&mut self, connection: ConnectionId) {
        self.lockout.outdated_logins.insert(connection);
    }
}
