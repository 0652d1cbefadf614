//! Attributes the purges and deletions of an in-process client to a user, for the audit trail.

use std::sync::Arc;

use menzil_model::ConnectionId;

use super::Client;
use crate::driver::Node;
use crate::metadata::catalog::audit::Actor;

/// A guard that attributes a client's actions to a user until it is dropped.
pub struct Attribution {
    node: Arc<Node>,
    connection: ConnectionId,
}

impl Client {
    #[must_use]
    pub fn attribute_to(&self, actor: Actor) -> Attribution {
        let connection = self.key.connection;
        self.node.audit.actors.lock().insert(connection, actor);
        Attribution {
            node: Arc::clone(&self.node),
            connection,
        }
    }
}

impl Drop for Attribution {
    fn drop(&mut self) {
        self.node.audit.actors.lock().remove(&self.connection);
    }
}
