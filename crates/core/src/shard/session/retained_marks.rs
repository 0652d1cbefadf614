//! Lets a new leader send a session only the retained messages that it may have missed.
//!
//! In a leader's crash, a clean session loses its queue, and a durable one its QoS 0 messages.
//!
//! A session's *retained mark* is a journal index: the client
//! has been sent the retained messages for all publishes and subscriptions up to that index.
//! The leader sends each mark behind those deliveries, and the client's relay reports the last one
//! to the next leader. A session gets a new mark only after it subscribes or a matching message is
//! retained, so an idle session costs nothing.
//!
//! Invariant: a mark is never too high. One that is too low only repeats messages.

use bytes::Bytes;
use menzil_model::fact::RetainedRecord;
use menzil_model::{ConnectionId, Map, QueueId, Sequence};

use super::subscribe::SEND_NO_RETAINED;
use crate::api::mqtt::matches;
use crate::api::{Context, Log};
use crate::feature_level;
use crate::mqtt::{Options, SessionOutput, TopicMatch, split_shared_filter};
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::queues::QueueRef;
use crate::shard::replication::resume::{RetainedStart, RetainedState};

/// The [`RetainedStart::stored_after`] of a subscription whose missed messages are unknown.
const UNKNOWN: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct RetainedMarks {
    /// The journal index of the last retained message or subscription.
    last_index: u64,
    /// The sessions that need a new mark, each with that mark if it is chosen.
    pending: Map<QueueId, Option<PendingMark>>,
}

/// A mark that is sent once the entries before `sequence` have been sent.
#[derive(Clone, Copy, Debug)]
struct PendingMark {
    index: u64,
    sequence: Sequence,
}

/// Whether a subscription gets the messages that were retained before it.
#[derive(Clone, Copy)]
pub(super) enum ExistingRetained {
    Sent,
    Declined,
}

/// The retained messages that one subscription may lack.
pub(super) struct MissedRetained<'a> {
    pub(super) record: Option<&'a RetainedState>,
    pub(super) is_durable: bool,
    pub(super) start: RetainedStart,
    pub(super) options: Options,
    /// Whether QoS 0 messages are queued for a client that has yet to resume.
    pub(super) queues_qos0: bool,
}

impl MissedRetained<'_> {
    pub(super) fn contains(&self, message: &RetainedRecord) -> bool {
        let index = message.origin.index;
        let qos = message.qos.min(self.options.qos());
        if self.is_durable {
            if !is_qos0_search(self.options) {
                return true;
            }
            // The search can outlast the connection, whose record has its start.
            if qos > 0 || self.start.index == 0 {
                return false;
            }
        } else if matches!(self.start.stored_after, 0 | UNKNOWN) {
            return true;
        }
        let is_connected = false;
        let is_queued = index > self.start.index
            && !rules::drops_while_offline(qos, is_connected, self.queues_qos0);
        // No Local excludes the client's own publishes (MQTT-3.8.3-3).
        let is_local = self.options.no_local()
            && self
                .record
                .is_some_and(|record| record.is_own_retained(index));
        index > self.start.stored_after && !is_queued && !is_local
    }

    /// Returns the options of the search that follows this one. A durable session that has resumed
    /// completes its initial search before it looks for missed messages.
    pub(super) fn following_search(&self) -> Option<Options> {
        let has_resumed = self.start.stored_after < self.start.index;
        (self.is_durable && has_resumed && !is_qos0_search(self.options))
            .then(|| qos0_search_options(self.options))
    }
}

impl RetainedMarks {
    #[inline]
    pub(super) fn is_any_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn remove_session(&mut self, id: QueueId) {
        self.pending.remove(&id);
    }
}

impl Shard {
    /// Returns the mark for a session that has been sent everything.
    pub(super) fn next_retained_mark(&self) -> u64 {
        self.sessions
            .marks
            .last_index
            .max(self.resumption.start_index)
    }

    /// Whether this shard leads, and all relays and replicas support marks.
    fn sends_retained_marks(&self) -> bool {
        self.resumption.start_index > 0 && self.queues.feature_level >= feature_level::RELEASE_0_4
    }

    fn gets_retained_marks(&self, id: QueueId) -> bool {
        self.sends_retained_marks() && self.resumption.retained_state(id).is_some()
    }

    fn schedule_retained_mark(&mut self, session_ref: QueueRef) {
        if self.gets_retained_marks(session_ref.id) {
            self.sessions
                .marks
                .pending
                .entry(session_ref.id)
                .or_default();
            self.queues
                .schedule_queue_at_slot(session_ref.id, session_ref.slot);
        }
    }

    pub(super) fn schedule_retained_mark_if_behind(&mut self, session_ref: QueueRef) {
        if self
            .queues
            .by_id
            .get_by_ref(session_ref)
            .is_some_and(is_behind)
        {
            self.schedule_retained_mark(session_ref);
        }
    }

