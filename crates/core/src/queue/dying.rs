//! Entries that are to go to the dead-letter exchange: no consumer gets them any more, and the
//! journal still has them here. They wait for their message to be read, or for a queue that
//! refused it. An entry that waits for a queue is recorded with its reason, so that it waits again
//! after a restart. Most are moved at once, and only the move is recorded.
//!
//! Refused entries wait in an [`Overdue`], in the order in which they died. A full queue blocks
//! the later dead letters for that queue and no others.
//!
//! The number that wait is limited: what expires or is over a limit stays ready, and is not
//! delivered, until there is room. What consumers reject always finds room, as it was out before.

use std::collections::{BTreeMap, VecDeque};

use menzil_model::{QueueId, Sequence};

use super::Overdue;
use crate::headers::Reason;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Dying {
    /// Entries that have not been tried.
    line: VecDeque<(Sequence, Reason)>,
    /// The last of these, of which nothing is written.
    fresh: usize,
    /// The number of the first in `line`. Entries are numbered in the order in which they died.
    next_number: u64,
    /// Entries that were refused, by number.
    refused: BTreeMap<Sequence, (Sequence, Reason)>,
    /// Their numbers, by the queues that they wait for.
    overdue: Overdue,
}

/// An entry whose turn it is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) sequence: Sequence,
    pub(crate) reason: Reason,
    number: Sequence,
    /// The line that it is the first of, where it was refused before.
    line: Option<QueueId>,
}

/// The line of entries that wait for a route or for disk space. No queue has this id.
const NO_QUEUE: QueueId = QueueId(0);

impl Dying {
    /// Entries that may wait for their first attempt, save for rejected ones.
    pub(crate) const MAX: usize = 512;

    /// How many more may come.
    pub(crate) fn room(&self) -> usize {
        (self.overdue.room().min(Self::MAX)).saturating_sub(self.line.len())
    }

    /// Whether there is no room until a queue takes what it refused.
    pub(crate) fn is_stuck(&self) -> bool {
        self.overdue.is_full()
    }

    pub(crate) fn len(&self) -> usize {
        self.line.len() + self.refused.len()
    }

    pub(crate) fn push(&mut self, sequence: Sequence, reason: Reason) {
        self.line.push_back((sequence, reason));
        self.fresh += 1;
        // Nothing reports a new route or free disk space, and earlier entries are to go first.
        self.overdue.wake(NO_QUEUE);
    }

    /// One of which is written that it waits.
    pub(crate) fn push_noted(&mut self, sequence: Sequence, reason: Reason) {
        debug_assert_eq!(self.fresh, 0, "those that are written come first");
        self.line.push_back((sequence, reason));
    }

