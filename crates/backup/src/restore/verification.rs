//! Reads and checks a backup without restoring it, for `menzil restore --verify`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use menzil_journal::backup::Until;

use super::Restore;
use super::Selection;
use crate::error::Error;
use crate::names::{BaseName, LogName, LogPosition, block_key};
use crate::parallel;
use crate::retention::count_detached_bases;
use crate::survey::{Writer, list_log_from};

const THREADS: usize = 4;
/// The maximum number of damaged objects that are named for one writer.
const NAMED_OBJECTS_MAX: usize = 20;

/// What a verification has found in one writer's backup.
#[derive(Default)]
struct Findings {
    blocks: BTreeSet<String>,
    log_objects: usize,
    /// Each description has the number of the newest base that needs the object.
    damage: Vec<(u64, String)>,
}

impl Restore<'_> {
    /// Checks every retained object, or with a restore point only those that lead to it. For a
    /// cluster, the backups of all members are checked, unless the user has named one.
    pub fn verify(&self, selection: &Selection) -> Result<(), Error> {
        let until = self.restore_point(selection)?.until;
        let named = selection.named_or_newest()?;
        let mut problems = Vec::new();
        self.check_record(selection)?;
        let mut writers = if named.cluster().is_some() && !self.is_by_record() {
            self.check_members(selection, until)?
        } else {
            vec![named]
        };
        writers.retain(|writer| selection.named_index.is_none() || writer.id == named.id);
        for writer in writers {
            problems.extend(self.verify_writer(writer, until)?);
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(Error::Other(format!(
            "{}: {}\nPut the objects back if the store keeps old versions. Otherwise, if the server \
             still has its data, run `menzil ctl start_full_backup` there; the damaged points \
             expire with the retention period",
            self.archive,
            problems.join("\n")
        )))
    }

    /// Returns a description of the writer's damage and its effect, if there is any.
    fn verify_writer(&self, writer: &Writer, until: Until) -> Result<Option<String>, Error> {
        let retrieved = self.retrieve(writer, until, None)?;
        let mut damage = retrieved.damage;
        if until == Until::End && !writer.bases.is_empty() {
            let checked = retrieved.mirror.filter(|_| damage.is_empty());
            damage.extend(self.check_retained(writer, checked.map(|mirror| mirror.base))?);
        } else {
            self.inform(format!(
                "checked only the objects of backup {} that lead to the restore point",
                writer.id
            ));
        }
        if damage.is_empty() {
            return Ok(None);
        }

        damage.sort();
        damage.dedup();
        if damage.len() > NAMED_OBJECTS_MAX {
            let more = damage.split_off(NAMED_OBJECTS_MAX).len();
            damage.push(format!("{more} more objects are damaged"));
        }
        let point = if until == Until::End {
            "The end"
        } else {
            "That point"
        };
        let effect = if retrieved.is_complete {
            "can still be restored"
        } else if writer.cluster().is_some() {
            "cannot be restored; a restore tries the backups of the other members"
        } else {
            "cannot be restored; a restore with --partial takes what is whole"
        };
        Ok(Some(format!(
            "{}. {point} of backup {} {effect}.",
            damage.join(", and "),
            writer.id
        )))
    }

    /// Reads all bases with their logs, except for the one that is already `checked`.
    fn check_retained(
        &self,
        writer: &Writer,
        checked: Option<BaseName>,
    ) -> Result<Vec<String>, Error> {
        let id = &writer.id;
        let mut findings = Findings::default();
        let detached = count_detached_bases(self.archive, id, &writer.bases)?;
        let retained_bases = writer.bases.get(detached..).unwrap_or_default();
        for bases in retained_bases
            .chunk_by(|a, b| a.generation == b.generation)
            .rev()
        {
            let start = bases.first().map_or_default(BaseName::log_start);
            let mut logs = list_log_from(self.archive, id, start, Until::End)?;
            findings.log_objects += logs.len();
            let mut end = None;
            for base in bases.iter().rev() {
                let own =
                    logs.split_off(logs.partition_point(|(log, _)| log.number < base.first_log));
                let mut damage = self.check_blocks(id, base, checked, &mut findings.blocks)?;
                if checked != Some(*base) {
                    damage.extend(find_gaps(id, base, &own, end));
                    damage.extend(self.read_all(&own, |log, bytes| {
                        self.archive.get_log(id, log, bytes).map(drop)
                    })?);
                }
                findings
                    .damage
                    .extend(damage.iter().map(|error| (base.number, error.to_string())));
                end = Some(base.first_log);
            }
        }
        self.inform(format!(
            "checked all restore points of backup {id} (bases: {}, blocks: {}, log objects: {})",
            retained_bases.len(),
            findings.blocks.len(),
            findings.log_objects
        ));

        // A running server may have deleted expired objects during the verification.
        let bases = self.archive.list_bases(id, None)?;
        let oldest = bases
            .get(count_detached_bases(self.archive, id, &bases)?)
            .map_or(0, |base| base.number);
        let retained = findings
            .damage
            .into_iter()
            .filter(|(base, _)| *base >= oldest);
        Ok(retained.map(|(_, text)| text).collect())
    }

    /// Reads a base's manifest and the blocks that are not in `seen`, and returns the damage.
    fn check_blocks(
        &self,
        id: &str,
        base: &BaseName,
        checked: Option<BaseName>,
        seen: &mut BTreeSet<String>,
    ) -> Result<Vec<Error>, Error> {
        let manifest = match self.archive.get_manifest(id, base) {
            Err(error) if error.is_object_unusable() => return Ok(vec![error]),
            manifest => manifest?,
        };
        let mut blocks = Vec::new();
        for block in &manifest.blocks {
            if seen.insert(block.name.clone()) && checked != Some(*base) {
                blocks.push((block_key(id, &block.name), block.bytes()));
            }
        }
        let archive = self.archive;
        self.read_all(&blocks, |key, bytes| archive.get(key, bytes))
    }

    /// Reads objects, each of which is given with its size, and returns the damage.
    fn read_all<T: Sync>(
        &self,
        objects: &[(T, u64)],
        read: impl Fn(&T, &mut Vec<u8>) -> Result<(), Error> + Sync,
    ) -> Result<Vec<Error>, Error> {
        self.download_into(None)
            .add_to_total(objects.iter().map(|(_, size)| *size));
        let mut damage = Vec::new();
        let check = |(object, _): &(T, u64), bytes: &mut Vec<u8>| match read(object, bytes) {
            Err(error) if error.is_object_unusable() => Ok(Some(error)),
            result => result.map(|()| None),
        };
        parallel::map_ordered(objects, THREADS, check, |(_, size), error| {
            self.progress
                .transferred_bytes
                .fetch_add(*size, Ordering::Relaxed);
            damage.extend(error);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(damage)
    }
}

/// Names the first object of each gap in a base's log. The next base's log begins at `end`.
fn find_gaps(id: &str, base: &BaseName, logs: &[(LogName, u64)], end: Option<u64>) -> Vec<Error> {
    let mut expected = base.log_start();
    let mut gaps = Vec::new();
    for number in logs.iter().map(|(log, _)| log.number).chain(end) {
        if number != expected.number {
            gaps.push(Error::Damaged {
                key: format!("{}-*", LogName::key_prefix(id, expected)),
                what: "is missing",
            });
        }
        expected = LogPosition { number, ..expected }.next();
    }
    gaps
}
