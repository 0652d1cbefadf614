//! Decides when the replication engine can be believed that the catalog is current.
//!
//! The engine judges by the messages of other nodes, and does not know their age. After a pause of
//! this node or of a former leader, those messages can be older than a user's deletion.
//!
//! Invariant: after a gap in the contact with the catalog's leader, the engine is believed only
//! once a majority has confirmed its view, or that view has outlasted all old messages.

use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, TICK_MS};
use tokio::task::JoinHandle;

use crate::cluster::operations::recovery;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::feature_level;

/// The longest time without contact that is not a gap.
pub(super) const SILENCE_MS_MAX: u64 = 3000;
/// For how long old messages can mislead the engine, in addition to the node timeout.
const OLD_MESSAGES_MS_MAX: u64 = 4000;
const RECORD_INTERVAL_MS: u64 = 1000;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// This node's contact with the catalog's leader. Times are uptimes.
#[derive(Default)]
pub(super) struct CatalogContact {
    last_contact_ms: Option<u64>,
    next_record_ms: u64,
    verification: Option<Verification>,
}

/// The check that follows a gap.
struct Verification {
    /// The task ends when a majority has confirmed that the catalog is current.
    task: JoinHandle<()>,
    /// The ticks until old messages have no effect, which ends the check on a node that reaches
    /// only the leader. Ticks are counted, because they stop during another pause.
    ticks_left: u64,
}

impl CatalogContact {
    /// Notes a step after which the engine took the catalog to be current. Returns whether to
    /// record that it was current at `now_ms`, which must have been read before that step.
    pub(super) fn observe(
        &mut self,
        node: &Arc<Node>,
        cluster: &Cluster,
        now_ms: u64,
        has_ticked: bool,
    ) -> bool {
        let follows_gap = match self.last_contact_ms.replace(now_ms) {
            Some(previous_ms) => now_ms > previous_ms + SILENCE_MS_MAX,
            // Release 0.2.0 does not answer the verification, which would delay every start.
            None => node.has_feature_level(feature_level::RELEASE_0_3),
        };
        if follows_gap {
            self.verification = Some(Verification {
                task: cluster.runtime.spawn(wait_for_majority(Arc::clone(node))),
                ticks_left: (node.settings.cluster_node_timeout_ms + OLD_MESSAGES_MS_MAX) / TICK_MS,
            });
        }

        if let Some(verification) = &mut self.verification {
            verification.ticks_left -= u64::from(has_ticked);
            if verification.ticks_left == 0 || verification.task.is_finished() {
                self.verification = None;
            }
            // Only the next step is certain to follow the changes that the task has waited for.
            return false;
        }

        let is_due = now_ms >= self.next_record_ms;
        if is_due {
            self.next_record_ms = now_ms + RECORD_INTERVAL_MS;
        }
        is_due
    }
}

impl Drop for Verification {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Waits until the engine has applied the whole logs of a majority of the catalog's voters. Every
/// change that was committed before the call is in one of those logs.
async fn wait_for_majority(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let status = || cluster.engine().status(GroupId::CATALOG);
    loop {
        let voters = status().map_or_else(Vec::new, |status| status.members.voters);
        let last_indexes =
            recovery::query_last_indexes(cluster, &voters, GroupId::CATALOG, ANSWER_TIMEOUT).await;
        let has_applied_majority = || {
            status().is_some_and(|status| {
                status.members.has_quorum(|voter| {
                    let last_index = last_indexes.get(&voter);
                    last_index.is_some_and(|index| *index <= status.applied_index)
                })
            })
        };
        if has_applied_majority() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        // While the catalog keeps changing, new answers would always be ahead of this node.
        if has_applied_majority() {
            return;
        }
    }
}