    /// Those of which nothing is written, if earlier ones were refused; they are to be written
    /// then.
    pub(crate) fn note_waiting(&mut self) -> impl Iterator<Item = (Sequence, Reason)> + '_ {
        let noted = if self.refused.is_empty() {
            self.line.len()
        } else {
            self.note_all()
        };
        self.line.range(noted..).copied()
    }

    /// Those of which nothing is written; they are to be written then.
    pub(crate) fn note(&mut self) -> impl Iterator<Item = (Sequence, Reason)> + '_ {
        let noted = self.note_all();
        self.line.range(noted..).copied()
    }

    fn note_all(&mut self) -> usize {
        let noted = self.line.len().saturating_sub(self.fresh);
        self.fresh = 0;
        noted
    }

    /// After a start: the others are gone. All are noted then.
    pub(crate) fn retain(&mut self, is_here: impl Fn(Sequence) -> bool) {
        self.line.retain(|(sequence, _)| is_here(*sequence));
    }

    /// In the order in which they died, those of which is written that they wait.
    pub(crate) fn noted(&self) -> impl Iterator<Item = (Sequence, Reason)> + '_ {
        let noted = self.line.len().saturating_sub(self.fresh);
        let all = self.refused.values().chain(self.line.range(..noted));
        all.copied()
    }

    /// The entry whose turn it is: refused ones go first.
    pub(crate) fn next(&self, now: u64) -> Option<Attempt> {
        let (line, number, entry) = match self.overdue.next(now) {
            Some((by, number)) => (Some(by), number, self.refused.get(&number)),
            None if self.overdue.is_reading() => return None,
            None => (None, Sequence(self.next_number), self.line.front()),
        };
        entry.map(|&(sequence, reason)| Attempt {
            sequence,
            reason,
            number,
            line,
        })
    }

    /// Those of its targets that it must wait for, if an earlier entry waits for one of them.
    pub(crate) fn blocked_by(&self, attempt: Attempt, targets: &[QueueId]) -> Vec<QueueId> {
        self.overdue.blocks_all(attempt.number, targets)
    }

    /// The entry is gone.
    pub(crate) fn remove(&mut self, attempt: Attempt) {
        if attempt.line.is_some() {
            self.refused.remove(&attempt.number);
            self.overdue.set(attempt.number, &[], 0);
        } else {
            self.pop();
        }
    }

    fn pop(&mut self) {
        self.line.pop_front();
        self.fresh = self.fresh.min(self.line.len());
        self.next_number += 1;
    }

    /// Whether nothing is written of the entry yet.
    pub(crate) fn is_fresh(&self, attempt: Attempt) -> bool {
        attempt.line.is_none() && self.fresh == self.line.len()
    }

    /// The entry waits for these queues, or with none for a route or disk space. Returns the
    /// entries whose messages need not stay in memory.
    pub(crate) fn put_off(&mut self, attempt: Attempt, by: &[QueueId], at: u64) -> Vec<Sequence> {
        let by = if by.is_empty() { &[NO_QUEUE] } else { by };
        self.overdue.set(attempt.number, by, at);
        match attempt.line {
            Some(line) if by.contains(&line) => {
                let numbers = self.overdue.put_off(line, at);
                return self.sequences_of(&numbers);
            }
            Some(_) => {}
            None => {
                let entry = (attempt.sequence, attempt.reason);
                self.refused.insert(attempt.number, entry);
                self.pop();
            }
        }
        vec![attempt.sequence]
    }

    /// The entry and those after it whose messages are to be read with it.
    pub(crate) fn run(&self, attempt: Attempt) -> Vec<Sequence> {
        match attempt.line {
            Some(by) => self.sequences_of(&self.overdue.run(by)),
            None => (self.line.iter().take(Self::MAX).map(|entry| entry.0)).collect(),
        }
    }

    fn sequences_of(&self, numbers: &[Sequence]) -> Vec<Sequence> {
        let entries = numbers.iter().filter_map(|number| self.refused.get(number));
        entries.map(|(sequence, _)| *sequence).collect()
    }

    /// Its message is being read. True where the first of another line may be tried meanwhile.
    pub(crate) fn await_read(&mut self, attempt: Attempt, at: u64) -> bool {
        if let Some(by) = attempt.line {
            self.overdue.await_read(by, at);
        }
        attempt.line.is_some()
    }

    /// Lines whose messages were being read are due again.
    pub(crate) fn read_came(&mut self) {
        self.overdue.read_came();
    }

    /// When refused entries are to be tried again, in milliseconds since 1970.
    pub(crate) fn retry_at(&self) -> Option<u64> {
        self.overdue.try_at()
    }

    /// A queue that refused has room again.
    pub(crate) fn wake(&mut self, by: QueueId) {
        self.overdue.wake(by);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries all that may be tried, and returns what was taken. Entries below 50 go to queue 1,
    /// the others to queue 2.
    fn try_all(dying: &mut Dying, now: u64, has_room: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut taken = Vec::new();
        while let Some(attempt) = dying.next(now) {
            let target = [QueueId(1 + attempt.sequence.0 / 50)];
            if dying.blocked_by(attempt, &target).is_empty() && has_room(attempt.sequence.0) {
                taken.push(attempt.sequence.0);
                dying.remove(attempt);
            } else {
                dying.put_off(attempt, &target, now + 10);
            }
        }
        taken
    }

    fn with(count: u64) -> Dying {
        let mut dying = Dying::default();
        for sequence in 0..count {
            dying.push(Sequence(sequence), Reason::Expired);
        }
        dying
    }

    #[test]
    fn what_was_refused_goes_first_when_it_is_taken_again() {
        for rounds in 0..8 {
            let mut dying = with(100);
            for round in 0..rounds {
                assert!(try_all(&mut dying, round * 10, |_| false).is_empty());
            }
            let all: Vec<u64> = (0..100).collect();
            assert_eq!(try_all(&mut dying, rounds * 10, |_| true), all);
            assert_eq!(dying.len(), 0);
        }
    }

    #[test]
    fn a_full_queue_holds_nothing_back_that_goes_elsewhere() {
        let mut dying = with(100);
        let taken = try_all(&mut dying, 0, |sequence| sequence > 0);
        assert_eq!(taken, (50..100).collect::<Vec<u64>>());
        assert_eq!(dying.len(), 50);
        assert_eq!(
            try_all(&mut dying, 1000, |_| true),
            (0..50).collect::<Vec<u64>>()
        );
    }
}
