//! The state of a session, apart from its queue.
//!
//! A session's messages are *entries* of its queue, and an entry's *sequence* is its position
//! there. An idle session can become *dormant*, which means that it is stored in a compact form
//! until it is needed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Range;
use menzil_model::fact::SessionState;
use menzil_model::{ConnectionId, Name, QueueId, Sequence};

use super::glob::Glob;
use super::group::SharedMessageAssignment;
use super::in_flight::InFlightWindow;
use super::subscriptions::{SubscriptionIds, Subscriptions};
use super::topic_route::TopicRoute;
use crate::api::mqtt::{Options, TopicRights};
use crate::memory::SlotIndex;

/// The number of low bits of a session entry's sequence that hold its [`DeliveryFlags`]. The other
/// bits are a counter.
pub(crate) const SESSION_FLAG_BITS: u32 = 5;

/// The QoS and flags with which a queued message is delivered. They are the low bits of its
/// sequence number in the queue, so every record that stores the sequence also stores the flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryFlags {
    /// Quality of service.
    pub(crate) qos: u8,
    /// The retain flag.
    pub(crate) retain: bool,
    /// The entry was delivered on arrival, so after a crash the client may already have it.
    pub(crate) was_sent_on_arrival: bool,
    /// The message was assigned to the session by a shared subscription.
    pub(crate) shared: bool,
}

impl DeliveryFlags {
    pub(super) const QOS_MASK: u8 = 0b11;
    const RETAIN_BIT: u32 = 2;
    const SENT_ON_ARRIVAL_BIT: u32 = 3;
    const SHARED_BIT: u32 = 4;

    /// Encodes the flags as the low bits of a sequence.
    pub(crate) fn to_bits(self) -> u8 {
        self.qos & Self::QOS_MASK
            | u8::from(self.retain) << Self::RETAIN_BIT
            | u8::from(self.was_sent_on_arrival) << Self::SENT_ON_ARRIVAL_BIT
            | u8::from(self.shared) << Self::SHARED_BIT
    }

    /// Decodes the flags from an entry's sequence.
    pub(crate) fn from_sequence(sequence: Sequence) -> Self {
        let bits = sequence.0;
        Self {
            qos: u8::try_from(bits & u64::from(Self::QOS_MASK))
                .unwrap_or(0)
                .min(2),
            retain: bits & (1 << Self::RETAIN_BIT) != 0,
            was_sent_on_arrival: bits & (1 << Self::SENT_ON_ARRIVAL_BIT) != 0,
            shared: bits & (1 << Self::SHARED_BIT) != 0,
        }
    }
}

/// The connection of a session's client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionConnection {
    pub(crate) connection: ConnectionId,
    pub(crate) slot: SlotIndex,
    /// The most QoS 1 and 2 messages that the client may have in flight.
    pub(crate) receive_max: u16,
    /// The limit in effect. It is below `receive_max` only while memory is short.
    pub(crate) in_flight_max: u16,
    /// Delivery pauses once this many bytes are in flight.
    pub(crate) bytes_max: u32,
    /// Whether the client resends a refused publish, as clients before MQTT 5.0 do.
    pub(crate) repeats_refused: bool,
}

/// The progress of sending retained messages to a new subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetainedDeliveryCursor {
    pub(crate) options: Options,
    /// The last topic that was searched; empty at the start.
    pub(crate) resume_after: Bytes,
}

/// The state of an MQTT session.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client_id: Bytes,
    /// The identity of the clients that may resume the session, as an encoded
    /// [`super::SessionOwner`].
    pub(crate) user: Name,
    /// The topics that the session's client may read and write; `None` allows everything.
    pub(crate) rights: Option<Arc<TopicRights>>,
    /// The glob patterns of a Redis `PSUBSCRIBE` client, which narrow its wildcard subscriptions.
    pub(crate) redis_patterns: Option<Arc<[Arc<Glob>]>>,
    /// Entries before this sequence may have been queued for a subscription whose permission has
    /// since been revoked.
    pub(crate) revoked_below: Sequence,
    /// Whether delivery stops at a message whose permission was revoked, instead of discarding that
    /// message. `Shard::set_discards_deferred` sets this flag.
    pub(crate) defers_discards: bool,
    pub(crate) state: SessionState,
    /// Whether a will was ever written to the journal. If so, the session's end is written too,
    /// even if the session is transient.
    pub(crate) had_will: bool,
    pub(crate) connection: Option<SessionConnection>,
    pub(crate) subscriptions: Subscriptions,
    /// The entries that shared subscriptions have assigned to the session.
    pub(crate) shared_assignments: BTreeMap<Sequence, SharedMessageAssignment>,
    /// The queue of the shared subscription that most recently assigned an entry to the session.
    pub(crate) last_shared_queue: QueueId,
    /// Retained messages still to be sent, by subscription filter.
    pub(crate) retained_cursors: BTreeMap<Bytes, RetainedDeliveryCursor>,
    /// The sequences of queued retained messages, with the identifier of the subscription that
    /// requested them. They are lost at a restart.
    pub(crate) retained_subscription_ids: Vec<(std::ops::Range<Sequence>, u32)>,
    /// The unacknowledged deliveries, in order.
    pub(crate) in_flight: InFlightWindow,
    /// The entries that were in flight during a planned change of leader that did not carry over
    /// the client's connection. The list is cleared when the client connects.
    pub(crate) in_flight_at_handoff: Vec<Sequence>,
    /// Packet identifiers of incoming QoS 2 messages that await PUBREL, each with the journal index
    /// that its PUBREC waits for.
    pub(crate) awaiting_pubrel: BTreeMap<u16, u64>,
    /// Entries for which the client has sent PUBREC.
    pub(crate) awaiting_pubcomp: BTreeSet<Sequence>,
    /// The last entry that a QoS 0 message may not overtake: another QoS 0 message (MQTT-4.6.0-6),
    /// or a retained one, which would otherwise arrive after a newer message of its topic.
    pub(crate) qos0_barrier: Sequence,
    /// The cached route of the last publish.
    pub(crate) route: Option<Box<TopicRoute>>,
    /// When the session expires or its will is due, whichever is earlier.
    pub(crate) due_at: Option<u64>,
    /// QoS 0 messages that were dropped while the client was offline.
    pub(crate) dropped_offline: u64,
    /// How often a client has connected since the last restart or change of leader.
    pub(crate) connect_count: u64,
}

