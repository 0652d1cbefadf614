//! Detects a restore point that the backups of most members of a cluster leave out.
//!
//! The remaining members may have been stopped or cut off at that time, so their backups do not
//! show what the cluster had committed.

use std::collections::BTreeSet;

use menzil_cluster::GroupId;
use menzil_journal::backup::Until;

use super::{Restore, Selection};
use crate::archive::Archive;
use crate::error::Error;
use crate::format::ClusterState;
use crate::replicas::{is_majority_unknown, newest_catalog};
use crate::survey::{Writer, end_position, list_log_from};

/// What a member's backup shows about its replicas at the restore point.
pub(super) struct KnownState<'a> {
    pub(super) id: &'a str,
    pub(super) state: &'a ClusterState,
    pub(super) earlier_members: &'a BTreeSet<u64>,
    pub(super) reaches_point: bool,
    pub(super) has_unknown_end: bool,
}

impl Restore<'_> {
    /// Fails if most replicas of a Raft group are unknown at `until` because of gaps, unless the
    /// user accepts a partial restore.
    pub(super) fn check_gaps(
        &self,
        selection: &Selection,
        until: Until,
        known: &[KnownState<'_>],
    ) -> Result<(), Error> {
        let states: Vec<_> = known.iter().map(|member| member.state).collect();
        let Some(catalog) = newest_catalog(&states) else {
            return Ok(());
        };
        let mut ids = Vec::new();
        let mut ends = Vec::new();
        let had_joined = |id| known.iter().any(|one| one.earlier_members.contains(&id));
        let unfinished = selection
            .unfinished
            .iter()
            .filter(|writer| writer.is_unfinished_member_of(&catalog.id));
        for writer in selection.writers.iter().chain(unfinished) {
            let own = known.iter().find(|member| member.id == writer.id);
            let newest = writer
                .newest_state()
                .and_then(|state| state.cluster.as_ref());
            if let Some(state) = own.map(|own| own.state).or(newest)
                && !known
                    .iter()
                    .any(|other| other.reaches_point && other.state.member == state.member)
                && has_gap_at(self.archive, writer, until, had_joined(state.member))?
            {
                ids.push(writer.id.as_str());
                ends.push((state, true));
            }
        }
        ends.extend(
            known
                .iter()
                .map(|member| (member.state, member.has_unknown_end)),
        );
        let mut groups = catalog.groups.keys().chain([&GroupId::CATALOG.0]);
        if ids.is_empty() || !groups.any(|group| is_majority_unknown(&ends, catalog, *group)) {
            return Ok(());
        }
        let problem = format!(
            "that time is missing or has expired in the backups {}, and the other members may \
             have been behind",
            ids.join(", ")
        );
        if !self.allows_partial {
            return Err(Error::Incomplete(format!(
                "{}: {problem}. Use --partial to restore what they had",
                self.archive
            )));
        }
        self.warn(problem);
        Ok(())
    }
}

/// Whether a backup lacks a time before its end at which its node may have been a member.
/// After a change of the key or URL, a backup begins later than that membership.
fn has_gap_at(
    archive: &Archive,
    writer: &Writer,
    until: Until,
    had_joined: bool,
) -> Result<bool, Error> {
    let Some(base) = writer.candidate_bases(archive, until)?.last() else {
        let has_lost_bases =
            writer.has_uploaded_base() && writer.bases.first().is_none_or(|first| first.number > 1);
        return Ok(had_joined || has_lost_bases);
    };
    let logs = list_log_from(archive, &writer.id, base.log_start(), until)?;
    Ok(!writer.covers_time(base, &logs, until) && end_position(base, &logs) < writer.log_end())
}
