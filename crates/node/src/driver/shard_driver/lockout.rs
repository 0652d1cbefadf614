//! Shard operations that keep the queues and sessions of refused clients from expiring.
//!
//! A login is *outdated* if its user's password was cleared after the connection logged in.

use menzil_model::{ConnectionId, Name, QueueId};

use super::{Batch, FlushList, ShardDriver};
use crate::driver::Node;

impl ShardDriver {
    /// Tells the shard which users the settings define.
    pub(crate) fn apply_configured_users(&self, node: &Node) {
        let names = node.users.table().configured_names();
        self.batch(node).state.shard.set_configured_users(names);
    }
}

impl Batch<'_> {
    /// Sets whether the logins of the selected users' open connections are outdated.
    pub(crate) fn set_logins_outdated(
        &mut self,
        is_selected: impl Fn(&Name) -> bool,
        is_outdated: bool,
    ) {
        self.state
            .shard
            .set_logins_outdated(is_selected, is_outdated);
    }

    /// Marks the login of a connection from the previous leader as outdated. Call it before the
    /// connection's consumers are restored.
    pub(crate) fn mark_login_outdated(&mut self, connection: ConnectionId) {
        self.state.shard.mark_login_outdated(connection);
    }

    /// Restarts the expiry interval of an offline MQTT session.
    pub fn renew_session_expiry(&mut self, id: QueueId, flush_list: &mut FlushList) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.renew_session(effects.now_ms, id, log, &mut effects);
    }

    /// Restarts the expiry periods of the queues that a refused user has read.
    pub fn renew_queue_expiry_for_user(&mut self, user: Name) {
        self.state
            .shard
            .renew_queue_expiry_for_user(self.now_ms, user);
    }
}