impl Session {
    pub(crate) fn new(client_id: Bytes, user: Name) -> Self {
        Self {
            client_id,
            user,
            rights: None,
            redis_patterns: None,
            revoked_below: Sequence(0),
            defers_discards: false,
            state: SessionState::default(),
            had_will: false,
            connection: None,
            subscriptions: Subscriptions::default(),
            retained_subscription_ids: Vec::new(),
            shared_assignments: BTreeMap::new(),
            last_shared_queue: QueueId(0),
            retained_cursors: BTreeMap::new(),
            in_flight: InFlightWindow::default(),
            in_flight_at_handoff: Vec::new(),
            awaiting_pubrel: BTreeMap::new(),
            awaiting_pubcomp: BTreeSet::new(),
            qos0_barrier: Sequence(0),
            route: None,
            due_at: None,
            dropped_offline: 0,
            connect_count: 0,
        }
    }

    /// Whether no exchange of packets is in progress, so that the session may become dormant.
    pub(crate) fn is_idle(&self) -> bool {
        // Every field is listed, so that a new field cannot be overlooked here.
        let Self {
            redis_patterns,
            shared_assignments,
            in_flight,
            awaiting_pubrel,
            awaiting_pubcomp,
            // A dormant session keeps these.
            client_id: _,
            user: _,
            rights: _,
            revoked_below: _,
            state: _,
            had_will: _,
            connection: _,
            subscriptions: _,
            last_shared_queue: _,
            qos0_barrier: _,
            due_at: _,
            dropped_offline: _,
            connect_count: _,
            defers_discards: _,
            retained_cursors: _,
            retained_subscription_ids: _,
            // An empty queue does not need these; see `can_be_dormant_with_entries`.
            in_flight_at_handoff: _,
            route: _,
        } = self;
        in_flight.is_unused()
            && redis_patterns.is_none()
            && shared_assignments.is_empty()
            && awaiting_pubrel.is_empty()
            && awaiting_pubcomp.is_empty()
    }

    /// Whether an idle session may become dormant although it has entries.
    pub(crate) fn can_be_dormant_with_entries(&self) -> bool {
        self.connection.is_none() && self.in_flight_at_handoff.is_empty()
    }

    /// Passes each number and flag that a dormant session keeps to `visit`. The visitor may read or
    /// overwrite the value, so the same function serves to save and to restore a session.
    pub(crate) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        let mut expiry = self.state.expiry.into();

        visit(&mut expiry);

