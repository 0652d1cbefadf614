//! Keeps the queues and MQTT sessions of clients that the broker has locked out (ADR 0043).
//!
//! A stop or a drain locks out all clients. A lost permission locks out one, and puts its durable
//! queues *on hold* until they have a consumer again. Invariant: nothing expires during a lockout,
//! and a queue on hold or the source of a link is neither expired nor auto-deleted.

pub(super) mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::Shard;
use super::expire::EXPIRED_PER_CALL;
use crate::api::{ChannelKey, Context, Effects, Log, Warning};
use crate::queue::Queue;

const SECTION: &str = "queue-on-hold";

/// Keeps a very short `x-expires` from occupying the timer while the queue cannot expire.
const RECHECK_DELAY_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct Lockout {
    /// Whether the node refuses clients.
    pub(super) is_active: bool,
    /// When it last began to accept them again.
    ended_at: u64,
    /// The offline sessions whose timers start when the lockout ends.
    pub(super) sessions: BTreeSet<QueueId>,
    /// The sessions that the broker disconnected while it served other clients. Their disconnect
    /// time is not stored, so the next start or leader begins their timers again, as after a crash.
    pub(super) interrupted_sessions: BTreeSet<QueueId>,
    /// The queues whose last consumer the broker has disconnected.
    pub(super) interrupted_queues: BTreeSet<QueueId>,
    pub(super) users: users::QueueUsers,
    /// See [`Shard::set_link_sources`].
    link_sources: Arc<BTreeSet<Name>>,
    cyclic_sources: Arc<BTreeSet<Name>>,
    /// See [`Shard::set_link_creators`].
    link_creators: Arc<BTreeMap<Name, Name>>,
    /// The auto-delete queues that outlive their last consumer only because a link is defined.
    pub(super) kept_sources: BTreeSet<QueueId>,
    /// See [`Shard::excuse_deliveries`].
    pub(super) channels: BTreeSet<ChannelKey>,
    /// The queues on hold, and for each whether the journal records that.
    holds: BTreeMap<QueueId, bool>,
    journals_holds: bool,
}

impl Shard {
    /// Sets whether the node refuses clients.
    #[doc(hidden)]
    #[inline]
    pub fn set_locked_out(&mut self, now: u64, is_active: bool) {
        if std::mem::replace(&mut self.lockout.is_active, is_active) {
            self.lockout.ended_at = now;
        }
    }

    /// Whether a node of the cluster may run a release from before feature level 3.
    pub(super) fn is_below_feature_level_3(&self) -> bool {
        self.queues.is_replicated && !self.lockout.journals_holds
    }

    /// Lets holds survive a restart or a failover, which needs feature level 3.
    #[doc(hidden)]
    pub fn enable_durable_holds(&mut self) {
        self.lockout.journals_holds = true;
    }

    /// Enables durable holds on a shard that already serves, and journals what it has only in memory.
    #[doc(hidden)]
    pub fn upgrade_to_durable_holds(&mut self, log: &mut dyn Log) {
        if std::mem::replace(&mut self.lockout.journals_holds, true) {
            return;
        }
        let holds: Vec<_> = self.lockout.holds.keys().copied().collect();
        for id in holds {
            if log.may_grow(0) {
                self.journal_without_fsync(log, hold_fact(id, true), true);
            }
        }
        // The refresh journals the users of each queue, in batches.
        self.sweep
            .list_objects_to_refresh(&self.topology, &self.queues);
    }

    /// Puts the queues that a link's channel consumes from on hold, unless they are kept as sources.
    #[doc(hidden)]
    pub fn hold_unknown_sources(&mut self, key: ChannelKey, log: &mut dyn Log) {
        for (id, _) in self.unknown_sources(key) {
            self.hold_queue(id, log);
        }
    }

