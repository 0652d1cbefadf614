//! Downloads as much of one writer's backup as is whole, and says what is not.

use std::path::Path;

use menzil_journal::backup::Until;

use super::Restore;
use super::salvage::NOTHING_WHOLE;
use crate::continuation::Ancestry;
use crate::error::Error;
use crate::format::{Continuation, State, format_time};
use crate::mirror::{Download, Mirror};
use crate::names::{BaseName, LOG_START, LogPosition, block_key, parse_block_name};
use crate::survey::{Writer, list_log_from, restore_point_ms};

/// How long before a base a restore point may be. A base contains the journal since the last
/// checkpoint, so it can be restored to a slightly earlier time.
const BEFORE_BASE_MS_MAX: u64 = 600_000;
/// How often a download moves to a base that has appeared since it began.
const NEWER_BASES_MAX: usize = 3;

/// The result of downloading one writer's backup.
#[derive(Default)]
pub(super) struct Retrieved {
    /// The last complete point, or `None` if every base is damaged.
    pub(super) mirror: Option<Mirror>,
    pub(super) damage: Vec<String>,
    /// Whether the mirror has everything up to the restore point, despite any damage.
    pub(super) is_complete: bool,
}

/// The end of a log that has no base.
pub(super) struct UnfinishedLog {
    /// The state of its last object, unless that is damaged.
    pub(super) state: Option<State>,
    pub(super) description: String,
}

