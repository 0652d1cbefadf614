//! Stores retained messages and delivers them to new subscriptions.
//!
//! Retained messages enter the session's queue by reference, in batches, as the client consumes
//! them. A subscription to a million topics therefore needs memory for only a few hundred entries.
//!
//! A [`RetainedRecord`] holds the journal location, size, QoS and expiry time of a retained
//! message.
//!
//! The journal stores the position of each subscription's search: `RetainedBehind` names the topic
//! after which the search continues, and `RetainedCame` records that the search is complete.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{Packed, RetainedRecord, SessionChange, StoredEntry};
use menzil_model::{Fact, QueueId};

use super::apply::item_for_retained_message;
use super::retained_marks::MissedRetained;
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::mqtt::{
    DeliveryFlags, Options, RetainedSearchBudget, RetainedSearchResult, RetainedSource,
    RetainedTopics, SessionOwner, SortedTopicBlock, TopicNotes, TopicPublish, split_shared_filter,
};
use crate::publish_rules as rules;
use crate::queue::{Queue, for_each_journal_record_of, mqtt_session_sequence};
use crate::shard::monitoring::Monitoring;
use crate::shard::publish::AdmissionResult;
use crate::shard::queues::QueueRef;
use crate::shard::replication::resume::RetainedState;
use crate::shard::{DiscardReason, DiscardSource, Shard, ShardSettings};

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

/// The most retained messages that one call expires.
const EXPIRE_BATCH_MAX: usize = 1000;

/// Rate-limits searches among the retained topics, so that they do not starve other work.
#[derive(Debug, Default)]
pub(super) struct RetainedSearchLimiter {
    /// The time of the last search, in milliseconds.
    searched_at: u64,
    /// The index lookups made in that millisecond.
    seeks: usize,
    /// Sessions whose search for retained messages was paused by the rate limit. The timer resumes
    /// them in round-robin order.
    waiting: BTreeSet<QueueId>,
    /// The session whose search was resumed most recently.
    last_resumed: Option<QueueId>,
}

impl RetainedSearchLimiter {
    fn seeks_left(&self, now: u64) -> usize {
        if self.searched_at == now {
            SEEKS_PER_MS_MAX - self.seeks
        } else {
            SEEKS_PER_MS_MAX
        }
    }

    fn set_seeks_left(&mut self, now: u64, left: usize) {
        self.searched_at = now;
        self.seeks = SEEKS_PER_MS_MAX - left;
    }

    fn take_next_waiting_session(&mut self) -> Option<QueueId> {
        let next_after = |last| self.waiting.range(last..).find(|other| **other != last);
        let next = *self
            .last_resumed
            .and_then(next_after)
            .or_else(|| self.waiting.first())?;
        self.last_resumed = self.waiting.take(&next);
        self.last_resumed
    }
}

impl Shard {
    /// Whether the PUBLISH deletes an existing retained message.
    pub fn clears_retained(&self, publish: &TopicPublish<'_>) -> bool {
        publish.retain
            && publish.payload_bytes() == 0
            && self.sessions.retained.get(publish.topic).is_some()
    }

    /// Whether new subscriptions do not get a topic's retained message, because its publisher may no longer
    /// publish it.
    #[doc(hidden)]
    pub fn withholds_retained(&self, topic: &[u8]) -> bool {
        let check = self.settings.rules.retained_source_check.as_deref();
        check
            .zip(self.sessions.retained.find(topic))
            .is_some_and(|(check, retained)| retained.is_withheld(check, topic))
    }

    /// Adds the client of a session as the source of the message that `admission` retains.
    pub(super) fn record_retained_publisher(&self, id: QueueId, admission: &mut AdmissionResult) {
        if self.settings.rules.retained_source_check.is_some()
            && let Some(session) = self.queues.find_session(id)
            && SessionOwner::decode(&session.user) != SessionOwner::bridge()
        {
            let source = RetainedSource {
                client_id: session.client_id.clone(),
                user: session.user.clone(),
            };
            self.record_retained_source(&source, admission);
        }
    }

