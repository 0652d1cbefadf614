//! Lets workers continue that publish on a second connection before they acknowledge (ADR 0022).
//!
//! Such a connection looks like any other publisher, and blocking it keeps the backlog from
//! shrinking. When a blocked backlog *stalls*, its publishers therefore get *turns*, one after another.
//! A turn allows one message, and then about as much as leaves the backlog. A worker acknowledges
//! before it publishes again, and so keeps its turn. Any other publisher has to wait, and loses it.
//!
//! Workers seldom publish where a flood does, so the turns alternate between the publishers' targets.

use std::collections::BTreeSet;

use menzil_model::{ConnectionId, QueueId};

use super::share::SharedCredit;
use super::work::{STALL_REVIEWS, Work};

/// A turn ends when its holder has waited for credit during this many reviews.
const WAIT_REVIEWS_MAX: u32 = 5;
/// A turn ends after about a minute, which shows whether the consumers still depend on it.
const TURN_REVIEWS_MAX: u32 = 600;
/// The pause after all waiting publishers have had a turn. It doubles while no turn succeeds.
const PAUSE_REVIEWS_MIN: u32 = 100;
const PAUSE_DOUBLINGS_MAX: u32 = 5;
/// The most credit that a turn begins with, for workers that publish several small messages.
const FIRST_CREDIT_BYTES_MAX: u64 = 16 << 10;
const CREDIT_BYTES_MAX: u64 = 1 << 20;
const BURST_BYTES_MAX: u64 = 32 << 20;
/// The connections that a round remembers. Half of them can be early publishers.
const CONNECTIONS_MAX: usize = 65_536;
const TARGETS_MAX: usize = 1024;

/// The first queue to which a publish is routed. It is `None` for all publishes of MQTT and for commits.
pub(crate) type Target = Option<QueueId>;

/// What the publishes of stalled workers may add to a backlog or a virtual host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StallLimit {
    /// What is left of the excess that they share with dead letters and with consuming connections.
    pub(super) remaining_bytes: u64,
    /// What they may add in any case, because those others can use up the rest.
    pub(super) guaranteed_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct StallCredit {
    /// The turn that has published last is at the end.
    turns: Vec<Turn>,
    /// The credit of a turn that nobody has taken yet.
    offered_bytes: Option<u64>,
    /// The connections that have a turn, have lost one in this round, or are unlikely to be workers.
    tried: BTreeSet<ConnectionId>,
    /// The targets whose publishers must let those of another target have the next turn.
    tried_targets: BTreeSet<Target>,
    /// Whether a connection has had to wait since the last turn began, and neither it nor its target is tried.
    has_untried_target: bool,
    /// The connections that have had to wait since the last review.
    refused: BTreeSet<ConnectionId>,
    /// This exists once a delivery has been unacknowledged for as long as a stall takes.
    shared: Option<SharedCredit>,
    failed_rounds: u32,
    idle_reviews: u32,
    /// The reviews with unacknowledged deliveries since anything has left.
    stalled_reviews: u32,
    /// What the backlog's consumers have published after its excess had reached the limit, less what
    /// has left it since.
    pub(super) used_reserve_bytes: u64,
    /// The same for the publishes that have used this credit.
    added_bytes: u64,
}

#[derive(Debug)]
struct Turn {
    holder: ConnectionId,
    granted_bytes: u64,
    published_bytes: u64,
    /// Whether it has published since it last got credit.
    is_used: bool,
    /// Whether anything has left the backlog after it had published.
    has_succeeded: bool,
    reviews: u32,
    /// The value of `reviews` when the holder began to wait.
    waiting_since: Option<u32>,
}

impl StallCredit {
    /// Returns whether the connection may publish `bytes`, and deducts them if so.
    pub(super) fn try_use(&mut self, connection: ConnectionId, target: Target, bytes: u64) -> bool {
        let is_allowed = self
            .shared
            .as_mut()
            .is_some_and(|shared| shared.try_use(connection, bytes))
            || self.try_use_turn(connection, target, bytes);
        if is_allowed {
            self.added_bytes += bytes;
            return true;
        }
        self.has_untried_target |=
            !self.tried.contains(&connection) && !self.tried_targets.contains(&target);
        if self.refused.len() < CONNECTIONS_MAX {
            self.refused.insert(connection);
        }
        false
    }

