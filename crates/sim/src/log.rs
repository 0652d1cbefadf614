//! Connects the shard to the journal. Planted bugs drop, split and reorder facts here.
//!
//! A fact is the content of a journal record. A planted bug ([`Sabotage`]) is a deliberate error
//! that the simulation must detect.
//!
//! A *shard* is the state of one virtual host. The journal counts the *references* to each record,
//! and can free a record once all are released. A delayed message waits in a *store*, which is a
//! hidden queue of its exchange.

use menzil_core::Log;
use menzil_journal::Journal;
use menzil_model::fact::{Ranges, RemovalReason};
use menzil_model::{Fact, QueueId, ShardId};

use crate::disk::SimDisk;
use crate::prng::Prng;
use crate::sabotage::Sabotage;

/// The node's only shard.
pub(crate) const SHARD: ShardId = ShardId(1);

/// The shard's [`Log`] for one batch of commands.
pub(crate) struct NodeLog<'a> {
    journal: &'a Journal<SimDisk>,
    sabotage: Option<Sabotage>,
    /// Decides when the journal commits, which can happen between any two appends.
    prng: &'a mut Prng,
    /// See [`crate::node::NodeSettings::free_bytes_min`].
    free_bytes_min: Option<u64>,
    /// Whether the journal committed during this batch.
    pub(crate) has_committed: bool,
    /// A fact held back by a planted bug.
    held_publish: Option<Fact>,
}

impl<'a> NodeLog<'a> {
    pub(crate) fn new(
        journal: &'a Journal<SimDisk>,
        sabotage: Option<Sabotage>,
        free_bytes_min: Option<u64>,
        prng: &'a mut Prng,
    ) -> Self {
        Self {
            journal,
            sabotage,
            prng,
            free_bytes_min,
            has_committed: false,
            held_publish: None,
        }
    }

    fn write(&mut self, fact: &Fact, references: u32) -> u64 {
        let position = self
            .journal
            .append(SHARD, fact.class(), references, |bytes| fact.encode(bytes));
        self.commit_sometimes();
        position.index
    }

    /// Occasionally commits in the middle of a batch, as the writer thread might. A failure is
    /// reported by the next commit.
    fn commit_sometimes(&mut self) {
        if self.prng.one_in(16) {
            self.has_committed |= self.journal.step().is_ok();
        }
    }

    /// Writes the publish that [`Sabotage::SettleBeforePublish`] held back, if there is one. It is
    /// preceded by `settle` or by an empty settlement, whose index is returned.
    pub(crate) fn write_held_publish(&mut self, settle: Option<&Fact>) -> u64 {
        let Some(held_publish) = self.held_publish.take() else {
            return self.last_index();
        };
        let empty_settlement = Fact::Settled {
            queue: QueueId(0),
            ranges: Ranges::new(),
            why: RemovalReason::Acknowledged,
        };
        let index = self.write(settle.unwrap_or(&empty_settlement), 0);
        self.write(&held_publish, 1);
        index
    }

    fn last_index(&self) -> u64 {
        self.journal.appended(SHARD)
    }

    /// Whether the planted bug drops `fact` instead of writing it.
    fn is_lost(&self, fact: &Fact) -> bool {
        match (self.sabotage, fact) {
            (Some(Sabotage::DeliveringLost), Fact::Delivering { .. })
            | (Some(Sabotage::PolicyLost), Fact::PolicySet(_)) => true,
            (Some(Sabotage::OverflowLost), Fact::Settled { why, .. }) => {
                *why == RemovalReason::Overflow
            }
            (Some(Sabotage::PurgeLost), Fact::Settled { why, .. }) => *why == RemovalReason::Purged,
            (Some(Sabotage::SettleLost), Fact::Settled { why, .. }) => {
                *why == RemovalReason::Acknowledged && self.last_index().is_multiple_of(4)
            }
            _ => false,
        }
    }

