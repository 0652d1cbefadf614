//! Which entries of a queue may have been delivered, as far as the journal knows.
//!
//! A `Delivering` journal fact marks all sequences below a watermark as possibly delivered, so that
//! they are flagged as redelivered after a crash. The watermark runs ahead of the actual
//! deliveries, so that one fact covers many deliveries. In a priority queue, a watermark covers
//! only one priority. Otherwise one delivery could mark the whole backlog of other priorities as
//! redelivered after a crash.
//!
//! The *lookahead* is the number of entries by which a watermark runs ahead. A priority is
//! identified by its *start*, the lowest sequence that an entry of that priority can have.

use menzil_model::Sequence;

use super::order::{DeliveryOrder, first_sequence_of_priority};

/// The most entries that one journal record marks as possibly delivered before they are sent. The
/// first record covers one entry and each further one twice as many, so a crash flags few entries
/// of a barely consumed backlog as redelivered.
const LOOKAHEAD_MAX: u64 = 4096;

/// The watermark below which entries count as possibly delivered after a crash: its last two
/// journaled values, each with its journal index, and the position of the actual deliveries.
#[derive(Clone, Copy, Debug, Default)]
struct DeliveryWatermark {
    /// The watermark that was journaled last.
    below: u64,
    /// The journal index of the record that set `below`.
    index: u64,
    /// The previous watermark. Deliveries below it wait only for the record at `previous_index`.
    previous_below: u64,
    previous_index: u64,
    /// One past the highest durable sequence that was delivered.
    delivered_below: u64,
    /// How many entries the journal last marked as possibly delivered before they were sent; 0 if
    /// it marks only actual deliveries.
    lookahead: u64,
}

impl DeliveryWatermark {
    /// Creates the watermark of the priority whose lowest sequence is `start`.
    fn starting_at(start: u64) -> Self {
        Self {
            below: start,
            delivered_below: start,
            ..Self::default()
        }
    }

    /// Returns the lowest sequence of the watermark's priority.
    #[inline]
    fn start(&self) -> u64 {
        first_sequence_of_priority(Sequence(self.below))
    }

    /// Whether no entry of this priority is delivered or marked as possibly delivered.
    fn is_unused(&self) -> bool {
        self.below.max(self.delivered_below) == self.start()
    }

    /// Applies the journal record at `index`. Raising the watermark doubles the lookahead, up to
    /// its maximum. Any other record resets the lookahead.
    fn set_journaled_watermark(&mut self, below: u64, index: u64) {
        self.lookahead = if below > self.below {
            self.next_lookahead_count()
        } else {
            0
        };
        self.previous_below = self.below.min(below);
        self.previous_index = self.index;
        self.below = below;
        self.index = index;
    }

    /// Returns a new watermark once `sequence` has used up half of the last lookahead.
    #[inline]
    fn next_watermark_to_journal(&self, sequence: Sequence) -> Option<Sequence> {
        let is_half_used = sequence.0 + self.lookahead / 2 >= self.below;
        is_half_used.then(|| Sequence(sequence.0 + self.next_lookahead_count()))
    }

    fn next_lookahead_count(&self) -> u64 {
        (2 * self.lookahead).clamp(1, LOOKAHEAD_MAX)
    }

    /// Returns the new watermark that marks only entries up to `sequence` as delivered.
    #[inline]
    fn exact_watermark_to_journal(&self, sequence: Sequence) -> Option<Sequence> {
        (sequence.0 >= self.below).then_some(Sequence(sequence.0 + 1))
    }

    /// Records a delivery, and returns the index of the journal record that covers it.
    #[inline]
    fn record_delivery(&mut self, sequence: Sequence) -> u64 {
        self.delivered_below = self.delivered_below.max(sequence.0 + 1);
        if sequence.0 < self.previous_below {
            self.previous_index
        } else {
            self.index
        }
    }

    /// Returns the end of the actual deliveries, if the journaled watermark is ahead of it.
    fn actual_watermark_if_lower(&self) -> Option<Sequence> {
        (self.delivered_below < self.below).then_some(Sequence(self.delivered_below))
    }