    /// The same for a link that only lacks demand. The unused queues of a cycle must still expire,
    /// so such a source is put on hold only if the link's cancellation would delete it.
    pub(super) fn hold_idle_sources(&mut self, key: ChannelKey, log: &mut dyn Log) {
        for (id, name) in self.unknown_sources(key) {
            let is_auto_delete = self
                .queues
                .by_id
                .get(&id)
                .is_some_and(|queue| queue.definition.auto_delete);
            if is_auto_delete || !self.lockout.cyclic_sources.contains(&name) {
                self.hold_queue(id, log);
            }
        }
    }

    /// Puts the queue that a link has consumed from on this channel on hold, unless it is kept as a
    /// source. The link's URI may name only a node that stops, so it may not return soon.
    pub(super) fn hold_link_source(&mut self, key: ChannelKey, log: &mut dyn Log) {
        if let Some(id) = self
            .clients
            .channels
            .get(&key)
            .and_then(|one| one.link_source)
            && let Some(queue) = self.queues.by_id.get(&id)
            && !self.lockout.link_sources.contains(&queue.definition.name)
            && !self.lockout.cyclic_sources.contains(&queue.definition.name)
        {
            self.hold_queue(id, log);
        }
    }

    pub(super) fn hold_link_sources(&mut self, log: &mut dyn Log) {
        let mut keys: Vec<_> = self.clients.channels.keys().copied().collect();
        keys.sort_unstable();
        for key in keys {
            self.hold_link_source(key, log);
        }
    }

    /// Whether the broker refuses clients, or has disconnected the queue's last consumer.
    #[doc(hidden)]
    pub fn are_consumers_locked_out(&self, queue: &[u8]) -> bool {
        self.lockout.is_active
            || self
                .queue_id(queue)
                .is_some_and(|id| self.lockout.interrupted_queues.contains(&id))
    }

    fn unknown_sources(&self, key: ChannelKey) -> Vec<(QueueId, Name)> {
        self.clients
            .consumers_of_channel(key)
            .filter_map(|consumer| self.queues.by_id.get(&consumer.queue))
            .filter(|queue| !self.lockout.link_sources.contains(&queue.definition.name))
            .map(|queue| (queue.definition.id, queue.definition.name.clone()))
            .collect()
    }

    /// Puts the session and the queues that a connection consumes from on hold.
    #[doc(hidden)]
    pub fn hold_queues_of(&mut self, connection: ConnectionId, log: &mut dyn Log) {
        let consumers = self.clients.consumers_of_connection(connection);
        let mut queues: Vec<_> = consumers.map(|consumer| consumer.queue).collect();
        queues.extend(self.session_of_connection(connection));
        for id in queues {
            self.hold_queue(id, log);
        }
    }

    /// Call it before a channel is closed for lack of a permission or of disk space. The close then
    /// deletes no durable queue and fails no delivery.
    pub(super) fn hold_queues_of_channel(&mut self, key: ChannelKey, log: &mut dyn Log) {
        self.excuse_deliveries(key);
        self.hold_consumed_queues(key, log);
    }

    pub(super) fn hold_consumed_queues(&mut self, key: ChannelKey, log: &mut dyn Log) {
        let consumers = self.clients.consumers_of_channel(key);
        let queues: Vec<_> = consumers.map(|consumer| consumer.queue).collect();
        for id in queues {
            self.hold_queue(id, log);
        }
    }

    /// Call it before a consumer of the queue is cancelled for lack of a permission.
    #[doc(hidden)]
    pub fn hold_queue(&mut self, id: QueueId, log: &mut dyn Log) {
        if !self.queues.by_id.get(&id).is_some_and(is_at_risk) || self.lockout.is_on_hold(id) {
            return;
        }
        if let Some(queue) = self.queues.by_id.get(&id)
            && queue.role.session().is_none()
        {
            let queue = queue.definition.name.clone();
            self.watch.warnings.add(Warning::QueueOnHold { queue });
        }
        if self.lockout.journals_holds && log.may_grow(0) {
            let fact = hold_fact(id, true);
            self.queues.settle_batch.write_to_journal(log);
            self.topology_index = log.append(&fact, 0);
            self.apply(self.topology_index, fact);
        } else {
            self.lockout.holds.insert(id, false);
        }
    }

