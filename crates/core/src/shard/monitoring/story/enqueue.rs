//! Records how a traced message enters queues, either from a publish or from another queue.
//!
//! A *story* is the list of steps of one traced message, and is identified by a number. A story
//! *tracks* the message's queue entries, so that their later steps are added to it. A [`Place`]
//! describes the queue in which a step happens.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Entry, RemovalReason};
use menzil_model::{Fact, Message, Name, QueueId};

use super::publish::TracedPublish;
use super::record::{EntryKey, TracedEntry};
use super::{RECORDING_COST_STEPS, TraceCandidate, TraceRecorder};
use crate::api::mqtt::TopicNotes;
use crate::api::story::{Detail, Place, PlaceKind, StepKind};
use crate::queue::{QueueRole, time_of_sequence};
use crate::shard::Shard;
use crate::shard::publish::AdmissionResult;
use crate::shard::queues::Queues;

/// The maximum number of queues that a story tracks for one enqueue. A queue that a trace names is
/// tracked even beyond this limit.
const RECIPIENTS_MAX: usize = 64;
/// The maximum number of refused messages that are remembered, so that their stories can continue
/// when they are dead-lettered.
const REFUSED_MAX: usize = 1024;
/// The estimated memory of a [`Place`], without its name.
const PLACE_BYTES: usize = size_of::<Place>() + ALLOCATION_OVERHEAD_BYTES;
const ALLOCATION_OVERHEAD_BYTES: usize = 48;

impl Shard {
    /// Records an enqueue. `source_facts` are the changes to the source of the message. If one
    /// of them removes an entry, the message comes from that entry's queue.
    #[inline(never)]
    pub(crate) fn record_enqueue(
        &mut self,
        message: &Arc<Message>,
        admission: &AdmissionResult,
        source_facts: &[Fact],
    ) {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        let Some((source, why)) = source_facts.iter().find_map(removed_entry) else {
            return recorder.record_current_admission(&self.queues, message, admission);
        };

        let (story, place) = if let Some(tracked_entry) = recorder.store.untrack_entry(source) {
            (tracked_entry.story, Some(tracked_entry.place))
        } else {
            // The message was not traced in its source queue, but a trace may select it now.
            let candidate = TraceCandidate::from_message(message);
            let is_routed_to = |id| admission.entries.iter().any(|entry| entry.queue == id);
            if !recorder.select_for_tracing(
                &self.topology,
                Some(candidate.exchange),
                candidate.topic,
                is_routed_to,
            ) {
                return;
            }
            self.budget.spend(RECORDING_COST_STEPS);
            let story = recorder.store.start_story(candidate);
            let (source_queue, _) = source;
            (
                story,
                recorder.describe_queue(&self.queues, story, source_queue, None),
            )
        };

        let (kind, detail) = describe_move(place.as_deref(), why);
        recorder.store.add_step(story, kind, detail, place, None);
        recorder.record_admission(&self.queues, story, message, admission);

        let leaves_copy = source_facts
            .iter()
            .any(|fact| matches!(fact, Fact::Published(_)));
        if leaves_copy {
            // A delayed message that some queues refused stays in its exchange for a retry. That
            // copy is not tracked.
            recorder.store.count_omitted_steps(story, 1);
        }
    }
}

/// Returns the step with which a message leaves `source` for other queues.
fn describe_move(source: Option<&Place>, reason: RemovalReason) -> (StepKind, Detail) {
    if source.is_some_and(|place| place.kind == PlaceKind::Delay) {
        return (StepKind::Due, Detail::None);
    }
    match reason {
        RemovalReason::Acknowledged | RemovalReason::Purged | RemovalReason::Damaged => {
            (StepKind::Moved, Detail::None)
        }
        RemovalReason::Rejected => (StepKind::DeadLettered, Detail::Reason("rejected")),
        RemovalReason::Expired => (StepKind::DeadLettered, Detail::Reason("expired")),
        RemovalReason::Overflow => (StepKind::DeadLettered, Detail::Reason("maxlen")),
        RemovalReason::DeliveryLimit => (StepKind::DeadLettered, Detail::Reason("delivery_limit")),
    }
}

/// Returns the entry that a fact removes, if it removes one.
fn removed_entry(fact: &Fact) -> Option<(EntryKey, RemovalReason)> {
    let Fact::Settled { queue, ranges, why } = fact else {
        return None;
    };
    Some(((*queue, ranges.first()?.first), *why))
}

impl TraceRecorder {
    fn record_current_admission(
        &mut self,
        queues: &Queues,
        message: &Arc<Message>,
        admission: &AdmissionResult,
    ) {
        if let Some(publish) = &mut self.current_publish {
            publish.awaits_commit = admission.awaits_commit();
            let story = publish.story;
            self.record_admission(queues, story, message, admission);
        }
    }

    /// Records which queues accept a message, and tracks its entries there.
    pub(super) fn record_admission(
        &mut self,
        queues: &Queues,
        story: u64,
        message: &Arc<Message>,
        admission: &AdmissionResult,
    ) {
        let topic = self.copy_topic(story, message.notes());
        for (position, entry) in admission.entries.iter().enumerate() {
            if position < RECIPIENTS_MAX || self.selector.has_trace_for_queue(entry.queue) {
                self.record_entry(queues, story, entry, topic.as_ref());
            } else {
                self.store.count_omitted_steps(story, 1);
            }
        }
        self.record_refusals_and_duplicates(queues, story, admission, topic.as_ref());

        // Remember a refused message, so that its dead letter continues the story.
        if !admission.dead_lettered_by.is_empty() {
            self.refused.truncate(REFUSED_MAX - 1);
            self.refused.push_front((Arc::downgrade(message), story));
        }
    }

