//! Brings the mirrors of one history up to date.
//!
//! A mirror follows its writer's log, and moves to each newer base. That also takes it past a gap or
//! a damaged object, because a server repairs both with a new base.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::GroupId;
use menzil_journal::backup::Until;

use super::follower::{Follower, Round};
use super::stored::{Mirrors, cluster_states};
use crate::error::Error;
use crate::format::State;
use crate::mirror::{Download, Mirror};
use crate::names::{BaseName, LogPosition};
use crate::read_back::no_base_error;
use crate::replicas::{is_majority_unknown, newest_catalog};
use crate::survey::{Logs, Writer, without_forks};

/// The number of bases that are tried for a new mirror if the newest ones are damaged.
const BASES_TRIED_MAX: usize = 3;
/// How far the uploads of a running cluster's members may be apart.
const UPLOAD_SKEW_MS_MAX: u64 = 10_000;

/// One of the two sets of mirrors in the stored state.
#[derive(Clone, Copy)]
pub(super) enum Slot {
    Current,
    Incoming,
}

impl<'a> Follower<'a> {
    /// Updates all mirrors, even if some fail, and returns the first error. Damage is only a warning
    /// if other members of the cluster have the same data.
    pub(super) fn update_mirrors(&mut self, slot: Slot) -> Result<(), Error> {
        let mut failures = Vec::new();
        for id in self.writers_to_follow(slot) {
            if let Err(error) = self.update_mirror(slot, &id) {
                failures.push((id, error));
            }
        }
        let failed: Vec<&str> = failures.iter().map(|(id, _)| id.as_str()).collect();
        for (id, error) in &failures {
            if !is_damage(error) || !self.is_redundant(slot, id, &failed) {
                return Err(error.clone());
            }
            self.warnings.push(format!(
                "{error}; the backups of other members are used instead"
            ));
        }
        Ok(())
    }

    fn mirrors(&self, slot: Slot) -> &Mirrors {
        match slot {
            Slot::Current => &self.stored.mirrors,
            Slot::Incoming => &self.stored.incoming,
        }
    }