    /// Schedules a mark for the subscribers of a topic whose message was retained at `index`.
    #[inline(never)]
    pub(crate) fn schedule_retained_marks(&mut self, topic: &[u8], index: u64) {
        self.sessions.marks.last_index = self.sessions.marks.last_index.max(index);
        if !self.sends_retained_marks() {
            return;
        }
        let sessions = &mut self.sessions;
        sessions
            .tree
            .for_each_subscriber(topic, &mut sessions.scratch, |found| {
                if let TopicMatch::Session(subscriber) = found
                    && self.resumption.retained_state(subscriber.session).is_some()
                {
                    sessions
                        .marks
                        .pending
                        .entry(subscriber.session)
                        .or_default();
                    self.queues
                        .schedule_queue_at_slot(subscriber.session, subscriber.slot);
                }
            });
    }

    /// Sends a session its pending mark if the deliveries that precede it have been sent.
    #[inline(never)]
    pub(super) fn send_retained_mark(
        &mut self,
        cx: &mut Context<'_>,
        to: ConnectionId,
        session_ref: QueueRef,
    ) {
        // A durable session can have a new connection, without a relay to remove the mark.
        if self.queues.is_session_durable(session_ref) && self.resumable_client_id(to).is_none() {
            self.sessions.marks.remove_session(session_ref.id);
            return;
        }
        let latest = self.next_retained_mark();
        let (Some(pending), Some(queue), Some(connection)) = (
            self.sessions.marks.pending.get_mut(&session_ref.id),
            self.queues.by_id.get_by_ref(session_ref),
            self.clients.connections.get_mut(&to),
        ) else {
            return;
        };
        let due = if is_behind(queue) || connection.delivery_credit() <= 0 {
            let reached = pending.take_if(|mark| mark.sequence <= queue.next_delivery_sequence());
            if queue.index.ready_count() > 0 && !is_searching(queue) {
                pending.get_or_insert(PendingMark {
                    index: latest,
                    sequence: queue.sequence_after_last_entry(),
                });
            }
            reached.map(|mark| mark.index)
        } else {
            Some(latest)
        };
        let Some(index) = due else {
            return;
        };
        if index == latest {
            self.sessions.marks.remove_session(session_ref.id);
        }
        connection.spend_flow_credit(SessionOutput::MARK_CREDIT_BYTES);
        // The mark waits for its commit, because the next leader could otherwise reuse the index.
        cx.send_to_mqtt_client(to, index, SessionOutput::RetainedMark(index));
    }

    /// Records which retained messages the filters of the SUBSCRIBE at `index` need.
    pub(super) fn record_retained_choices(
        &mut self,
        log: &mut dyn Log,
        session_ref: QueueRef,
        index: u64,
        choices: Vec<(Bytes, ExistingRetained)>,
    ) {
        if !self.gets_retained_marks(session_ref.id) {
            return;
        }
        // A durable session stores its search and the messages that it finds.
        let is_durable = self.queues.is_session_durable(session_ref);
        for (filter, existing) in choices {
            let stored_after = match existing {
                ExistingRetained::Sent if !is_durable => 0,
                ExistingRetained::Sent | ExistingRetained::Declined => index,
            };
            let start = RetainedStart {
                index,
                stored_after,
            };
            self.resumption
                .record_retained_start(log, session_ref.id, filter, start);
        }
        self.sessions.marks.last_index = self.sessions.marks.last_index.max(index);
        self.schedule_retained_mark(session_ref);
    }

    /// Records a session's retained publish if it was stored after `index_before`, and matches one
    /// of its No Local subscriptions. The message itself does not name its publisher.
    pub(super) fn record_own_retained(
        &mut self,
        log: &mut dyn Log,
        session_ref: QueueRef,
        topic: &[u8],
        index_before: u64,
    ) {
        if self.gets_retained_marks(session_ref.id)
            && let Some(session) = self.queues.session(session_ref)
            && session
                .subscriptions
                .iter()
                .any(|(filter, subscribed)| subscribed.options.no_local() && matches(filter, topic))
            && let Some(message) = self.sessions.retained.get(topic)
            && message.origin.index > index_before
        {
            self.resumption
                .record_own_retained(log, session_ref.id, message.origin.index);
        }
    }

