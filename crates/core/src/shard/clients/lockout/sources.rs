//! Keeps the durable queues that shovels and federation links read.
//!
//! Both are called *links* here, and the queue that a link reads is its *source*. The node passes
//! the shard the names of the sources that it knows from link definitions. The node does not know
//! the definitions of links that run on other brokers. Such a link takes a *hold* when it consumes,
//! which prevents expiry and auto-deletion.
//!
//! Invariant: removing a link's consumer deletes a durable source only if every link that holds the
//! source has *released* it. A link releases its source by reporting that the link was deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_model::{Name, QueueId};

use super::HoldStorage;
use super::link_holds::{OVERFLOW_HOLDER_ID, link_hold_ended_fact, link_hold_started_fact};
use crate::api::forwarding::is_forwarding_object_name;
use crate::api::{ChannelKey, Context, Effects, Log};
use crate::delivery::LinkSource;
use crate::queue::Queue;
use crate::shard::Shard;

impl Shard {
    /// Sets the names of the queues that defined links read. The durable ones are neither expired
    /// nor auto-deleted, whatever the state of their links. The empty name stands for sources that
    /// are not known yet, and keeps every durable queue from expiring.
    #[doc(hidden)]
    pub fn set_link_sources(&mut self, names: Arc<BTreeSet<Name>>) {
        self.lockout.link_sources = names;
    }

    /// Deletes the auto-delete queues that were kept for links that are no longer defined. A queue
    /// that still has messages is put on hold instead.
    #[doc(hidden)]
    pub fn delete_unused_link_sources(
        &mut self,
        now: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        for id in std::mem::take(&mut self.lockout.preserved_link_sources) {
            self.delete_source_unless_needed(&mut cx, id);
        }
        self.process_pending_work(&mut cx);
        self.finish(cx.log);
    }

    /// Deletes an unused auto-delete source, unless it is still protected or has messages.
    fn delete_source_unless_needed(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        if self.lockout.prevents_deletion(queue) || self.is_source_in_cluster(queue) {
            self.lockout.preserved_link_sources.insert(id);
        } else if queue.index.len() > 0 || queue.is_paused() {
            self.hold_queue(id, cx.log);
        } else {
            self.delete_queue(cx, id);
        }
    }

    /// Updates the holds on a queue that has a new consumer. A link's consumer starts its hold now,
    /// so that the journal has it before a crash. Any other consumer ends the holds of disconnected
    /// links, which may have been deleted without notice. A consumer whose password has been
    /// cleared (an outdated login) ends no hold, because it could not reconnect.
    pub(crate) fn update_hold_for_consumer(
        &mut self,
        key: ChannelKey,
        id: QueueId,
        log: &mut dyn Log,
    ) {
        if self
            .link_source(key)
            .is_some_and(|source| source.queue == id)
        {
            self.hold_link_source(key, log);
        } else if self.lockout.link_holds.is_held(id)
            && !self.lockout.outdated_logins.contains(&key.connection)
        {
            self.remove_holds_of_disconnected_links(id, log);
        }
        self.end_hold(key.connection, id, log);
    }

    fn remove_holds_of_disconnected_links(&mut self, id: QueueId, log: &mut dyn Log) {
        let mut connected = self.connected_links(id);
        // Links beyond the limit per queue share one hold, which any connected link may depend
        // on.
        if !connected.is_empty() {
            connected.insert(OVERFLOW_HOLDER_ID);
        }

        for link in self.lockout.link_holds.links_holding(id) {
            if !connected.contains(&link) {
                self.remove_link_hold(id, link, log);
            }
        }
    }

