//! Keeps the stories of a shard in memory, oldest first. A *story* is the list of steps of one
//! traced message, and its *envelope* identifies that message. A story *tracks* the message's
//! queue entries, so that their later steps are added to it.
//!
//! Invariant: stories have consecutive numbers, and each tracked entry belongs to a kept story.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::{QueueId, Sequence};
use smallvec::SmallVec;

use super::TraceCandidate;
use crate::api::ChannelKey;
use crate::api::story::{
    Client, Detail, Envelope, ExportedSteps, Place, PlaceKind, STORIES_BYTES_MAX, Step, StepKind,
    Story, Trace, TracingSummary,
};

/// The maximum number of steps in a story. Beyond it, steps are removed from the middle.
const STEPS_MAX: usize = 256;
/// The most steps that may wait to be exported.
const EXPORTED_MAX: usize = 8192;
/// The most stories that one call removes.
const EVICTED_PER_CALL: usize = 128;
/// The estimated memory that the allocator and reference counts add to a story.
const STORY_OVERHEAD_BYTES: usize = 128;
/// The estimated memory of a tracked entry, with its share of the `entries` map.
const ENTRY_BYTES: usize = 128;

pub(super) type EntryKey = (QueueId, Sequence);

/// The stories that a shard keeps, within a size limit.
#[derive(Debug)]
pub(super) struct TraceStore {
    /// The time of the current batch of commands.
    pub(super) now: u64,
    pub(super) bytes_max: usize,
    pub(super) entries: BTreeMap<EntryKey, TracedEntry>,
    /// Whether steps of messages with a `traceparent` header are also added to `exported_steps`.
    pub(super) exports_steps: bool,
    pub(super) exported_steps: ExportedSteps,
    stories: VecDeque<StoredStory>,
    /// The number of the oldest story in `stories`.
    first_id: u64,
    bytes: usize,
    evicted: u64,
}

#[derive(Debug)]
struct StoredStory {
    envelope: Arc<Envelope>,
    steps: Vec<Step>,
    omitted_steps: u64,
    entries: SmallVec<[EntryKey; 1]>,
    bytes: usize,
}

/// A queue entry of a traced message.
#[derive(Clone, Debug)]
pub(super) struct TracedEntry {
    pub(super) story: u64,
    pub(super) place: Arc<Place>,
    /// The client that has received the entry and not yet settled it.
    pub(super) recipient: Option<EntryRecipient>,
}

/// The recipient of a delivery.
#[derive(Clone, Debug)]
pub(super) struct EntryRecipient {
    pub(super) client: Arc<Client>,
    pub(super) channel: Option<ChannelKey>,
    /// Whether the recipient is a shovel, a federation link or an MQTT bridge.
    pub(super) is_link: bool,
}

impl Default for TraceStore {
    fn default() -> Self {
        Self {
            now: 0,
            bytes_max: STORIES_BYTES_MAX,
            entries: BTreeMap::new(),
            exports_steps: false,
            exported_steps: ExportedSteps::default(),
            stories: VecDeque::new(),
            first_id: 0,
            bytes: 0,
            evicted: 0,
        }
    }
}

impl TraceStore {
    /// Adds an empty story, and returns its number.
    pub(super) fn start_story(&mut self, message: TraceCandidate<'_>) -> u64 {
        if self.stories.is_empty() {
            // A number from before a restart or a change of leader must not name another message.
            // Numbering therefore starts from the current time in microseconds.
            self.first_id = self.first_id.max(self.now * 1000);
        }
        let id = self.first_id + self.stories.len() as u64;
        let envelope = message.to_envelope(id);
        let bytes = size_of::<StoredStory>()
            + size_of::<Envelope>()
            + STORY_OVERHEAD_BYTES
            + message.exchange.len()
            + message.routing_key.len()
            + message.topic.map_or(0, <[u8]>::len)
            + envelope.properties.len();
        self.stories.push_back(StoredStory {
            envelope: Arc::new(envelope),
            steps: Vec::new(),
            omitted_steps: 0,
            entries: SmallVec::new(),
            bytes: 0,
        });
        self.add_bytes(id, bytes);
        id
    }

    /// Adds a step to the story `id`, unless the story has been evicted.
    pub(super) fn add_step(
        &mut self,
        id: u64,
        kind: StepKind,
        detail: Detail,
        place: Option<Arc<Place>>,
        client: Option<Arc<Client>>,
    ) {
        let Some(story) = self.position(id).and_then(|at| self.stories.get_mut(at)) else {
            return;
        };
        let step = Step {
            at: self.now,
            kind,
            place,
            client,
            detail,
        };
        if self.exports_steps && story.envelope.trace_parent.is_some() {
            if self.exported_steps.steps.len() < EXPORTED_MAX {
                self.exported_steps
                    .steps
                    .push((Arc::clone(&story.envelope), step.clone()));
            } else {
                self.exported_steps.dropped += 1;
            }
        }

        if story.steps.len() == STEPS_MAX {
            story.steps.remove(STEPS_MAX / 2);
            story.omitted_steps += 1;
        }
        let previous_capacity = story.steps.capacity();
        story.steps.push(step);
        let added_bytes = (story.steps.capacity() - previous_capacity) * size_of::<Step>();
        self.add_bytes(id, added_bytes);
    }

