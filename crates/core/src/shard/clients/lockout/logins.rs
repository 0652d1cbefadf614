//! Marks the connections whose password was cleared after their login.
//!
//! Invariant: such a connection ends no hold, because its client could not log in again.

use menzil_model::{ConnectionId, Name, QueueId};

use super::is_at_risk;
use crate::api::Log;
use crate::shard::Shard;

impl Shard {
    /// Marks or unmarks the open connections of the selected users.
    #[doc(hidden)]
    pub fn set_logins_outdated(&mut self, is_selected: impl Fn(&Name) -> bool, is_outdated: bool) {
        let connections = &self.clients.connections;
        for id in connections.keys() {
            if !connections
                .get(id)
                .is_some_and(|open| is_selected(&open.user))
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

    /// Puts a queue on hold if a marked connection's user reads it. Call it when a policy may have
    /// added an expiry.
    pub(crate) fn hold_for_outdated_logins(&mut self, id: QueueId, log: &mut dyn Log) {
        let Some(queue) = self.queues.by_id.get(&id).filter(|queue| is_at_risk(queue)) else {
            return;
        };
        let has_outdated_reader = self
            .lockout
            .outdated_logins
            .iter()
            .filter_map(|connection| self.clients.connections.get(connection))
            .any(|open| {
                self.lockout.users.has_reader(id, &open.user)
                    && !self.is_user_replaced(&queue.definition.name, &open.user)
            });
        if has_outdated_reader {
            self.hold_queue(id, log);
        }
    }

    /// Marks a connection from the previous leader. Call it before its consumers are restored.
    #[doc(hidden)]
    pub fn mark_login_outdated(&mut self, connection: ConnectionId) {
        self.lockout.outdated_logins.insert(connection);
    }
}