    pub(super) fn record_retained_source(
        &self,
        source: &RetainedSource,
        admission: &mut AdmissionResult,
    ) {
        if self.settings.rules.retained_source_check.is_none() || self.is_below_feature_level_3() {
            return;
        }
        let facts = &mut admission.accompanying_facts;
        let fact = facts.iter().find_map(|fact| {
            let Fact::Retained { topic, kept } = fact else {
                return None;
            };
            kept.map(|_| source.to_fact(topic))
        });
        facts.extend(fact);
    }

    /// Enqueues more retained messages if the session's queue has room.
    pub(crate) fn enqueue_more_retained_messages(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
    ) {
        let subscriptions = self
            .queues
            .session(session_ref)
            .map_or(0, |session| session.retained_cursors.len());
        for _ in 0..subscriptions {
            let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref) else {
                return;
            };
            let record = self.resumption.retained_state(session_ref.id);
            let Some(facts) =
                self.sessions
                    .next_retained_batch(&self.settings, cx.now, queue, record)
            else {
                return;
            };
            let durable = queue.definition.durable;
            self.journal_and_apply(cx, Fact::Group(facts), durable);
            self.queues.schedule_queue(session_ref.id);
        }
    }

    /// Resumes, in turn, the searches for retained messages that the rate limit paused.
    pub(crate) fn resume_retained_searches(&mut self, cx: &mut Context<'_>) {
        self.sessions
            .searches
            .set_seeks_left(cx.now, SEEKS_PER_MS_MAX);
        while self.sessions.searches.seeks_left(cx.now) > 0
            && let Some(session) = self.sessions.searches.take_next_waiting_session()
        {
            if let Some(session_ref) = self.queues.by_id.ref_of(session) {
                self.enqueue_more_retained_messages(cx, session_ref);
            }
        }
    }

    /// Deletes expired retained messages.
    pub(crate) fn expire_retained(&mut self, cx: &mut Context<'_>) {
        for _ in 0..EXPIRE_BATCH_MAX {
            let Some((expires_at, topic)) = self.sessions.retained_expiry.first().cloned() else {
                return;
            };
            if expires_at > cx.now {
                return;
            }
            let write_to_journal = true;
            self.journal_and_apply(cx, Fact::Retained { topic, kept: None }, write_to_journal);
        }
    }
}

impl Sessions {
    /// Searches for a session's next batch of retained messages. Returns the facts that enqueue
    /// them and store the search position. Returns `None` if the session has enough ready entries
    /// or the search is rate-limited.
    fn next_retained_batch(
        &mut self,
        shard_settings: &ShardSettings,
        now: u64,
        queue: &mut Queue,
        record: Option<&RetainedState>,
    ) -> Option<Vec<Fact>> {
        let settings = &shard_settings.sessions;
        let check = shard_settings.rules.retained_source_check.as_deref();
        // Leave room for new publishes, which would otherwise displace the retained messages. The
        // queue is refilled once it is down to half of these limits.
        let ready_max = (settings.messages_max / 2).clamp(1, RETAINED_READY_MAX);
        let bytes_max = settings.bytes_max / 2;
        let ready = queue.index.ready_count();
        let bytes = queue.ready_size_for_limit();
        if ready > ready_max / 2 || bytes > bytes_max / 2 {
            return None;
        }

        let session = queue.definition.id;
        let (filter, cursor) = queue.role.session()?.retained_cursors.first_key_value()?;
        let filter = filter.clone();
        let options = cursor.options;
        let mut budget = RetainedSearchBudget {
            topics: usize::try_from(ready_max - ready).unwrap_or(usize::MAX),
            bytes: bytes_max - bytes,
            seeks: self.searches.seeks_left(now),
        };
        if budget.seeks == 0 {
            self.searches.waiting.insert(session);
            return None;
        }

        let start_after = if cursor.resume_after.is_empty() {
            None
        } else {
            Some(cursor.resume_after.as_ref())
        };
        let missed = MissedRetained {
            record,
            start: record.map_or_default(|record| record.start(&filter)),
            options,
            is_durable: queue.is_durable(),
            queues_qos0: settings.queue_qos0,
        };
        let is_wanted = |message: &RetainedRecord| missed.contains(message);
        let RetainedSearchResult {
            found,
            resume_after,
        } = self
            .retained
            .find_wanted_topics(&filter, start_after, &mut budget, check, is_wanted);
        self.searches.set_seeks_left(now, budget.seeks);

        let packed = build_retained_entries(queue, now, &filter, options, &found);
        let change = match missed.following_search() {
            Some(next) if resume_after.is_none() => {
                search_position_change(filter, next, Some(Vec::new()))
            }
            Some(_) | None => search_position_change(filter, options, resume_after),
        };
        let mut facts = vec![Fact::Session { session, change }];
        if let Some(entries) = packed {
            facts.push(Fact::Copied {
                queue: session,
                entries,
            });
        }
        Some(facts)
    }

