//! Keeps the durable queues that shovels and federation links read.
//!
//! The node names the sources that it knows from definitions. Any other source is put on hold when
//! a link consumes from it. Invariant: the end of a link's consumer deletes no durable source,
//! unless the link has said that it will not return.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_model::{Name, QueueId};

use super::is_at_risk;
use crate::api::forwarding::is_forwarding_object_name;
use crate::api::{ChannelKey, Context, Effects, Log};
use crate::shard::Shard;

impl Shard {
    /// Sets the names of the queues that defined links read. The durable ones are neither expired
    /// nor auto-deleted, whatever the state of their links. The empty name stands for sources that
    /// are not known yet, and keeps every durable queue from expiring.
    #[doc(hidden)]
    pub fn set_link_sources(&mut self, names: Arc<BTreeSet<Name>>) {
        self.lockout.link_sources = names;
    }

    /// Deletes the auto-delete queues that were kept for links that are no longer defined. One
    /// that still has messages is put on hold instead.
    #[doc(hidden)]
    pub fn release_kept_sources(&mut self, now: u64, log: &mut dyn Log, effects: &mut dyn Effects) {
        let mut cx = Context { now, log, effects };
        for id in std::mem::take(&mut self.lockout.kept_sources) {
            self.release_kept_source(&mut cx, id);
        }
        self.process_pending_work(&mut cx);
        self.finish(cx.log);
    }

    fn release_kept_source(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        if self.lockout.keeps(queue) {
            self.lockout.kept_sources.insert(id);
        } else if queue.index.len() > 0 {
            self.hold_queue(id, cx.log);
        } else {
            self.delete_queue(cx, id);
        }
    }

    /// A link's consumer begins or takes over the hold, so that the journal has it before a crash.
    /// Any other consumer ends the hold, unless its link is connected.
    pub(in crate::shard) fn update_hold_for_consumer(
        &mut self,
        key: ChannelKey,
        id: QueueId,
        log: &mut dyn Log,
    ) {
        if self.source_to_hold(key) == Some(id) {
            self.hold_queue(id, log);
            self.lockout.link_holds.insert(id);
            self.lockout.kept_sources.remove(&id);
        } else if !self.lockout.link_holds.contains(&id) || !self.has_connected_link(id) {
            self.end_hold(id, log);
        }
    }

    /// Call it before a consumer or a channel ends. Another client may have ended the hold, or a
    /// policy may have given the source an expiry.
    pub(in crate::shard) fn hold_link_source(&mut self, key: ChannelKey, log: &mut dyn Log) {
        if let Some(id) = self.source_to_hold(key)
            && !self.lockout.is_on_hold(id)
        {
            self.hold_queue(id, log);
            self.lockout.link_holds.insert(id);
        }
    }

    pub(in crate::shard) fn hold_link_sources(&mut self, log: &mut dyn Log) {
        let mut keys: Vec<_> = self.clients.channels.keys().copied().collect();
        keys.sort_unstable();
        for key in keys {
            self.hold_link_source(key, log);
        }
    }

    fn has_connected_link(&self, id: QueueId) -> bool {
        let mut keys = self.clients.channels.keys();
        keys.any(|key| self.source_to_hold(*key) == Some(id))
    }

    fn source_to_hold(&self, key: ChannelKey) -> Option<QueueId> {
        let channel = self.clients.channels.get(&key)?;
        let source = channel.link_source.filter(|source| !source.is_released)?;
        let queue = self.queues.by_id.get(&source.queue)?;
        let name = &queue.definition.name;
        // An upstream's `expires` exists to delete the link's own queue.
        let is_own = is_forwarding_object_name(name.as_bytes()) && !queue.definition.auto_delete;
        (is_at_risk(queue) && !is_own && !self.lockout.link_sources.contains(name))
            .then_some(source.queue)
    }

    /// A deleted link has closed its channel. Its hold stays if the source has messages, or if
    /// another link is connected.
    pub(in crate::shard) fn end_link_hold(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        if !self.lockout.link_holds.contains(&id)
            || queue.index.len() > 0
            || self.has_connected_link(id)
        {
            return;
        }
        let is_unused = queue.definition.auto_delete && queue.consumers.has_no_consumers();
        self.end_hold(id, cx.log);
        if is_unused {
            self.release_kept_source(cx, id);
        }
    }
}