impl Restore<'_> {
    /// Downloads a writer's backup up to `until`, from another base if the best one is damaged.
    /// The mirror is created below `root`. If `root` is `None`, the objects are only verified.
    pub(super) fn retrieve(
        &self,
        writer: &Writer,
        until: Until,
        root: Option<&Path>,
    ) -> Result<Retrieved, Error> {
        self.inform(format!("using {}", writer.description()));
        let download = self.download_into(root);
        let mut bases = Vec::new();
        let mut retrieved = if let Some(start) = writer.continuation() {
            self.try_predecessor(&download, writer, start, until)?
        } else {
            bases.extend(self.bases_for(writer, until)?);
            self.try_bases(&download, &writer.id, &bases, until)?
        };
        // A running server deletes expired objects, and repairs damage with a new base.
        for _ in 0..NEWER_BASES_MAX {
            if retrieved.is_complete || until != Until::End {
                break;
            }
            let current = self.archive.list_bases(&writer.id, None)?;
            if current.last() == bases.last() || current.is_empty() {
                break;
            }
            bases = current;
            retrieved = self.try_bases(&download, &writer.id, &bases, until)?;
        }
        if retrieved.mirror.is_none()
            && let Some(best) = bases.last()
            && let Some(mirror) = self.replace_bases(&download, writer, best, until)?
        {
            retrieved.mirror = Some(mirror);
            retrieved.is_complete = true;
        }
        if let (Some(mirror), Some(root)) = (&retrieved.mirror, root) {
            mirror
                .remove_later_files(root)
                .map_err(Error::with_path(root))?;
        }
        Ok(retrieved)
    }

    /// Returns the mirror. Fails if something is lost, unless the user accepts a partial restore.
    pub(super) fn accept(&self, writer: &Writer, retrieved: Retrieved) -> Result<Mirror, Error> {
        let damage = retrieved.damage.join(", and ");
        let archive = self.archive;
        let Some(mirror) = retrieved.mirror else {
            let problem = format!(
                "{archive}: {damage}, and backup {} has no earlier complete point. `--list` shows all \
                 backups, and `--from ID` selects one",
                writer.id
            );
            if self.can_salvage(writer) && self.has_one_block(writer) {
                return Err(Error::Other(format!("{problem}; {NOTHING_WHOLE}")));
            }
            if self.can_salvage(writer) && !self.allows_partial && self.has_manifest(writer) {
                return Err(Error::Incomplete(format!(
                    "{problem}. Use --partial to salvage the records that are whole"
                )));
            }
            return Err(Error::Other(problem));
        };

        let time = format_time(mirror.state.time_ms);
        if retrieved.is_complete {
            if !damage.is_empty() {
                self.warn(format!(
                    "{damage}; an older base was used, and nothing is lost"
                ));
            }
        } else if self.allows_partial {
            self.warn(format!("{damage}; what came after {time} is not restored"));
        } else {
            let other = writer
                .cluster()
                .map(|_| ", or `--from ID` to use another member's backup");
            return Err(Error::Incomplete(format!(
                "{archive}: {damage}. The last complete point is {time}: use --partial to restore that{}",
                other.unwrap_or_default()
            )));
        }
        Ok(mirror)
    }

    /// Looks for records after `end` in the generations that follow the writer's `newest` base.
    pub(super) fn unfinished_log(
        &self,
        id: &str,
        newest: &BaseName,
        end: &State,
    ) -> Result<Option<UnfinishedLog>, Error> {
        let mut last = None;
        let from = LogPosition::generation_start(newest.generation + 1);
        self.archive.for_each_log(id, from, &mut |log, _| {
            last = Some(log);
            true
        })?;
        let Some(last) = last else {
            return Ok(None);
        };
        let state = match self.archive.get_log(id, &last, &mut Vec::new()) {
            Ok(entry) if entry.state.mark.last_batch <= end.mark.last_batch => return Ok(None),
            Err(error) if error.is_object_unusable() => None,
            entry => Some(entry?.state),
        };
        let description = format!(
            "the records of backup {id} from {} to {} cannot be restored, because the upload of \
             their base was not finished or its manifest is missing",
            format_time(end.time_ms),
            format_time(last.time_ms)
        );
        Ok(Some(UnfinishedLog { state, description }))
    }

    /// Downloads a writer that has no base: its predecessor up to `start`, and then its own log.
    fn try_predecessor(
        &self,
        download: &Download<'_>,
        writer: &Writer,
        start: &Continuation,
        until: Until,
    ) -> Result<Retrieved, Error> {
        if restore_point_ms(until) > Some(writer.time_ms.next_multiple_of(1000)) {
            return Err(Error::PointNotCovered);
        }
        self.inform(format!(
            "it has no usable base, so its log is added to backup {}",
            start.id
        ));
        let mut retrieved = Retrieved::default();
        let fetched = Ancestry::read(self.archive, start).and_then(|ancestry| {
            let mirror = retrieved
                .mirror
                .insert(ancestry.fetch(download, &writer.id)?);
            let logs = list_log_from(self.archive, &writer.id, LOG_START, until)?;
            download.add_to_total(logs.iter().map(|(_, bytes)| *bytes));
            download.fetch_log(mirror, &logs, until)
        });
        match fetched {
            Ok(()) => retrieved.is_complete = true,
            Err(error) if error.is_object_unusable() => retrieved.damage.push(format!(
                "{error} (`--from {}` selects the predecessor, without the later writes)",
                start.id
            )),
            Err(error) => return Err(error),
        }
        // Without any of the writer's objects, the mirror still has the predecessor's history.
        retrieved
            .mirror
            .take_if(|mirror| mirror.next_log == LOG_START.number);
        Ok(retrieved)
    }

    /// Uses the predecessor of a writer whose bases are damaged, if that loses nothing.
    fn replace_bases(
        &self,
        download: &Download<'_>,
        writer: &Writer,
        best: &BaseName,
        until: Until,
    ) -> Result<Option<Mirror>, Error> {
        if self.is_by_record() || writer.log_end().generation != LOG_START.generation {
            return Ok(None);
        }
        let state_of = |base: &BaseName| match self.archive.get_manifest(&writer.id, base) {
            Err(error) if error.is_object_unusable() => Ok(None),
            manifest => manifest.map(|manifest| Some(manifest.state)),
        };
        // Only the first manifest, and the log before it, record the point at which the log begins.
        let first = match state_of(writer.bases.first().unwrap_or(best))? {
            None => self.first_log_state(&writer.id)?,
            first => first,
        };
        let Some(start) = first.and_then(|state| state.continues) else {
            return Ok(None);
        };
        let base_end = state_of(best)?.map(|state| state.mark.last_batch);
        let retrieved = match self.try_predecessor(download, writer, &start, until) {
            Err(Error::Unreadable(_) | Error::PointNotCovered) => return Ok(None),
            retrieved => retrieved?,
        };
        Ok(retrieved.mirror.filter(|mirror| {
            retrieved.is_complete
                && mirror.next_log >= best.first_log
                && match base_end {
                    Some(batch) => mirror.state.mark.last_batch >= batch,
                    None => mirror.state.time_ms >= best.time_ms,
                }
        }))
    }

    fn first_log_state(&self, id: &str) -> Result<Option<State>, Error> {
        let mut first = None;
        self.archive.for_each_log(id, LOG_START, &mut |log, _| {
            first = Some(log);
            false
        })?;
        let Some(first) = first else {
            return Ok(None);
        };
        match self.archive.get_log(id, &first, &mut Vec::new()) {
            Err(error) if error.is_object_unusable() => Ok(None),
            entry => Ok(Some(entry?.state)),
        }
    }

    /// Downloads the last of `bases` that is whole, with its log.
    fn try_bases(
        &self,
        download: &Download<'_>,
        id: &str,
        bases: &[BaseName],
        until: Until,
    ) -> Result<Retrieved, Error> {
        let mut retrieved = Retrieved::default();
        let Some(best) = bases.last() else {
            retrieved.damage.push(format!("{id}/base/ has no manifest"));
            return Ok(retrieved);
        };
        let mut first_damaged_base = u64::MAX;
        let mut last_batch_in_bases = 0;
        let mut is_best_end_known = false;
        for base in bases.iter().rev() {
            if base.number >= first_damaged_base {
                continue;
            }
            let fetched = self.archive.get_manifest(id, base).and_then(|manifest| {
                is_best_end_known |= base == best;
                last_batch_in_bases = manifest.state.mark.last_batch.max(last_batch_in_bases);
                download.fetch_base(id, base, &manifest, None)
            });
            let mut mirror = match fetched {
                Err(Error::Damaged { key, what }) => {
                    // Later bases reuse the data blocks of earlier ones, so all bases from the one
                    // that uploaded a damaged block are skipped.
                    first_damaged_base = uploading_base(id, &key).unwrap_or(first_damaged_base);
                    retrieved
                        .damage
                        .push(Error::Damaged { key, what }.to_string());
                    continue;
                }
                Err(error) if error.is_object_inaccessible() => {
                    retrieved.damage.push(error.to_string());
                    retrieved.damage.dedup();
                    continue;
                }
                mirror => mirror?,
            };
            let loss = self.add_log(download, &mut mirror, best, until)?;
            retrieved.is_complete = loss.is_none()
                && has_reached_base(&mirror, best)
                && (is_best_end_known || mirror.state.time_ms >= best.time_ms)
                && mirror.state.mark.last_batch >= last_batch_in_bases;
            retrieved.damage.extend(loss);
            retrieved.mirror = Some(mirror);
            break;
        }
        Ok(retrieved)
    }

    /// Downloads the log of a mirror's base. Returns the reason if later records are lost. `best`
    /// is the last base before the restore point.
    pub(super) fn add_log(
        &self,
        download: &Download<'_>,
        mirror: &mut Mirror,
        best: &BaseName,
        until: Until,
    ) -> Result<Option<String>, Error> {
        let logs = list_log_from(self.archive, &mirror.id, mirror.base.log_start(), until)?;
        download.add_to_total(logs.iter().map(|(_, bytes)| *bytes));
        match download.fetch_log(mirror, &logs, until) {
            Err(error) if error.is_object_unusable() => return Ok(Some(error.to_string())),
            fetched => fetched?,
        }
        if until != Until::End {
            return Ok(None);
        }
        let unfinished = self.unfinished_log(&mirror.id, best, &mirror.state)?;
        Ok(unfinished.map(|log| log.description))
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
            if writer.covers_time(base, &logs, until) || writer.cluster().is_some() {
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
}

/// Returns the number of the base that uploaded the object `key`, if that object is a data block.
fn uploading_base(id: &str, key: &str) -> Option<u64> {
    let block_name = key.strip_prefix(&block_key(id, ""))?;
    let (base_number, _hash) = parse_block_name(block_name)?;
    Some(base_number)
}

/// Whether the mirror's log extends without a gap to the point at which `base` was taken.
fn has_reached_base(mirror: &Mirror, base: &BaseName) -> bool {
    mirror.base.generation == base.generation && mirror.next_log >= base.first_log
}