    /// Puts the source queue of the channel's link on hold, or ends the link's hold if the queue
    /// does not need one. Call this also before a consumer or channel ends, because the link's
    /// definition may no longer protect the source. A source without an expiry is held too, since a
    /// policy can add one.
    pub(crate) fn hold_link_source(&mut self, key: ChannelKey, log: &mut dyn Log) {
        let Some(source) = self.link_source(key) else {
            return;
        };
        let id = source.queue;
        if !self.needs_link_hold(key, id) {
            self.remove_link_hold(id, source.link_name_hash, log);
            return;
        }
        if !self.lockout.link_holds.is_held(id) {
            self.warn_of_hold(id);
        }

        let link = self.lockout.link_holds.holder_id(id, source.link_name_hash);
        if self.lockout.link_holds.storage_of(id, link) == Some(HoldStorage::Journal) {
            return;
        }
        if !self.journal_hold(link_hold_started_fact(id, link), log) {
            self.lockout
                .link_holds
                .insert(id, link, HoldStorage::Memory);
        }
    }

    pub(crate) fn hold_link_sources(&mut self, log: &mut dyn Log) {
        let mut keys: Vec<_> = self.clients.channels.keys().copied().collect();
        keys.sort_unstable();
        for key in keys {
            self.hold_link_source(key, log);
        }
    }

    /// Returns the identifiers of the links that have an open channel on this source queue.
    fn connected_links(&self, id: QueueId) -> BTreeSet<u64> {
        self.clients
            .channels
            .keys()
            .filter_map(|key| self.link_source(*key))
            .filter(|source| source.queue == id)
            .map(|source| source.link_name_hash)
            .collect()
    }

    /// Whether a link of this cluster reads the queue. Such a link restarts when any leader moves, which must not
    /// delete a transient source either.
    pub(crate) fn is_source_in_cluster(&self, queue: &Queue) -> bool {
        self.queues.is_replicated && self.lockout.link_sources.contains(&queue.definition.name)
    }

    pub(crate) fn has_link_consumer(&self, queue: &Queue) -> bool {
        queue.consumers.iter_all().any(|recipient| {
            let consumer = self
                .clients
                .consumers
                .get_by_slot(recipient.slot, recipient.consumer);
            consumer.is_some_and(|consumer| self.link_source(consumer.channel).is_some())
        })
    }

    /// Returns the source that a link reads on this channel, unless the link has released it.
    pub(crate) fn link_source(&self, key: ChannelKey) -> Option<LinkSource> {
        let channel = self.clients.channels.get(&key)?;
        channel.link_source.filter(|source| !source.is_link_deleted)
    }

    fn needs_link_hold(&self, key: ChannelKey, id: QueueId) -> bool {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return false;
        };
        let name = &queue.definition.name;
        // A queue that the link declared itself is meant to be deleted by the upstream's `expires`.
        let belongs_to_link =
            is_forwarding_object_name(name.as_bytes()) && !queue.definition.auto_delete;
        // A link that runs in this process is already protected by its definition.
        let is_defined = key.connection.is_in_process() && self.lockout.link_sources.contains(name);
        queue.is_durable() && !queue.role.is_stream() && !belongs_to_link && !is_defined
    }

    fn remove_link_hold(&mut self, id: QueueId, link: u64, log: &mut dyn Log) {
        if let Some(storage) = self.lockout.link_holds.storage_of(id, link) {
            self.journal_without_fsync(log, link_hold_ended_fact(id, link), storage.is_journal());
        }
    }

    /// Ends the hold of a deleted link that has closed its channel. If no other link holds the
    /// source and the source has messages, the source stays on hold until it has another consumer.
    pub(crate) fn end_link_hold(&mut self, cx: &mut Context<'_>, source: LinkSource) {
        let id = source.queue;
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let links = self.lockout.link_holds.links_holding(id);
        if !links.contains(&source.link_name_hash)
            || self.connected_links(id).contains(&source.link_name_hash)
        {
            return;
        }

        let is_unused = queue.definition.auto_delete && queue.consumers.has_no_consumers();
        let is_last_holder = links.len() == 1;
        if is_last_holder && queue.index.len() > 0 {
            self.hold_queue(id, cx.log);
        }
        self.remove_link_hold(id, source.link_name_hash, cx.log);
        if is_unused {
            self.delete_source_unless_needed(cx, id);
        }
    }
}