    pub(super) fn remaining_bytes(&self, limit: StallLimit) -> u64 {
        let own_bytes = limit.guaranteed_bytes.saturating_sub(self.added_bytes);
        limit.remaining_bytes.max(own_bytes)
    }

    fn try_use_turn(&mut self, connection: ConnectionId, target: Target, bytes: u64) -> bool {
        self.take_offer(connection, target);
        let Some(index) = self.turns.iter().position(|turn| turn.holder == connection) else {
            return false;
        };
        let is_allowed = self
            .turns
            .get_mut(index)
            .is_some_and(|turn| turn.try_use(bytes));
        if is_allowed {
            let turn = self.turns.remove(index);
            self.turns.push(turn);
        }
        is_allowed
    }

    fn take_offer(&mut self, connection: ConnectionId, target: Target) {
        if let Some(bytes) = self.offered_bytes
            && !self.has_turn(connection)
            && !self.tried_targets.contains(&target)
            && self.tried.len() < CONNECTIONS_MAX
            && self.tried.insert(connection)
        {
            self.offered_bytes = None;
            self.has_untried_target = false;
            if self.tried_targets.len() < TARGETS_MAX {
                self.tried_targets.insert(target);
            }
            self.turns.push(Turn::new(connection, bytes));
            // The next turn is offered as soon as this one may have failed.
            self.idle_reviews = STALL_REVIEWS - 2 * WAIT_REVIEWS_MAX;
        }
    }

    /// Returns the excess that reduces the rate of those who pass the block. In a stall, the missing
    /// acknowledgements may be behind a burst on the same connection, so that is read at the full rate.
    pub(super) fn throttling_excess(&self, excess_bytes: u64) -> u64 {
        if self.stalled_reviews >= STALL_REVIEWS && excess_bytes < BURST_BYTES_MAX {
            0
        } else {
            excess_bytes
        }
    }

    /// Whether a worker has a turn. Its credit already limits it to what leaves the backlog.
    pub(super) fn has_successful_turn(&self) -> bool {
        self.turns.iter().any(|turn| turn.has_succeeded)
    }

    pub(super) fn is_held_by(&self, connection: ConnectionId) -> bool {
        self.has_turn(connection)
            || self
                .shared
                .as_ref()
                .is_some_and(|shared| shared.is_used_by(connection))
    }

    fn has_turn(&self, connection: ConnectionId) -> bool {
        self.turns.iter().any(|turn| turn.holder == connection)
    }

    /// Renews the credit of a backlog that has `bytes`. Returns whether a waiting publisher should try
    /// again.
    pub(super) fn review(&mut self, work: Work, bytes: u64, limit: StallLimit) -> bool {
        let has_returned = self.deduct_freed(work.freed_bytes);
        let remaining_bytes = self.remaining_bytes(limit);
        self.stalled_reviews = match work.freed_bytes {
            0 => work.unacknowledged_reviews.min(self.stalled_reviews + 1),
            _ => 0,
        };
        if work.unacknowledged_reviews >= STALL_REVIEWS {
            self.shared.get_or_insert_default();
        }
        let has_more = self
            .shared
            .as_mut()
            .is_some_and(|shared| shared.review(bytes, remaining_bytes));
        self.review_turns(work, remaining_bytes) || has_more || has_returned
    }

    /// Counts each freed byte only once, so that the backlog cannot grow without a limit. Returns
    /// whether any were deducted.
    fn deduct_freed(&mut self, freed_bytes: u64) -> bool {
        let reserve_bytes = self.used_reserve_bytes.min(freed_bytes);
        let added_bytes = self.added_bytes.min(freed_bytes - reserve_bytes);
        self.used_reserve_bytes -= reserve_bytes;
        self.added_bytes -= added_bytes;
        reserve_bytes + added_bytes > 0
    }

