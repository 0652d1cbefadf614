//! Refuses new durable MQTT sessions while abandoned ones are using up the space (ADR 0022).
//!
//! A client that connects with ever new identifiers needs no publisher to fill the memory or the disk.
//! Each session that it leaves keeps its subscriptions, a delayed will and copies of retained messages.
//! Near a limit, the sessions that are created and then left are therefore summed for each user.
//!
//! Invariant: `by_user` and `total` are sums of the entries of `sessions`.

use std::collections::BTreeMap;

use menzil_model::{Name, QueueId};

use super::backlog::{ENTRY_BYTES, QUEUE_MEMORY_BYTES, message_bytes};
use super::blocks::Blocks;
use super::growth::ABANDONED_GROWTH_FACTOR;
use super::pressure::{Resource, Stage};
use crate::mqtt::checkpoint_bytes_of_empty_session;
use crate::queue::Queue;
use crate::shard::Shard;

/// A session is in the journal, in two checkpoints and in the space that is reserved for the next ones.
const DISK_COPIES: u64 = 6;
/// The approximate memory of a dormant session, of its place in the indexes, and of its entry here.
const SESSION_MEMORY_BYTES: u64 = 600;
/// The approximate memory of one level of a topic filter that no other subscription shares.
const FILTER_LEVEL_BYTES: u64 = 300;
/// Each checkpoint writes the sessions again, so this much disk space is too much before backlogs are blocked.
const EARLY_DISK_BYTES_MAX: u64 = 32 << 20;
/// At `max-bytes`, new sessions may add a tenth of the limit, up to this much.
const QUOTA_BYTES_MAX: u64 = 16 << 20;
/// If this many users have left sessions, the user does not tell the cause from other clients.
const USERS_MAX: usize = 100;

/// The sessions for which new ones are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbandonedSessions {
    /// Their number.
    pub count: u64,
    /// The resource that they are using up, or `None` for the limit `max-bytes`.
    pub resource: Option<Resource>,
    /// How much of it they use.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct NewSessions {
    /// Each session with its user and its size, which is `None` while its client is connected.
    sessions: BTreeMap<QueueId, (Name, Option<Size>)>,
    by_user: BTreeMap<Name, Size>,
    total: Size,
}

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    count: u64,
    memory_bytes: u64,
    disk_bytes: u64,
    quota_bytes: u64,
}

impl Size {
    fn of(queue: &Queue) -> Option<Self> {
        let session = queue.role.session()?;
        let will = session.state.will.as_deref();
        let state_bytes =
            checkpoint_bytes_of_empty_session(&session.client_id, &session.subscriptions, will);
        let entry_bytes = queue.index.len() * ENTRY_BYTES;
        let queue_bytes = if entry_bytes > 0 {
            QUEUE_MEMORY_BYTES
        } else {
            0
        };
        let level_count: usize = session
            .subscriptions
            .filters()
            .map(|filter| filter.split(|byte| *byte == b'/').count())
            .sum();
        let fixed_bytes = SESSION_MEMORY_BYTES + level_count as u64 * FILTER_LEVEL_BYTES;
        Some(Self {
            count: 1,
            memory_bytes: fixed_bytes + state_bytes + entry_bytes + queue_bytes,
            disk_bytes: state_bytes * DISK_COPIES + entry_bytes,
            quota_bytes: message_bytes(queue) + delayed_will_bytes(queue),
        })
    }

    fn combine(&mut self, other: Self, operation: fn(u64, u64) -> u64) {
        self.count = operation(self.count, other.count);
        self.memory_bytes = operation(self.memory_bytes, other.memory_bytes);
        self.disk_bytes = operation(self.disk_bytes, other.disk_bytes);
        self.quota_bytes = operation(self.quota_bytes, other.quota_bytes);
    }

    fn bytes(&self, resource: Option<Resource>) -> u64 {
        match resource {
            Some(Resource::Memory) => self.memory_bytes,
            Some(Resource::Disk) => self.disk_bytes,
            None => self.quota_bytes,
        }
    }
}

