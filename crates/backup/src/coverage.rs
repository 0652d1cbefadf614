//! Finds the ranges of a writer's backup for which the store lists every object.
//!
//! Only manifests are read, so an object whose contents are damaged counts as present.

use std::collections::BTreeSet;

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::names::{BaseName, LogName, block_key};
use crate::survey::{Logs, Writer, list_log_from};

/// The restore points of one writer.
#[derive(Default)]
pub(crate) struct Coverage {
    /// The ranges, oldest first.
    pub(crate) ranges: Vec<Range>,
    /// The descriptions of the objects that limit the ranges.
    pub(crate) damage: BTreeSet<String>,
}

/// Complete bases, with the log that follows them without a gap.
pub(crate) struct Range {
    pub(crate) first_base: BaseName,
    pub(crate) last_base: BaseName,
    pub(crate) last_log: Option<LogName>,
    /// Whether the generation continues after a missing object.
    pub(crate) ends_at_gap: bool,
}

impl Coverage {
    pub(crate) fn read(archive: &Archive, writer: &Writer) -> Result<Self, Error> {
        let id = &writer.id;
        let blocks = archive
            .list_blocks(id, 0..=u64::MAX)?
            .into_keys()
            .collect::<BTreeSet<_>>();
        let mut coverage = Self::default();
        for bases in writer.bases.chunk_by(|a, b| a.generation == b.generation) {
            let start = bases.first().map_or_default(BaseName::log_start);
            let logs = list_log_from(archive, id, start, Until::End)?;
            let after_log = logs.last().map(|(log, _)| log.number + 1);
            let end = after_log.max(bases.last().map(|base| base.first_log));
            for base in bases {
                match check_base(archive, id, base, &blocks) {
                    Ok(()) => coverage.add(id, base, &logs, end.unwrap_or_default()),
                    Err(error) if error.is_object_unusable() => {
                        coverage.damage.extend([error.to_string()]);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(coverage)
    }

    /// Whether the last range extends to the writer's newest object.
    pub(crate) fn has_end(&self, writer: &Writer) -> bool {
        let generation = writer.bases.last().map(|base| base.generation);
        let is_last =
            |range: &Range| Some(range.last_base.generation) == generation && !range.ends_at_gap;
        self.ranges.last().is_some_and(is_last) && writer.written_ms <= writer.time_ms
    }

    /// Adds a complete base. The `logs` of its generation should have every number below `end`.
    fn add(&mut self, id: &str, base: &BaseName, logs: &Logs, end: u64) {
        if let Some(range) = self.ranges.last_mut()
            && let start = range.last_base.log_start()
            && base.log_start() <= range.last_log.map_or(start, |log| log.position().next())
        {
            range.last_base = *base;
            return;
        }
        let mut next = base.log_start();
        let mut last_log = None;
        for (log, _) in logs {
            if log.position() == next {
                last_log = Some(*log);
                next = next.next();
            }
        }
        let ends_at_gap = next.number < end;
        if ends_at_gap {
            self.damage.insert(format!(
                "object {}-* is missing",
                LogName::key_prefix(id, next)
            ));
        }
        self.ranges.push(Range {
            first_base: *base,
            last_base: *base,
            last_log,
            ends_at_gap,
        });
    }
}

impl Range {
    /// Returns the first and the last time that can be restored, which are whole seconds.
    pub(crate) fn times_ms(&self) -> Option<(u64, u64)> {
        let from_ms = (self.first_base.time_ms + 1).next_multiple_of(1000);
        let log_ms = self.last_log.map_or(0, |log| log.time_ms);
        let to_ms = if self.ends_at_gap {
            // The missing object may have the rest of the last second.
            log_ms - log_ms % 1000
        } else {
            log_ms
                .max(self.last_base.time_ms + 1)
                .next_multiple_of(1000)
        };
        (from_ms <= to_ms).then_some((from_ms, to_ms))
    }
}

fn check_base(
    archive: &Archive,
    id: &str,
    base: &BaseName,
    listed: &BTreeSet<String>,
) -> Result<(), Error> {
    let blocks = archive.get_manifest(id, base)?.blocks;
    match blocks.iter().find(|block| !listed.contains(&block.name)) {
        Some(block) => Err(Error::Damaged {
            key: block_key(id, &block.name),
            what: "is missing",
        }),
        None => Ok(()),
    }
}