    /// Counts the marked entries before `next` as delivered. Recovered records are committed, so no
    /// delivery has to wait for them.
    fn finish_recovery(&mut self, next: u64) {
        self.delivered_below = self.below.min(next);
        self.previous_below = self.below;
        self.index = 0;
        self.previous_index = 0;
        self.lookahead = 0;
    }
}

/// The watermarks of a queue: a single one, or one for each
/// priority that had deliveries.
#[derive(Debug, Default)]
pub(crate) struct DeliveryWatermarks {
    /// The only watermark, or in a priority queue the watermark that was journaled last. A queue
    /// whose messages all have one priority therefore needs no lookup and no allocation.
    current: DeliveryWatermark,
    other_priorities: Option<Box<WatermarksByPriority>>,
    has_priorities: bool,
    /// The journal records only actual deliveries, and marks no entries as delivered in advance.
    /// This applies to the queues of MQTT sessions.
    is_exact: bool,
}

/// The delivery watermarks of several priorities, in ascending order.
#[derive(Debug, Default)]
struct WatermarksByPriority {
    watermarks: Vec<DeliveryWatermark>,
}

impl WatermarksByPriority {
    fn position_of(&self, start: u64) -> Result<usize, usize> {
        self.watermarks
            .binary_search_by_key(&start, DeliveryWatermark::start)
    }

    fn get(&self, start: u64) -> Option<&DeliveryWatermark> {
        self.watermarks.get(self.position_of(start).ok()?)
    }

    /// Adds the watermark unless its priority already has one. Returns the position of the
    /// priority's watermark.
    fn insert(&mut self, watermark: DeliveryWatermark) -> usize {
        match self.position_of(watermark.start()) {
            Ok(position) => position,
            Err(position) => {
                self.watermarks.insert(position, watermark);
                position
            }
        }
    }

    fn remove(&mut self, start: u64) -> Option<DeliveryWatermark> {
        let position = self.position_of(start).ok()?;
        Some(self.watermarks.remove(position))
    }
}

impl DeliveryWatermarks {
    pub(crate) fn new(order: DeliveryOrder) -> Self {
        Self {
            has_priorities: order.has_priorities(),
            is_exact: order == DeliveryOrder::Session,
            ..Self::default()
        }
    }

