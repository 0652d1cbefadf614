//! Keeps the queues and MQTT sessions of clients that the broker refuses to serve (ADR 0043).
//!
//! A *lockout* is a period in which the node refuses all clients, because it is stopping, is being
//! drained or is moving the virtual host to another node. When a single user loses a permission,
//! that user's durable queues are put *on hold* instead, until they have a consumer again. A *link*
//! is a shovel or a federation link, and its *source* is the queue that it reads.
//!
//! Invariant: nothing expires during a lockout, and a queue on hold or the source of a link is
//! neither expired nor auto-deleted.
//!
//! Holds are written to the journal only from *feature level* 3. The feature level is the version
//! of the stored formats that every node of the cluster understands.

mod link_holds;
mod logins;
mod sources;
pub(crate) mod users;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::{ConnectionId, Fact, Name, QueueId};

use crate::api::{ChannelKey, Context, Log, Warning};
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::timers::EXPIRED_PER_CALL;

/// The section of the metadata records (`Fact::Catalogued`) that store holds.
const SECTION: &str = "queue-on-hold";

/// The extra delay before a queue that cannot expire is checked again. It keeps a very short
/// `x-expires` from occupying the timer.
const RECHECK_DELAY_MS: u64 = 1000;

/// The state that keeps queues and sessions from expiring while their clients are refused.
#[derive(Debug, Default)]
pub(crate) struct Lockout {
    /// Whether the node refuses clients.
    pub(crate) is_active: bool,
    /// Whether the node redirects MQTT clients temporarily.
    is_redirecting: bool,
    /// When the node last began to accept clients again.
    ended_at: u64,
    /// The last time at which the node neither refused nor redirected MQTT clients.
    accepted_sessions_at: u64,
    /// The offline sessions whose timers start when the lockout ends.
    pub(crate) paused_sessions: BTreeSet<QueueId>,
    /// The sessions that the broker disconnected while it served other clients. Their disconnect
    /// time is not stored, so their timers start again at the next restart or change of leader, as
    /// after a crash.
    pub(crate) interrupted_sessions: BTreeSet<QueueId>,
    pub(crate) users: users::QueueUsers,
    needed: waiting::NeededQueues,
    /// The names of the queues that the defined links read.
    link_sources: Arc<BTreeSet<Name>>,
    link_holds: link_holds::LinkHolds,
    /// The connections that logged in with a password that is now cleared. Such a client could not
    /// reconnect, so its consumers do not end a hold.
    pub(crate) outdated_logins: BTreeSet<ConnectionId>,
    /// The user who created a link, by the name of the link's source queue.
    link_creators: Arc<BTreeMap<Name, Name>>,
    /// The auto-delete queues that outlive their last consumer only because of a link.
    pub(crate) preserved_link_sources: BTreeSet<QueueId>,
    /// The channels whose deliveries do not count as failed when they close.
    pub(crate) failure_exempt_channels: BTreeSet<ChannelKey>,
    /// The queues on hold.
    holds: BTreeMap<QueueId, HoldStorage>,
    /// Whether the feature level allows holds to be written to the journal.
    journals_holds: bool,
}

/// Where a hold is recorded.
#[derive(Clone, Copy, Debug, PartialEq)]
enum HoldStorage {
    /// Only in memory, because the feature level or a full disk prevented journaling it.
    Memory,
    Journal,
}

impl HoldStorage {
    fn is_journal(self) -> bool {
        self == Self::Journal
    }
}

impl Shard {
    /// Sets whether the node refuses all clients, and whether it redirects MQTT clients
    /// temporarily.
    #[doc(hidden)]
    #[inline]
    pub fn set_locked_out(&mut self, now: u64, is_active: bool, is_redirecting: bool) {
        self.lockout.is_redirecting = is_redirecting;
        // The time advances with every call during a lockout, including the call that ends it.
        if self.lockout.is_active {
            self.lockout.ended_at = now;
        }
        self.lockout.is_active = is_active;
        if !self.lockout.pauses_sessions() {
            self.lockout.accepted_sessions_at = now;
        }
    }

    /// Whether a node of the cluster may run a release from before feature level 3. That level
    /// enables the journaling of holds, so `journals_holds` shows whether it has been reached.
    pub(crate) fn is_below_feature_level_3(&self) -> bool {
        self.queues.is_replicated && !self.lockout.journals_holds
    }

    /// Lets holds survive a restart or a failover, which needs feature level 3.
    #[doc(hidden)]
    pub fn enable_durable_holds(&mut self) {
        self.lockout.journals_holds = true;
    }

    /// Enables durable holds on a shard that is already serving clients, and journals the holds
    /// that are only in memory.
    #[doc(hidden)]
    pub fn upgrade_to_durable_holds(&mut self, log: &mut dyn Log) {
        if self.lockout.journals_holds {
            return;
        }
        self.lockout.journals_holds = true;
        let holds: Vec<_> = self.lockout.holds.keys().copied().collect();
        let facts = holds.into_iter().map(hold_started_fact);
        for fact in facts.chain(self.lockout.link_holds.facts(HoldStorage::Memory)) {
            if log.may_grow(0) {
                self.journal_without_fsync(log, fact, true);
            }
        }
        // A policy refresh visits all queues in batches, and also journals the users of each queue.
        self.policy_refresh
            .list_objects_to_refresh(&self.topology, &self.queues);
    }

