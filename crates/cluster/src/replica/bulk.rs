//! Decides which appends are bulk traffic. The host sends those on a connection of their own, so
//! that heartbeats, votes and the small appends of other groups do not wait behind them.
//!
//! An append that overtakes an earlier one is rejected and sent again. So after a large append, the
//! group's small ones follow it, until the follower has acknowledged them all.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use crate::group::NodeId;

/// The largest append that is not bulk traffic.
const SMALL_BYTES_MAX: usize = 8 << 10;
/// The minimum time for which small appends stay on the bulk connection after a large one. Each
/// change of connection can reorder appends, so a group must not change often.
const BULK_TICKS_MIN: u64 = 20;

/// The followers that get a group's appends as bulk traffic, with the tick of the last large one.
#[derive(Default)]
pub(super) struct BulkFollowers(BTreeMap<NodeId, u64>);

impl BulkFollowers {
    /// Returns whether the append is bulk traffic. `matched` is the last index that the follower
    /// has acknowledged.
    pub(super) fn classify(&mut self, append: &Message, matched: u64, tick: u64) -> bool {
        let sizes = append
            .entries
            .iter()
            .map(|entry| entry.context.len() + entry.data.len());
        if sizes.sum::<usize>() > SMALL_BYTES_MAX {
            self.0.insert(append.to, tick);
            return true;
        }
        let Some(last_large_tick) = self.0.get(&append.to) else {
            return false;
        };
        let has_appends_in_flight = append.index > matched;
        let is_bulk = has_appends_in_flight || tick < last_large_tick + BULK_TICKS_MIN;
        if !is_bulk {
            self.0.remove(&append.to);
        }
        is_bulk
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn append(to: NodeId, after: u64, bytes: usize) -> Message {
        let entry = Entry {
            data: vec![0; bytes].into(),
            ..Entry::default()
        };
        Message {
            to,
            index: after,
            entries: vec![entry].into(),
            ..Message::default()
        }
    }

    #[test]
    fn a_small_append_never_overtakes_a_large_one_of_its_group() {
        let mut bulk = BulkFollowers::default();
        assert!(!bulk.classify(&append(2, 0, SMALL_BYTES_MAX), 0, 0));
        assert!(bulk.classify(&append(2, 1, SMALL_BYTES_MAX + 1), 0, 0));
        assert!(!bulk.classify(&append(3, 2, 1), 0, 0), "another follower");
        assert!(bulk.classify(&append(2, 2, 1), 2, BULK_TICKS_MIN - 1));
        assert!(
            bulk.classify(&append(2, 3, 1), 2, 1000),
            "entry 3 is in flight"
        );
        assert!(!bulk.classify(&append(2, 4, 1), 4, 1000));
        assert!(!bulk.classify(&append(2, 5, 1), 4, 1000));
    }
}