    fn record_refusals_and_duplicates(
        &mut self,
        queues: &Queues,
        story: u64,
        admission: &AdmissionResult,
        topic: Option<&Bytes>,
    ) {
        let reason = if admission.is_disk_full {
            "the disk is full"
        } else {
            "it is full"
        };
        let refused = admission
            .refused_by
            .iter()
            .map(|queue| (queue, StepKind::Refused, Detail::Reason(reason)));
        let duplicates = admission
            .duplicates
            .queues
            .iter()
            .map(|queue| (queue, StepKind::Deduplicated, Detail::None));
        let mut not_enqueued = refused.chain(duplicates);
        for (queue, kind, detail) in not_enqueued.by_ref().take(RECIPIENTS_MAX) {
            let place = self.describe_queue(queues, story, *queue, topic);
            self.store.add_step(story, kind, detail, place, None);
        }

        self.store.count_omitted_steps(story, not_enqueued.count());
    }

    fn record_entry(&mut self, queues: &Queues, story: u64, entry: &Entry, topic: Option<&Bytes>) {
        let Some(place) = self.describe_queue(queues, story, entry.queue, topic) else {
            return self.store.count_omitted_steps(story, 1);
        };
        let (kind, detail) = if place.kind == PlaceKind::Delay {
            // The sequence of a delayed entry encodes its due time on the shard's clock, which is
            // converted to wall-clock time.
            let due_at = time_of_sequence(entry.sequence).saturating_sub(self.clock_lead_ms);
            (StepKind::Delayed, Detail::DueAt(due_at))
        } else {
            (StepKind::Enqueued, Detail::None)
        };
        self.store
            .add_step(story, kind, detail, Some(Arc::clone(&place)), None);
        let tracked_entry = TracedEntry {
            story,
            place,
            recipient: None,
        };
        self.store
            .track_entry((entry.queue, entry.sequence), tracked_entry);
    }

    /// Records that the current publish is appended to a stream, or else refused by it.
    pub(crate) fn record_stream_append(&mut self, queues: &Queues, entry: &Entry, is_stored: bool) {
        if let Some(publish) = &mut self.current_publish
            && is_stored
        {
            publish.awaits_commit = true;
            let story = publish.story;
            self.record_entry(queues, story, entry, None);
        }
        self.end_publish(Some(is_stored));
    }

    /// Records the MQTT recipients of the current publish that did not get it.
    pub(crate) fn record_missed_subscribers(
        &mut self,
        queues: &Queues,
        notes: &[u8],
        recipients: impl Iterator<Item = QueueId>,
    ) {
        let Some(story) = self.current_publish.as_ref().map(|publish| publish.story) else {
            return;
        };
        let mut topic = None;
        for queue in recipients.take(RECIPIENTS_MAX) {
            if self.store.has_no_step_in_queue(story, queue) {
                if topic.is_none() {
                    topic = self.copy_topic(story, notes);
                }
                let place = self.describe_queue(queues, story, queue, topic.as_ref());
                let reason = Detail::Reason("it is full, or offline for a message with QoS 0");
                self.store
                    .add_step(story, StepKind::Dropped, reason, place, None);
            }
        }
    }

    /// Continues the story of a traced message that a queue refused and now dead-letters. The
    /// caller must enqueue the dead letter, and then call [`TraceRecorder::end_publish`].
    #[cold]
    pub(crate) fn begin_refused_dead_letter(
        &mut self,
        queues: &Queues,
        refused_by: QueueId,
        message: &Arc<Message>,
    ) {
        let found = self
            .refused
            .iter()
            .find(|(other, _)| other.as_ptr() == Arc::as_ptr(message));
        if let Some(story) = found.map(|(_, story)| *story) {
            let place = self.describe_queue(queues, story, refused_by, None);
            self.store.add_step(
                story,
                StepKind::DeadLettered,
                Detail::Reason("maxlen"),
                place,
                None,
            );
            self.current_publish = Some(TracedPublish::new(story));
        }
    }

    /// Copies the MQTT topic name from a message's internal metadata (`notes`), and counts it in
    /// the size of the story.
    pub(super) fn copy_topic(&mut self, story: u64, notes: &[u8]) -> Option<Bytes> {
        let topic = TopicNotes::read(notes)?.topic;
        self.store.add_bytes(story, topic.len());
        Some(Bytes::copy_from_slice(topic))
    }

    /// Describes a queue for a story.
    pub(super) fn describe_queue(
        &mut self,
        queues: &Queues,
        story: u64,
        id: QueueId,
        topic: Option<&Bytes>,
    ) -> Option<Arc<Place>> {
        let queue = queues.by_id.get_or_copy(&id)?;
        let queue_name = || queue.definition.name.clone();
        let (kind, name) = match &queue.role {
            QueueRole::Classic => (PlaceKind::Queue, queue_name()),
            QueueRole::Stream(_) => (PlaceKind::Stream, queue_name()),
            QueueRole::Session(session) => {
                (PlaceKind::Session, Name::truncated_from(&session.client_id))
            }
            QueueRole::SharedSubscription(_) => (PlaceKind::SharedSubscription, queue_name()),
            QueueRole::DelayStore => (PlaceKind::Delay, queue_name()),
            QueueRole::RetentionStore(_) => (PlaceKind::Retention, queue_name()),
            QueueRole::CollectionBacklog => (PlaceKind::Collection, queue_name()),
        };
        self.store
            .add_bytes(story, PLACE_BYTES + name.as_bytes().len());
        Some(Arc::new(Place {
            id,
            kind,
            name,
            topic: topic.cloned(),
            owner: queue.owner,
        }))
    }
}
