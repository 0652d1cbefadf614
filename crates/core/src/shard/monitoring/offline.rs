//! Measures the growth of many offline MQTT sessions as one backlog (ADR 0022).
//!
//! A tracked backlog takes several times the memory of an offline session, so a broadcast to a large
//! fleet would raise the alarm that the tracking should prevent. Beyond [`TRACKED_SESSIONS_MAX`], a
//! session therefore becomes a *member* of one group, which is tracked and blocked in its place.
//!
//! Invariant: `total` is the sum of the members' gains.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use super::backlog::{DORMANT_ENTRY_BYTES, ENTRY_BYTES, Measurement};
use super::sharing::SHARED_ENTRY_BYTES;
use crate::queue::QueueTable;

/// Offline sessions are tracked separately while there are fewer tracked backlogs than this.
pub(super) const TRACKED_SESSIONS_MAX: usize = 1000;
/// A session that takes more disk space by itself is tracked separately.
const MEMBER_BYTES_MAX: u64 = 64 << 10;
const MEMBERS_PER_SLICE: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct OfflineSessions {
    members: BTreeMap<QueueId, Member>,
    total: Gain,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    /// The smallest size since the session became a member.
    bytes_min: u64,
    gained_bytes: u64,
    /// These two are at most [`MEMBER_BYTES_MAX`].
    own_bytes: u32,
    gained_count: u32,
}

/// The messages that members have received and still hold.
#[derive(Clone, Copy, Debug, Default)]
struct Gain {
    bytes: u64,
    /// Their disk space. Each message is divided among its recipients.
    own_bytes: u64,
    count: u64,
}

impl OfflineSessions {
    /// Returns the size of the group.
    pub(super) fn measure(&self) -> Measurement {
        Measurement {
            message_bytes: self.total.own_bytes,
            message_count: self.total.count,
            disk_bytes: self.total.own_bytes,
            memory_bytes: self.total.count * DORMANT_ENTRY_BYTES,
            ..Measurement::default()
        }
    }

    pub(super) fn contains(&self, id: QueueId) -> bool {
        self.members.contains_key(&id)
    }

    /// Whether a member has gained at least half of the average.
    pub(super) fn is_heavy(&self, id: QueueId) -> bool {
        self.members.get(&id).is_some_and(|member| {
            member.gained_bytes >= self.total.bytes / self.members.len() as u64 / 2
        })
    }

    /// Adds a message that `recipient_count` backlogs share to a session that is now of the size `held`.
    /// Returns false if the session is then too large to be a member.
    pub(super) fn try_add(
        &mut self,
        id: QueueId,
        held: &Measurement,
        message_bytes: u64,
        recipient_count: u64,
    ) -> bool {
        let mut member = self.remove(id).unwrap_or(Member {
            bytes_min: u64::MAX,
            gained_bytes: 0,
            own_bytes: 0,
            gained_count: 0,
        });
        member.deduct_removed(held);
        let bytes = message_bytes + ENTRY_BYTES;
        let own_bytes =
            u64::from(member.own_bytes) + (bytes / recipient_count).max(SHARED_ENTRY_BYTES);
        if own_bytes > MEMBER_BYTES_MAX {
            return false;
        }
        member.gained_bytes += bytes;
        member.own_bytes = narrow(own_bytes);
        member.gained_count += 1;
        self.total.add(member);
        self.members.insert(id, member);
        true
    }

    /// Measures the next slice of members from `start`, and removes those that have lost their gain.
    /// Returns where the following slice begins.
    pub(super) fn review(&mut self, queues: &QueueTable, start: QueueId) -> Option<QueueId> {
        let mut remaining = self.members.range_mut(start..);
        let mut emptied = Vec::new();
        for (id, member) in remaining.by_ref().take(MEMBERS_PER_SLICE) {
            self.total.subtract(*member);
            member.deduct_removed(&Measurement::of(queues, *id));
            self.total.add(*member);
            if member.gained_bytes == 0 {
                emptied.push(*id);
            }
        }
        let next = remaining.next().map(|(id, _)| *id);
        for id in emptied {
            self.members.remove(&id);
        }
        next
    }

    /// Ends the membership of a session that is tracked separately from now on.
    pub(super) fn release(&mut self, id: QueueId) {
        self.remove(id);
    }

    fn remove(&mut self, id: QueueId) -> Option<Member> {
        let member = self.members.remove(&id)?;
        self.total.subtract(member);
        Some(member)
    }
}

impl Member {
    /// Reduces the gain by the messages that have left the session.
    fn deduct_removed(&mut self, held: &Measurement) {
        let bytes = held.message_bytes + held.message_count * ENTRY_BYTES;
        self.bytes_min = self.bytes_min.min(bytes);
        let kept_bytes = bytes - self.bytes_min;
        if kept_bytes < self.gained_bytes {
            let reduce = |amount: u32| narrow(u64::from(amount) * kept_bytes / self.gained_bytes);
            self.own_bytes = reduce(self.own_bytes);
            self.gained_count = reduce(self.gained_count);
            self.gained_bytes = kept_bytes;
        }
    }
}

impl Gain {
    fn add(&mut self, member: Member) {
        self.bytes += member.gained_bytes;
        self.own_bytes += u64::from(member.own_bytes);
        self.count += u64::from(member.gained_count);
    }

    fn subtract(&mut self, member: Member) {
        self.bytes -= member.gained_bytes;
        self.own_bytes -= u64::from(member.own_bytes);
        self.count -= u64::from(member.gained_count);
    }
}

fn narrow(amount: u64) -> u32 {
    u32::try_from(amount).unwrap_or(u32::MAX)
}
