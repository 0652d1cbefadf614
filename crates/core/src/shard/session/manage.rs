//! Listing and deleting sessions and retained messages for operators, in bounded batches.

use bytes::Bytes;
use menzil_model::fact::{RetainedRecord, Subscription};
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::apply::item_for_retained_message;
use super::expiry::session_expires_at;
use super::{DepartureReason, NO_WAIT, Sessions, WillAction};
use crate::api::Context;
use crate::mqtt::{EndReason, RetainedSearchBudget, SessionOutput};
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::operator::peek::PeekedEntry;
use crate::shard::queues::Queues;
use crate::topology::VIEW_PAGE_SLOTS;
use crate::{Effects, Log};

/// The state and counters of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionSummary {
    /// The client's identifier.
    pub client_id: Bytes,
    /// The session's owner; see [`crate::SessionOwner::decode`].
    pub user: Name,
    /// Whether the session survives a restart.
    pub durable: bool,
    /// The client's connection; `None` while it is offline.
    pub connection: Option<ConnectionId>,
    /// The session expiry interval in seconds; `u32::MAX` means never.
    pub expiry: u32,
    /// When the client disconnected, in milliseconds since 1970.
    pub left_at: Option<u64>,
    /// When the session expires unless its client reconnects, in milliseconds since 1970.
    pub ends_at: Option<u64>,
    /// Whether the session has an unpublished will.
    pub has_will: bool,
    /// The number of subscriptions.
    pub subscriptions: u64,
    /// The number of ready messages.
    pub ready: u64,
    /// The size of the ready messages, as the session's limit counts it.
    pub ready_bytes: u64,
    /// The number of unacknowledged messages.
    pub in_flight: u64,
    /// Messages that were dropped or refused because of a limit.
    pub dropped: u64,
    /// QoS 0 messages that were dropped while the client was offline.
    pub dropped_offline: u64,
}

/// A retained message, without its content.
#[derive(Clone, Debug)]
pub struct RetainedView {
    /// Its topic name.
    pub topic: Bytes,
    /// The QoS that it was published with.
    pub qos: u8,
    /// The size of its payload.
    pub payload_bytes: u64,
    /// Its total size, as the limit on retained messages counts it.
    pub total_bytes: u64,
    /// When it expires, in milliseconds since 1970.
    pub expires_at: Option<u64>,
}

/// One level of the tree of retained topics.
#[derive(Clone, Debug)]
pub struct RetainedLevel {
    /// The level's name, which may be empty.
    pub name: Vec<u8>,
    /// The message of the topic that ends with this level.
    pub retained: Option<RetainedView>,
    /// The number of retained topics below it.
    pub topics_below: usize,
    /// Whether counting stopped at its limit.
    pub has_more: bool,
}

/// One page of the retained messages that a filter matches, ordered by topic level.
#[derive(Clone, Debug)]
pub struct RetainedSlice {
    /// The matches. May be empty even if more pages follow.
    pub found: Vec<RetainedView>,
    /// The topic after which the next page starts; `None` on the last page.
    pub behind: Option<Vec<u8>>,
}

impl Shard {
    /// Returns all sessions, sorted by client identifier.
    pub fn sessions(&self) -> Vec<SessionSummary> {
        let mut summaries: Vec<_> = self
            .queues
            .by_id
            .iter_with_copies(|_| true)
            .filter_map(|queue| summary_of(&queue))
            .collect();
        summaries.sort_unstable_by(|a, b| a.client_id.cmp(&b.client_id));
        summaries
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> u64 {
        self.sessions.clients.len() as u64
    }

    /// Returns one page of sessions, starting at the slot `from` of the queue table. Returns `None`
    /// after the last page.
    pub fn view_sessions(&self, from: usize) -> Option<Vec<SessionSummary>> {
        let table = &self.queues.by_id;
        let resident = table.values_in_slots(from, VIEW_PAGE_SLOTS)?;
        // Dormant sessions are idle and stored in a compact form, so each is expanded temporarily.
        let dormant = table
            .dormant_in_slots(from, VIEW_PAGE_SLOTS)
            .filter_map(|session| summary_of(&table.copy_dormant_queue(session)));
        Some(resident.filter_map(summary_of).chain(dormant).collect())
    }

    /// Returns the session with this client identifier.
    pub fn view_session(&self, client_id: &[u8]) -> Option<SessionSummary> {
        self.queues
            .by_id
            .inspect(self.session_id(client_id)?, summary_of)?
    }

    /// Returns the queue of a client's session, for [`Shard::peek`].
    pub fn session_queue(&self, client_id: &[u8]) -> Option<QueueId> {
        self.session_id(client_id)
    }

    /// Returns a session's first `count` subscriptions, sorted by filter.
    pub fn view_subscriptions(&self, client_id: &[u8], count: usize) -> Option<Vec<Subscription>> {
        let queue = self
            .queues
            .by_id
            .get_or_copy(&self.session_id(client_id)?)?;
        let session = queue.role.session()?;
        let subscriptions = session
            .subscriptions
            .iter()
            .filter(|(_, subscribed)| !subscribed.options.is_ended())
            .take(count)
            .map(|(filter, subscribed)| Subscription {
                filter: filter.clone(),
                options: subscribed.options.0,
                id: subscribed.id,
            });
        Some(subscriptions.collect())
    }

    /// Ends a client's session and connection, and publishes its will (MQTT-3.1.2-8).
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
        if let Some(client) = self
            .queues
            .session_by_id(id)
            .and_then(|session| session.connection)
        {
            let output = SessionOutput::Ended(EndReason::Administrative);
            cx.send_to_mqtt_client(client.connection, NO_WAIT, output);
            // An expiry interval of 0 ends the session with its connection.
            self.disconnect_session(
                &mut cx,
                client.connection,
                DepartureReason::Administrative,
                WillAction::Publish,
                Some(0),
            );
        } else {
            self.end_session(&mut cx, id, WillAction::Publish);
        }
        self.process_pending_work(&mut cx);
    }