    /// Records that `count` steps were left out of a story.
    pub(super) fn count_omitted_steps(&mut self, id: u64, count: usize) {
        if let Some(story) = self.find_story_mut(id) {
            story.omitted_steps += count as u64;
        }
    }

    /// Adds to the size of a story, and evicts the oldest ones if the store is then too large.
    pub(super) fn add_bytes(&mut self, id: u64, bytes: usize) {
        if let Some(story) = self.find_story_mut(id) {
            story.bytes += bytes;
            self.bytes += bytes;
            self.evict_excess();
        }
    }

    /// Evicts a bounded number of stories. Returns true if the store is still too large.
    pub(super) fn evict_excess(&mut self) -> bool {
        for _ in 0..EVICTED_PER_CALL {
            if self.bytes <= self.bytes_max {
                return false;
            }
            let Some(story) = self.stories.pop_front() else {
                return false;
            };
            for key in &story.entries {
                self.entries.remove(key);
            }
            self.bytes -= story.bytes;
            self.first_id += 1;
            self.evicted += 1;
        }
        self.bytes > self.bytes_max
    }

    /// Links a queue entry to its story, so that the entry's later steps are added there.
    pub(super) fn track_entry(&mut self, key: EntryKey, tracked_entry: TracedEntry) {
        self.untrack_entry(key);
        let id = tracked_entry.story;
        if let Some(story) = self.find_story_mut(id) {
            story.entries.push(key);
            self.entries.insert(key, tracked_entry);
            self.add_bytes(id, ENTRY_BYTES);
        }
    }

    /// Removes and returns the link from a queue entry to its story.
    pub(super) fn untrack_entry(&mut self, key: EntryKey) -> Option<TracedEntry> {
        let tracked_entry = self.entries.remove(&key)?;
        if let Some(story) = self.find_story_mut(tracked_entry.story) {
            story.entries.retain(|other| *other != key);
            story.bytes -= ENTRY_BYTES;
            self.bytes -= ENTRY_BYTES;
        }
        Some(tracked_entry)
    }

    /// Whether a story has omitted no steps and has no step in this queue.
    pub(super) fn has_no_step_in_queue(&self, id: u64, queue: QueueId) -> bool {
        self.find_story(id).is_some_and(|story| {
            let mut places = story.steps.iter().filter_map(|step| step.place.as_deref());
            story.omitted_steps == 0 && !places.any(|place| place.id == queue)
        })
    }

    pub(super) fn summary(&self, traces: Vec<Trace>) -> TracingSummary {
        TracingSummary {
            traces,
            stories: self.stories.len(),
            bytes: self.bytes,
            bytes_max: self.bytes_max,
            evicted: self.evicted,
            oldest_at: self
                .stories
                .front()
                .and_then(|story| Some(story.steps.first()?.at)),
        }
    }

    /// Returns the envelopes of up to `count` stories with numbers below `before`, newest first.
    pub(super) fn envelopes(&self, before: u64, count: usize) -> Vec<Arc<Envelope>> {
        let end = self.position(before).unwrap_or(0).min(self.stories.len());
        let newest = self.stories.range(..end).rev().take(count);
        newest.map(|story| Arc::clone(&story.envelope)).collect()
    }

    pub(super) fn story(&self, id: u64) -> Option<Story> {
        let story = self.find_story(id)?;
        let mut tracked_entries = story.entries.iter().filter_map(|key| self.entries.get(key));
        Some(Story {
            envelope: Arc::clone(&story.envelope),
            steps: story.steps.clone(),
            omitted_steps: story.omitted_steps,
            // Streams and retention stores keep a message after its delivery, so it does not count
            // as waiting there.
            is_waiting: tracked_entries
                .any(|entry| !matches!(entry.place.kind, PlaceKind::Stream | PlaceKind::Retention)),
        })
    }

    fn position(&self, id: u64) -> Option<usize> {
        let distance = id.checked_sub(self.first_id)?;
        Some(usize::try_from(distance).unwrap_or(usize::MAX))
    }

    fn find_story(&self, id: u64) -> Option<&StoredStory> {
        self.stories.get(self.position(id)?)
    }

    fn find_story_mut(&mut self, id: u64) -> Option<&mut StoredStory> {
        let position = self.position(id)?;
        self.stories.get_mut(position)
    }
}
