//! Chooses a backup in a store, and restores, verifies or downloads it.
//!
//! Invariant: unless the caller accepts a partial restore, the result is the requested point or an
//! error.

use std::path::{Path, PathBuf};

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::assembly::{Assembly, Prepare, Restored};
use crate::error::Error;
use crate::format::{ClusterState, time_text};
use crate::mirror::{Download, Mirror, Progress};
use crate::names::{BaseName, block_key, parse_block};
use crate::replicas::{Plan, plan};
use crate::survey::{Writer, limit_ms, log_from, reaches, survey};
use crate::target::{RESTORING, Target};

/// A base has the journal since the last checkpoint, so it can serve a slightly earlier time.
const REACH_BACK_MS: u64 = 600_000;
const OTHERS_NAMED_MAX: usize = 3;

/// The writers of one server, or of one cluster.
pub struct Selection {
    /// Newest first.
    writers: Vec<Writer>,
    /// The place of the member that the user has named.
    forced: Option<usize>,
}

pub struct Restore<'a> {
    pub archive: &'a Archive,
    pub until: Until,
    /// Whether to accept the last complete point of a damaged backup.
    pub is_partial: bool,
    pub progress: &'a Progress,
    /// Receives lines for the user.
    pub note: &'a dyn Fn(&str),
}

impl Selection {
    /// Whether it is of a cluster.
    pub fn is_member(&self) -> bool {
        let is_member = |writer: &Writer| writer.state.as_ref().is_ok_and(|one| one.is_member);
        self.writers.iter().any(is_member)
    }
}

