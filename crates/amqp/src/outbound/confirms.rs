//! Coalesces publisher confirms as RabbitMQ does.
//!
//! Confirms that become ready together are sent as one frame with `multiple` set, up to the first
//! sequence number that is unconfirmed or has the opposite result. The rest are sent one by one.
//! Acks are sent before nacks.
//!
//! A confirm is *ready* when its journal index is committed and the channel's earlier outputs
//! (replies and deliveries) have been *released* for encoding.

use std::collections::{BTreeSet, VecDeque};

use crate::suspended::SentConfirms;

/// The publisher confirms of one channel that have not been sent yet.
#[derive(Debug)]
pub(super) struct Confirms {
    pending: VecDeque<Run>,
    /// The lowest sequence number whose confirm has not been sent.
    first_unsent: u64,
    /// Sequence numbers above `first_unsent` whose confirms have been sent.
    sent_out_of_order: BTreeSet<u64>,
}

/// The ack or nack of one publish.
#[derive(Clone, Copy, Debug)]
pub(super) struct Confirm {
    pub(super) sequence: u64,
    pub(super) is_ack: bool,
    /// The journal index that must be committed before the confirm is sent.
    pub(super) commit_index: u64,
    /// The number of earlier outputs that the channel must release before the confirm is sent.
    pub(super) preceding_outputs: u64,
}

/// Confirms with the same result and consecutive sequence numbers, which wait for the same journal
/// index or for consecutive ones. An uninterrupted publisher needs only one run, however many
/// messages are in flight.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// The first and last sequence numbers, both inclusive.
    first: u64,
    last: u64,
    is_ack: bool,
    /// The journal index that the first confirm waits for.
    commit_index: u64,
    /// The difference between the journal indexes of adjacent confirms: 0 or 1.
    index_step: u64,
    preceding_outputs: u64,
}

/// One `basic.ack` or `basic.nack`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConfirmFrame {
    pub(super) is_ack: bool,
    pub(super) sequence: u64,
    pub(super) multiple: bool,
}

#[derive(Clone, Copy)]
enum ConfirmKind {
    Ack,
    Nack,
}

impl Default for Confirms {
    fn default() -> Self {
        Self {
            pending: VecDeque::new(),
            first_unsent: 1,
            sent_out_of_order: BTreeSet::new(),
        }
    }
}

impl Run {
    fn new(confirm: Confirm) -> Self {
        Self {
            first: confirm.sequence,
            last: confirm.sequence,
            is_ack: confirm.is_ack,
            commit_index: confirm.commit_index,
            index_step: 0,
            preceding_outputs: confirm.preceding_outputs,
        }
    }

    fn len(&self) -> u64 {
        self.last - self.first + 1
    }

    /// Appends the confirm if it continues the run, and returns whether it did.
    #[inline]
    fn extend(&mut self, confirm: &Confirm) -> bool {
        let is_consecutive = confirm.sequence == self.last.wrapping_add(1);
        let is_compatible = confirm.is_ack == self.is_ack
            && confirm.preceding_outputs == self.preceding_outputs
            && confirm.commit_index >= self.commit_index;
        if !is_consecutive || !is_compatible {
            return false;
        }

        let index_gap = confirm.commit_index - self.commit_index;
        // The second confirm of a run determines the step, and later ones must keep to it.
        if self.first == self.last && index_gap <= 1 {
            self.index_step = index_gap;
        } else if index_gap != self.index_step * self.len() {
            return false;
        }
        self.last = confirm.sequence;
        true
    }

    /// Splits off the leading confirms that are ready to send.
    fn split_ready(&mut self, committed_index: u64, released_outputs: u64) -> Option<Self> {
        if self.preceding_outputs > released_outputs || self.commit_index > committed_index {
            return None;
        }
        let length = self.len();
        let count = match self.index_step {
            0 => length,
            _ => length.min((committed_index - self.commit_index).saturating_add(1)),
        };
        let mut ready = *self;
        ready.last = self.first + count - 1;
        self.first += count;
        self.commit_index += count * self.index_step;
        Some(ready)
    }

    fn is_empty(&self) -> bool {
        self.first > self.last
    }
}

impl Confirms {
    /// Continues after the confirms that another node has sent.
    pub(super) fn resume_after(sent: &SentConfirms) -> Self {
        Self {
            pending: VecDeque::new(),
            first_unsent: sent.contiguous_through.saturating_add(1),
            sent_out_of_order: sent.out_of_order.iter().copied().collect(),
        }
    }

    pub(super) fn sent(&self) -> SentConfirms {
        SentConfirms {
            contiguous_through: self.first_unsent - 1,
            out_of_order: self.sent_out_of_order.iter().copied().collect(),
        }
    }