    /// Returns the facts that the planted bug writes in place of `fact`, or `None` if the bug does
    /// not affect it.
    fn sabotage_fact(&self, fact: &Fact) -> Option<Vec<Fact>> {
        match (self.sabotage, fact) {
            (Some(Sabotage::GroupSplit), Fact::Group(facts)) => {
                let is_publish = |fact: &&Fact| matches!(fact, Fact::Published(_));
                let (publishes, others): (Vec<_>, Vec<_>) = facts.iter().partition(is_publish);
                // A message is read back by its record's index and its position in the group. Only
                // one index is returned to the shard, so a group with several messages is not
                // split.
                (publishes.len() < 2)
                    .then(|| others.into_iter().chain(publishes).cloned().collect())
            }
            (Some(bug), Fact::Group(facts)) if bug.affects_dead_letters() => {
                sabotage_dead_letter(bug, facts).map(|facts| vec![Fact::Group(facts)])
            }
            (Some(bug), Fact::Group(facts)) if bug.affects_delays() => {
                sabotage_delayed_routing(bug, facts).map(|facts| vec![Fact::Group(facts)])
            }
            (Some(Sabotage::DelayEarly), Fact::Published(published)) => {
                let mut published = published.clone();
                for entry in &mut published.entries {
                    let is_delayed = entry.queue.is_store();
                    if is_delayed {
                        // The sequence number of a delayed message holds its due time above the low
                        // 22 bits.
                        entry.sequence.0 -= EARLY_MS << 22;
                    }
                }
                Some(vec![Fact::Published(published)])
            }
            (Some(Sabotage::KeyLost), Fact::Published(published)) => {
                let mut published = published.clone();
                published.keys = None;
                Some(vec![Fact::Published(published)])
            }
            (Some(Sabotage::OverflowLost), Fact::Group(facts)) => {
                let remaining: Vec<Fact> =
                    facts.iter().filter(|f| !self.is_lost(f)).cloned().collect();
                Some(vec![Fact::Group(remaining)])
            }
            (Some(Sabotage::FanOutSplit), Fact::Published(published)) => {
                let split = published.entries.iter().map(|entry| {
                    let mut single = published.clone();
                    single.entries = [*entry].into_iter().collect();
                    Fact::Published(single)
                });
                Some(split.collect())
            }
            (Some(Sabotage::ExpiryLost), Fact::Published(published)) => {
                let mut published = published.clone();
                for entry in &mut published.entries {
                    entry.expires_at = None;
                }
                Some(vec![Fact::Published(published)])
            }
            _ => None,
        }
    }
}

impl Log for NodeLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        if self.is_lost(fact) {
            return self.last_index();
        }
        self.write_held_publish(None);
        if let Some(facts) = self.sabotage_fact(fact) {
            let mut last_index = 0;
            for fact in &facts {
                last_index = self.write(fact, references);
            }
            return last_index;
        }
        if self.sabotage == Some(Sabotage::SettleBeforePublish) && is_inline(fact) {
            self.held_publish = Some(fact.clone());
            // The publish will get this index, because one settlement is written before it.
            return self.last_index() + 2;
        }
        self.write(fact, references)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        if self.is_lost(fact) {
            return self.last_index();
        }
        if self.held_publish.is_some() {
            return self.write_held_publish(Some(fact));
        }
        let position = self
            .journal
            .append_lazy(SHARD, fact.class(), |bytes| fact.encode(bytes));
        self.commit_sometimes();
        position.index
    }

    fn release(&mut self, index: u64, count: u32) {
        self.journal.batch().release(SHARD, index, count);
    }

    fn release_run(&mut self, first: u64, count: u64) {
        self.journal.batch().release_run(SHARD, first, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.journal.batch().retain_run(SHARD, first, count);
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.sabotage == Some(Sabotage::RoomIgnored)
            || self
                .free_bytes_min
                .is_none_or(|bytes_min| self.journal.has_room(bytes_min.max(bytes)))
    }
}

impl Drop for NodeLog<'_> {
    fn drop(&mut self) {
        self.write_held_publish(None);
    }
}

/// Applies a planted bug to a dead-letter record. Returns `None` for any other record.
fn sabotage_dead_letter(bug: Sabotage, facts: &[Fact]) -> Option<Vec<Fact>> {
    let [
        Fact::Published(published),
        settled @ Fact::Settled { why, .. },
    ] = facts
    else {
        return None;
    };
    let dead_letter_reasons = [
        RemovalReason::Expired,
        RemovalReason::Rejected,
        RemovalReason::Overflow,
        RemovalReason::DeliveryLimit,
    ];
    if !dead_letter_reasons.contains(why) {
        return None;
    }
    let mut published = published.clone();
    if bug == Sabotage::LetterKept {
        return Some(vec![Fact::Published(published)]);
    }
    published.entries.clear();
    Some(vec![Fact::Published(published), settled.clone()])
}

/// Applies a planted bug to the record that routes a delayed message. Returns `None` for any other
/// record.
fn sabotage_delayed_routing(bug: Sabotage, facts: &[Fact]) -> Option<Vec<Fact>> {
    let [
        Fact::Published(published),
        settled @ Fact::Settled { queue, .. },
    ] = facts
    else {
        return None;
    };
    let was_delayed = queue.is_store();
    if !was_delayed {
        return None;
    }
    let mut published = published.clone();
    if bug == Sabotage::DelayKept {
        return Some(vec![Fact::Published(published)]);
    }
    published.entries.clear();
    Some(vec![Fact::Published(published), settled.clone()])
}

/// The milliseconds by which [`Sabotage::DelayEarly`] shortens a delay.
const EARLY_MS: u64 = 600;

/// Whether the fact is a publish that contains its body, without separate chunks.
fn is_inline(fact: &Fact) -> bool {
    matches!(fact, Fact::Published(published) if published.extent.chunks.count == 0)
}