    /// A consumer of the channel has lost its permission, so the channel's close fails no delivery.
    #[doc(hidden)]
    pub fn excuse_deliveries(&mut self, key: ChannelKey) {
        if self.clients.channels.contains_key(&key) {
            self.lockout.channels.insert(key);
        }
    }

    /// Sets the names of the queues that defined links read. The durable ones are neither expired
    /// nor auto-deleted, whatever the state of their links. The empty name stands for sources that
    /// are not known yet, and keeps every durable queue from expiring. The sources in `cyclic` are
    /// kept only while they have messages, because their links exist as long as they do.
    #[doc(hidden)]
    pub fn set_link_sources(&mut self, names: Arc<BTreeSet<Name>>, cyclic: Arc<BTreeSet<Name>>) {
        self.lockout.cyclic_sources = cyclic;
        self.lockout.link_sources = names;
    }

    /// Deletes the auto-delete queues that were kept for links that are no longer defined. One
    /// that still has messages is put on hold instead.
    #[doc(hidden)]
    pub fn release_kept_sources(&mut self, now: u64, log: &mut dyn Log, effects: &mut dyn Effects) {
        let mut cx = Context { now, log, effects };
        for id in std::mem::take(&mut self.lockout.kept_sources) {
            let Some(queue) = self.queues.by_id.get(&id) else {
                continue;
            };
            if self.lockout.keeps(queue) {
                self.lockout.kept_sources.insert(id);
            } else if queue.index.len() > 0 {
                self.hold_queue(id, cx.log);
            } else {
                self.delete_queue(&mut cx, id);
            }
        }
        self.process_pending_work(&mut cx);
        self.finish(cx.log);
    }

    /// The queues and sessions that are on hold, except for the sources of links outside cycles.
    #[doc(hidden)]
    pub fn holds(&self) -> Vec<QueueId> {
        let names = self.lockout.link_sources.iter();
        let sources: BTreeSet<_> = names
            .filter_map(|name| self.queue_id(name.as_bytes()))
            .collect();
        let cyclic = self
            .lockout
            .cyclic_sources
            .iter()
            .filter_map(|name| self.queue_id(name.as_bytes()))
            .filter(|id| !self.lockout.is_on_hold(*id))
            .filter(|id| {
                self.queues
                    .by_id
                    .get(id)
                    .is_some_and(|queue| self.lockout.keeps(queue))
            });
        let holds = self.lockout.holds.keys().copied().chain(cyclic);
        holds.filter(|id| !sources.contains(id)).collect()
    }

    /// Whether a client's session is on hold.
    #[doc(hidden)]
    pub fn is_session_on_hold(&self, client_id: &[u8]) -> bool {
        self.session_id(client_id)
            .is_some_and(|id| self.lockout.is_on_hold(id))
    }

    /// Ends the hold of a session whose connected client may read it again.
    #[doc(hidden)]
    pub fn end_session_hold(&mut self, connection: ConnectionId, log: &mut dyn Log) {
        if !self.clients.is_closed_by_broker(connection)
            && let Some(id) = self.session_of_connection(connection)
        {
            self.end_hold(id, log);
        }
    }

    /// The queue has a new consumer, or the session's client has returned.
    pub(super) fn end_hold(&mut self, id: QueueId, log: &mut dyn Log) {
        self.lockout.kept_sources.remove(&id);
        self.lockout.sessions.remove(&id);
        self.lockout.interrupted_sessions.remove(&id);
        self.lockout.interrupted_queues.remove(&id);
        if let Some(is_journaled) = self.lockout.holds.get(&id).copied() {
            self.journal_without_fsync(log, hold_fact(id, false), is_journaled);
        }
    }