    pub(super) fn pending_count(&self) -> u64 {
        self.pending.iter().map(Run::len).sum()
    }

    #[inline]
    pub(super) fn push(&mut self, confirm: Confirm) {
        if let Some(last) = self.pending.back_mut()
            && last.extend(&confirm)
        {
            return;
        }
        self.pending.push_back(Run::new(confirm));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a pending confirm was produced before the next output to be released.
    pub(super) fn precedes_next_output(&self, released_outputs: u64) -> bool {
        self.pending
            .front()
            .is_some_and(|first| first.preceding_outputs <= released_outputs)
    }

    /// Returns the journal index that the oldest confirm waits for.
    pub(super) fn waits_for(&self) -> Option<u64> {
        self.pending.front().map(|first| first.commit_index)
    }

    /// Resets the sequence numbers when the channel closes; a reopened channel counts from 1.
    pub(super) fn reset(&mut self) {
        self.first_unsent = 1;
        self.sent_out_of_order.clear();
    }

    /// Coalesces and writes the confirms that are ready. Confirms become ready in the order in
    /// which they were produced, so a confirm waits for earlier ones and is coalesced with them.
    pub(super) fn coalesce(
        &mut self,
        committed_index: u64,
        released_outputs: u64,
        mut write: impl FnMut(ConfirmFrame),
    ) {
        let mut ready = self.take_ready(committed_index, released_outputs);
        if ready.is_empty() {
            return;
        }

        if !ready.is_sorted_by_key(|run| run.first) {
            ready.sort_unstable_by_key(|run| run.first);
        }
        for run in &ready {
            self.mark_sent(run);
        }

        let acks = || ready.iter().filter(|run| run.is_ack);
        let nacks = || ready.iter().filter(|run| !run.is_ack);
        let first_ack = acks().next().map_or(u64::MAX, |run| run.first);
        let first_nack = nacks().next().map_or(u64::MAX, |run| run.first);
        let ack_count: u64 = acks().map(Run::len).sum();

        // A cumulative frame must stop before the first publish that is unconfirmed or has the
        // opposite result.
        let mut cumulative_ack_end = self.first_unsent.min(first_nack);
        let cumulative_nack_end = self.first_unsent.min(first_ack);
        if ack_count == 1 {
            // RabbitMQ sends a lone ack, though not a lone nack, without `multiple`.
            cumulative_ack_end = first_ack;
        }
        write_frames(&ready, ConfirmKind::Ack, cumulative_ack_end, &mut write);
        write_frames(&ready, ConfirmKind::Nack, cumulative_nack_end, &mut write);
    }

    /// Removes the leading confirms that are ready to send.
    #[inline]
    fn take_ready(&mut self, committed_index: u64, released_outputs: u64) -> Vec<Run> {
        let mut ready = Vec::new();
        while let Some(oldest) = self.pending.front_mut()
            && let Some(run) = oldest.split_ready(committed_index, released_outputs)
        {
            ready.push(run);
            if !oldest.is_empty() {
                break;
            }
            self.pending.pop_front();
        }
        ready
    }

    /// Records the run as sent, and advances `first_unsent` past all confirms that are now
    /// contiguous.
    fn mark_sent(&mut self, run: &Run) {
        if run.first != self.first_unsent {
            self.sent_out_of_order.extend(run.first..=run.last);
            return;
        }
        self.first_unsent = run.last + 1;
        while self.sent_out_of_order.remove(&self.first_unsent) {
            self.first_unsent += 1;
        }
    }
}

/// Writes the ready confirms of one kind. One cumulative frame covers the sequence numbers less
/// than `cumulative_end`, and the others get one frame each.
fn write_frames(
    ready: &[Run],
    kind: ConfirmKind,
    cumulative_end: u64,
    write: &mut impl FnMut(ConfirmFrame),
) {
    let is_ack = matches!(kind, ConfirmKind::Ack);
    let runs = || ready.iter().filter(|run| run.is_ack == is_ack);
    if let Some(run) = runs().take_while(|run| run.first < cumulative_end).last() {
        write(ConfirmFrame {
            is_ack,
            sequence: run.last.min(cumulative_end - 1),
            multiple: true,
        });
    }
    for run in runs() {
        for sequence in run.first.max(cumulative_end)..=run.last {
            write(ConfirmFrame {
                is_ack,
                sequence,
                multiple: false,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn coalesce(confirms: &mut Confirms, results: &[(u64, bool)]) -> Vec<(u64, bool, bool)> {
        for (sequence, is_ack) in results {
            confirms.push(Confirm {
                sequence: *sequence,
                is_ack: *is_ack,
                commit_index: 0,
                preceding_outputs: 0,
            });
        }
        let mut out = Vec::new();
        confirms.coalesce(0, 0, |f| out.push((f.sequence, f.is_ack, f.multiple)));
        out
    }

    #[test]
    fn confirms_are_coalesced_as_in_rabbitmq() {
        let ack = true;
        let nack = false;
        let mut confirms = Confirms::default();
        let one = coalesce(&mut confirms, &[(1, ack)]);
        assert_eq!(one, [(1, ack, false)]);
        let two = coalesce(&mut confirms, &[(2, ack), (3, ack)]);
        assert_eq!(two, [(3, ack, true)]);
        let mixed = coalesce(&mut confirms, &[(4, ack), (5, nack), (6, ack)]);
        assert_eq!(mixed, [(4, ack, true), (6, ack, false), (5, nack, false)]);
        let nacks = coalesce(&mut confirms, &[(7, nack), (8, nack), (9, ack)]);
        assert_eq!(nacks, [(9, ack, false), (8, nack, true)]);
        let gap = coalesce(&mut confirms, &[(11, ack), (12, ack)]);
        assert_eq!(gap, [(11, ack, false), (12, ack, false)]);
        let closed = coalesce(&mut confirms, &[(10, ack), (13, ack)]);
        assert_eq!(closed, [(13, ack, true)]);
        assert_eq!(coalesce(&mut confirms, &[]), []);
    }

    #[test]
    fn a_run_is_confirmed_up_to_the_committed_index() {
        let mut confirms = Confirms::default();
        for sequence in 1..=1000 {
            confirms.push(Confirm {
                sequence,
                is_ack: true,
                commit_index: 500 + sequence,
                preceding_outputs: 0,
            });
        }
        assert_eq!(confirms.pending.len(), 1);
        let mut coalesce = |committed_index| {
            let mut out = Vec::new();
            confirms.coalesce(committed_index, 0, |f| out.push((f.sequence, f.multiple)));
            (out, confirms.waits_for())
        };
        assert_eq!(coalesce(500), (vec![], Some(501)));
        assert_eq!(coalesce(501), (vec![(1, false)], Some(502)));
        assert_eq!(coalesce(700), (vec![(200, true)], Some(701)));
        assert_eq!(coalesce(u64::MAX), (vec![(1000, true)], None));
    }

    /// Applies a confirm frame to a publisher's list of unconfirmed sequence numbers.
    fn apply(outstanding: &mut Vec<u64>, frame: ConfirmFrame, results: &mut Vec<(u64, bool)>) {
        let covered = |sequence: &u64| {
            *sequence == frame.sequence || frame.multiple && *sequence < frame.sequence
        };
        for sequence in outstanding.iter().filter(|sequence| covered(sequence)) {
            results.push((*sequence, frame.is_ack));
        }
        outstanding.retain(|sequence| !covered(sequence));
    }

    proptest! {
        #[test]
        fn each_publish_is_confirmed_once_and_only_after_its_commit(
            publishes in prop::collection::vec((any::<bool>(), 0_u64..20), 1..60),
            swaps in prop::collection::vec((0_usize..60, 0_usize..60), 0..6),
            commits in prop::collection::vec(0_u64..20, 0..20),
        ) {
            let mut results: Vec<Confirm> = publishes
                .iter()
                .zip(1..)
                .map(|(&(is_ack, commit_index), sequence)| Confirm { sequence, is_ack, commit_index, preceding_outputs: 0 })
                .collect();
            for (a, b) in swaps {
                let length = results.len();
                results.swap(a % length, b % length);
            }
            let mut outstanding: Vec<u64> = (1..=publishes.len() as u64).collect();
            let mut confirms = Confirms::default();
            let mut confirmed = Vec::new();
            let mut commits: Vec<u64> = commits;
            commits.sort_unstable();
            commits.push(u64::MAX);
            let mut rest = results.into_iter();
            for committed_index in commits {
                for confirm in rest.by_ref().take(7) {
                    confirms.push(confirm);
                }
                confirms.coalesce(committed_index, 0, |frame| apply(&mut outstanding, frame, &mut confirmed));
                for (sequence, is_ack) in &confirmed {
                    let (expected, commit_index) = publishes[usize::try_from(*sequence).unwrap() - 1];
                    prop_assert_eq!(*is_ack, expected);
                    prop_assert!(commit_index <= committed_index);
                }
            }
            rest.for_each(|confirm| confirms.push(confirm));
            confirms.coalesce(u64::MAX, 0, |frame| apply(&mut outstanding, frame, &mut confirmed));
            prop_assert!(outstanding.is_empty() && confirms.is_empty());
            prop_assert_eq!(confirmed.len(), publishes.len());
        }
    }
}
