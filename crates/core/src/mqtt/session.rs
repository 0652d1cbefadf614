//! What a session knows beside its queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Range;
use menzil_model::fact::SessionState;
use menzil_model::{ConnectionId, Name, QueueId, Sequence};

use super::flight::Flight;
use super::glob::Glob;
use super::group::Link;
use super::rights::TopicRights;
use super::subscriptions::{Ids, Subscriptions};
use super::topic_route::TopicRoute;
use super::tree::Options;
use crate::memory::Place;

/// How an entry goes to its client: the lower bits of its place in the queue's order, so that
/// everything that keeps the place keeps this too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grant {
    /// Quality of service.
    pub(crate) qos: u8,
    /// The retain flag.
    pub(crate) retain: bool,
    /// It went out as it came in: after a crash it may be known to the client.
    pub(crate) sent: bool,
    /// It came from the queue of a group.
    pub(crate) shared: bool,
}

impl Grant {
    /// As in an entry's place.
    pub(crate) fn bits(self) -> u8 {
        self.qos & 3
            | u8::from(self.retain) << 2
            | u8::from(self.sent) << 3
            | u8::from(self.shared) << 4
    }

    /// That of an entry.
    pub(crate) fn of(sequence: Sequence) -> Self {
        let bits = sequence.0;
        Self {
            qos: u8::try_from(bits & 3).unwrap_or(0).min(2),
            retain: bits & 4 != 0,
            sent: bits & 8 != 0,
            shared: bits & 16 != 0,
        }
    }
}

/// The connection of a session's client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionLink {
    pub(crate) connection: ConnectionId,
    pub(crate) place: Place,
    /// How many entries of QoS 1 and 2 it takes at once.
    pub(crate) receive_max: u16,
    /// With so many bytes of them out it gets no more.
    pub(crate) bytes_max: u32,
    /// It sends a refused publish again.
    pub(crate) repeats_refused: bool,
}

/// Retained messages that are on their way to a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sending {
    pub(crate) options: Options,
    /// The last topic that came; empty where none did.
    pub(crate) behind: Bytes,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client_id: Bytes,
    /// An encoded [`super::SessionOwner`].
    pub(crate) user: Name,
    /// The topic rules of its client; `None` if there are none.
    pub(crate) rights: Option<Arc<TopicRights>>,
    /// The patterns of a Redis client, which narrow its wildcard subscriptions.
    pub(crate) patterns: Option<Arc<[Arc<Glob>]>>,
    /// Entries before this place may have been queued for a subscription that is suspended now.
    pub(crate) revoked_below: Sequence,
    pub(crate) state: SessionState,
    /// So the journal knows of it, durable or not, and has to hear of its end.
    pub(crate) had_will: bool,
    pub(crate) link: Option<SessionLink>,
    pub(crate) subscriptions: Subscriptions,
    /// Entries that came from groups.
    pub(crate) lent: BTreeMap<Sequence, Link>,
    /// The queue of the group that lent last.
    pub(crate) last_group: QueueId,
    /// By the filter of the subscription.
    pub(crate) sending: BTreeMap<Bytes, Sending>,
    /// The places of retained messages in its queue, with the identifier of the subscription that
    /// they came for. A restart forgets them.
    retained_ids: Vec<(std::ops::Range<Sequence>, u32)>,
    /// What is out, in order.
    pub(crate) in_flight: Flight,
    /// Packet identifiers of messages of QoS 2 that came in and are not released, and the index
    /// that each one's PUBREC waits for.
    pub(crate) received: BTreeMap<u16, u64>,
    /// Entries whose PUBREC came: the client has the message.
    pub(crate) released: BTreeSet<Sequence>,
    /// The last entry that one of QoS 0 may not overtake: another of QoS 0 (MQTT-4.6.0-6), or a
    /// retained one, which would else come behind a newer message of its topic.
    pub(crate) ordered_until: Sequence,
    /// The way that the last publish took.
    pub(crate) route: Option<Box<TopicRoute>>,
    /// When it is to be looked at.
    pub(crate) due_at: Option<u64>,
    /// Messages of QoS 0 that came while its client was away.
    pub(crate) dropped_offline: u64,
}

impl Session {
    pub(crate) fn new(client_id: Bytes, user: Name) -> Self {
        Self {
            client_id,
            user,
            rights: None,
            patterns: None,
            revoked_below: Sequence(0),
            state: SessionState::default(),
            had_will: false,
            link: None,
            subscriptions: Subscriptions::default(),
            retained_ids: Vec::new(),
            lent: BTreeMap::new(),
            last_group: QueueId(0),
            sending: BTreeMap::new(),
            in_flight: Flight::default(),
            received: BTreeMap::new(),
            released: BTreeSet::new(),
            ordered_until: Sequence(0),
            route: None,
            due_at: None,
            dropped_offline: 0,
        }
    }

