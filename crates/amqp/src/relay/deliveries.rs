//! The delivery tags of one channel. A tag is *stale* if its delivery came before a leader's crash:
//! that message was requeued, and the current leader does not know the tag.

use menzil_core::resume::ChannelState;

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    pub(super) last_tag: u64,
    /// An upper bound on the deliveries that the client has yet to settle, without stale ones.
    pub(super) unsettled: u64,
    /// Tags up to this one are stale.
    stale_through: u64,
    /// An upper bound on the stale deliveries that the client has yet to settle.
    stale_unsettled: u64,
    /// The number of crashes that left those deliveries.
    stale_batches: u64,
}

/// What an acknowledgement, nack or reject refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settles {
    /// Deliveries of the current leader, by which `unsettled` went down.
    Current(u64),
    /// A stale tag.
    Stale,
    /// All deliveries, which may mean only the stale ones.
    Ambiguous,
}

impl Deliveries {
    pub(super) fn after_move(state: &ChannelState) -> Self {
        Self {
            last_tag: state.last_tag,
            unsettled: u64::from(state.has_open_work) * state.last_tag,
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn deliver(&mut self, last_tag: u64, unsettled: u64) {
        self.last_tag = last_tag;
        self.unsettled += unsettled;
    }

    #[inline]
    pub(super) fn settle(&mut self, tag: u64, multiple: bool) -> Settles {
        if multiple && tag == 0 {
            return self.settle_all();
        }
        if (1..=self.stale_through).contains(&tag) {
            let later = self.stale_through - tag;
            self.set_stale_unsettled(left_after(self.stale_unsettled, later, multiple));
            return Settles::Stale;
        }
        if multiple {
            self.forget_stale();
        }
        let left = left_after(self.unsettled, self.last_tag.saturating_sub(tag), multiple);
        Settles::Current(std::mem::replace(&mut self.unsettled, left) - left)
    }

    /// Tag 0 does not tell whether the client has seen the deliveries that followed a crash, so one
    /// such frame for each crash is taken to mean the deliveries that the crash left.
    fn settle_all(&mut self) -> Settles {
        if self.stale_batches > 0 {
            self.stale_batches -= 1;
            self.stale_unsettled *= u64::from(self.stale_batches > 0);
            Settles::Ambiguous
        } else if self.stale_through > 0 && self.unsettled == 0 {
            Settles::Ambiguous
        } else {
            Settles::Current(std::mem::take(&mut self.unsettled))
        }
    }

    pub(super) fn has_stale(&self) -> bool {
        self.stale_batches > 0
    }

    pub(super) fn forget_stale(&mut self) {
        self.set_stale_unsettled(0);
    }

    fn set_stale_unsettled(&mut self, count: u64) {
        self.stale_unsettled = count;
        self.stale_batches = self.stale_batches.min(count);
    }

    /// The leader has crashed.
    pub(super) fn make_stale(&mut self) {
        self.stale_through = self.last_tag;
        self.stale_batches += u64::from(self.unsettled > 0);
        self.stale_unsettled += std::mem::take(&mut self.unsettled);
    }
}

/// The most deliveries that are unsettled after one frame, if `later` have a higher tag than it.
fn left_after(unsettled: u64, later: u64, multiple: bool) -> u64 {
    if multiple {
        unsettled.min(later)
    } else {
        unsettled.saturating_sub(1)
    }
}