        self.state.expiry = u32::try_from(expiry).unwrap_or(u32::MAX);
        for flag in [&mut self.had_will, &mut self.defers_discards] {
            let mut number = u64::from(*flag);
            visit(&mut number);
            *flag = number != 0;
        }
        visit(&mut self.revoked_below.0);
        visit(&mut self.last_shared_queue.0);
        visit(&mut self.qos0_barrier.0);
        visit(&mut self.dropped_offline);
        visit(&mut self.connect_count);
    }

    /// Whether the QoS 1 or 2 entry with this sequence can be sent now.
    #[inline]
    pub(crate) fn can_send_entry(
        &self,
        connection: &SessionConnection,
        sequence: Sequence,
    ) -> bool {
        !self.is_in_flight_limit_reached(connection)
            && !self.in_flight.is_packet_id_in_use(sequence)
    }

    /// Whether the client has reached its limit of in-flight messages or bytes.
    #[inline]
    pub(crate) fn is_in_flight_limit_reached(&self, connection: &SessionConnection) -> bool {
        self.in_flight.len() >= usize::from(connection.in_flight_max)
            || self.in_flight.total_bytes() >= u64::from(connection.bytes_max)
    }

    /// Records a queued message. If it has QoS 0, later QoS 0 messages must not overtake it.
    #[inline]
    pub(crate) fn record_enqueued_message(&mut self, sequence: Sequence) {
        if DeliveryFlags::from_sequence(sequence).qos == 0 {
            self.qos0_barrier = sequence;
        }
    }

    /// Returns an entry's subscription identifiers. A retained message gets the identifier of the
    /// subscription that requested it. Any other message gets the identifiers of all matching
    /// subscriptions (MQTT-3.3.4-3).
    pub(crate) fn subscription_ids_for(&self, sequence: Sequence, topic: &[u8]) -> SubscriptionIds {
        let mut retained = self.retained_subscription_ids.iter();
        match retained.find(|(sequences, _)| sequences.contains(&sequence)) {
            // The value 0 means that the subscription has no identifier.
            Some((_, 0)) => SubscriptionIds::new(),
            Some((_, id)) => SubscriptionIds::from_slice(&[*id]),
            None => self.subscriptions.ids_matching_topic(topic),
        }
    }

    /// Records which sequences hold the retained messages for a subscription, so that they are sent
    /// with its identifier. `head` is a lower bound for the queue's ready entries.
    pub(crate) fn record_retained_deliveries(
        &mut self,
        sequences: std::ops::Range<Sequence>,
        filter: &[u8],
        head: Sequence,
    ) {
        let in_flight = &self.in_flight;
        // Forget the ranges whose messages are neither waiting nor in flight.
        self.retained_subscription_ids.retain(|(sequences, _)| {
            sequences.end > head || in_flight.has_entry_in_range(sequences)
        });
        if self.subscriptions.has_subscription_ids() && !sequences.is_empty() {
            let id = self
                .subscriptions
                .get(filter)
                .map_or(0, |settings| settings.id);
            self.retained_subscription_ids.push((sequences, id));
        }
    }

    /// Removes a subscription. Returns false if it does not exist.
    pub(crate) fn unsubscribe(&mut self, filter: &[u8]) -> bool {
        self.stop_sending_retained(filter);
        self.subscriptions.remove(filter)
    }

    /// Stops sending retained messages to a subscription.
    pub(crate) fn stop_sending_retained(&mut self, filter: &[u8]) {
        self.retained_cursors.remove(filter);
        if self.retained_cursors.is_empty() {
            // An empty `BTreeMap` keeps one node, which is a third of an idle session's memory, so
            // free it.
            self.retained_cursors.clear();
        }
    }

    /// Whether the shared subscription with this filter is suspended for lack of a permission, or
    /// is refused by the client's `rights`.
    pub(crate) fn is_subscription_denied(&self, filter: &[u8]) -> bool {
        let subscribed = self.subscriptions.get(filter);
        subscribed.is_some_and(|settings| settings.options.is_suspended())
            || self
                .rights
                .as_deref()
                .is_some_and(|rights| rights.refusal(filter).is_some())
    }

    /// For a topic that matches a subscription, whether it also passes the session's Redis
    /// patterns, if there are any.
    pub(crate) fn redis_patterns_match(&self, topic: &[u8], channel: &[u8]) -> bool {
        self.redis_patterns.as_deref().is_none_or(|patterns| {
            self.subscriptions.get(topic).is_some()
                || patterns.iter().any(|glob| glob.matches(channel))
        })
    }

    /// The CPU cost of matching a channel against the session's Redis patterns, in the steps of
    /// [`crate::budget`].
    pub(crate) fn pattern_matching_cost(&self, channel: &[u8]) -> u64 {
        let scanned = self
            .redis_patterns
            .as_deref()
            .unwrap_or_default()
            .iter()
            .filter(|glob| channel.starts_with(glob.prefix()));
        (scanned.count() * channel.len()) as u64
    }

    /// Returns the filters of the session's shared subscriptions.
    pub(crate) fn shared_subscription_filters(&self) -> Vec<Bytes> {
        self.subscriptions
            .shared_subscription_filters()
            .cloned()
            .collect()
    }

    /// Forgets the messages that left the session's queue. Returns those that came from shared
    /// subscriptions.
    pub(crate) fn forget_removed_entries(
        &mut self,
        ranges: &[Range],
    ) -> Vec<(Sequence, SharedMessageAssignment)> {
        let mut removed = Vec::new();
        for range in ranges {
            let range = range.first..=range.last;
            for (sequence, assignment) in self.shared_assignments.range(range.clone()) {
                removed.push((*sequence, *assignment));
            }
            let released: Vec<Sequence> = self.awaiting_pubcomp.range(range).copied().collect();
            for sequence in released {
                self.awaiting_pubcomp.remove(&sequence);
            }
        }
        removed
    }
}
