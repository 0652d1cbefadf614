//! Recognises a cluster of which most members were rolled back to snapshots.
//!
//! Such a cluster keeps its ID, but uses Raft terms and indexes again for other entries. They then
//! do not show which member's backup is the most recent, so an operator must name one.

use std::collections::{BTreeMap, BTreeSet};

use super::Summary;
use crate::format::{State, format_time};
use crate::survey::Writer;

impl Summary {
    /// Whether the rolled-back writers among `states` were a majority of one set of members.
    /// Otherwise the remaining members have kept every committed entry.
    pub(super) fn has_rolled_back_majority(&self, states: &[(&str, &State)]) -> bool {
        let mut by_members: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
        for (id, state) in states {
            if let Some(cluster) = &state.cluster
                && cluster.members.contains(&cluster.member)
                && self.account(id).is_rolled_back
            {
                by_members
                    .entry(&cluster.members)
                    .or_default()
                    .insert(cluster.member);
            }
        }
        by_members
            .iter()
            .any(|(members, rolled_back)| 2 * rolled_back.len() > members.len())
    }

    /// Explains the choice among this cluster's `writers`. `command` is the user's command line.
    pub(crate) fn describe_rollback(&self, writers: &[Writer], command: &str) -> String {
        let mut lines = vec![format!(
            "most members of cluster {} were rolled back to older copies of their data, so you \
             must choose one member's backup:",
            self.id
        )];
        for writer in writers
            .iter()
            .filter(|writer| self.writer_ids.contains(&writer.id))
        {
            let id = &writer.id;
            let note = if self.account(id).is_rolled_back {
                ", which has what the rollback discarded"
            } else {
                ""
            };
            lines.push(format!(
                "  backup {id}, until {}{note}",
                format_time(writer.time_ms)
            ));
            lines.push(format!("    {command} --from {id}"));
        }
        lines.join("\n")
    }
}
