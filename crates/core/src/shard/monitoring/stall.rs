//! Lets workers continue that publish on a second connection before they acknowledge (ADR 0022).
//!
//! Such a connection looks like any other publisher, and blocking it keeps the backlog from
//! shrinking. When a blocked backlog *stalls*, its publishers therefore take *turns*. A turn allows one
//! message, and then about as much as leaves the backlog. A worker thus keeps its turn, and any other
//! publisher loses it. Only one has the turn, so that a flood cannot take what a worker has freed.

use std::collections::BTreeSet;

use menzil_model::ConnectionId;

/// A backlog has stalled after this many reviews, about three seconds, in which nothing has left it.
const STALL_REVIEWS: u32 = 30;
/// A turn ends after about a minute, which shows whether the consumers still depend on it.
const TURN_REVIEWS_MAX: u32 = 600;
/// The pause after all waiting publishers have had a turn. It doubles while no turn succeeds.
const PAUSE_REVIEWS_MIN: u32 = 100;
const PAUSE_DOUBLINGS_MAX: u32 = 5;
/// The most credit that a turn begins with, for workers that publish several small messages.
const FIRST_CREDIT_BYTES_MAX: u64 = 16 << 10;
const CREDIT_BYTES_MAX: u64 = 1 << 20;
const CONNECTIONS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct StallCredit {
    turn: Option<Turn>,
    /// The connections that have had a turn in this round.
    tried: BTreeSet<ConnectionId>,
    failed_rounds: u32,
    /// The backlog's size at the last review, plus what the turn has published since.
    expected_bytes: u64,
    idle_reviews: u32,
    has_waiting_publisher: bool,
}

#[derive(Debug)]
struct Turn {
    /// The first connection that has asked for it.
    holder: Option<ConnectionId>,
    granted_bytes: u64,
    published_bytes: u64,
    reviews: u32,
}

impl StallCredit {
    /// Returns whether the connection may publish `bytes`, and deducts them if so.
    pub(super) fn try_use(&mut self, connection: ConnectionId, bytes: u64) -> bool {
        let Some(turn) = &mut self.turn else {
            return false;
        };
        if turn.holder.is_none()
            && self.tried.len() < CONNECTIONS_MAX
            && self.tried.insert(connection)
        {
            turn.holder = Some(connection);
            self.idle_reviews = 0;
        }
        if turn.holder != Some(connection) {
            return false;
        }
        if turn.published_bytes >= turn.granted_bytes {
            self.has_waiting_publisher = true;
            return false;
        }
        turn.published_bytes += bytes.max(1);
        self.expected_bytes += bytes;
        true
    }

    pub(super) fn is_held_by(&self, connection: ConnectionId) -> bool {
        self.turn
            .as_ref()
            .is_some_and(|turn| turn.holder == Some(connection))
    }

    /// Renews the credit of a backlog that has `bytes`, and may grow by `remaining_bytes`. Returns
    /// whether a waiting publisher should try again.
    pub(super) fn review(
        &mut self,
        bytes: u64,
        remaining_bytes: u64,
        awaits_acknowledgement: impl FnOnce() -> bool,
    ) -> bool {
        let freed_bytes = std::mem::replace(&mut self.expected_bytes, bytes).saturating_sub(bytes);
        self.end_long_turn();
        if freed_bytes > 0 {
            return self.record_progress(freed_bytes);
        }
        self.idle_reviews += 1;
        if self.idle_reviews < self.idle_reviews_max() {
            return false;
        }

        self.idle_reviews = 0;
        if self.turn.take().is_some_and(|turn| turn.holder.is_none()) {
            self.tried.clear();
            self.failed_rounds += 1;
        }
        self.turn = awaits_acknowledgement().then(|| Turn {
            holder: None,
            granted_bytes: (remaining_bytes / 128).clamp(1, FIRST_CREDIT_BYTES_MAX),
            published_bytes: 0,
            reviews: 0,
        });
        self.turn.is_some()
    }

    fn end_long_turn(&mut self) {
        if let Some(turn) = &mut self.turn
            && let Some(holder) = turn.holder
        {
            turn.reviews += 1;
            if turn.reviews >= TURN_REVIEWS_MAX {
                self.tried.remove(&holder);
                self.turn = None;
            }
        }
    }

    fn idle_reviews_max(&self) -> u32 {
        match self.turn {
            Some(Turn { holder: None, .. }) => {
                PAUSE_REVIEWS_MIN << self.failed_rounds.min(PAUSE_DOUBLINGS_MAX)
            }
            Some(_) | None => STALL_REVIEWS,
        }
    }

    fn record_progress(&mut self, freed_bytes: u64) -> bool {
        self.idle_reviews = 0;
        self.failed_rounds = 0;
        // Consumers that continue by themselves need no turn.
        self.turn.take_if(|turn| turn.holder.is_none());
        let Some(turn) = &mut self.turn else {
            return false;
        };
        // A result can be a little larger than its task.
        turn.granted_bytes = (turn.granted_bytes + freed_bytes + freed_bytes / 16)
            .min(turn.published_bytes + CREDIT_BYTES_MAX);
        std::mem::take(&mut self.has_waiting_publisher)
    }
}
