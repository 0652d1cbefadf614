//! Keeps a collection's backlog from raising the disk alarm on its way into a SQLite file.
//!
//! Blocking the publishers is not enough, because the messages that already wait are still to be
//! copied. The journal does not free them while another backlog holds them, and documents can be
//! larger than their messages. While space is scarce, a backlog that would take more than its share
//! therefore stays in the journal.

use menzil_documents::Error;
use menzil_node::resources::monitor::watermarks::scarce_disk_headroom;

use super::Target;

/// A backlog is stored if it fits into this fraction of the space that is left before the alarm.
const BACKLOG_DIVISOR: u64 = 2;

/// Otherwise, a collection with retention is written until it has grown by this fraction.
const RETENTION_DIVISOR: u64 = 16;

/// A writer may always use this much, so that a collection that keeps up never waits.
const SHARE_BYTES_MIN: u64 = 512 << 10;

const WAITING_MESSAGE: &str = "its backlog does not fit on the disk: add disk space, reduce the \
                               other backlogs, or lower the rule's retention";

/// A writer's use of scarce disk space since it last caught up with its backlog.
#[derive(Default)]
pub(super) struct SpaceShare {
    /// What the writer has added to the file, less what retention has deleted. It is `None` while
    /// space is not scarce.
    growth_bytes: Option<i64>,
    /// The estimated size of a backlog that did not fit.
    waiting_bytes: Option<u64>,
}

impl SpaceShare {
    /// Returns whether the next batch of a backlog may be stored now.
    pub(super) fn admit(&mut self, target: &Target<'_>, backlog_bytes: u64) -> bool {
        let Some(headroom_bytes) = scarce_headroom(target) else {
            *self = Self::default();
            return true;
        };
        let share = |divisor: u64| {
            (headroom_bytes / divisor)
                .max(SHARE_BYTES_MIN)
                .cast_signed()
        };
        let growth_bytes = *self.growth_bytes.get_or_insert(0);
        let fits = growth_bytes.saturating_add_unsigned(backlog_bytes) <= share(BACKLOG_DIVISOR);
        // Only storing a batch shows how much retention deletes in return.
        let reuses_space =
            target.rules.deletes_documents() && growth_bytes <= share(RETENTION_DIVISOR);
        let is_admitted = fits || reuses_space;
        self.waiting_bytes = (!is_admitted).then_some(backlog_bytes);
        is_admitted
    }

    /// Whether the backlog still does not fit, so that there is no need to read it again.
    pub(super) fn is_still_waiting(&mut self, target: &Target<'_>) -> bool {
        self.waiting_bytes
            .is_some_and(|bytes| !self.admit(target, bytes))
    }

    /// Fails if the backlog waits for space.
    pub(super) fn check(&self) -> Result<(), Error> {
        match self.waiting_bytes {
            Some(_) => Err(Error::Unavailable(WAITING_MESSAGE.to_owned())),
            None => Ok(()),
        }
    }

    /// Runs an append or a deletion, and accounts for the space that it takes or frees.
    pub(super) fn track<T>(
        &mut self,
        target: &Target<'_>,
        change: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        target.measure_growth(self.growth_bytes.as_mut(), change)
    }
}

/// The disk of PostgreSQL is not known, and counts as unlimited.
fn scarce_headroom(target: &Target<'_>) -> Option<u64> {
    if target.ingest.store.is_sqlite() {
        scarce_disk_headroom(&target.ingest.node, target.shard)
    } else {
        None
    }
}
