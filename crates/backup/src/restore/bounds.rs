//! What the states in a member's backup show about its replicas at a restore point.
//!
//! A time usually falls within a log object, so the states only give bounds. They can be far apart,
//! because a member that was paused or cut off receives all that it has missed at once.

use std::collections::{BTreeMap, BTreeSet};

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::ClusterState;
use crate::survey::{Logs, Writer, last_state, list_log_from, restore_point_ms};
use crate::tail::Tail;

#[derive(Default)]
pub(super) struct Bounds {
    /// The term and index that each replica had reached before the point.
    pub(super) lower: BTreeMap<u64, (u64, u64)>,
    /// The members of the cluster before the point.
    pub(super) earlier_members: BTreeSet<u64>,
    /// The state after the point. It includes the replicas that were removed around that time.
    pub(super) upper: ClusterState,
    pub(super) reaches_point: bool,
    /// Why the last object cannot be read. The replicas may then have been beyond `upper`.
    pub(super) damage: Option<String>,
}

impl Bounds {
    /// Returns `None` if the backup begins after the point.
    pub(super) fn read(
        archive: &Archive,
        writer: &Writer,
        until: Until,
    ) -> Result<Option<Self>, Error> {
        let at_end = writer.cluster().map(|state| Self {
            lower: state.replicas.clone(),
            earlier_members: state.members.clone(),
            upper: state.clone(),
            reaches_point: until == Until::End,
            damage: damage_of(&writer.tail),
        });
        if until == Until::End {
            return Ok(at_end);
        }
        match Self::read_at_time(archive, writer, until) {
            // The download finds and reports the damage.
            Err(error) if error.is_object_unusable() => Ok(at_end),
            bounds => bounds,
        }
    }

    fn read_at_time(
        archive: &Archive,
        writer: &Writer,
        until: Until,
    ) -> Result<Option<Self>, Error> {
        let bases = writer.candidate_bases(archive, until)?;
        let Some(base) = bases.last() else {
            return Ok(None);
        };
        let read = |logs: &Logs, tail: &mut Tail| {
            last_state(
                archive,
                &writer.id,
                bases,
                logs,
                tail,
                Error::is_object_unusable,
            )
        };
        let mut logs = list_log_from(archive, &writer.id, base.log_start(), until)?;
        let reaches_point = writer.covers_time(base, &logs, until);
        let mut tail = Tail::Whole;
        let after = read(&logs, &mut tail)?.cluster;
        logs.retain(|(log, _)| Some(log.time_ms) < restore_point_ms(until));
        let before = read(&logs, &mut Tail::Whole)?.cluster;
        let (Some(mut upper), Some(after)) = (before, after) else {
            return Ok(None);
        };
        let lower = upper.replicas.clone();
        let earlier_members = upper.members.clone();
        upper.merge(after);
        Ok(Some(Self {
            lower,
            earlier_members,
            upper,
            reaches_point,
            damage: damage_of(&tail),
        }))
    }
}

fn damage_of(tail: &Tail) -> Option<String> {
    match tail {
        Tail::Damaged(error) => Some(error.to_string()),
        Tail::Whole | Tail::WithoutBase(_) => None,
    }
}
