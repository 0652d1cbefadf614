//! Groups of sessions that share a subscription (MQTT 5.0 §4.8.2).
//!
//! A group's messages wait in the group's own queue, which can be consumed like any other queue.
//! From there, each entry is assigned to the session of one member. An *entry* is a message's place
//! in a queue. An assigned entry is in both queues, and counts as unacknowledged in the group's
//! queue, until it is removed from both or returned to the group. A session is identified by the id
//! of its queue.
//!
//! The *rotation* is the round-robin order of the members. A member is *suspended* while it lacks
//! the read permission. Invariant: the rotation holds only connected members that are not
//! suspended.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use menzil_model::fact::QueueDefinition;
use menzil_model::{Map, Name, QueueId, Sequence, Value};
use twox_hash::XxHash3_64;

use crate::api::mqtt::Options;
use crate::memory::SlotIndex;

/// The name prefix that is reserved for the queues of shared subscriptions.
pub(crate) const SHARED_QUEUE_PREFIX: &[u8] = b"mqtt.share/";

/// The queue argument that holds a shared subscription's filter, including `$share/` and the group
/// name.
pub(crate) const SHARED_FILTER_ARGUMENT: &[u8] = b"x-mqtt-filter";

/// The length of the hash suffix of a truncated queue name: `~` and 16 hexadecimal digits.
const HASH_SUFFIX_BYTES: usize = 17;

/// The origin of an entry that was assigned to a session: the group's queue, and the position of
/// the entry in that queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SharedMessageAssignment {
    pub(crate) group: QueueId,
    pub(crate) group_sequence: Sequence,
    /// Whether the assignment is in the journal, so that one record settles the entry in both
    /// queues.
    pub(crate) durable: bool,
}

/// A session that shares the subscription.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupMember {
    /// The position of the session's queue in the shard's queue table.
    pub(crate) slot: SlotIndex,
    pub(crate) options: Options,
    pub(crate) durable: bool,
    /// The member's client lacks the read permission for this subscription, so it receives nothing.
    pub(crate) is_suspended: bool,
}

/// A shared subscription and its members.
#[derive(Debug, Default)]
pub(crate) struct SharedSubscriptionGroup {
    pub(crate) queue: Option<QueueId>,
    members: BTreeMap<QueueId, GroupMember>,
    /// The connected members, in round-robin order.
    rotation: VecDeque<QueueId>,
    /// The number of members whose sessions survive a restart.
    durable_count: usize,
    /// The number of suspended members.
    suspended_count: usize,
    /// The number of members that subscribed with QoS 1 or 2.
    qos1_or_2_count: usize,
    /// Whether queued messages are kept after the last member leaves, which is the case if that
    /// member had lost its read permission, or if the queue was paused.
    keeps_backlog: bool,
}

impl SharedSubscriptionGroup {
    /// Whether the shared subscription has any member, even one without the read permission.
    pub(crate) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Whether the shared subscription queues new messages: some member has the read permission.
    pub(crate) fn accepts_messages(&self) -> bool {
        self.members.len() > self.suspended_count
    }

    /// Whether the session is a member that lacks the permission for this subscription.
    pub(crate) fn is_suspended(&self, id: QueueId) -> bool {
        self.members
            .get(&id)
            .is_some_and(|member| member.is_suspended)
    }

    /// Whether a member is connected and all members subscribed with QoS 0.
    pub(crate) fn is_connected_and_all_qos0(&self) -> bool {
        self.qos1_or_2_count == 0 && self.has_connected_member()
    }

    /// Whether a connected member can receive messages.
    pub(crate) fn has_connected_member(&self) -> bool {
        !self.rotation.is_empty()
    }

    /// Whether one of the members survives a restart.
    pub(crate) fn is_durable(&self) -> bool {
        self.durable_count > 0
    }

    /// Whether a message with this QoS stays on disk until it is acknowledged, whichever member
    /// gets it. With QoS 0 or 2, it leaves the shared queue before it is sent.
    pub(crate) fn persists_until_acknowledged(&self, qos: u8) -> bool {
        let persists_for = |member: &GroupMember| match qos.min(member.options.qos()) {
            0 => false,
            1 => true,
            // With QoS 2, only the member's session holds the message, so that session must be
            // durable.
            _ => member.durable,
        };
        self.is_durable()
            && self
                .members
                .values()
                .all(|member| member.is_suspended || persists_for(member))
    }

