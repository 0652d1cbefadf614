//! Restores, verifies or downloads a backup in a store.
//!
//! A *writer* is the backup of one node. It has *bases*, which are full copies, and a *log* of
//! later changes; a *generation* is a part of the log without a gap. A *mirror* is a downloaded
//! base with its log. For a cluster, one writer is restored whole, and *imports* add the Raft
//! groups for which other members have a better replica.
//!
//! Invariant: unless the caller accepts a partial restore, the result is the requested point or an
//! error.

use std::fmt;
use std::path::{Path, PathBuf};

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::assembly::{PrepareMemberFn, RestoreOutcome, StagedRestore};
use crate::error::Error;
use crate::format::{ClusterState, format_time};
use crate::mirror::{Download, Mirror, Progress};
use crate::names::{BaseName, block_key, parse_block_name};
use crate::replicas::{Plan, plan};
use crate::selection::Selection;
use crate::survey::{Writer, covers_time, list_log_from, restore_point_ms};
use crate::target::{RESTORE_MARKER, TargetDirectory};

/// How long before a base a restore point may be. A base contains the journal since the last
/// checkpoint, so it can be restored to a slightly earlier time.
const BEFORE_BASE_MS_MAX: u64 = 600_000;

/// The options of a restore.
pub struct Restore<'a> {
    pub archive: &'a Archive,
    pub until: Until,
    /// Whether to accept the last complete point of a damaged backup.
    pub allows_partial: bool,
    pub progress: &'a Progress,
    /// Receives lines for the user.
    pub on_message: &'a dyn Fn(RestoreMessage),
}

/// A line for the user about a running restore.
#[derive(Debug)]
pub enum RestoreMessage {
    Progress(String),
    Warning(String),
}

impl fmt::Display for RestoreMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Progress(text) => f.write_str(text),
            Self::Warning(text) => write!(f, "warning: {text}"),
        }
    }
}

