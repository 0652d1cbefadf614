//! Stores retained messages and delivers them to new subscriptions.
//!
//! Retained messages enter the session's queue by reference, in batches, as the client consumes
//! them. A subscription to a million topics therefore needs memory for only a few hundred entries.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{Kept, Packed, SessionChange, StoredEntry};
use menzil_model::{Fact, QueueId};

use super::super::publish::AdmissionResult;
use super::super::{DiscardReason, DiscardSource, Shard};
use super::apply::item_for_retained_message;
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, Options, RetainedDeliveryCursor, RetainedSearchBudget, RetainedSearchResult,
    RetainedTopics, SortedTopicBlock, TopicNotes, TopicPublish, split_shared_filter,
};
use crate::publish_rules as rules;
use crate::queue::{for_each_journal_record_of, mqtt_session_sequence};
use crate::shard::monitoring::MonitoringState;

/// The size of a retained message in a checkpoint, without its topic.
const RETAINED_OVERHEAD_BYTES: u64 = 40;

/// Retained messages are added to a session's queue until it has this many ready entries.
const RETAINED_READY_MAX: u64 = 256;

/// The most lookups (seeks) in the index of retained topics that all searches together may make in
/// one millisecond or one timer call.
const SEEKS_PER_MS_MAX: usize = 2048;
/// Index lookups allowed for a quick check that a filter matches no retained topic. If it matches
/// none, no search is recorded in the journal.
const QUICK_CHECK_SEEKS: usize = 8;

/// Rate-limits searches among the retained topics, so that they do not starve other work.
#[derive(Debug, Default)]
pub(super) struct RetainedSearchLimiter {
    /// The time of the last search in milliseconds, and the index lookups made in that millisecond.
    spent: (u64, usize),
    /// Sessions whose search for retained messages was paused by the rate limit. The timer resumes
    /// them round-robin, starting after `last`.
    waiting: BTreeSet<QueueId>,
    last: Option<QueueId>,
}

impl RetainedSearchLimiter {
    fn index_lookups_left(&self, now: u64) -> usize {
        let (at, spent) = self.spent;
        SEEKS_PER_MS_MAX - if at == now { spent } else { 0 }
    }

    fn take_next_waiting_session(&mut self) -> Option<QueueId> {
        let behind = |last| self.waiting.range(last..).find(|other| **other != last);
        let next = *self
            .last
            .and_then(behind)
            .or_else(|| self.waiting.first())?;
        self.last = self.waiting.take(&next);
        self.last
    }
}

impl Shard {
    /// Whether the PUBLISH deletes an existing retained message.
    pub fn clears_retained(&self, publish: &TopicPublish<'_>) -> bool {
        publish.retain
            && publish.payload_bytes() == 0
            && self.sessions.retained.get(publish.topic).is_some()
    }