    /// Returns the connected members, in round-robin order.
    pub(crate) fn connected_members(&self) -> impl Iterator<Item = (QueueId, GroupMember)> + '_ {
        self.rotation
            .iter()
            .filter_map(|id| Some((*id, *self.members.get(id)?)))
    }

    /// Returns all members, connected or offline.
    pub(crate) fn members(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.members.keys().copied()
    }

    /// Whether every member is connected and has the read permission.
    pub(crate) fn are_all_members_connected(&self) -> bool {
        self.rotation.len() == self.members.len()
    }

    /// Keeps the queued messages for a future member.
    pub(crate) fn keep_backlog(&mut self) {
        self.keeps_backlog = true;
    }

    /// Advances the round-robin order past the member at this position.
    pub(crate) fn advance_round_robin_past(&mut self, position: usize) {
        if position < self.rotation.len() {
            self.rotation.rotate_left(position + 1);
        }
    }

    fn remove(&mut self, id: QueueId) -> Option<GroupMember> {
        let member = self.members.remove(&id)?;
        if member.durable {
            self.durable_count -= 1;
        }
        if member.is_suspended {
            self.suspended_count -= 1;
        }
        if member.options.qos() > 0 {
            self.qos1_or_2_count -= 1;
        }
        Some(member)
    }

    fn is_unused(&self) -> bool {
        self.queue.is_none() && self.members.is_empty()
    }
}

/// All shared subscriptions of a shard, by filter.
#[derive(Debug, Default)]
pub(crate) struct SharedSubscriptions {
    by_filter: BTreeMap<Bytes, SharedSubscriptionGroup>,
    by_name: Map<Name, QueueId>,
}

impl SharedSubscriptions {
    pub(crate) fn get(&self, filter: &[u8]) -> Option<&SharedSubscriptionGroup> {
        self.by_filter.get(filter)
    }

    pub(crate) fn get_mut(&mut self, filter: &[u8]) -> Option<&mut SharedSubscriptionGroup> {
        self.by_filter.get_mut(filter)
    }

    /// Looks up a shared subscription's queue by name.
    pub(crate) fn queue_by_name(&self, name: &[u8]) -> Option<QueueId> {
        self.by_name.get(name).copied()
    }

    /// Returns the number of shared subscriptions that have a queue.
    pub(crate) fn count(&self) -> usize {
        self.by_name.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Bytes, &SharedSubscriptionGroup)> {
        self.by_filter.iter()
    }

    /// Returns the queues of shared subscriptions that have no members, each with whether its
    /// messages must be kept.
    pub(crate) fn queues_without_members(&self) -> Vec<(QueueId, bool)> {
        self.by_filter
            .values()
            .filter(|group| !group.has_members())
            .filter_map(|group| Some((group.queue?, group.keeps_backlog)))
            .collect()
    }

    /// Makes every shared subscription keep its queued messages even without members, because after
    /// a restart it is not known why the members left.
    pub(crate) fn keep_all_queued_messages(&mut self) {
        for group in self.by_filter.values_mut() {
            group.keeps_backlog = true;
        }
    }

    /// Registers a shared subscription's queue.
    pub(crate) fn set_queue(&mut self, filter: &Bytes, name: Name, id: QueueId) {
        self.by_filter.entry(filter.clone()).or_default().queue = Some(id);
        self.by_name.insert(name, id);
    }

    /// Unregisters a shared subscription's deleted queue.
    pub(crate) fn remove_queue(&mut self, filter: &[u8], name: &Name) {
        self.by_name.remove(name);
        self.update_and_remove_if_unused(filter, |group| group.queue = None);
    }

    /// Adds a session as a member, replacing its previous membership.
    pub(crate) fn add_member(
        &mut self,
        filter: &Bytes,
        id: QueueId,
        member: GroupMember,
        is_connected: bool,
    ) {
        let group = self.by_filter.entry(filter.clone()).or_default();
        group.remove(id);
        group.members.insert(id, member);
        if member.durable {
            group.durable_count += 1;
        }
        if member.options.qos() > 0 {
            group.qos1_or_2_count += 1;
        }
        if member.is_suspended {
            group.suspended_count += 1;
            self.mark_member_disconnected(filter, id);
        } else if is_connected {
            self.mark_member_connected(filter, id);
        }
    }

    /// Removes a session from a shared subscription.
    pub(crate) fn remove_member(&mut self, filter: &[u8], id: QueueId) {
        self.update_and_remove_if_unused(filter, |group| {
            if let Some(member) = group.remove(id) {
                group.keeps_backlog = member.is_suspended;
            }
            group.rotation.retain(|other| *other != id);
        });
    }

    /// Adds a connected member to the round-robin order.
    pub(crate) fn mark_member_connected(&mut self, filter: &[u8], id: QueueId) {
        self.update_and_remove_if_unused(filter, |group| {
            if !group.is_suspended(id) && !group.rotation.contains(&id) {
                group.rotation.push_back(id);
            }
        });
    }