    /// Puts the session and the queues that a connection consumes from on hold.
    #[doc(hidden)]
    pub fn hold_connection_queues(&mut self, connection: ConnectionId, log: &mut dyn Log) {
        let consumers = self.clients.consumers_of_connection(connection);
        let mut queues: Vec<_> = consumers.map(|consumer| consumer.queue).collect();
        queues.extend(self.session_of_connection(connection));
        for id in queues {
            self.hold_queue(id, log);
        }
    }

    /// Puts the queues that a channel consumes from on hold. Call this before the channel is closed
    /// for lack of a permission or of disk space, so that the close deletes no durable queue and
    /// fails no delivery.
    pub(crate) fn hold_queues_of_channel(&mut self, key: ChannelKey, log: &mut dyn Log) {
        self.exempt_from_failure_count(key);
        let consumers = self.clients.consumers_of_channel(key);
        let queues: Vec<_> = consumers.map(|consumer| consumer.queue).collect();
        for id in queues {
            self.hold_queue(id, log);
        }
    }

    /// Puts a durable queue on hold if it could expire or be auto-deleted. Call this before one of
    /// its consumers is cancelled for lack of a permission.
    #[doc(hidden)]
    pub fn hold_queue(&mut self, id: QueueId, log: &mut dyn Log) {
        let may_be_deleted = self
            .queues
            .by_id
            .get(&id)
            .is_some_and(may_be_deleted_when_unused);
        if !may_be_deleted || self.lockout.is_on_hold(id) {
            return;
        }
        self.warn_of_hold(id);
        if !self.journal_hold(hold_started_fact(id), log) {
            self.lockout.holds.insert(id, HoldStorage::Memory);
        }
    }

    fn warn_of_hold(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.by_id.get(&id)
            && queue.role.session().is_none()
            && may_be_deleted_when_unused(queue)
        {
            let queue = queue.definition.name.clone();
            self.monitoring
                .warnings_mut()
                .add(Warning::QueueOnHold { queue });
        }
    }

    /// Writes a hold to the journal and applies it. Returns false if the feature level or a full
    /// disk prevents that.
    fn journal_hold(&mut self, fact: Fact, log: &mut dyn Log) -> bool {
        if !self.lockout.journals_holds || !log.may_grow(0) {
            return false;
        }
        self.queues.settle_batch.write_to_journal(log);
        // No queue entry refers to this record, so its reference count is 0.
        self.topology_index = log.append(&fact, 0);
        self.apply(self.topology_index, fact);
        true
    }

    /// Keeps the channel's deliveries from counting as failed when it closes. This is used when one
    /// of its consumers has lost its permission.
    #[doc(hidden)]
    pub fn exempt_from_failure_count(&mut self, key: ChannelKey) {
        if self.clients.channels.contains_key(&key) {
            self.lockout.failure_exempt_channels.insert(key);
        }
    }

    /// Returns the queues and sessions that are protected from deletion: those on hold, the sources
    /// of links, and those whose expiry was postponed because their readers were refused.
    #[doc(hidden)]
    pub fn protected_queues(&self) -> Vec<QueueId> {
        let names = self.lockout.link_sources.iter();
        let mut protected: BTreeSet<_> = names
            .filter_map(|name| self.queue_id(name.as_bytes()))
            .chain(self.lockout.link_holds.queues())
            .filter_map(|id| self.queues.by_id.get(&id))
            .filter(|queue| self.lockout.prevents_deletion(queue))
            .map(|queue| queue.definition.id)
            .collect();
        protected.extend(self.lockout.holds.keys());
        protected.extend(self.overdue_queues());
        protected.into_iter().collect()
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
            self.end_hold(connection, id, log);
        }
    }

    /// Ends a hold because the queue has a new consumer or the session's client has returned. The
    /// holds of links stay.
    pub(crate) fn end_hold(&mut self, connection: ConnectionId, id: QueueId, log: &mut dyn Log) {
        self.lockout.preserved_link_sources.remove(&id);
        self.lockout.paused_sessions.remove(&id);
        self.lockout.interrupted_sessions.remove(&id);
        if let Some(storage) = self.lockout.holds.get(&id).copied()
            && !self.lockout.outdated_logins.contains(&connection)
        {
            self.journal_without_fsync(log, hold_ended_fact(id), storage.is_journal());
        }
    }

    /// Deletes a queue whose `x-expires` has passed, unless its clients were locked out meanwhile.
    pub(crate) fn expire_queue(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.record_link_creator(id, cx.log);
        let needed_until = self.needed_until(cx.now, id);
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return;
        };
        match self.lockout.unused_since(queue) {
            // A publisher that may need the queue was blocked after its last use.
            Some(since) if needed_until > since => queue.unused_since = needed_until,
            // No client was refused since the queue's last use, so the queue has really expired.
            Some(since) if since == queue.unused_since => {
                if !self.try_defer_expiry(cx.now, id) {
                    self.delete_queue_now(cx, id);
                }
            }
            Some(since) => {
                // Clients were refused after the queue's last use, so the expiry period restarts
                // from that time.
                queue.unused_since = since;
                self.lockout.users.record_expiry_renewal(id, since);
            }
            // The queue is still protected, so it is checked again later.
            None => queue.unused_since = cx.now + RECHECK_DELAY_MS,
        }
        self.queues.reset_queue_timer(id);
    }

    /// After a lockout, starts the timers of a bounded number of sessions.
    pub(crate) fn restart_session_timers(&mut self, cx: &mut Context<'_>) {
        if self.lockout.pauses_sessions() {
            return;
        }
        for _ in 0..EXPIRED_PER_CALL {
            let Some(id) = self.lockout.paused_sessions.pop_first() else {
                return;
            };
            self.mark_session_offline(cx, id);
        }
    }
}