    /// Returns the next retained messages that match a valid filter, after the topic `after`.
    pub fn view_retained(&self, filter: &[u8], after: Option<&[u8]>) -> RetainedSlice {
        let mut budget = RETAINED_PAGE_BUDGET;
        let result = self
            .sessions
            .retained
            .find_matching_topics(filter, after, &mut budget);
        RetainedSlice {
            found: result
                .found
                .into_iter()
                .map(|(topic, record)| retained_view(topic, record))
                .collect(),
            behind: result.resume_after,
        }
    }

    /// Returns the next level below `prefix`, which is empty or ends in `/`, that has retained
    /// messages in or below it.
    #[doc(hidden)]
    pub fn view_retained_level(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> Option<RetainedLevel> {
        let retained = &self.sessions.retained;
        let name = retained.next_level(prefix, after)?;
        let topic = [prefix, name].concat();
        let (topics_below, has_more) = retained.count_subtopics(&topic);
        Some(RetainedLevel {
            name: name.to_vec(),
            retained: retained
                .get(&topic)
                .map(|record| retained_view(topic, record)),
            topics_below,
            has_more,
        })
    }

    /// Returns the journal location of a topic's retained message.
    pub fn peek_retained(&self, topic: &[u8]) -> Option<PeekedEntry> {
        let record = self.sessions.retained.get(topic)?;
        Some(PeekedEntry::from_stored_item(item_for_retained_message(
            &record,
        )))
    }

    /// Deletes the retained messages on the page that [`Shard::view_retained`] returns, with one
    /// journal record. Subscribers are not notified.
    pub fn delete_retained(
        &mut self,
        now: u64,
        (filter, after): (&[u8], Option<&[u8]>),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> RetainedSlice {
        let slice = self.view_retained(filter, after);
        if !slice.found.is_empty() {
            let topics = slice.found.iter().map(|retained| retained.topic.clone());
            let facts = topics.map(|topic| Fact::Retained { topic, kept: None });
            let mut cx = Context { now, log, effects };
            let write_to_journal = true;
            self.journal_and_apply(&mut cx, Fact::Group(facts.collect()), write_to_journal);
        }
        slice
    }
}

impl Sessions {
    pub(super) fn queue_of_client<'a>(
        &self,
        queues: &'a Queues,
        client_id: &[u8],
    ) -> Option<&'a Queue> {
        queues.by_id.get(self.clients.get(client_id)?)
    }
}

fn retained_view(topic: Vec<u8>, record: RetainedRecord) -> RetainedView {
    RetainedView {
        topic: topic.into(),
        qos: record.qos,
        payload_bytes: record.extent.body_bytes,
        total_bytes: record.extent.total_bytes,
        expires_at: record.expires_at,
    }
}

fn summary_of(queue: &Queue) -> Option<SessionSummary> {
    let session = queue.role.session()?;
    Some(SessionSummary {
        client_id: session.client_id.clone(),
        user: session.user.clone(),
        durable: queue.definition.durable,
        connection: session.connection.map(|client| client.connection),
        expiry: session.state.expiry,
        left_at: session.state.left_at,
        ends_at: session_expires_at(&session.state),
        has_will: session.state.will.is_some(),
        subscriptions: session.subscriptions.len() as u64,
        ready: queue.index.ready_count(),
        ready_bytes: queue.ready_size_for_limit(),
        in_flight: session.in_flight.len() as u64,
        dropped: queue.counters.overflowed + queue.counters.refused,
        dropped_offline: session.dropped_offline,
    })
}

/// Limits the work of one search for retained messages, because the shard is locked meanwhile.
const RETAINED_PAGE_BUDGET: RetainedSearchBudget = RetainedSearchBudget {
    topics: 256,
    bytes: 256 << 10,
    seeks: 512,
};