    /// Removes a member from the round-robin order.
    pub(crate) fn mark_member_disconnected(&mut self, filter: &[u8], id: QueueId) {
        self.update_and_remove_if_unused(filter, |group| {
            group.rotation.retain(|other| *other != id);
        });
    }

    fn update_and_remove_if_unused(
        &mut self,
        filter: &[u8],
        change: impl FnOnce(&mut SharedSubscriptionGroup),
    ) {
        let Some(group) = self.by_filter.get_mut(filter) else {
            return;
        };
        change(group);
        if group.is_unused() {
            self.by_filter.remove(filter);
        }
    }

    pub(crate) fn check_invariants(&self) {
        let queues = self.by_filter.values().filter_map(|group| group.queue);
        assert_eq!(queues.count(), self.by_name.len());
        for group in self.by_filter.values() {
            assert!(!group.is_unused());
            assert!(
                group
                    .rotation
                    .iter()
                    .all(|id| group.members.contains_key(id))
            );
            assert!(!group.rotation.iter().any(|id| group.is_suspended(*id)));
            let suspended = group.members.values().filter(|member| member.is_suspended);
            assert_eq!(suspended.count(), group.suspended_count);
            let durable = group.members.values().filter(|member| member.durable);
            assert_eq!(durable.count(), group.durable_count);
        }
    }
}

/// Returns the name of a shared subscription's queue, `mqtt.share/GROUP/FILTER`. A name that is too
/// long is truncated and ends with a hash of the whole filter.
pub(crate) fn shared_queue_name(filter: &[u8]) -> Name {
    let rest = filter.strip_prefix(b"$share/").unwrap_or(filter);
    let full_name = [SHARED_QUEUE_PREFIX, rest].concat();
    if let Some(name) = Name::new(&full_name) {
        return name;
    }
    let text = String::from_utf8_lossy(&full_name);
    let mut end = Name::BYTES_MAX - HASH_SUFFIX_BYTES;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    let hash = XxHash3_64::oneshot(filter);
    let truncated = text.get(..end).unwrap_or_default();
    Name::truncated_from(format!("{truncated}~{hash:016x}").as_bytes())
}

/// The inverse of `shared_queue_name`; `None` for the name of any other queue. For a truncated name
/// the result is wider than the subscription: `#` follows its complete levels.
pub fn shared_filter_of_name(queue: &[u8]) -> Option<Vec<u8>> {
    let rest = queue.strip_prefix(SHARED_QUEUE_PREFIX)?;
    // Truncation stops at a character boundary, so a truncated name can be a few bytes shorter than
    // the maximum.
    let is_truncated = queue.len() + char::MAX.len_utf8() > Name::BYTES_MAX
        && queue.iter().nth_back(HASH_SUFFIX_BYTES - 1) == Some(&b'~');
    if !is_truncated {
        return Some([b"$share/", rest].concat());
    }
    let end = rest.iter().rposition(|byte| *byte == b'/');
    let levels = end.and_then(|end| rest.get(..end)).unwrap_or(rest);
    Some([b"$share/", levels, b"/#"].concat())
}

/// Returns the hint to append when access to a queue is refused. It is empty unless the queue
/// belongs to a shared subscription.
pub fn shared_queue_hint(queue: &[u8]) -> &'static str {
    if queue.starts_with(SHARED_QUEUE_PREFIX) {
        "; this queue also needs the topic permissions and topic rules for its filter"
    } else {
        ""
    }
}

/// Returns the filter of the shared subscription that owns the queue, if any.
pub(crate) fn shared_filter_of_queue(queue: &QueueDefinition) -> Option<Bytes> {
    if !queue.name.as_bytes().starts_with(SHARED_QUEUE_PREFIX) {
        return None;
    }
    let Value::LongString(filter) = queue.arguments.find(SHARED_FILTER_ARGUMENT)? else {
        return None;
    };
    Some(Bytes::copy_from_slice(filter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_name_has_group_and_filter_and_is_truncated() {
        assert_eq!(
            shared_queue_name(b"$share/g/a/+/#").as_bytes(),
            b"mqtt.share/g/a/+/#"
        );
        let long = |last: &str| {
            let filter = format!("$share/g/{}{last}", "\u{e4}/".repeat(200));
            shared_queue_name(filter.as_bytes())
        };
        assert!(long("a").as_bytes().len() > 250);
        assert!(std::str::from_utf8(long("a").as_bytes()).is_ok());
        assert_ne!(long("a"), long("b"));
    }
}