    /// Decides whether to retain a message, which needs `bytes` of journal space. An empty payload
    /// deletes the topic's retained message (MQTT-3.3.1-6).
    pub(crate) fn admit_retained_message(
        &mut self,
        monitoring: &mut Monitoring,
        settings: &SessionSettings,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        bytes: u64,
        admission: &mut AdmissionResult,
    ) {
        if !publish.retain {
            return;
        }
        let Some(notes) = TopicNotes::read(publish.message.notes()) else {
            return;
        };

        // Deleting a retained message frees space, so it is allowed even when the disk is full.
        let topic = Bytes::copy_from_slice(notes.topic);
        if publish.message.body_bytes() == 0 {
            admission
                .accompanying_facts
                .push(Fact::Retained { topic, kept: None });
            return;
        }

        let replaced_bytes = self
            .retained
            .get(notes.topic)
            .map(|record| record.extent.total_bytes);
        if let Some(reason) =
            self.exceeded_retained_limit(settings, replaced_bytes, publish.message.total_bytes())
        {
            monitoring.record_discard_from(DiscardSource::Topic(topic), reason, 1);
            admission.is_retain_refused = true;
            return;
        }

        let has_disk_space = rules::fits_on_disk(cx.log, true, bytes)
            && (replaced_bytes.is_some() || cx.log.may_grow(notes.topic.len() as u64));
        if !has_disk_space {
            admission.is_retain_refused = true;
            return;
        }

        // The message's location and size are filled in when it is written.
        let record = Some(RetainedRecord {
            expires_at: publish.ttl.map(|ttl| cx.now.saturating_add(ttl)),
            qos: notes.qos,
            ..RetainedRecord::default()
        });
        admission.accompanying_facts.push(Fact::Retained {
            topic,
            kept: record,
        });
    }

    /// Returns a snapshot of all retained messages.
    pub(crate) fn snapshot_retained(&self) -> Vec<SortedTopicBlock> {
        self.retained.snapshot()
    }

    /// Calls `visit` for the journal records that retained messages reference. The arguments are
    /// the first index and the length of a range of records.
    pub(crate) fn for_each_retained_record(&self, visit: &mut dyn FnMut(u64, u64)) {
        for block in self.retained.snapshot() {
            for (_, retained) in RetainedTopics::topics_in_block(&block) {
                for_each_journal_record_of(
                    &item_for_retained_message(&retained.record),
                    &mut |first, count| visit(first, count),
                );
            }
        }
    }

    /// Estimates the size of the retained messages in a checkpoint.
    pub(crate) fn retained_checkpoint_bytes(&self) -> u64 {
        let retained = &self.retained;
        RETAINED_OVERHEAD_BYTES * retained.len() as u64
            + retained.topic_name_bytes()
            + retained.source_bytes()
    }

