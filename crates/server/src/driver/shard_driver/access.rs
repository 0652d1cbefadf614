//! What the catalog, permissions and exports need of a shard.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use menzil_core::{ChannelKey, Log as _, Outline, Refusal, Request, Right, Shard, Subject};
use menzil_model::{ConnectionId, Fact, Name, QueueId, ShardId};
use parking_lot::MutexGuard;

use super::{Batch, ShardDriver, Touched};
use crate::catalog::VirtualHost;
use crate::definitions::Nowhere;
use crate::driver::{Node, ShardLog};

impl ShardDriver {
    /// Tells it from other virtual hosts that had, or will have, the same shard.
    pub(crate) fn tenancy(&self) -> (ShardId, u64) {
        (self.id, self.first_index)
    }

    /// Ends the MQTT sessions of those users, and returns once that is on disk. Not for tasks.
    pub(crate) fn revoke_sessions(&self, node: &Node, users: &BTreeSet<&Name>) {
        let is_meant = |user: &Name| users.contains(user);
        let has_any = self.change_sessions(node, is_meant, |id, batch, touched| {
            let (shard, mut outlet, log) = batch.parts(touched);
            shard.revoke_session(outlet.now_ms, id, log, &mut outlet);
        });
        if has_any {
            node.wait_appended(self.id);
        }
    }

    /// [`Shard::review_absent`] for the sessions of those users. False where they have none.
    pub(crate) fn review_absent(
        &self,
        node: &Node,
        is_meant: impl Fn(&Name) -> bool,
        may_write: impl Fn(&Bytes, &Name, &[u8], &[u8]) -> bool,
    ) -> bool {
        self.change_sessions(node, is_meant, |id, batch, touched| {
            let (shard, mut outlet, log) = batch.parts(touched);
            shard.review_absent(outlet.now_ms, id, &may_write, log, &mut outlet);
        })
    }

    fn change_sessions(
        &self,
        node: &Node,
        is_meant: impl Fn(&Name) -> bool,
        change: impl Fn(QueueId, &mut Batch<'_>, &mut Touched),
    ) -> bool {
        let sessions = self.look(|shard| shard.sessions_of(is_meant));
        for id in &sessions {
            self.in_one_turn(node, |batch, touched| change(*id, batch, touched));
        }
        !sessions.is_empty()
    }

    /// What the catalog says of it holds from now on.
    pub(crate) fn describe(&self, described: &VirtualHost) {
        self.state.lock().shard.set_terms(described.terms());
        self.set_tracing(described.tracing);
    }

    /// Writes that the virtual host is deleted, and returns what it was. Those who have not heard
    /// yet find an empty one, of which nothing is written.
    pub(in crate::driver) fn vacate(&self, node: &Node) -> Shard {
        let mut state = self.state.lock();
        ShardLog::new(&node.journal, self.id).append(&Fact::VirtualHostDeleted, 0);
        self.is_deleted.store(true, Ordering::Release);
        state.nowhere = Some(Nowhere::default());
        std::mem::replace(&mut state.shard, Shard::new(node.shards.settings.clone()))
    }

    /// For an export, with others between.
    pub(crate) fn outline(&self) -> Outline {
        let mut state = self.state.lock();
        let mut outline = state.shard.outline();
        while state.shard.outline_queues(&mut outline) {
            MutexGuard::bump(&mut state);
        }
        outline
    }
}

impl Batch<'_> {
    /// To be asked, not changed.
    pub(crate) fn shard(&self) -> &Shard {
        &self.state.shard
    }

    /// See [`Shard::deny`].
    pub(crate) fn deny(
        &mut self,
        asked: (ChannelKey, Option<&Request>),
        refusal: Refusal,
        touched: &mut Touched,
    ) {
        let (shard, mut outlet, log) = self.parts(touched);
        shard.deny(outlet.now_ms, asked, refusal, log, &mut outlet);
    }

    /// See [`Shard::review_connection`].
    pub(crate) fn review_connection(
        &mut self,
        who: (ConnectionId, bool),
        may: &mut dyn FnMut(Subject<'_>) -> bool,
        touched: &mut Touched,
    ) {
        let (shard, mut outlet, log) = self.parts(touched);
        shard.review_connection(outlet.now_ms, who, may, log, &mut outlet);
    }

    /// See [`Shard::review_groups`].
    pub(crate) fn review_groups(
        &mut self,
        who: (&[u8], &Name),
        may_read: &mut dyn FnMut(&[u8]) -> bool,
        touched: &mut Touched,
    ) {
        let (shard, mut outlet, log) = self.parts(touched);
        shard.review_groups(outlet.now_ms, who, may_read, log, &mut outlet);
    }

    /// See [`Shard::review_session`].
    pub(crate) fn review_session(
        &mut self,
        connection: ConnectionId,
        may: &mut dyn FnMut(Right, &[u8]) -> bool,
        touched: &mut Touched,
    ) {
        let (shard, mut outlet, log) = self.parts(touched);
        shard.review_session(outlet.now_ms, connection, may, log, &mut outlet);
    }
}