impl Lockout {
    pub(crate) fn is_on_hold(&self, id: QueueId) -> bool {
        self.holds.contains_key(&id)
    }

    /// Whether a session that is due to expire at `due_at` must be kept. A lockout does not revive
    /// a session that was overdue before it began.
    pub(crate) fn prevents_expiry(&self, id: QueueId, due_at: u64) -> bool {
        (self.pauses_sessions() && due_at > self.accepted_sessions_at) || self.is_on_hold(id)
    }

    pub(crate) fn pauses_sessions(&self) -> bool {
        self.is_active || self.is_redirecting
    }

    /// Returns the time since which clients could have used the queue but did not, or `None` while
    /// they cannot use it.
    pub(crate) fn unused_since(&self, queue: &Queue) -> Option<u64> {
        let refused_at = self.users.refused_at(queue.definition.id);
        // The empty name stands for link sources that are not known yet.
        let may_be_source = queue.is_durable() && self.link_sources.contains(&Name::empty());
        if self.is_active || may_be_source || self.prevents_deletion(queue) {
            return None;
        }
        Some(queue.unused_since.max(self.ended_at).max(refused_at))
    }

    /// Whether the queue is protected from expiry and auto-deletion, because it is on hold or is
    /// the source of a link.
    pub(crate) fn prevents_deletion(&self, queue: &Queue) -> bool {
        let id = queue.definition.id;
        let is_idle_source = || {
            queue.consumers.has_no_consumers() && self.link_sources.contains(&queue.definition.name)
        };
        let is_needed_by_link = || self.link_holds.is_held(id) || is_idle_source();
        self.is_on_hold(id) || (may_be_deleted_when_unused(queue) && is_needed_by_link())
    }

    pub(crate) fn has_timers_to_restart(&self) -> bool {
        !self.paused_sessions.is_empty() && !self.pauses_sessions()
    }

    /// Applies a metadata fact, if it concerns a hold or the users of a queue.
    pub(crate) fn apply(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        self.users.apply(section, key, value);
        self.link_holds.apply(section, key, value);
        if section.as_bytes() != SECTION.as_bytes() {
            return;
        }
        let Some(id) = queue_of_key(key) else {
            return;
        };
        if value.is_some() {
            self.holds.insert(id, HoldStorage::Journal);
        } else {
            self.holds.remove(&id);
        }
    }

    pub(crate) fn remove_queue(&mut self, id: QueueId) {
        self.holds.remove(&id);
        self.paused_sessions.remove(&id);
        self.interrupted_sessions.remove(&id);
        self.link_holds.remove_queue(id);
        self.preserved_link_sources.remove(&id);
        self.users.remove_queue(id);
        self.needed.remove_queue(id);
    }

    /// The holds that belong in a checkpoint.
    pub(crate) fn journaled_holds(&self) -> Vec<Fact> {
        self.holds
            .iter()
            .filter(|(_, storage)| storage.is_journal())
            .map(|(id, _)| hold_started_fact(*id))
            .chain(self.link_holds.facts(HoldStorage::Journal))
            .collect()
    }
}

fn hold_started_fact(id: QueueId) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: key_of_queue(id),
        value: Some("true".into()),
    }
}

fn hold_ended_fact(id: QueueId) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: key_of_queue(id),
        value: None,
    }
}

/// Whether a durable queue or session can expire or be auto-deleted.
fn may_be_deleted_when_unused(queue: &Queue) -> bool {
    let may_expire = queue.settings.expires.is_some() || queue.role.session().is_some();
    queue.is_durable() && (queue.definition.auto_delete || may_expire)
}

fn key_of_queue(id: QueueId) -> Vec<Name> {
    vec![Name::truncated_from(id.0.to_string().as_bytes())]
}

fn queue_of_key(key: &[Name]) -> Option<QueueId> {
    key.first()?.to_string().parse().ok().map(QueueId)
}