    /// Returns when the next retained message expires, or 0 if a search is waiting to resume.
    pub(crate) fn retained_deadline(&self) -> Option<u64> {
        if !self.searches.waiting.is_empty() {
            return Some(0);
        }
        self.retained_expiry
            .first()
            .map(|(expires_at, _)| *expires_at)
    }

    /// Returns the limit, if any, that forbids retaining a message of `total_bytes`.
    /// `replaced_bytes` is the size of the topic's current retained message.
    fn exceeded_retained_limit(
        &self,
        settings: &SessionSettings,
        replaced_bytes: Option<u64>,
        total_bytes: u64,
    ) -> Option<DiscardReason> {
        let bytes = self.retained_bytes - replaced_bytes.unwrap_or(0) + total_bytes;
        // If the limits were lowered, existing messages can still be replaced.
        if replaced_bytes.is_none() && self.retained.len() as u64 >= settings.retained_max {
            return Some(DiscardReason::RetainedTopics);
        }
        let is_over = bytes > settings.retained_bytes_max.max(self.retained_bytes);
        is_over.then_some(DiscardReason::RetainedBytes)
    }

    /// Returns the journal fact that starts sending retained messages to a new subscription, unless
    /// none that was stored after the journal index `stored_after` can match. It must be in the same
    /// record as the subscription.
    pub(super) fn retained_delivery_start_record(
        &self,
        session: QueueId,
        filter: &Bytes,
        options: Options,
        stored_after: u64,
    ) -> Option<Fact> {
        let retained = &self.retained;
        if split_shared_filter(filter).is_some() || retained.len() == 0 {
            return None;
        }
        // A search always returns its first match, even with a budget of 0 bytes.
        let mut budget = RetainedSearchBudget {
            topics: 1,
            bytes: 0,
            seeks: QUICK_CHECK_SEEKS,
        };
        let is_wanted = |message: &RetainedRecord| message.origin.index > stored_after;
        let result = retained.find_wanted_topics(filter, None, &mut budget, None, is_wanted);
        if result.found.is_empty() && result.resume_after.is_none() {
            return None;
        }
        Some(Fact::Session {
            session,
            change: SessionChange::RetainedBehind {
                filter: filter.clone(),
                options: options.0,
                topic: Bytes::new(),
            },
        })
    }
}

/// Builds queue entries for the unexpired messages in `found`, and records in the session that they
/// belong to the subscription `filter`.
fn build_retained_entries(
    queue: &mut Queue,
    now: u64,
    filter: &Bytes,
    options: Options,
    found: &[(Vec<u8>, RetainedRecord)],
) -> Option<Packed> {
    let first = queue.next_sequence;
    let unexpired = found
        .iter()
        .filter(|(_, record)| record.expires_at.is_none_or(|expires_at| expires_at > now));
    let end = first + unexpired.clone().count() as u64;
    // The low bits of a sequence hold delivery flags, which are 0 for the bounds of a range.
    let sequences = mqtt_session_sequence(first, 0)..mqtt_session_sequence(end, 0);
    let head = queue.next_delivery_sequence();
    queue
        .role
        .session_mut()?
        .record_retained_deliveries(sequences, filter, head);

    let entries = (first..).zip(unexpired).map(|(counter, (_, record))| {
        let flags = DeliveryFlags {
            qos: options.qos().min(record.qos),
            retain: true,
            was_sent_on_arrival: false,
            shared: false,
        };
        StoredEntry {
            sequence: mqtt_session_sequence(counter, flags.to_bits()),
            origin: record.origin,
            extent: record.extent,
            expires_at: record.expires_at,
        }
    });
    Packed::pack(entries)
}

/// Returns the change which records that a search is complete, or the topic after which it
/// continues.
fn search_position_change(
    filter: Bytes,
    options: Options,
    resume_after: Option<Vec<u8>>,
) -> SessionChange {
    match resume_after {
        None => SessionChange::RetainedCame { filter },
        Some(topic) => SessionChange::RetainedBehind {
            filter,
            options: options.0,
            topic: topic.into(),
        },
    }
}
