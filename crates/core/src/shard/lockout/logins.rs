//! Marks the connections whose password was cleared after their login.
//!
//! Invariant: such a connection ends no hold, because its client could not log in again.

use menzil_model::{ConnectionId, Name};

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

    /// Marks a connection from the previous leader. Call it before its consumers are restored.
    #[doc(hidden)]
    pub fn mark_login_outdated(&mut self, connection: ConnectionId) {
        self.lockout.outdated_logins.insert(connection);
    }
}
