//! Measures the growth of many offline MQTT sessions as one backlog (ADR 0022).
//!
//! A tracked backlog takes several times the memory of an offline session, so a broadcast to a large
//! fleet would raise the alarm that the tracking should prevent. Beyond [`TRACKED_SESSIONS_MAX`], a
//! session therefore becomes a *member* of a [`Group`], which is tracked and blocked in its place.
//!
//! Invariant: a group's `total` is the sum of its members' gains.

use std::collections::BTreeMap;

use menzil_model::QueueId;

use super::backlog::{DORMANT_ENTRY_BYTES, ENTRY_BYTES, Group, Measurement};
use super::sharing::SHARED_ENTRY_BYTES;
use crate::queue::QueueTable;

/// Offline sessions are tracked separately while there are fewer tracked backlogs than this.
pub(super) const TRACKED_SESSIONS_MAX: usize = 1000;
/// A session that takes more disk space by itself is tracked separately.
const MEMBER_BYTES_MAX: u64 = 64 << 10;
const MEMBERS_PER_SLICE: usize = 1000;
const BROADCAST_RECIPIENTS_MIN: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct OfflineSessions {
    broadcast: Members,
    direct: Members,
}

#[derive(Debug, Default)]
pub(super) struct Members {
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
    /// Their disk space. Each message is divided among its recipients.
    own_bytes: u64,
    count: u64,
}

impl Group {
    pub(super) const ALL: [Self; 2] = [Self::Broadcast, Self::Direct];

    pub(super) fn of_message(recipient_count: u64) -> Self {
        if recipient_count >= BROADCAST_RECIPIENTS_MIN {
            Self::Broadcast
        } else {
            Self::Direct
        }
    }
}

impl OfflineSessions {
    pub(super) fn get(&self, group: Group) -> &Members {
        match group {
            Group::Broadcast => &self.broadcast,
            Group::Direct => &self.direct,
        }
    }

    pub(super) fn get_mut(&mut self, group: Group) -> &mut Members {
        match group {
            Group::Broadcast => &mut self.broadcast,
            Group::Direct => &mut self.direct,
        }
    }

    pub(super) fn contains(&self, id: QueueId) -> bool {
        self.broadcast.members.contains_key(&id) || self.direct.members.contains_key(&id)
    }

    /// Ends the memberships of a session that is tracked separately from now on.
    pub(super) fn release(&mut self, id: QueueId) {
        self.broadcast.remove(id);
        self.direct.remove(id);
    }

    /// Whether the block of a group applies to a message of `bytes` for an untracked offline session.
    /// It does from half of the members' average. A direct message counts toward that, because ever
    /// new sessions could otherwise take one each.
    pub(super) fn is_heavy(&self, group: Group, id: QueueId, bytes: u64) -> bool {
        let Members { members, total } = self.get(group);
        let member_bytes = members.get(&id).map_or(0, |member| member.own_bytes.into());
        let added_bytes = match group {
            Group::Broadcast => 0,
            Group::Direct => bytes + ENTRY_BYTES,
        };
        member_bytes + added_bytes > total.own_bytes / members.len().max(1) as u64 / 2
    }

    /// Reviews a slice of each group from `start`. Returns where the following slices begin.
    pub(super) fn review(&mut self, queues: &QueueTable, start: QueueId) -> Option<QueueId> {
        let next = Group::ALL.map(|group| self.get_mut(group).review(queues, start));
        next.into_iter().flatten().min()
    }
}

impl Members {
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
    fn review(&mut self, queues: &QueueTable, start: QueueId) -> Option<QueueId> {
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
        self.own_bytes += u64::from(member.own_bytes);
        self.count += u64::from(member.gained_count);
    }

    fn subtract(&mut self, member: Member) {
        self.own_bytes -= u64::from(member.own_bytes);
        self.count -= u64::from(member.gained_count);
    }
}

fn narrow(amount: u64) -> u32 {
    u32::try_from(amount).unwrap_or(u32::MAX)
}
