//! The delivery tags of one channel. A tag is *stale* if its delivery came before a crash of the
//! *leader*, the node that runs the virtual host: that message was requeued, and the current leader
//! does not know the tag.
//!
//! The relay, which forwards a connection to the leader, uses this state to recognize settlements
//! (acks, nacks and rejects) of stale tags.
//!
//! A *batch consumer* receives as many messages as its prefetch count allows, and then settles them
//! with tag 0 and `multiple`. Its stale deliveries keep counting against that limit, so its next
//! batch has the usual size, and tag 0 covers no delivery that it has not read.

use menzil_core::resume::ChannelState;

use super::held_tags::HeldTags;

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    pub(super) last_tag: u64,
    /// An upper bound on the deliveries that the client has yet to settle, without stale ones.
    pub(super) unsettled: u64,
    /// The unsettled tags, including stale ones.
    pub(super) held: HeldTags,
    /// Tags up to this one are stale.
    stale_through: u64,
    /// An upper bound on the stale deliveries that the client has yet to settle.
    stale_unsettled: u64,
    /// The number of crashes whose stale deliveries may still be unsettled.
    unsettled_crashes: u64,
    /// The last tag at a time when the client held no delivery.
    idle_at_tag: u64,
    /// Whether the leader waits to learn that the stale deliveries are settled.
    pub(super) owes_notice: bool,
    /// The last tag that a discarded settlement of tag 0 may have covered, or 0 once a later
    /// settlement has made that irrelevant.
    ambiguous_through: u64,
    /// The number of deliveries that the last valid settlement of tag 0 covered.
    batch_size: u64,
    /// The number of stale deliveries in the current batch of a batch consumer.
    pub(super) reserved_prefetch: u16,
    /// Whether the leader has yet to be told to release that reservation.
    pub(super) owes_release: bool,
}

/// What an acknowledgement, nack or reject refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SettlementTarget {
    /// Deliveries of the current leader. The value is the decrease of `unsettled`.
    Current(u64),
    /// A full batch that begins with stale deliveries, and ends with this current tag.
    BatchThrough(u64),
    /// A stale tag.
    Stale,
    /// Tag 0 with `multiple`, by which the client may mean only the stale deliveries.
    Ambiguous,
}

impl Deliveries {
    /// Creates the state after a planned change of leader, which leaves all tags valid.
    pub(super) fn after_move(state: &ChannelState) -> Self {
        Self {
            last_tag: state.last_tag,
            unsettled: state.pending_work.deliveries,
            held: HeldTags::starting_after(state.last_tag),
            ..Self::default()
        }
    }

    /// Records deliveries up to `last_tag`, of which `unsettled` need an acknowledgement.
    #[inline]
    pub(super) fn deliver(&mut self, last_tag: u64, unsettled: u64) {
        self.idle_at_tag = self.settled_through();
        self.last_tag = last_tag;
        self.unsettled += unsettled;
    }

    /// Returns a tag up to which the client is known to have settled all deliveries.
    #[inline]
    pub(super) fn settled_through(&self) -> u64 {
        if self.unsettled == 0 && self.stale_unsettled == 0 {
            self.last_tag
        } else {
            self.idle_at_tag
        }
    }

    /// Whether the recipient with this serial number and last delivery may hold a tag.
    pub(super) fn may_be_held_by(&self, serial: u64, last_tag: u64) -> bool {
        last_tag > self.settled_through() && self.held.may_be_held_by(serial)
    }

    /// After a crash, reserves prefetch if the channel's only consumer is a batch consumer.
    pub(super) fn reserve_prefetch(&mut self, sole_prefetch: Option<u64>) {
        let is_in_batch =
            sole_prefetch == Some(self.batch_size) && self.stale_unsettled <= self.batch_size;
        let count = if is_in_batch { self.stale_unsettled } else { 0 };
        self.reserved_prefetch = count.try_into().unwrap_or(0);
        self.owes_release = self.reserved_prefetch > 0;
    }

    /// Returns whether the leader must now be told to release the reserved prefetch.
    pub(super) fn take_due_release(&mut self) -> bool {
        self.reserved_prefetch == 0 && std::mem::take(&mut self.owes_release)
    }

    /// Returns the last stale tag if the leader must now be told that it is settled.
    pub(super) fn take_due_notice(&mut self) -> Option<u64> {
        let is_settled =
            self.stale_unsettled == 0 || !self.held.may_have_any_through(self.stale_through);
        let is_due = is_settled && std::mem::take(&mut self.owes_notice);
        is_due.then_some(self.stale_through)
    }

