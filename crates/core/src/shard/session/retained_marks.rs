//! Lets a new leader send a clean session only the retained messages that it may have missed.
//!
//! A clean session loses its queue in a leader's crash. Its *retained mark* is a journal index: the
//! client has been sent the retained messages for all publishes and subscriptions up to that index.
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
use crate::mqtt::{Options, SessionOutput, TopicMatch};
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::queues::QueueRef;
use crate::shard::replication::resume::{CleanSession, RetainedStart};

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

/// The retained messages that one subscription of a clean session may lack.
pub(super) struct MissedRetained<'a> {
    pub(super) record: &'a CleanSession,
    pub(super) start: RetainedStart,
    pub(super) options: Options,
    /// Whether QoS 0 messages are queued for a client that has yet to resume.
    pub(super) queues_qos0: bool,
}

impl MissedRetained<'_> {
    pub(super) fn contains(&self, message: &RetainedRecord) -> bool {
        if self.start.stored_after == 0 {
            return true;
        }
        let index = message.origin.index;
        let qos = message.qos.min(self.options.qos());
        let is_connected = false;
        let is_queued = index > self.start.index
            && !rules::drops_while_offline(qos, is_connected, self.queues_qos0);
        // No Local excludes the client's own publishes (MQTT-3.8.3-3).
        let is_local = self.options.no_local() && self.record.is_own_retained(index);
        index > self.start.stored_after && !is_queued && !is_local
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
        self.sends_retained_marks() && self.resumption.clean_session(id).is_some()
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
                    && self.resumption.clean_session(subscriber.session).is_some()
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
        for (filter, existing) in choices {
            let stored_after = match existing {
                ExistingRetained::Sent => 0,
                ExistingRetained::Declined => index,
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

    /// Fails if the session's own retained messages after `mark` cannot be told from the others.
    pub(super) fn check_own_retained(&self, id: QueueId, mark: u64) -> Result<(), &'static str> {
        match self.resumption.clean_session(id) {
            Some(record) if !record.knows_own_retained_after(mark) => {
                Err("it is unknown which retained messages a No Local subscription has missed")
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the first mark of a client that gets its relay in a move, or 0 if it is unknown.
    pub(super) fn retained_mark_of_new_relay(&self, queue: &Queue) -> u64 {
        if self.sends_retained_marks() && !is_behind(queue) {
            self.next_retained_mark()
        } else {
            0
        }
    }

    /// Returns the start for a subscription that is older than its client's record.
    pub(crate) fn retained_start_of_new_record(
        &self,
        queue: &Queue,
        options: Options,
    ) -> RetainedStart {
        let may_lack_any = is_behind(queue) && options.retain_handling() != SEND_NO_RETAINED;
        if self.sends_retained_marks() && may_lack_any {
            RetainedStart {
                index: self.next_retained_mark() + 1,
                stored_after: 0,
            }
        } else {
            RetainedStart::default()
        }
    }

    /// Starts the searches for the retained messages that a resumed clean session may have missed.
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
        if self.queues.is_session_durable(session_ref) {
            return;
        }
        let mut searches = Vec::new();
        for (filter, subscribed) in session.subscriptions.iter() {
            let options = subscribed.options;
            let record = self.resumption.clean_session(id);
            let start = record.map(|record| record.retained_start(filter));
            if let Some(stored_after) = missed_after(start.unwrap_or_default(), options, mark)
                && let Some(fact) =
                    self.sessions
                        .retained_delivery_start_record(id, filter, options, stored_after)
            {
                searches.push(fact);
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
        let is_durable = false;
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
    // Without a mark, the search would also find the messages that these options exclude.
    let excludes_some = options.no_local() || options.retain_handling() == SEND_NO_RETAINED;
    (mark > 0 || !excludes_some).then_some(mark)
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