impl NewSessions {
    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    fn record_departure(&mut self, id: QueueId, size: Size) {
        if let Some((user, counted @ None)) = self.sessions.get_mut(&id) {
            *counted = Some(size);
            let of_user = self.by_user.entry(user.clone()).or_default();
            of_user.combine(size, u64::saturating_add);
            self.total.combine(size, u64::saturating_add);
        }
    }

    fn record_return(&mut self, id: QueueId) {
        let Some((user, counted)) = self.sessions.get_mut(&id) else {
            return;
        };
        let Some(size) = counted.take() else {
            return;
        };
        self.total.combine(size, u64::saturating_sub);
        if let Some(of_user) = self.by_user.get_mut(user) {
            of_user.combine(size, u64::saturating_sub);
            if of_user.count == 0 {
                self.by_user.remove(user);
            }
        }
    }
}

impl Blocks {
    pub(super) fn is_short_of_space(&self) -> bool {
        self.pressure.is_near_limit() || self.quota_block().is_some()
    }

    /// Returns the new sessions whose clients have left, if together they take too much.
    pub(super) fn abandoned_sessions(&self) -> Option<AbandonedSessions> {
        let total = self.new_sessions.total;
        let is_too_much = |resource: &Option<Resource>| match resource {
            Some(Resource::Disk) if self.pressure.disk == Stage::Throttling => {
                total.disk_bytes > EARLY_DISK_BYTES_MAX
            }
            Some(resource) => self
                .pressure
                .get(*resource)
                .blocks_weight(total.bytes(Some(*resource)) * ABANDONED_GROWTH_FACTOR),
            None => self.quota.as_ref().is_some_and(|(quota, _)| {
                quota.is_reached && total.quota_bytes > QUOTA_BYTES_MAX.min(quota.bytes_max / 10)
            }),
        };
        let resource = [Some(Resource::Disk), Some(Resource::Memory), None]
            .into_iter()
            .find(is_too_much)?;
        Some(AbandonedSessions {
            count: total.count,
            resource,
            bytes: total.bytes(resource),
        })
    }
}

impl Shard {
    /// Whether this user may create no durable session, because it has at least half of the average
    /// user's part in the abandoned ones, or because ever new users leave them.
    pub(crate) fn refuses_new_session(&self, user: &Name) -> bool {
        let blocks = &self.monitoring.blocks;
        let by_user = &blocks.new_sessions.by_user;
        let Some(all) = blocks.abandoned_sessions() else {
            return false;
        };
        let has_large_part = by_user
            .get(user)
            .is_some_and(|own| own.bytes(all.resource) >= all.bytes / by_user.len() as u64 / 2);
        has_large_part || by_user.len() >= USERS_MAX
    }

    pub(crate) fn is_new_session(&self, id: QueueId) -> bool {
        let new_sessions = &self.monitoring.blocks.new_sessions;
        new_sessions.sessions.contains_key(&id)
    }

    pub(crate) fn record_new_session(&mut self, id: QueueId, user: &Name) {
        let blocks = &mut self.monitoring.blocks;
        if blocks.is_short_of_space() {
            let sessions = &mut blocks.new_sessions.sessions;
            sessions.insert(id, (user.clone(), None));
        }
    }

    pub(crate) fn record_session_departure(&mut self, id: QueueId) {
        let new_sessions = &mut self.monitoring.blocks.new_sessions;
        if new_sessions.sessions.contains_key(&id)
            && let Some(size) = self.queues.by_id.inspect(id, Size::of).flatten()
        {
            new_sessions.record_departure(id, size);
        }
    }

    pub(crate) fn record_session_return(&mut self, id: QueueId) {
        self.monitoring.blocks.new_sessions.record_return(id);
    }

    pub(crate) fn forget_new_session(&mut self, id: QueueId) {
        let new_sessions = &mut self.monitoring.blocks.new_sessions;
        new_sessions.record_return(id);
        new_sessions.sessions.remove(&id);
    }
}

/// Returns the size of the will that waits in an offline session.
pub(super) fn delayed_will_bytes(queue: &Queue) -> u64 {
    let session = queue.role.session();
    session
        .filter(|session| session.connection.is_none())
        .and_then(|session| session.state.will.as_deref())
        .map_or(0, |will| will.message.total_bytes())
}