    /// Whether the leader waits for a settlement that the client may believe it has sent.
    pub(super) fn has_ambiguous_settlement(&self) -> bool {
        self.ambiguous_through > self.settled_through()
    }

    /// Records a `basic.recover`, by which the client gives up the deliveries that it has.
    pub(super) fn recover(&mut self) {
        self.clear_stale();
        self.ambiguous_through = 0;
    }

    /// Records an ack, nack or reject, and returns which deliveries it refers to.
    #[inline]
    pub(super) fn settle(&mut self, tag: u64, multiple: bool) -> SettlementTarget {
        let reserved = u64::from(std::mem::take(&mut self.reserved_prefetch));
        if multiple && tag == 0 {
            let is_full_batch = reserved > 0
                && reserved + self.unsettled == self.batch_size
                && self.stale_through + self.unsettled == self.last_tag;
            return if is_full_batch {
                self.settle_batch()
            } else {
                self.settle_all()
            };
        }
        if multiple {
            self.held.remove_through(tag);
        } else {
            self.held.remove(tag);
        }
        if (1..=self.stale_through).contains(&tag) {
            let later_deliveries = self.stale_through - tag;
            self.set_stale_unsettled(unsettled_after(
                self.stale_unsettled,
                later_deliveries,
                multiple,
            ));
            return SettlementTarget::Stale;
        }
        if multiple {
            // A cumulative settlement of a current tag also covers all stale tags, which are lower.
            self.clear_stale();
            self.ambiguous_through = 0;
        }
        let remaining =
            unsettled_after(self.unsettled, self.last_tag.saturating_sub(tag), multiple);
        let settled = self.unsettled - remaining;
        self.unsettled = remaining;
        SettlementTarget::Current(settled)
    }

    fn settle_batch(&mut self) -> SettlementTarget {
        self.clear_stale();
        self.held.remove_through(self.last_tag);
        match std::mem::take(&mut self.unsettled) {
            0 => SettlementTarget::Stale,
            _ => SettlementTarget::BatchThrough(self.last_tag),
        }
    }

    /// Handles tag 0 with `multiple`, which settles everything that the client has received. The
    /// client may not have seen the deliveries that followed a crash. For each crash, one such
    /// frame is therefore taken to settle only stale deliveries.
    fn settle_all(&mut self) -> SettlementTarget {
        if self.unsettled_crashes > 0 {
            self.unsettled_crashes -= 1;
            if self.unsettled > 0 {
                self.ambiguous_through = self.last_tag;
            }
            if self.unsettled_crashes == 0 {
                self.stale_unsettled = 0;
            }
            SettlementTarget::Ambiguous
        } else if self.stale_through > 0 && self.unsettled == 0 {
            // There was a crash, and the current leader has no delivery that the client could mean.
            self.clear_stale();
            SettlementTarget::Ambiguous
        } else {
            self.clear_stale();
            self.ambiguous_through = 0;
            self.held.remove_through(self.last_tag);
            if self.unsettled > 0 {
                self.batch_size = self.unsettled;
            }
            SettlementTarget::Current(std::mem::take(&mut self.unsettled))
        }
    }

    pub(super) fn has_stale(&self) -> bool {
        self.unsettled_crashes > 0
    }

    /// Makes the next settlement of tag 0 cover both stale and current deliveries.
    pub(super) fn include_stale_in_tag_zero(&mut self) {
        self.unsettled_crashes = 0;
    }

    pub(super) fn clear_stale(&mut self) {
        self.set_stale_unsettled(0);
        self.reserved_prefetch = 0;
    }

    fn set_stale_unsettled(&mut self, count: u64) {
        self.stale_unsettled = count;
        self.unsettled_crashes = self.unsettled_crashes.min(count);
    }

    /// Marks all deliveries so far as stale, after the leader's crash.
    pub(super) fn mark_all_stale(&mut self) {
        // The counts also cover untracked tags, `basic.recover` and discarded settlements of tag 0.
        self.held.remove_through(self.settled_through());
        if self.stale_unsettled == 0 {
            self.held.remove_through(self.stale_through);
        }
        self.stale_through = self.last_tag;
        self.ambiguous_through = 0;
        if self.unsettled > 0 {
            self.unsettled_crashes += 1;
        }
        self.stale_unsettled += std::mem::take(&mut self.unsettled);
    }
}

/// Returns an upper bound on the unsettled deliveries after one settlement. `later_deliveries` is
/// the number of deliveries with a higher tag than the settled one.
fn unsettled_after(unsettled: u64, later_deliveries: u64, multiple: bool) -> u64 {
    if multiple {
        unsettled.min(later_deliveries)
    } else {
        unsettled.saturating_sub(1)
    }
}