    /// Whether its client may have one more of QoS 1 or 2, this one.
    #[inline]
    pub(crate) fn has_room_for(&self, link: &SessionLink, sequence: Sequence) -> bool {
        !self.is_window_full(link) && !self.in_flight.is_busy(sequence)
    }

    /// Whether its client has as many of QoS 1 and 2 as it takes at once.
    #[inline]
    pub(crate) fn is_window_full(&self, link: &SessionLink) -> bool {
        self.in_flight.len() >= usize::from(link.receive_max)
            || self.in_flight.bytes() >= u64::from(link.bytes_max)
    }

    /// An entry took that place in its queue.
    #[inline]
    pub(crate) fn note_waiting(&mut self, sequence: Sequence) {
        if Grant::of(sequence).qos == 0 {
            self.ordered_until = sequence;
        }
    }

    /// The subscription identifiers of an entry: of a retained message that of the subscription
    /// which asked for it, else of all that match (MQTT-3.3.4-3).
    pub(crate) fn ids_of(&self, sequence: Sequence, topic: &[u8]) -> Ids {
        let mut retained = self.retained_ids.iter();
        match retained.find(|(places, _)| places.contains(&sequence)) {
            Some((_, 0)) => Ids::new(),
            Some((_, id)) => Ids::from_slice(&[*id]),
            None => self.subscriptions.ids_of(topic),
        }
    }

    /// Retained messages get these places for that subscription. No entry before `head` is ready.
    pub(crate) fn note_retained(
        &mut self,
        places: std::ops::Range<Sequence>,
        filter: &[u8],
        head: Sequence,
    ) {
        let flight = &self.in_flight;
        self.retained_ids
            .retain(|(places, _)| places.end > head || flight.has_any(places));
        if self.subscriptions.has_ids() && !places.is_empty() {
            let id = self.subscriptions.get(filter).map_or(0, |one| one.id);
            self.retained_ids.push((places, id));
        }
    }

    /// Forgets a subscription. False where there is none.
    pub(crate) fn unsubscribe(&mut self, filter: &[u8]) -> bool {
        self.stop_sending(filter);
        self.subscriptions.remove(filter)
    }

    /// No more retained messages are on their way to that subscription.
    pub(crate) fn stop_sending(&mut self, filter: &[u8]) {
        self.sending.remove(filter);
        if self.sending.is_empty() {
            // An empty map keeps its first node, which is a third of an idle session.
            self.sending.clear();
        }
    }

    /// Whether permissions or topic rules deny the shared subscription with that filter.
    pub(crate) fn is_suspended(&self, filter: &[u8]) -> bool {
        let subscribed = self.subscriptions.get(filter);
        subscribed.is_some_and(|one| one.options.is_suspended())
            || (self.rights.as_deref()).is_some_and(|rights| rights.refusal(filter).is_some())
    }

    /// Whether its patterns admit a topic that one of its filters matches.
    pub(crate) fn patterns_admit(&self, topic: &[u8]) -> bool {
        self.patterns.as_deref().is_none_or(|patterns| {
            self.subscriptions.get(topic).is_some()
                || patterns.iter().any(|glob| glob.matches(topic))
        })
    }

    /// The work of matching a topic against all of its patterns, in the steps of [`crate::budget`].
    pub(crate) fn pattern_steps(&self, topic: &[u8]) -> u64 {
        let patterns = self.patterns.as_deref().unwrap_or_default().iter();
        let scanned = patterns.filter(|glob| topic.starts_with(glob.prefix()));
        (scanned.count() * topic.len()) as u64
    }

    /// The filters of its subscriptions that are shared.
    pub(crate) fn shared_filters(&self) -> Vec<Bytes> {
        self.subscriptions.shared().cloned().collect()
    }

    /// Entries are gone. Returns those of them that came from groups.
    pub(crate) fn forget(&mut self, ranges: &[Range]) -> Vec<(Sequence, Link)> {
        let mut gone = Vec::new();
        for range in ranges {
            let range = range.first..=range.last;
            for (sequence, link) in self.lent.range(range.clone()) {
                gone.push((*sequence, *link));
            }
            let released: Vec<Sequence> = self.released.range(range).copied().collect();
            for sequence in released {
                self.released.remove(&sequence);
            }
        }
        gone
    }
}