    /// Enqueues more retained messages if the session's queue has room.
    pub(crate) fn enqueue_more_retained_messages(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, SlotIndex),
    ) {
        let subscriptions = self
            .queues
            .session(at)
            .map_or(0, |session| session.retained_cursors.len());
        for _ in 0..subscriptions {
            if self.enqueue_retained_batch(cx, at).is_none() {
                return;
            }
        }
    }

    /// Enqueues the next batch of retained messages, with one journal record for the entries and
    /// the search position. Returns `None` if the session has enough ready entries or the search is
    /// rate-limited.
    fn enqueue_retained_batch(
        &mut self,
        cx: &mut Context<'_>,
        (session, place): (QueueId, SlotIndex),
    ) -> Option<()> {
        let queue = self.queues.by_id.get_by_slot_mut(place, session)?;
        // Leave room for new publishes, which would otherwise displace the retained messages.
        let ahead = (self.settings.sessions.messages_max / 2).clamp(1, RETAINED_READY_MAX);
        let ready = Some(queue.index.ready_count()).filter(|ready| *ready <= ahead / 2)?;
        let (filter, sending) = queue.role.session()?.retained_cursors.first_key_value()?;
        let filter = filter.clone();
        let RetainedDeliveryCursor {
            options,
            resume_after: behind,
        } = sending.clone();
        let bytes_ahead = self.settings.sessions.bytes_max / 2;
        let bytes = Some(queue.ready_size_for_limit()).filter(|bytes| *bytes <= bytes_ahead / 2)?;
        let searches = &mut self.sessions.searches;
        let mut left = RetainedSearchBudget {
            topics: usize::try_from(ahead - ready).unwrap_or(usize::MAX),
            bytes: bytes_ahead - bytes,
            seeks: searches.index_lookups_left(cx.now),
        };
        if left.seeks == 0 {
            searches.waiting.insert(session);
            return None;
        }
        let retained = &self.sessions.retained;
        let behind = Some(behind.as_ref()).filter(|behind| !behind.is_empty());
        let RetainedSearchResult {
            found,
            resume_after: behind,
        } = retained.find_matching_topics(&filter, behind, &mut left);
        searches.spent = (cx.now, SEEKS_PER_MS_MAX - left.seeks);
        let first = queue.next_sequence;
        let living = found
            .iter()
            .filter(|(_, kept)| kept.expires_at.is_none_or(|at| at > cx.now));
        let end = first + living.clone().count() as u64;
        let places = mqtt_session_sequence(first, 0)..mqtt_session_sequence(end, 0);
        let head = queue.next_delivery_sequence();
        queue
            .role
            .session_mut()?
            .record_retained_deliveries(places, &filter, head);
        let entries = (first..).zip(living).map(|(counter, (_, kept))| {
            let grant = DeliveryFlags {
                qos: options.qos().min(kept.qos),
                retain: true,
                sent: false,
                shared: false,
            };
            StoredEntry {
                sequence: mqtt_session_sequence(counter, grant.to_bits()),
                origin: kept.origin,
                extent: kept.extent,
                expires_at: kept.expires_at,
            }
        });
        let entries = Packed::pack(entries);
        let durable = queue.definition.durable;
        let change = match behind {
            None => SessionChange::RetainedCame { filter },
            Some(topic) => SessionChange::RetainedBehind {
                filter,
                options: options.0,
                topic: topic.into(),
            },
        };
        let queue = session;
        let mut facts = vec![Fact::Session { session, change }];
        facts.extend(entries.map(|entries| Fact::Copied { queue, entries }));
        self.journal_and_apply(cx, Fact::Group(facts), durable);
        self.queues.schedule_queue(session);
        Some(())
    }

    /// Resumes, in turn, the searches for retained messages that the rate limit paused.
    pub(crate) fn resume_retained_searches(&mut self, cx: &mut Context<'_>) {
        self.sessions.searches.spent = (cx.now, 0);
        while self.sessions.searches.index_lookups_left(cx.now) > 0
            && let Some(session) = self.sessions.searches.take_next_waiting_session()
        {
            if let Some(place) = self.queues.by_id.slot_of(&session) {
                self.enqueue_more_retained_messages(cx, (session, place));
            }
        }
    }

    /// Deletes expired retained messages.
    pub(crate) fn expire_retained(&mut self, cx: &mut Context<'_>) {
        for _ in 0..EXPIRE_BATCH_MAX {
            let Some((at, topic)) = self.sessions.retained_expiry.first().cloned() else {
                return;
            };
            if at > cx.now {
                return;
            }
            self.journal_and_apply(cx, Fact::Retained { topic, kept: None }, true);
        }
    }
}

