//! The handle of a viewer, which receives copies of messages without affecting their routing (ADR
//! 0042).

use std::sync::Arc;

use menzil_core::TopicRights;
use menzil_core::viewer::{ViewedMessages, ViewerId, ViewerOptions};

use super::ShardDriver;
use crate::auth::access::Identity;
use crate::driver::Node;

/// A viewer of MQTT topics. Dropping it removes the viewer from its shard.
pub struct Viewer {
    shard: Arc<ShardDriver>,
    id: ViewerId,
}

impl Viewer {
    /// Adds a viewer to the shard. The caller must have checked the permission to subscribe to the
    /// filters.
    pub fn open(
        node: &Node,
        shard: Arc<ShardDriver>,
        identity: Identity,
        options: ViewerOptions,
    ) -> Self {
        let now_ms = shard.now_ms(node);
        let mut state = shard.state.lock();
        let id = state.shard.add_viewer(now_ms, options);
        state.viewer_identities.insert(id, identity);
        drop(state);
        Self { shard, id }
    }

    pub fn shard(&self) -> &Arc<ShardDriver> {
        &self.shard
    }

    /// Takes the copies collected so far, and sets `rights` as the viewer's topic rules. It blocks
    /// until the messages are committed. Returns `None` if the virtual host is deleted or has
    /// another leader.
    pub fn take_messages(
        &self,
        node: &Node,
        rights: Option<Arc<TopicRights>>,
    ) -> Option<ViewedMessages> {
        let mut state = self.shard.state.lock();
        let taken = state.shard.take_viewed_messages(self.id, rights)?;
        drop(state);
        if !taken.messages.is_empty() {
            node.log.sync_blocking(&self.shard.commit_progress).ok()?;
        }
        Some(taken)
    }
}

impl Drop for Viewer {
    fn drop(&mut self) {
        let mut state = self.shard.state.lock();
        state.shard.remove_viewer(self.id);
        state.viewer_identities.remove(&self.id);
    }
}
