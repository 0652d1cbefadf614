//! Creates the audit records of purges and deletions in a virtual host.

use bytes::Bytes;
use menzil_model::{ConnectionId, text_of};

use super::Node;
use super::dispatch::EffectDispatcher;
use crate::feature_level;
use crate::metadata::catalog::audit::{Actor, Record};

impl Node {
    /// Whether actions are recorded in the audit trail.
    pub fn is_auditing(&self) -> bool {
        self.settings.audit_records_max > 0 && self.has_feature_level(feature_level::RELEASE_0_3)
    }

    /// Keeps a record in memory until the catalog can take it.
    pub(crate) fn defer_audit_record(&self, record: Record) {
        let records_max = self.settings.audit_records_max;
        self.audit.deferred.lock().push(record, records_max);
        self.audit.record_added.notify_one();
    }
}

impl EffectDispatcher<'_> {
    /// Encodes the audit record of a connection's action. Returns `None` if the action is not
    /// recorded, as for the broker's own clients.
    #[cold]
    pub(super) fn encode_audit_record(
        &self,
        connection: ConnectionId,
        action: &str,
        object: &[u8],
        messages: Option<u64>,
        details: &[(&str, &[u8])],
    ) -> Option<Bytes> {
        if !self.node.is_auditing() {
            return None;
        }
        let actor = self.actor(connection)?;
        let mut record = actor.new_record(action, Some(self.driver.name.as_bytes()), object)?;
        if let Some(messages) = messages {
            record.add_detail("messages", messages);
        }
        for (name, value) in details {
            record.add_detail(name, text_of(value));
        }
        self.node.audit.record_added.notify_one();
        Some(record.encode())
    }

    /// Returns who acts on a connection. In-process clients have no handle, and are registered
    /// separately.
    fn actor(&self, connection: ConnectionId) -> Option<Actor> {
        let Some(handle) = self.connections.get(&connection) else {
            return self.node.audit.actors.lock().get(&connection).cloned();
        };
        // A client may send requests together with the end of its handshake. The connection is then
        // not marked as open yet, so its login identity is used.
        let user = handle.info.lock().as_ref().map(|info| info.user.clone());
        Some(Actor {
            user: user.or_else(|| handle.identity().map(|identity| identity.name.clone()))?,
            protocol: Some(handle.client_protocol().names().label),
            address: Some(handle.peer),
            system_user: None,
        })
    }
}
