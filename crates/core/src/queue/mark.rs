//! Which entries of a queue may have been delivered, as far as the journal knows.
//!
//! A `Delivering` journal fact marks all sequences below a bound as possibly delivered, so that
//! they are flagged as redelivered after a crash. The bound runs ahead of the actual deliveries, so
//! that one fact serves many. In a priority queue it covers only one priority. Otherwise one
//! delivery could mark the whole backlog of other priorities as redelivered after a crash.

use std::collections::BTreeMap;

use menzil_model::Sequence;

use super::order::{Order, class_start};

/// The maximum number of entries that a `Delivering` journal fact marks as possibly delivered in
/// advance. The first fact covers one entry and each further one twice as many, so a crash flags
/// few entries of a barely consumed backlog as redelivered.
const DELIVERING_AHEAD: u64 = 4096;

/// The bound below which entries may have been delivered, and its journal index, for each of the
/// last two `Delivering` facts; also the bound of the actual deliveries.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    below: u64,
    index: u64,
    earlier_below: u64,
    earlier_index: u64,
    /// One past the highest durable sequence that was delivered.
    delivered_below: u64,
    /// How many entries the last `Delivering` journal fact covered in advance of their delivery; 0
    /// if its bound is exact.
    ahead: u64,
}

impl Mark {
    fn advance(&mut self, below: u64, index: u64) {
        self.ahead = if below > self.below {
            self.next_ahead()
        } else {
            0
        };
        self.earlier_below = self.below.min(below);
        self.earlier_index = self.index;
        self.below = below;
        self.index = index;
    }

    #[inline]
    fn due(&self, sequence: Sequence) -> Option<Sequence> {
        (sequence.0 + self.ahead / 2 >= self.below)
            .then(|| Sequence(sequence.0 + self.next_ahead()))
    }

    fn next_ahead(&self) -> u64 {
        (2 * self.ahead).clamp(1, DELIVERING_AHEAD)
    }

    /// Like [`Mark::due`], but the returned bound covers only `sequence` and no later entries.
    #[inline]
    fn due_exactly(&self, sequence: Sequence) -> Option<Sequence> {
        (sequence.0 >= self.below).then_some(Sequence(sequence.0 + 1))
    }

    #[inline]
    fn deliver(&mut self, sequence: Sequence) -> u64 {
        self.delivered_below = self.delivered_below.max(sequence.0 + 1);
        if sequence.0 < self.earlier_below {
            self.earlier_index
        } else {
            self.index
        }
    }

    fn exact(&self) -> Option<Sequence> {
        (self.delivered_below < self.below).then_some(Sequence(self.delivered_below))
    }

    fn recovered(&mut self, next: u64) {
        self.delivered_below = self.below.min(next);
        self.earlier_below = self.below;
        self.index = 0;
        self.earlier_index = 0;
        self.ahead = 0;
    }
}

/// The bounds below which a queue's entries may have been delivered: a single one, or one for each
/// priority that had deliveries.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    one: Mark,
    classes: Option<Box<Classes>>,
    /// The journal records only actual deliveries, and marks no entries as delivered in advance.
    is_exact: bool,
}

/// The delivery mark of each priority, keyed by the lowest sequence of that priority.
#[derive(Debug, Default)]
struct Classes(BTreeMap<u64, Mark>);

impl Marks {
    pub(crate) fn new(order: Order) -> Self {
        Self {
            one: Mark::default(),
            classes: match order {
                Order::Arrival | Order::Time | Order::Due | Order::Session => None,
                Order::Priority(_) => Some(Box::default()),
            },
            is_exact: order == Order::Session,
        }
    }

    /// Applies the `Delivering` fact at journal index `index`: entries before `below` may have been
    /// delivered.
    pub(crate) fn advance(&mut self, below: Sequence, index: u64) {
        self.mark_of(below).advance(below.0, index);
    }

    /// Returns the bound for a new `Delivering` journal fact if delivering `sequence` needs one,
    /// because the last fact's bound is before or only shortly after it.
    #[inline]
    pub(crate) fn due(&self, sequence: Sequence) -> Option<Sequence> {
        match &self.classes {
            None if self.is_exact => self.one.due_exactly(sequence),
            None => self.one.due(sequence),
            Some(classes) => match classes.0.get(&class_start(sequence)) {
                None => Mark::default().due(sequence),
                Some(mark) => mark.due(sequence),
            },
        }
    }

    /// Makes the next `Delivering` journal fact for this entry's priority cover the maximum number
    /// of entries in advance.
    pub(crate) fn reserve_max(&mut self, sequence: Sequence) {
        self.mark_of(sequence).ahead = DELIVERING_AHEAD;
    }

    /// Marks an entry as possibly delivered by the journal fact at `index`, without a separate
    /// `Delivering` fact. The result does not depend on `Mark::ahead`, which recovery does not
    /// restore.
    pub(crate) fn cover(&mut self, sequence: Sequence, index: u64) {
        let mark = self.mark_of(sequence);
        if sequence.0 + DELIVERING_AHEAD / 2 >= mark.below {
            mark.advance(sequence.0 + DELIVERING_AHEAD, index);
        }
    }

    /// Records the delivery of a durable entry. Returns the journal index that must be committed
    /// before the delivery is sent.
    #[inline]
    pub(crate) fn deliver(&mut self, sequence: Sequence) -> u64 {
        self.mark_of(sequence).deliver(sequence)
    }

    #[inline]
    fn mark_of(&mut self, sequence: Sequence) -> &mut Mark {
        match &mut self.classes {
            None => &mut self.one,
            Some(classes) => {
                let start = class_start(sequence);
                classes.0.entry(start).or_insert_with(|| Mark {
                    below: start,
                    delivered_below: start,
                    ..Mark::default()
                })
            }
        }
    }

    /// Returns, for each priority, the first sequence that was certainly not delivered.
    pub(crate) fn below(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.all().map(|mark| Sequence(mark.below))
    }

    /// Returns the bound of the actual deliveries for each priority whose `Delivering` journal fact
    /// covers more entries than were delivered.
    pub(crate) fn exact(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.all().filter_map(Mark::exact)
    }

    fn all(&self) -> impl Iterator<Item = &Mark> {
        let one = self.classes.is_none().then_some(&self.one);
        one.into_iter()
            .chain(self.classes.iter().flat_map(|classes| classes.0.values()))
    }

    /// After recovery, counts every entry that a `Delivering` journal fact covers as delivered,
    /// except new entries from `next` onward. Returns the exclusive upper bound for each priority,
    /// in ascending order.
    pub(crate) fn recovered(&mut self, next: u64) -> Vec<u64> {
        match &mut self.classes {
            None => self.one.recovered(next),
            Some(classes) => {
                for (start, mark) in &mut classes.0 {
                    mark.recovered(start + next);
                }
            }
        }
        self.all().map(|mark| mark.delivered_below).collect()
    }
}