impl Restore<'_> {
    /// The backup with that ID of a writer or a cluster, or else the newest. `None` if the store has
    /// no complete backup.
    pub fn select(&self, from: Option<&str>) -> Result<Option<Selection>, Error> {
        let writers = survey(self.archive, &self.archive.ids()?)?;
        let (writers, unfinished): (Vec<_>, Vec<_>) =
            writers.into_iter().partition(|writer| writer.time_ms > 0);
        let is_named = |one: &&Writer| from.is_none_or(|id| id == one.id || id == one.source());
        let chosen = writers.iter().find(is_named);
        let time_ms = chosen.map_or(0, |chosen| chosen.time_ms);
        for writer in unfinished.iter().filter(|one| one.written_ms >= time_ms) {
            (self.note)(&format!(
                "warning: backup {id} cannot be restored: {id}/base/ has no manifest, because its \
                 first upload was not finished or the object is missing",
                id = writer.id
            ));
        }
        let Some(chosen) = chosen else {
            return from.map_or(Ok(None), |id| {
                Err(Error::Other(format!(
                    "{} has no complete backup {id:?}: see `menzil restore {0} --list`",
                    self.archive
                )))
            });
        };
        if let Err(error) = &chosen.state {
            return Err(Error::Other(format!(
                "{}: cannot read {}: {error}. `--list` shows all backups, and `--from ID` selects one",
                self.archive,
                chosen.title()
            )));
        }
        let source = chosen.source().to_owned();
        let (writers, others): (Vec<_>, Vec<_>) = writers
            .into_iter()
            .partition(|writer| writer.source() == source);
        self.name_others(&others, from.is_none());
        let forced = writers.iter().position(|one| Some(&*one.id) == from);
        Ok(Some(Selection { writers, forced }))
    }

    /// Fills `data_dir`, which must be empty or hold an interrupted restore.
    pub fn into_directory(
        &self,
        selection: &Selection,
        data_dir: &Path,
        prepare: Prepare<'_>,
    ) -> Result<Restored, Error> {
        let (writer, plan) = self.plan(selection)?;
        let target = Target::claim(data_dir, RESTORING)?;
        target.clear_work(&[])?;
        let assemble = || {
            let mirror = self.download(writer, self.until, Some(&target.work))?;
            let mut assembly = Assembly::new(&target, &mirror, self.until)?;
            let until = self.until_for_others(assembly.restored.time_ms);
            let imports = match plan {
                Some(imports) => imports,
                None => self.imports_for(selection, &mirror, until)?,
            };
            for (writer, groups) in imports {
                target.clear_work(std::slice::from_ref(&assembly.directory))?;
                let mirror = self.download(writer, until, Some(&target.work))?;
                assembly.import(&mirror, until, &groups)?;
            }
            assembly.install(prepare)
        };
        let restored = assemble();
        if restored.is_ok() {
            target.remove_work()?;
        } else {
            // The first error is the one to report.
            let _ = target.clear_work(&[]);
        }
        restored
    }

    /// Reads and checks the objects that lead to the restore point; in a cluster, every member's.
    pub fn verify(&self, selection: &Selection) -> Result<(), Error> {
        let (primary, _) = self.plan(selection)?;
        let is_all = self.until == Until::End && selection.forced.is_none();
        let writers = selection.writers.iter();
        for writer in writers.filter(|one| is_all || one.id == primary.id) {
            self.download(writer, self.until, None)?;
        }
        Ok(())
    }

    /// Downloads one node's backup into a new subdirectory of `parent`, and returns that. It starts
    /// from the newest base before the restore point.
    pub fn into_backup(&self, selection: &Selection, parent: &Path) -> Result<PathBuf, Error> {
        let writer = selection.writers.get(selection.forced.unwrap_or(0));
        let mirror = self.download(writer.ok_or(Error::Outside)?, self.until, Some(parent))?;
        Ok(mirror.seal(parent)?.path().to_owned())
    }

    fn name_others(&self, others: &[Writer], is_newest: bool) {
        for writer in others.iter().take(OTHERS_NAMED_MAX).filter(|_| is_newest) {
            let why = writer
                .state
                .as_ref()
                .err()
                .map(|error| format!(" ({error})"));
            let title = writer.title();
            let why = why.unwrap_or_default();
            (self.note)(&format!(
                "not using the older {title}{why}; `--from ID` selects a backup"
            ));
        }
    }

    /// The writer that is restored whole, and the imports unless they depend on the time of a record.
    fn plan<'s>(
        &self,
        selection: &'s Selection,
    ) -> Result<(&'s Writer, Option<Imports<'s>>), Error> {
        let writer = selection
            .writers
            .get(selection.forced.unwrap_or(0))
            .ok_or(Error::Outside)?;
        let is_by_record = matches!(self.until, Until::Position(_) | Until::Before(_));
        if selection.is_member() && matches!(self.until, Until::Position(_)) {
            let why = "a cluster's backup cannot end at every record: use --before or --to-time";
            return Err(Error::Other(why.to_owned()));
        }
        if writer.cluster().is_none() {
            return Ok((writer, Some(Vec::new())));
        }
        if is_by_record && selection.forced.is_none() && selection.writers.len() > 1 {
            let why = "each node of a cluster numbers its own records: add `--from ID` with the \
                       backup that you took the position from";
            return Err(Error::Other(why.to_owned()));
        }
        if is_by_record {
            return Ok((writer, None));
        }
        let mut members = Vec::new();
        let mut is_reached = false;
        for (at, one) in selection.writers.iter().enumerate() {
            if let Some((state, reaches)) = one.cluster_at(self.archive, self.until)? {
                is_reached |= reaches && selection.forced.is_none_or(|forced| forced == at);
                members.push((one, state));
            }
        }
        let forced = members.iter().position(|(one, _)| one.id == writer.id);
        let (primary, imports) = self.choose(&members, selection.forced.and(forced))?;
        is_reached
            .then_some((primary, Some(imports)))
            .ok_or(Error::Outside)
    }

    /// What the other members add to a mirror that ends at a record.
    fn imports_for<'s>(
        &self,
        selection: &'s Selection,
        mirror: &Mirror,
        until: Until,
    ) -> Result<Imports<'s>, Error> {
        let mut members = Vec::new();
        for writer in &selection.writers {
            let mut state = writer.cluster_at(self.archive, until)?.map(|one| one.0);
            if writer.id == mirror.id {
                let later = mirror.state.cluster.clone();
                let own = state.get_or_insert_default();
                let later = later.unwrap_or_default();
                own.members.extend(later.members);
                own.replicas.extend(later.replicas);
                own.groups.extend(later.groups);
            }
            members.extend(state.map(|state| (writer, state)));
        }
        let forced = members.iter().position(|(one, _)| one.id == mirror.id);
        Ok(self.choose(&members, forced)?.1)
    }

    fn choose<'s>(
        &self,
        members: &[(&'s Writer, ClusterState)],
        forced: Option<usize>,
    ) -> Result<(&'s Writer, Imports<'s>), Error> {
        let states: Vec<_> = members.iter().map(|(_, state)| state).collect();
        let Plan {
            primary,
            imports,
            lost,
        } = plan(&states, forced);
        if !lost.is_empty() {
            let lack = format!("no member's backup has the virtual hosts {lost:?}");
            if !self.is_partial {
                return Err(Error::Other(format!(
                    "{lack}: add --partial to restore the others, and set backup_url on every member"
                )));
            }
            (self.note)(&format!("warning: {lack}, which start empty"));
        }
        let writer = |at: usize| members.get(at).map(|one| one.0).ok_or(Error::Outside);
        let imports = imports
            .into_iter()
            .map(|(at, groups)| Ok((writer(at)?, groups)));
        Ok((writer(primary)?, imports.collect::<Result<_, Error>>()?))
    }

    fn until_for_others(&self, time_ms: u64) -> Until {
        match self.until {
            Until::End | Until::Time(_) => self.until,
            Until::Position(_) | Until::Before(_) => {
                Until::Time(u32::try_from(time_ms / 1000).unwrap_or(u32::MAX))
            }
        }
    }

    /// Starts from an older base if the best one is damaged.
    fn download(
        &self,
        writer: &Writer,
        until: Until,
        root: Option<&Path>,
    ) -> Result<Mirror, Error> {
        (self.note)(&format!("using {}", writer.title()));
        let download = Download {
            archive: self.archive,
            root,
            progress: self.progress,
        };
        let bases = self.bases_for(writer, until)?;
        let mut damage = Vec::new();
        let mut below = u64::MAX;
        let best = bases.last().map(|base| base.generation);
        for base in bases.iter().rev() {
            if base.number >= below {
                continue;
            }
            let logs = log_from(
                self.archive,
                &writer.id,
                (base.generation, base.first_log),
                until,
            )?;
            download.expect(logs.iter().map(|(_, bytes)| *bytes));
            let manifest = self.archive.manifest(&writer.id, base);
            let mut mirror =
                match manifest.and_then(|one| download.base(&writer.id, base, &one, None)) {
                    Err(Error::Damaged { key, what }) => {
                        // Every base since the block was uploaded has it.
                        let block = key.strip_prefix(&block_key(&writer.id, ""));
                        below = block.and_then(parse_block).map_or(below, |(base, _)| base);
                        damage.push(Error::Damaged { key, what }.to_string());
                        continue;
                    }
                    mirror => mirror?,
                };
            let mut is_complete = Some(base.generation) == best;
            match download.log(&mut mirror, &logs, until) {
                Err(error @ Error::Damaged { .. }) => {
                    damage.push(error.to_string());
                    is_complete = false;
                }
                followed => followed?,
            }
            // The log must make up for all that the damaged base had.
            is_complete &= bases
                .last()
                .is_none_or(|best| mirror.next_log >= best.first_log);
            self.judge(writer, &mirror, &damage, is_complete && root.is_some())?;
            return Ok(mirror);
        }
        Err(Error::Other(format!(
            "{}: {}, and backup {} has no earlier complete point. `--list` shows all backups, and \
             `--from ID` selects one",
            self.archive,
            damage.join(", and "),
            writer.id
        )))
    }

    fn bases_for<'w>(&self, writer: &'w Writer, until: Until) -> Result<&'w [BaseName], Error> {
        let bases = writer.bases_for(self.archive, until)?;
        let Some(time_ms) = limit_ms(until) else {
            return Ok(bases);
        };
        if let Some(base) = bases.last() {
            let logs = log_from(
                self.archive,
                &writer.id,
                (base.generation, base.first_log),
                until,
            )?;
            // The other members of a cluster have what came later.
            if reaches(base, &logs, until) || writer.cluster().is_some() {
                return Ok(bases);
            }
        }
        writer
            .bases
            .get(bases.len())
            .filter(|next| next.time_ms <= time_ms + REACH_BACK_MS)
            .map(std::slice::from_ref)
            .ok_or(Error::Outside)
    }

    /// Reports damage, and fails unless it `is_harmless` or the user has accepted it.
    fn judge(
        &self,
        writer: &Writer,
        mirror: &Mirror,
        damage: &[String],
        is_harmless: bool,
    ) -> Result<(), Error> {
        let damage = damage.join(", and ");
        let time = time_text(mirror.state.time_ms);
        if damage.is_empty() {
            if self.until == Until::End
                && writer.written_ms > writer.time_ms.max(mirror.state.time_ms)
            {
                (self.note)(&format!(
                    "warning: the records of backup {} after {time} cannot be restored, because the \
                     upload of their base was not finished",
                    writer.id
                ));
            }
        } else if is_harmless {
            (self.note)(&format!(
                "warning: {damage}; an older base was used, and nothing is lost"
            ));
        } else if self.is_partial {
            (self.note)(&format!(
                "warning: {damage}; what came after {time} is not restored"
            ));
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

/// Other members, each with the groups that it provides.
type Imports<'a> = Vec<(&'a Writer, Vec<u64>)>;