    /// Passes each field of the current watermark to `visit`, so that [`super::DormantSession`] can
    /// save or restore it. An MQTT session has no priorities, so it has no other watermarks.
    pub(super) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        let DeliveryWatermark {
            below,
            index,
            previous_below,
            previous_index,
            delivered_below,
            lookahead,
        } = &mut self.current;
        for field in [
            below,
            index,
            previous_below,
            previous_index,
            delivered_below,
            lookahead,
        ] {
            visit(field);
        }
    }

    /// Applies the journal record at `index`, which marks entries before `below` as possibly
    /// delivered.
    pub(crate) fn set_journaled_watermark(&mut self, below: Sequence, index: u64) {
        // If the record is for another priority, make that priority's watermark the current one.
        if let Some(start) = self.other_priority_of(below) {
            let existing = self
                .other_priorities
                .as_mut()
                .and_then(|by_priority| by_priority.remove(start));
            let watermark = existing.unwrap_or_else(|| DeliveryWatermark::starting_at(start));
            let previous = std::mem::replace(&mut self.current, watermark);
            if !previous.is_unused() {
                self.other_priorities
                    .get_or_insert_default()
                    .insert(previous);
            }
            self.other_priorities
                .take_if(|by_priority| by_priority.watermarks.is_empty());
        }
        self.current.set_journaled_watermark(below.0, index);
    }

    /// Returns the lowest sequence of the entry's priority, unless `current` is the entry's
    /// watermark.
    #[inline]
    fn other_priority_of(&self, sequence: Sequence) -> Option<u64> {
        let start = first_sequence_of_priority(sequence);
        (self.has_priorities && start != self.current.start()).then_some(start)
    }

    /// Returns the new watermark to write to the journal, if `sequence` is beyond or close to the
    /// one that was last written.
    #[inline]
    pub(crate) fn next_watermark_to_journal(&self, sequence: Sequence) -> Option<Sequence> {
        match self.other_priority_of(sequence) {
            None if self.is_exact => self.current.exact_watermark_to_journal(sequence),
            None => self.current.next_watermark_to_journal(sequence),
            Some(start) => match self
                .other_priorities
                .as_ref()
                .and_then(|by_priority| by_priority.get(start))
            {
                None => DeliveryWatermark::default().next_watermark_to_journal(sequence),
                Some(watermark) => watermark.next_watermark_to_journal(sequence),
            },
        }
    }

    /// Makes the next journal record for this entry's priority mark the maximum number of entries
    /// as possibly delivered in advance.
    pub(crate) fn maximize_watermark_lookahead(&mut self, sequence: Sequence) {
        self.watermark_for_sequence_mut(sequence).lookahead = LOOKAHEAD_MAX;
    }

    /// Marks an entry as possibly delivered by the journal record at `index`, which assigned the
    /// entry to an MQTT session. The result does not depend on `DeliveryWatermark::lookahead`,
    /// which recovery does not restore.
    pub(crate) fn mark_possibly_delivered(&mut self, sequence: Sequence, index: u64) {
        let watermark = self.watermark_for_sequence_mut(sequence);
        let is_near_watermark = sequence.0 + LOOKAHEAD_MAX / 2 >= watermark.below;
        if is_near_watermark {
            watermark.set_journaled_watermark(sequence.0 + LOOKAHEAD_MAX, index);
        }
    }

    /// Records the delivery of a durable entry. Returns the journal index that must be committed
    /// before the delivery is sent.
    #[inline]
    pub(crate) fn record_delivery(&mut self, sequence: Sequence) -> u64 {
        self.watermark_for_sequence_mut(sequence)
            .record_delivery(sequence)
    }

    #[inline]
    fn watermark_for_sequence_mut(&mut self, sequence: Sequence) -> &mut DeliveryWatermark {
        match self.other_priority_of(sequence) {
            None => &mut self.current,
            Some(start) => self.other_watermark_mut(start),
        }
    }

    #[inline(never)]
    fn other_watermark_mut(&mut self, start: u64) -> &mut DeliveryWatermark {
        let other_priorities = self.other_priorities.get_or_insert_default();
        let position = other_priorities.insert(DeliveryWatermark::starting_at(start));
        // The position is always valid; the fallback only avoids a panic path.
        other_priorities
            .watermarks
            .get_mut(position)
            .unwrap_or(&mut self.current)
    }

    /// Returns, for each priority, the first sequence that was certainly not delivered.
    pub(crate) fn journaled_watermarks(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.iter_watermarks()
            .map(|watermark| Sequence(watermark.below))
    }

    /// Returns the end of the actual deliveries for each priority in which the journal marks more
    /// entries as possibly delivered than were sent.
    pub(crate) fn actual_watermarks_if_lower(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.iter_watermarks()
            .filter_map(DeliveryWatermark::actual_watermark_if_lower)
    }

    /// Iterates over the watermarks in ascending order.
    fn iter_watermarks(&self) -> impl Iterator<Item = &DeliveryWatermark> {
        let other_priorities = self
            .other_priorities
            .as_ref()
            .map_or(&[][..], |by_priority| &by_priority.watermarks);
        let position =
            other_priorities.partition_point(|watermark| watermark.below < self.current.below);
        let (before, after) = other_priorities.split_at(position);
        let includes_current = !self.has_priorities || !self.current.is_unused();
        let current = includes_current.then_some(&self.current);
        before.iter().chain(current).chain(after)
    }

    /// After recovery, counts as delivered every entry that the journal marks as possibly
    /// delivered, except new entries from `next` onward. Returns the exclusive upper bound for each
    /// priority, in ascending order.
    pub(crate) fn finish_recovery(&mut self, next: u64) -> Vec<u64> {
        let other_priorities = self
            .other_priorities
            .iter_mut()
            .flat_map(|by_priority| &mut by_priority.watermarks);
        for watermark in other_priorities.chain([&mut self.current]) {
            let start = if self.has_priorities {
                watermark.start()
            } else {
                0
            };
            watermark.finish_recovery(start + next);
        }
        self.iter_watermarks()
            .map(|watermark| watermark.delivered_below)
            .collect()
    }
}
