//! Recognizes the repeated requests with which a client waits for the move of a leader, so that the
//! audit trail keeps only the first request and the result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use menzil_cluster::{GroupId, NodeId};
use menzil_model::Name;
use parking_lot::Mutex;

/// A request that is repeated later than this counts as a new one.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Further requests are not remembered, so each of their repetitions is recorded.
const REQUESTS_MAX: usize = 1024;

static RECENT: Mutex<BTreeMap<TransferRequest, LastPoll>> = Mutex::new(BTreeMap::new());

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TransferRequest {
    pub(super) user: Name,
    pub(super) group: GroupId,
    pub(super) to: NodeId,
    pub(super) is_forced: bool,
}

struct LastPoll {
    at: Instant,
    term: Option<u64>,
}

impl TransferRequest {
    /// Remembers the request, and returns whether it repeats one for the same leadership. `term` is
    /// `None` while the group has no leader.
    pub(super) fn note(self, term: Option<u64>) -> bool {
        let at = Instant::now();
        let mut recent = RECENT.lock();
        recent.retain(|_, last| last.at.elapsed() < POLL_INTERVAL_MAX);
        if let Some(last) = recent.get_mut(&self)
            && (term.is_none() || term == last.term)
        {
            last.at = at;
            return true;
        }
        if recent.len() < REQUESTS_MAX {
            recent.insert(self, LastPoll { at, term });
        }
        false
    }
}