impl Restore<'_> {
    /// Fills `data_dir`, which must be empty or hold an interrupted restore.
    pub fn into_directory(
        &self,
        selection: &Selection,
        data_dir: &Path,
        prepare: PrepareMemberFn<'_>,
    ) -> Result<RestoreOutcome, Error> {
        let (writer, planned_imports) = self.plan(selection)?;
        let target = TargetDirectory::acquire(data_dir, RESTORE_MARKER)?;
        // An interrupted restore may have left downloads. The empty list keeps none of them.
        target.clear_downloads(&[])?;
        let assemble = || {
            let mirror = self.download(writer, self.until, Some(&target.download_dir))?;
            let mut staged = StagedRestore::new(&target, &mirror, self.until)?;
            let until = self.until_for_others(staged.outcome.time_ms);
            let imports = match planned_imports {
                Some(imports) => imports,
                None => self.imports_for(selection, &mirror, until)?,
            };
            for (writer, groups) in imports {
                // The previous mirror is deleted to free space; only the assembled data is kept.
                target.clear_downloads(std::slice::from_ref(&staged.directory))?;
                let mirror = self.download(writer, until, Some(&target.download_dir))?;
                staged.import_replicas(&mirror, until, &groups)?;
            }
            staged.install(prepare)
        };

        let restored = assemble();
        if restored.is_ok() {
            target.remove_download_dir()?;
        } else {
            // The first error is the one to report.
            let _ = target.clear_downloads(&[]);
        }
        restored
    }

    /// Reads and checks the objects that lead to the restore point. For a cluster, the backups of
    /// all members are checked, unless the user has named a member or a restore point.
    pub fn verify(&self, selection: &Selection) -> Result<(), Error> {
        let (primary, _) = self.plan(selection)?;
        let checks_all_members = self.until == Until::End && selection.named_index.is_none();
        let writers = selection.writers.iter();
        for writer in writers.filter(|writer| checks_all_members || writer.id == primary.id) {
            self.download(writer, self.until, None)?;
        }
        Ok(())
    }

    /// Downloads one node's backup into a new subdirectory of `parent`, and returns the
    /// subdirectory's path. The download starts from the newest base before the restore point.
    pub fn into_backup(&self, selection: &Selection, parent: &Path) -> Result<PathBuf, Error> {
        let writer = selection.named_or_newest()?;
        let mirror = self.download(writer, self.until, Some(parent))?;
        Ok(mirror.seal(parent)?.path().to_owned())
    }

    /// Returns the writer that is restored whole, and the imports from other members. The imports
    /// are `None` if they depend on the time of a record, which is known only after the download.
    fn plan<'s>(
        &self,
        selection: &'s Selection,
    ) -> Result<(&'s Writer, Option<Imports<'s>>), Error> {
        let writer = selection.named_or_newest()?;
        let is_by_record = matches!(self.until, Until::Position(_) | Until::Before(_));
        if selection.is_cluster() && matches!(self.until, Until::Position(_)) {
            let reason = "a cluster's backup cannot end at every record: use --before or --to-time";
            return Err(Error::Other(reason.to_owned()));
        }
        if writer.cluster().is_none() {
            return Ok((writer, Some(Vec::new())));
        }
        let is_writer_ambiguous = selection.named_index.is_none() && selection.writers.len() > 1;
        if is_by_record && is_writer_ambiguous {
            let reason = "each node of a cluster numbers its own records: add `--from ID` with the \
                       backup that you took the position from";
            return Err(Error::Other(reason.to_owned()));
        }
        if is_by_record {
            return Ok((writer, None));
        }
        let (primary, imports) = self.plan_cluster(selection, writer)?;
        Ok((primary, Some(imports)))
    }

    /// Plans the restore of a cluster to a time, or to the end of its backups.
    fn plan_cluster<'s>(
        &self,
        selection: &'s Selection,
        named_or_newest: &Writer,
    ) -> Result<(&'s Writer, Imports<'s>), Error> {
        let mut members = Vec::new();
        // At least one backup must extend to the restore point: the named one, if there is one.
        let mut is_reached = false;
        for (index, member) in selection.writers.iter().enumerate() {
            if let Some((state, reaches)) = member.cluster_at(self.archive, self.until)? {
                let is_eligible = selection.named_index.is_none_or(|named| named == index);
                is_reached |= reaches && is_eligible;
                members.push((member, state));
            }
        }

        // `members` omits the backups that begin later, so the named one can have another index.
        let named_index = if selection.named_index.is_some() {
            members
                .iter()
                .position(|(member, _)| member.id == named_or_newest.id)
        } else {
            None
        };
        let (primary, imports) = self.choose_members(&members, named_index)?;
        if !is_reached {
            return Err(Error::PointNotCovered);
        }
        Ok((primary, imports))
    }

    /// Chooses the imports for a restore to a journal record. `mirror` is the backup that has the
    /// record, and `until` is the restore point for the other members.
    fn imports_for<'s>(
        &self,
        selection: &'s Selection,
        mirror: &Mirror,
        until: Until,
    ) -> Result<Imports<'s>, Error> {
        let mut members = Vec::new();
        for writer in &selection.writers {
            let mut state = writer
                .cluster_at(self.archive, until)?
                .map(|(state, _)| state);
            if writer.id == mirror.id {
                let later = mirror.state.cluster.clone().unwrap_or_default();
                state.get_or_insert_default().merge(later);
            }
            if let Some(state) = state {
                members.push((writer, state));
            }
        }

        let named_index = members
            .iter()
            .position(|(writer, _)| writer.id == mirror.id);
        let (_, imports) = self.choose_members(&members, named_index)?;
        Ok(imports)
    }

    /// Chooses the member that is restored whole, and the imports. Fails if a virtual host is
    /// missing from the backups of all members, unless the user accepts a partial restore.
    fn choose_members<'s>(
        &self,
        members: &[(&'s Writer, ClusterState)],
        named_index: Option<usize>,
    ) -> Result<(&'s Writer, Imports<'s>), Error> {
        let states: Vec<_> = members.iter().map(|(_, state)| state).collect();
        let Plan {
            primary,
            imports,
            missing_vhosts,
        } = plan(&states, named_index);
        if !missing_vhosts.is_empty() {
            let problem = format!("no member's backup has the virtual hosts {missing_vhosts:?}");
            if !self.allows_partial {
                return Err(Error::Other(format!(
                    "{problem}: add --partial to restore the others, and set backup_url on every member"
                )));
            }
            (self.on_message)(RestoreMessage::Warning(format!(
                "{problem}, which start empty"
            )));
        }

        let writer = |index: usize| {
            members
                .get(index)
                .map(|(writer, _)| *writer)
                .ok_or(Error::PointNotCovered)
        };
        let imports = imports
            .into_iter()
            .map(|(index, groups)| Ok((writer(index)?, groups)));
        Ok((writer(primary)?, imports.collect::<Result<_, Error>>()?))
    }

    /// Returns the restore point for the other members. Each node numbers its own records, so a
    /// position is replaced by its time.
    fn until_for_others(&self, time_ms: u64) -> Until {
        match self.until {
            Until::End | Until::Time(_) => self.until,
            Until::Position(_) | Until::Before(_) => {
                Until::Time(u32::try_from(time_ms / 1000).unwrap_or(u32::MAX))
            }
        }
    }

    /// Downloads a writer's backup up to `until`, from an older base if the best one is damaged.
    /// The mirror is created below `root`. If `root` is `None`, the objects are only verified.
    fn download(
        &self,
        writer: &Writer,
        until: Until,
        root: Option<&Path>,
    ) -> Result<Mirror, Error> {
        (self.on_message)(RestoreMessage::Progress(format!(
            "using {}",
            writer.description()
        )));
        let download = Download {
            archive: self.archive,
            root,
            progress: self.progress,
        };
        let bases = self.bases_for(writer, until)?;
        let mut damage = Vec::new();
        let mut first_damaged_base = u64::MAX;

        for base in bases.iter().rev() {
            if base.number >= first_damaged_base {
                continue;
            }
            let logs = list_log_from(self.archive, &writer.id, base.log_start(), until)?;
            download.add_to_total(logs.iter().map(|(_, bytes)| *bytes));
            let manifest = self.archive.get_manifest(&writer.id, base);
            let mut mirror = match manifest
                .and_then(|manifest| download.fetch_base(&writer.id, base, &manifest, None))
            {
                Err(Error::Damaged { key, what }) => {
                    // Later bases reuse the data blocks of earlier ones, so all bases from the one
                    // that uploaded a damaged block are skipped.
                    first_damaged_base = uploading_base(writer, &key).unwrap_or(first_damaged_base);
                    damage.push(Error::Damaged { key, what }.to_string());
                    continue;
                }
                mirror => mirror?,
            };

            let is_complete = match download.fetch_log(&mut mirror, &logs, until) {
                Ok(()) => bases
                    .last()
                    .is_some_and(|best| has_reached_base(&mirror, best)),
                Err(error @ Error::Damaged { .. }) => {
                    damage.push(error.to_string());
                    false
                }
                Err(error) => return Err(error),
            };
            // A verification must report damage even if a restore would lose nothing.
            let is_verifying = root.is_none();
            let is_harmless = is_complete && !is_verifying;
            self.report_damage(writer, &mirror, &damage, is_harmless)?;
            return Ok(mirror);
        }

        Err(self.no_usable_base_error(writer, &damage))
    }

    fn no_usable_base_error(&self, writer: &Writer, damage: &[String]) -> Error {
        Error::Other(format!(
            "{}: {}, and backup {} has no earlier complete point. `--list` shows all backups, and \
             `--from ID` selects one",
            self.archive,
            damage.join(", and "),
            writer.id
        ))
    }

    /// Returns the bases from which `until` can be restored, with the best one last.
    fn bases_for<'w>(&self, writer: &'w Writer, until: Until) -> Result<&'w [BaseName], Error> {
        let bases = writer.candidate_bases(self.archive, until)?;
        let Some(time_ms) = restore_point_ms(until) else {
            return Ok(bases);
        };
        if let Some(base) = bases.last() {
            let logs = list_log_from(self.archive, &writer.id, base.log_start(), until)?;
            // A cluster member's backup may end earlier, because other members have the later data.
            if covers_time(base, &logs, until) || writer.cluster().is_some() {
                return Ok(bases);
            }
        }
        // No earlier base reaches the time, but the next base may still contain it.
        writer
            .bases
            .get(bases.len())
            .filter(|next| next.time_ms <= time_ms + BEFORE_BASE_MS_MAX)
            .map(std::slice::from_ref)
            .ok_or(Error::PointNotCovered)
    }

    /// Reports damaged objects. Fails unless nothing is lost or the user accepts a partial restore.
    fn report_damage(
        &self,
        writer: &Writer,
        mirror: &Mirror,
        damage: &[String],
        is_harmless: bool,
    ) -> Result<(), Error> {
        let damage = damage.join(", and ");
        let time = format_time(mirror.state.time_ms);
        if damage.is_empty() {
            let has_log_without_base = writer.written_ms > writer.time_ms.max(mirror.state.time_ms);
            if self.until == Until::End && has_log_without_base {
                (self.on_message)(RestoreMessage::Warning(format!(
                    "the records of backup {} after {time} cannot be restored, because the \
                     upload of their base was not finished",
                    writer.id
                )));
            }
        } else if is_harmless {
            (self.on_message)(RestoreMessage::Warning(format!(
                "{damage}; an older base was used, and nothing is lost"
            )));
        } else if self.allows_partial {
            (self.on_message)(RestoreMessage::Warning(format!(
                "{damage}; what came after {time} is not restored"
            )));
        } else {
            let other = writer
                .cluster()
                .map(|_| ", or `--from ID` to use another member's backup");
            return Err(Error::Other(format!(
                "{}: {damage}. The last complete point is {time}: use --partial to restore that{}",
                self.archive,
                other.unwrap_or_default()
            )));
        }
        Ok(())
    }
}

/// Returns the number of the base that uploaded the object `key`, if that object is a data block.
fn uploading_base(writer: &Writer, key: &str) -> Option<u64> {
    let block_name = key.strip_prefix(&block_key(&writer.id, ""))?;
    let (base_number, _hash) = parse_block_name(block_name)?;
    Some(base_number)
}

/// Whether the mirror's log extends without a gap to the point at which `base` was taken.
fn has_reached_base(mirror: &Mirror, base: &BaseName) -> bool {
    mirror.base.generation == base.generation && mirror.next_log >= base.first_log
}

/// The writers from which replicas are imported, each with the IDs of the Raft groups that it
/// provides.
type Imports<'a> = Vec<(&'a Writer, Vec<u64>)>;