    /// Fails if the retained messages that a clean session has missed cannot be told from those
    /// that its subscriptions exclude. A durable session would not get them by reconnecting either.
    pub(super) fn check_missed_retained(
        &self,
        session_ref: QueueRef,
        mark: u64,
    ) -> Result<(), &'static str> {
        if !self.queues.is_session_durable(session_ref)
            && let Some(record) = self.resumption.retained_state(session_ref.id)
            && let Some(session) = self.queues.session(session_ref)
        {
            if !record.knows_own_retained_after(mark) {
                return Err(
                    "it is unknown which retained messages a No Local subscription has missed",
                );
            }
            if session.subscriptions.iter().any(|(filter, subscribed)| {
                missed_after(record.start(filter), subscribed.options, mark) == Some(UNKNOWN)
            }) {
                return Err("it is unknown which retained messages a subscription has missed");
            }
        }
        Ok(())
    }

    /// Returns the first mark of a client that gets its relay in a move, or 0 if it is unknown.
    pub(super) fn retained_mark_of_new_relay(&self, queue: &Queue) -> u64 {
        if self.sends_retained_marks() && !is_behind(queue) {
            self.next_retained_mark()
        } else {
            0
        }
    }

    /// Returns the starts for the subscriptions that are older than their client's record.
    pub(crate) fn retained_state_of_new_record(&self, queue: &Queue) -> RetainedState {
        let mut state = RetainedState::default();
        if !self.sends_retained_marks() {
            return state;
        }
        let mark = self.next_retained_mark();
        if queue.is_durable() {
            state.set_start(Bytes::new(), RetainedStart::after(mark));
        } else if is_behind(queue)
            && let Some(session) = queue.role.session()
        {
            for (filter, subscribed) in session.subscriptions.iter() {
                if split_shared_filter(filter).is_none() {
                    let start = RetainedStart {
                        index: mark + 1,
                        stored_after: if excludes_some(subscribed.options) {
                            UNKNOWN
                        } else {
                            0
                        },
                    };
                    state.set_start(filter.clone(), start);
                }
            }
        }
        state
    }

    /// Starts the searches for the retained messages that a resumed session may have missed.
    pub(super) fn send_missed_retained_messages(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        mark: u64,
    ) {
        let id = session_ref.id;
        let Some(session) = self.queues.session(session_ref) else {
            return;
        };
        let is_durable = self.queues.is_session_durable(session_ref);
        let record = self.resumption.retained_state(id);
        let mark = mark.max(record.map_or(0, |record| record.start(b"").index));
        if is_durable && (mark == 0 || !self.gets_retained_marks(id)) {
            return;
        }
        let knows_own = record.is_none_or(|record| record.knows_own_retained_after(mark));
        let mut searches = Vec::new();
        for (filter, subscribed) in session.subscriptions.iter() {
            let mut options = subscribed.options;
            if options.no_local() && !knows_own {
                continue;
            }
            if is_durable {
                options = qos0_search_options(options);
            }
            let record = self.resumption.retained_state(id);
            let start = record.map(|record| record.start(filter));
            if let Some(stored_after) = missed_after(start.unwrap_or_default(), options, mark)
                && let Some(fact) =
                    self.sessions
                        .retained_delivery_start_record(id, filter, options, stored_after)
            {
                let cursor = session.retained_cursors.get(filter);
                if !is_durable || cursor.is_none_or(|cursor| is_qos0_search(cursor.options)) {
                    searches.push(fact);
                }
                // The search reads its bounds from the record, so they also survive a move.
                if self.sends_retained_marks() {
                    let start = RetainedStart {
                        index: self.resumption.start_index,
                        stored_after,
                    };
                    self.resumption
                        .record_retained_start(cx.log, id, filter.clone(), start);
                }
            }
        }
        for fact in searches {
            self.journal_and_apply(cx, fact, is_durable);
        }
        self.schedule_retained_mark_if_behind(session_ref);
    }
}

/// Returns the journal index after which a subscription may have missed retained messages, or
/// `None` if it gets none.
fn missed_after(start: RetainedStart, options: Options, mark: u64) -> Option<u64> {
    if options.is_suspended() {
        return None;
    }
    if mark < start.index {
        return Some(start.stored_after);
    }
    (mark > 0 || !excludes_some(options)).then_some(mark)
}

/// Whether a search for all retained messages would find some that these options exclude.
fn excludes_some(options: Options) -> bool {
    options.no_local() || options.retain_handling() == SEND_NO_RETAINED
}

/// Returns the options of a durable session's search for missed QoS 0 messages. They have Retain
/// Handling 2, with which no SUBSCRIBE starts a search.
fn qos0_search_options(options: Options) -> Options {
    const RETAIN_HANDLING_MASK: u8 = 0x30;
    Options((options.0 & !RETAIN_HANDLING_MASK) | (SEND_NO_RETAINED << 4))
}

fn is_qos0_search(options: Options) -> bool {
    options.retain_handling() == SEND_NO_RETAINED
}

/// Whether a session has messages that are yet to be sent.
fn is_behind(queue: &Queue) -> bool {
    queue.index.ready_count() > 0 || is_searching(queue)
}

fn is_searching(queue: &Queue) -> bool {
    queue
        .role
        .session()
        .is_some_and(|session| !session.retained_cursors.is_empty())
}