    /// Deletes a queue whose `x-expires` has passed, unless its clients were locked out meanwhile.
    pub(super) fn expire_queue(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.note_link_creator(id, cx.log);
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return;
        };
        match self.lockout.unused_since(queue) {
            Some(since) if since == queue.unused_since => {
                self.delete_queue(cx, id);
                return;
            }
            Some(since) => queue.unused_since = since,
            None => queue.unused_since = cx.now + RECHECK_DELAY_MS,
        }
        self.queues.reset_queue_timer(id);
    }

    /// After a lockout, starts the timers of a bounded number of sessions.
    pub(super) fn restart_session_timers(&mut self, cx: &mut Context<'_>) {
        if self.lockout.is_active {
            return;
        }
        for _ in 0..EXPIRED_PER_CALL {
            let Some(id) = self.lockout.sessions.pop_first() else {
                return;
            };
            self.mark_session_offline(cx, id);
        }
    }
}

impl Lockout {
    pub(super) fn is_on_hold(&self, id: QueueId) -> bool {
        self.holds.contains_key(&id)
    }

    pub(super) fn prevents_expiry(&self, id: QueueId) -> bool {
        self.is_active || self.is_on_hold(id)
    }

    /// Since when clients could have used a queue and did not. `None` while they cannot.
    pub(super) fn unused_since(&self, queue: &Queue) -> Option<u64> {
        let may_be_source = queue.is_durable() && self.link_sources.contains(&Name::empty());
        (!self.is_active && !may_be_source && !self.keeps(queue))
            .then(|| queue.unused_since.max(self.ended_at))
    }

    /// Whether the queue is on hold, or would be at risk if it were not the source of a link.
    pub(super) fn keeps(&self, queue: &Queue) -> bool {
        self.is_on_hold(queue.definition.id)
            || is_at_risk(queue)
                && queue.consumers.has_no_consumers()
                && self.is_needed_by_link(queue)
    }

    fn is_needed_by_link(&self, queue: &Queue) -> bool {
        let name = &queue.definition.name;
        self.link_sources.contains(name)
            || self.cyclic_sources.contains(name) && queue.index.len() > 0
    }

    pub(super) fn has_timers_to_restart(&self) -> bool {
        !self.sessions.is_empty() && !self.is_active
    }

    /// Applies a metadata fact, if it concerns a hold or the users of a queue.
    pub(super) fn apply(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        self.users.apply(section, key, value);
        if section.as_bytes() != SECTION.as_bytes() {
            return;
        }
        let Some(id) = queue_of_key(key) else {
            return;
        };
        if value.is_some() {
            self.holds.insert(id, true);
        } else {
            self.holds.remove(&id);
        }
    }

    pub(super) fn forget_queue(&mut self, id: QueueId) {
        self.holds.remove(&id);
        self.sessions.remove(&id);
        self.interrupted_sessions.remove(&id);
        self.interrupted_queues.remove(&id);
        self.kept_sources.remove(&id);
        self.users.forget_queue(id);
    }

    /// The holds that belong in a checkpoint.
    pub(super) fn journaled_holds(&self) -> Vec<QueueId> {
        let journaled = self.holds.iter().filter(|(_, is_journaled)| **is_journaled);
        journaled.map(|(id, _)| *id).collect()
    }
}

pub(super) fn hold_fact(id: QueueId, is_on_hold: bool) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: key_of_queue(id),
        value: is_on_hold.then(|| "true".into()),
    }
}

/// Whether a durable queue or session can expire or be auto-deleted.
fn is_at_risk(queue: &Queue) -> bool {
    let may_expire = queue.settings.expires.is_some() || queue.role.session().is_some();
    queue.is_durable() && (queue.definition.auto_delete || may_expire)
}

fn key_of_queue(id: QueueId) -> Vec<Name> {
    vec![Name::cut(id.0.to_string().as_bytes())]
}

fn queue_of_key(key: &[Name]) -> Option<QueueId> {
    key.first()?.to_string().parse().ok().map(QueueId)
}