impl Sessions {
    /// Decides whether to retain a message, which needs `bytes` of journal space. An empty payload
    /// deletes the topic's retained message (MQTT-3.3.1-6).
    pub(crate) fn admit_retained_message(
        &mut self,
        watch: &mut MonitoringState,
        settings: &SessionSettings,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        bytes: u64,
        admission: &mut AdmissionResult,
    ) {
        let notes = publish
            .retain
            .then(|| TopicNotes::read(publish.message.notes()));
        let Some(notes) = notes.flatten() else {
            return;
        };
        let kept = (publish.message.body_bytes() > 0).then(|| Kept {
            expires_at: publish.ttl.map(|ttl| cx.now.saturating_add(ttl)),
            qos: notes.qos,
            ..Kept::default()
        });
        let before = self
            .retained
            .get(notes.topic)
            .map(|kept| kept.extent.total_bytes);
        let limit = kept.and_then(|_| {
            self.exceeded_retained_limit(settings, before, publish.message.total_bytes())
        });
        if let Some(reason) = limit {
            let topic = Bytes::copy_from_slice(notes.topic);
            watch.record_discard_from(DiscardSource::Topic(topic), reason, 1);
        }
        // Deleting a retained message frees space, so it is allowed even when the disk is full.
        let is_taken = kept.is_none()
            || limit.is_none()
                && rules::fits_on_disk(cx.log, true, bytes)
                && (before.is_some() || cx.log.may_grow(notes.topic.len() as u64));
        if is_taken {
            let topic = Bytes::copy_from_slice(notes.topic);
            admission.companions.push(Fact::Retained { topic, kept });
        } else {
            admission.is_not_retained = true;
        }
    }

    /// Returns a snapshot of all retained messages.
    pub(crate) fn snapshot_retained(&self) -> Vec<SortedTopicBlock> {
        self.retained.snapshot()
    }

    /// Calls `each` for the journal records that retained messages reference.
    pub(crate) fn for_each_retained_record(&self, each: &mut dyn FnMut(u64, u64)) {
        for piece in self.retained.snapshot() {
            for (_, kept) in RetainedTopics::topics_in_block(&piece) {
                for_each_journal_record_of(
                    &item_for_retained_message(&kept),
                    &mut |first, count| {
                        each(first, count);
                    },
                );
            }
        }
    }

    /// Estimates the size of the retained messages in a checkpoint.
    pub(crate) fn retained_checkpoint_bytes(&self) -> u64 {
        let retained = &self.retained;
        RETAINED_OVERHEAD_BYTES * retained.len() as u64 + retained.topic_name_bytes()
    }

    /// Returns when the next retained message expires, or 0 if a search is waiting to resume.
    pub(crate) fn retained_deadline(&self) -> Option<u64> {
        if !self.searches.waiting.is_empty() {
            return Some(0);
        }
        self.retained_expiry.first().map(|(at, _)| *at)
    }
}

impl Sessions {
    /// Returns the limit, if any, that forbids retaining a message of `total_bytes`. `before` is
    /// the size of the retained message that it would replace.
    fn exceeded_retained_limit(
        &self,
        settings: &SessionSettings,
        before: Option<u64>,
        total_bytes: u64,
    ) -> Option<DiscardReason> {
        let bytes = self.retained_bytes - before.unwrap_or(0) + total_bytes;
        // If the limits were lowered, existing messages can still be replaced.
        if before.is_none() && self.retained.len() as u64 >= settings.retained_max {
            return Some(DiscardReason::RetainedTopics);
        }
        let is_over = bytes > settings.retained_bytes_max.max(self.retained_bytes);
        is_over.then_some(DiscardReason::RetainedBytes)
    }

    /// Returns the journal fact that starts sending retained messages to a new subscription, unless
    /// none can match. It must be in the same record as the subscription.
    pub(super) fn retained_delivery_start_record(
        &self,
        session: QueueId,
        filter: &Bytes,
        options: Options,
    ) -> Option<Fact> {
        let retained = &self.retained;
        if split_shared_filter(filter).is_some() || retained.len() == 0 {
            return None;
        }
        let mut left = RetainedSearchBudget {
            topics: 1,
            bytes: 0,
            seeks: QUICK_CHECK_SEEKS,
        };
        let RetainedSearchResult {
            found,
            resume_after: behind,
        } = retained.find_matching_topics(filter, None, &mut left);
        (!found.is_empty() || behind.is_some()).then(|| Fact::Session {
            session,
            change: SessionChange::RetainedBehind {
                filter: filter.clone(),
                options: options.0,
                topic: Bytes::new(),
            },
        })
    }
}

/// The most retained messages that one call expires.
const EXPIRE_BATCH_MAX: usize = 1000;