    fn review_turns(&mut self, work: Work, remaining_bytes: u64) -> bool {
        self.end_turns();
        self.postpone_early_publishers(work);
        if work.freed_bytes > 0 {
            return self.record_progress(work.freed_bytes);
        }
        self.idle_reviews += 1;
        if self.idle_reviews < self.idle_reviews_max() {
            return false;
        }

        self.idle_reviews = 0;
        let is_untaken = self.offered_bytes.is_some();
        if is_untaken && self.tried_targets.is_empty() {
            self.tried.clear();
            self.failed_rounds += 1;
        }
        if is_untaken || !self.has_untried_target {
            self.tried_targets.clear();
        }
        let awaits_acknowledgement = work.unacknowledged_reviews > 0;
        self.offered_bytes = awaits_acknowledgement
            .then_some((remaining_bytes / 128).clamp(1, FIRST_CREDIT_BYTES_MAX));
        awaits_acknowledgement
    }

    fn end_turns(&mut self) {
        self.turns.retain_mut(|turn| {
            turn.reviews += 1;
            let has_expired = turn.reviews >= TURN_REVIEWS_MAX;
            let has_waited = turn
                .waiting_since
                .is_some_and(|since| turn.reviews - since > WAIT_REVIEWS_MAX);
            if has_expired || (has_waited && turn.has_succeeded) {
                self.tried.remove(&turn.holder);
            }
            !has_expired && !has_waited
        });
    }

    /// A publisher that waits while no delivery is unacknowledged holds up no consumer. It misses the
    /// first round, because each failed turn adds a message.
    fn postpone_early_publishers(&mut self, work: Work) {
        let refused = std::mem::take(&mut self.refused);
        if work.unacknowledged_reviews == 0 && work.freed_bytes == 0 {
            let count_max = (CONNECTIONS_MAX / 2).saturating_sub(self.tried.len());
            self.tried.extend(refused.into_iter().take(count_max));
        }
    }

    fn idle_reviews_max(&self) -> u32 {
        match self.offered_bytes {
            // The publisher of the untried target may have left.
            Some(_) if !self.tried_targets.is_empty() => 2 * WAIT_REVIEWS_MAX,
            Some(_) => PAUSE_REVIEWS_MIN << self.failed_rounds.min(PAUSE_DOUBLINGS_MAX),
            None => STALL_REVIEWS,
        }
    }

    /// Credits what has left to the turns that wait or, if none does, to the one that has published last.
    fn record_progress(&mut self, freed_bytes: u64) -> bool {
        self.idle_reviews = 0;
        self.failed_rounds = 0;
        // Consumers that continue by themselves need no turn.
        self.offered_bytes = None;
        let (mut credited, used): (Vec<_>, Vec<_>) = self
            .turns
            .iter_mut()
            .filter(|turn| turn.is_used || turn.waiting_since.is_some())
            .partition(|turn| turn.waiting_since.is_some());
        let has_waiting = !credited.is_empty();
        if !has_waiting {
            credited.extend(used.into_iter().next_back());
        }
        // A result can be a little larger than its task.
        let share_bytes = (freed_bytes + freed_bytes / 16) / credited.len().max(1) as u64;
        for turn in credited {
            turn.grant(share_bytes);
        }
        has_waiting
    }
}

impl Turn {
    fn new(holder: ConnectionId, granted_bytes: u64) -> Self {
        Self {
            holder,
            granted_bytes,
            published_bytes: 0,
            is_used: false,
            has_succeeded: false,
            reviews: 0,
            waiting_since: None,
        }
    }

    fn try_use(&mut self, bytes: u64) -> bool {
        if self.published_bytes >= self.granted_bytes {
            self.waiting_since.get_or_insert(self.reviews);
            return false;
        }
        self.published_bytes += bytes.max(1);
        self.is_used = true;
        true
    }

    fn grant(&mut self, bytes: u64) {
        self.granted_bytes =
            (self.granted_bytes + bytes).min(self.published_bytes + CREDIT_BYTES_MAX);
        self.is_used = false;
        self.has_succeeded = true;
        self.waiting_since = None;
    }
}
