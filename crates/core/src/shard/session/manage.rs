//! What an operator sees of sessions and retained messages, and takes away: some at a time.

use bytes::Bytes;
use menzil_model::fact::Subscription;
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::super::Shard;
use super::super::peek::PeekedEntry;
use super::apply::item_of;
use super::open::ends_at;
use crate::api::Context;
use crate::mqtt::{Allowance, EndReason, Options, Search, SessionOutput};
use crate::queue::Queue;
use crate::topology::VIEWED_AT_ONCE;
use crate::{Effects, Log};

/// A session in numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionSummary {
    /// The client's identifier.
    pub client_id: Bytes,
    /// Its owner; see [`crate::SessionOwner::decode`].
    pub user: Name,
    /// Survives a restart.
    pub durable: bool,
    /// Its client's connection.
    pub connection: Option<ConnectionId>,
    /// Seconds that it outlives a connection; `u32::MAX` is for ever.
    pub expiry: u32,
    /// Since when its client is away, in milliseconds since 1970.
    pub left_at: Option<u64>,
    /// When it ends unless its client comes back, likewise.
    pub ends_at: Option<u64>,
    /// A will is still to be published.
    pub has_will: bool,
    /// Subscriptions.
    pub subscriptions: u64,
    /// Entries that wait.
    pub ready: u64,
    /// Their bytes, as the limit counts them.
    pub ready_bytes: u64,
    /// Entries that are out.
    pub in_flight: u64,
    /// Entries that a limit dropped or kept out.
    pub dropped: u64,
    /// Messages of QoS 0 that came while its client was away.
    pub dropped_offline: u64,
}

/// A retained message, without its content.
#[derive(Clone, Debug)]
pub struct RetainedView {
    /// Its topic name.
    pub topic: Bytes,
    /// The quality of service that it was published with.
    pub qos: u8,
    /// Bytes of its payload.
    pub payload_bytes: u64,
    /// Bytes of all of it, as the limit counts them.
    pub total_bytes: u64,
    /// When it goes by itself, in milliseconds since 1970.
    pub expires_at: Option<u64>,
}

/// Some of the retained messages that a filter matches, in the order of their levels.
#[derive(Clone, Debug)]
pub struct RetainedSlice {
    /// There may be none, though more follow.
    pub found: Vec<RetainedView>,
    /// The topic to go on behind; `None` at the end.
    pub behind: Option<Vec<u8>>,
}

impl Shard {
    /// Every session at once, by client identifier.
    pub fn sessions(&self) -> Vec<SessionSummary> {
        let mut all: Vec<_> = self.queues.values().filter_map(summary_of).collect();
        all.sort_unstable_by(|a, b| a.client_id.cmp(&b.client_id));
        all
    }

    /// How many there are.
    pub fn session_count(&self) -> u64 {
        self.sessions.clients.len() as u64
    }

    /// As [`Shard::view_queues`].
    pub fn view_sessions(&self, from: usize) -> Option<Vec<SessionSummary>> {
        let some = self.queues.some(from, VIEWED_AT_ONCE)?;
        Some(some.filter_map(summary_of).collect())
    }

    /// The session of that client.
    pub fn view_session(&self, client_id: &[u8]) -> Option<SessionSummary> {
        summary_of(self.queue_of_client(client_id)?)
    }

    /// The queue of its messages, for [`Shard::peek`].
    pub fn session_queue(&self, client_id: &[u8]) -> Option<QueueId> {
        self.sessions.clients.get(client_id).copied()
    }

    /// Its first `count` subscriptions, by filter.
    pub fn view_subscriptions(&self, client_id: &[u8], count: usize) -> Option<Vec<Subscription>> {
        let session = self.queue_of_client(client_id)?.session.as_deref()?;
        let all = session.subscriptions.iter();
        let some = all
            .filter(|(_, one)| one.options != Options::WITHDRAWN)
            .take(count);
        let some = some.map(|(filter, subscribed)| Subscription {
            filter: filter.clone(),
            options: subscribed.options.0,
            id: subscribed.id,
        });
        Some(some.collect())
    }

    /// Ends the session of that client, and its connection. Its will is published, as at any end
    /// of a session (MQTT-3.1.2-8).
    pub fn delete_session(
        &mut self,
        now: u64,
        client_id: &[u8],
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        let Some(id) = self.sessions.clients.get(client_id).copied() else {
            return;
        };
        if let Some(link) = self.session_by_id(id).and_then(|session| session.link) {
            let output = SessionOutput::Ended(EndReason::Administrative);
            cx.send_session(link.connection, 0, output);
            self.leave_session(&mut cx, link.connection, (true, Some(0)));
        } else {
            self.end_session(&mut cx, id, true);
        }
        self.settle_down(&mut cx);
    }

    /// The next retained messages that a well-formed filter matches, behind a topic.
    pub fn view_retained(&self, filter: &[u8], behind: Option<&[u8]>) -> RetainedSlice {
        let mut left = RETAINED_AT_ONCE;
        let Search { found, behind } = self.sessions.retained.find(filter, behind, &mut left);
        let found = found.into_iter().map(|(topic, kept)| RetainedView {
            topic: topic.into(),
            qos: kept.qos,
            payload_bytes: kept.extent.body_bytes,
            total_bytes: kept.extent.total_bytes,
            expires_at: kept.expires_at,
        });
        let found = found.collect();
        RetainedSlice { found, behind }
    }

    /// The retained message of a topic, to be read from the journal.
    pub fn peek_retained(&self, topic: &[u8]) -> Option<PeekedEntry> {
        let kept = self.sessions.retained.get(topic)?;
        Some(PeekedEntry::of_stored(item_of(&kept)))
    }

    /// Takes away what [`Shard::view_retained`] shows, with one record. No subscriber hears of it.
    pub fn delete_retained(
        &mut self,
        now: u64,
        (filter, behind): (&[u8], Option<&[u8]>),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> RetainedSlice {
        let slice = self.view_retained(filter, behind);
        if !slice.found.is_empty() {
            let topics = slice.found.iter().map(|one| one.topic.clone());
            let facts = topics.map(|topic| Fact::Retained { topic, kept: None });
            let mut cx = Context { now, log, effects };
            self.record(&mut cx, Fact::Group(facts.collect()), true);
        }
        slice
    }

    fn queue_of_client(&self, client_id: &[u8]) -> Option<&Queue> {
        self.queues.get(self.sessions.clients.get(client_id)?)
    }
}

fn summary_of(queue: &Queue) -> Option<SessionSummary> {
    let session = queue.session.as_deref()?;
    Some(SessionSummary {
        client_id: session.client_id.clone(),
        user: session.user.clone(),
        durable: queue.definition.durable,
        connection: session.link.map(|link| link.connection),
        expiry: session.state.expiry,
        left_at: session.state.left_at,
        ends_at: ends_at(&session.state),
        has_will: session.state.will.is_some(),
        subscriptions: session.subscriptions.len() as u64,
        ready: queue.index.ready_count(),
        ready_bytes: queue.ready_weight(),
        in_flight: session.in_flight.len() as u64,
        dropped: queue.counters.overflowed + queue.counters.refused,
        dropped_offline: session.dropped_offline,
    })
}

/// What one hold of the shard looks at.
const RETAINED_AT_ONCE: Allowance = Allowance {
    topics: 256,
    bytes: 256 << 10,
    leaps: 512,
};