    /// Returns the IDs of the history's writers, except for nodes that have left the cluster. A
    /// member without a base is included, because its log may show records that the others lack.
    fn writers_to_follow(&self, slot: Slot) -> BTreeSet<String> {
        let source = match slot {
            Slot::Current => &self.stored.source,
            Slot::Incoming => &self.stored.incoming_source,
        };
        let in_store = self
            .view
            .writers
            .iter()
            .filter(|writer| {
                (writer.has_uploaded_base() && writer.source_id() == source)
                    || writer.is_unfinished_member_of(source)
            })
            .map(|writer| {
                (
                    &writer.id,
                    writer
                        .newest_state()
                        .and_then(|state| state.cluster.as_ref()),
                )
            });
        let mirrored = self
            .mirrors(slot)
            .values()
            .map(|mirror| (&mirror.id, mirror.state.cluster.as_ref()));
        let writers: Vec<_> = in_store.chain(mirrored).collect();
        let states: Vec<_> = writers.iter().filter_map(|(_, state)| *state).collect();
        let catalog = newest_catalog(&states);
        writers
            .into_iter()
            .filter(|(_, state)| {
                state
                    .zip(catalog)
                    .is_none_or(|(state, catalog)| catalog.members.contains(&state.member))
            })
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Whether, for each replica of the writer `id`, an intact member has one that is as recent.
    fn is_redundant(&self, slot: Slot, id: &str, failed: &[&str]) -> bool {
        let mirrors = self.mirrors(slot);
        let writer = self.view.writer(id);
        if writer.is_some_and(Writer::is_refused) {
            return false;
        }
        let in_copy = mirrors.get(id).map(|mirror| &mirror.state);
        let states = writer
            .and_then(Writer::newest_state)
            .into_iter()
            .chain(in_copy);
        let Some(damaged) = states.max_by_key(|state| state.mark.last_batch) else {
            return false;
        };
        let Some(cluster) = &damaged.cluster else {
            return false;
        };
        let mut states = cluster_states(mirrors);
        states.push(cluster);
        let catalog = newest_catalog(&states).unwrap_or(cluster);
        let exists =
            |group: &u64| *group == GroupId::CATALOG.0 || catalog.groups.contains_key(group);
        // A member that is uploading will soon have the rest, but a promotion cannot wait.
        let can_wait = self.round == Round::Routine
            && self.idle_time() < Duration::from_millis(UPLOAD_SKEW_MS_MAX);
        let has_replica = |other: &Mirror, group: &u64, position: &(u64, u64)| {
            let time_ms = other.state.time_ms;
            let is_close = can_wait && time_ms + UPLOAD_SKEW_MS_MAX >= damaged.time_ms;
            let may_be_behind =
                writer.is_some_and(|writer| writer.has_unknown_records_after(time_ms));
            let replica = other
                .state
                .cluster
                .as_ref()
                .and_then(|state| state.replicas.get(group));
            !failed.contains(&&*other.id)
                && replica.is_some_and(|end| (end >= position && !may_be_behind) || is_close)
        };
        let mut writers = Vec::from_iter(&self.view.writers);
        writers.sort_by_key(|writer| std::cmp::Reverse(writer.time_ms));
        let is_unknown = |writer: &Writer| {
            writer.has_unknown_end() || (writer.has_base_ahead() && failed.contains(&&*writer.id))
        };
        let ends: Vec<_> = writers
            .iter()
            .filter_map(|writer| Some((writer.cluster()?, is_unknown(writer))))
            .collect();
        cluster.replicas.iter().all(|(group, position)| {
            !exists(group)
                || (!is_majority_unknown(&ends, catalog, *group)
                    && mirrors
                        .values()
                        .any(|other| has_replica(other, group, position)))
        })
    }

    fn update_mirror(&mut self, slot: Slot, id: &str) -> Result<(), Error> {
        let mut mirror = match self.mirrors(slot).get(id) {
            Some(mirror) => mirror.clone(),
            None => self.start_mirror(slot, id)?,
        };
        let previous_next_log = mirror.next_log;
        let followed = self.follow_log(&mut mirror);
        if mirror.next_log > previous_next_log {
            self.save_mirror(slot, &mirror)?;
        }
        match &followed {
            Ok(()) => {}
            Err(error) if is_damage(error) => {
                self.view.read(&self.standby.archive, &[id.to_owned()])?;
            }
            // A newer base does not help if the store or the disk has failed.
            Err(_) => return followed,
        }

        let base = *self.bases(id).last().ok_or_else(|| no_base_error(id))?;
        if base.key(id) <= mirror.base.key(id) {
            return followed;
        }
        // Such a base only leaves less log to replay, which saves a promotion less time than the
        // download takes.
        let is_optional = followed.is_ok()
            && base.generation == mirror.base.generation
            && base.first_log <= mirror.next_log
            && (self.round == Round::Routine || !self.may_be_ahead(&base, &mirror));
        if is_optional
            && (self.round != Round::Routine || self.damaged_bases.get(id) == Some(&base))
        {
            return Ok(());
        }
        match self.replace_mirror(slot, &base, &mirror) {
            Err(error) if is_optional && is_damage(&error) => {
                log::warn(
                    "the standby skips a damaged base",
                    &[("why", &error.to_string())],
                );
                self.damaged_bases.insert(id.to_owned(), base);
                Ok(())
            }
            Ok(false) => followed,
            replaced => replaced.map(drop),
        }
    }

    /// Whether a writer's newest base may have records that the mirror's log has not reached.
    fn may_be_ahead(&self, base: &BaseName, mirror: &Mirror) -> bool {
        let is_ahead = |state: &State| state.mark.last_batch > mirror.state.mark.last_batch;
        self.view.writer(&mirror.id).is_some_and(|writer| {
            writer.state.as_ref().map_or(true, is_ahead)
                || (writer.has_unknown_end() && base.time_ms > mirror.state.time_ms)
        })
    }

    fn bases(&self, id: &str) -> &[BaseName] {
        self.view.writer(id).map_or(&[], |writer| &writer.bases)
    }

    /// Downloads the writer's newest intact base.
    fn start_mirror(&mut self, slot: Slot, id: &str) -> Result<Mirror, Error> {
        let mut damage = None;
        for base in self.bases(id).iter().rev().take(BASES_TRIED_MAX) {
            match self.fetch_base(id, base, None) {
                Ok(mirror) => return self.save_mirror(slot, &mirror).map(|()| mirror),
                Err(error) if is_damage(&error) => damage = damage.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        Err(damage.unwrap_or_else(|| no_base_error(id)))
    }

    /// Downloads a base with its log. Returns whether it has caught up with `previous`, which it
    /// then replaces.
    fn replace_mirror(
        &mut self,
        slot: Slot,
        base: &BaseName,
        previous: &Mirror,
    ) -> Result<bool, Error> {
        let mut mirror = self.fetch_base(&previous.id, base, Some(previous))?;
        let followed = self.follow_log(&mut mirror);
        let has_caught_up = previous.state.mark.last_batch <= mirror.state.mark.last_batch;
        if has_caught_up {
            self.save_mirror(slot, &mirror)?;
            self.is_only_copy = false;
            let root = &self.standby.target.download_dir;
            self.standby
                .progress
                .modify_files(|| mirror.remove_other_directories(root))?;
        }
        followed.map(|()| has_caught_up)
    }

    fn fetch_base(
        &self,
        id: &str,
        base: &BaseName,
        previous: Option<&Mirror>,
    ) -> Result<Mirror, Error> {
        let manifest = self.standby.archive.get_manifest(id, base)?;
        self.download().fetch_base(id, base, &manifest, previous)
    }

    /// Downloads the new log objects. Fails if the log continues in a later generation, which the
    /// mirror cannot reach without a new base.
    fn follow_log(&self, mirror: &mut Mirror) -> Result<(), Error> {
        // Writing to a missing file would create it again without its beginning.
        if let Some(path) = mirror.incomplete_file(&self.standby.target.download_dir) {
            return Err(Error::Unreadable(format!(
                "the standby's file {} is missing or truncated: run `menzil ctl start_full_backup` \
                 on the server, or start a standby in an empty directory",
                path.display()
            )));
        }
        let from = LogPosition {
            generation: mirror.base.generation,
            number: mirror.next_log,
        };
        let mut logs = Logs::new();
        let mut has_gap = false;
        self.standby
            .archive
            .for_each_log(&mirror.id, from, &mut |log, bytes| {
                has_gap = log.generation != from.generation;
                if !has_gap {
                    logs.push((log, bytes));
                }
                !has_gap
            })?;
        let logs = without_forks(logs);
        self.download()
            .add_to_total(logs.iter().map(|(_, bytes)| *bytes));
        self.download().fetch_log(mirror, &logs, Until::End)?;
        if has_gap {
            return Err(Error::Unreadable(format!(
                "backup {} needs a new base, whose upload is not finished",
                mirror.id
            )));
        }
        Ok(())
    }

    fn save_mirror(&mut self, slot: Slot, mirror: &Mirror) -> Result<(), Error> {
        self.save(|stored| {
            let mirrors = match slot {
                Slot::Current => &mut stored.mirrors,
                Slot::Incoming => &mut stored.incoming,
            };
            mirrors.insert(mirror.id.clone(), mirror.clone());
        })?;
        self.advanced_at = Instant::now();
        Ok(())
    }

    fn download(&self) -> Download<'a> {
        Download {
            archive: &self.standby.archive,
            root: Some(&self.standby.target.download_dir),
            progress: &self.standby.progress,
        }
    }
}

/// Whether the error concerns one writer's objects, and not the store or the disk.
fn is_damage(error: &Error) -> bool {
    error.is_object_unusable() || matches!(error, Error::Unreadable(_))
}
