//! Lists the contents of a data directory in log order, for diagnosis. The caller decodes the
//! payloads.

use menzil_model::{Class, Position, ShardId};

use crate::damage::Damage;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::layout::range;
use crate::record;
use crate::scan::{Event, Found};
use crate::survey::{enter_known, survey};

/// One item found in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dumped<'a> {
    /// The newest intact checkpoint of a shard.
    Checkpoint {
        /// The shard that the checkpoint belongs to.
        shard: ShardId,
        /// The last record that the checkpoint covers.
        index: u64,
        /// The encoded state.
        payload: &'a [u8],
    },
    /// A segment begins.
    Segment {
        /// Number in its file name.
        segment: u64,
        /// Length of the file.
        length: u64,
    },
    /// The start of a cold file, which holds records moved by space reclamation.
    Cold {
        /// Number in its file name.
        file: u64,
        /// Length of the file.
        length: u64,
    },
    /// A batch begins.
    Batch {
        /// The sequence number of the batch in the journal.
        number: u64,
        /// The offset of the batch in its file.
        offset: u64,
        /// Its length without padding.
        length: u64,
        /// The number of records in the batch.
        records: u64,
    },
    /// An intact record.
    Record {
        /// The shard and index of the record.
        position: Position,
        /// The class of the record.
        class: Class,
        /// The offset of the record in its file.
        offset: u64,
        /// The number of dropped records that this placeholder from a repair replaces; 0 for a
        /// normal record.
        dropped: u64,
        /// The payload of the record.
        payload: &'a [u8],
    },
    /// Damaged bytes.
    Damaged {
        /// The position of the affected record, if its header is intact.
        position: Option<Position>,
        /// The location and kind of the damage.
        damage: Damage,
    },
    /// The log ends in an unfinished batch.
    Torn {
        /// The offset of the unfinished batch.
        offset: u64,
        /// Its length, as far as it is known.
        bytes: u64,
    },
}

/// Locks the directory and calls `tell` for each item in it, in log order.
pub fn dump<D: Disk>(disk: &D, tell: &mut dyn FnMut(&Dumped<'_>)) -> Result<(), OpenError> {
    let _lock = enter_known(disk)?;
    dump_unlocked(disk, tell)
}

/// As [`dump`], without the lock, for a read-only directory such as a backup.
pub fn dump_unlocked<D: Disk>(
    disk: &D,
    tell: &mut dyn FnMut(&Dumped<'_>),
) -> Result<(), OpenError> {
    let survey = survey(disk)?;
    for (shard, index, payload) in &survey.checkpoints.newest {
        tell(&Dumped::Checkpoint {
            shard: *shard,
            index: *index,
            payload,
        });
    }
    let mut used = survey.used.iter().peekable();
    while let Some(surveyed) = used.next() {
        let segment = surveyed.segment.id;
        tell(&Dumped::Segment {
            segment,
            length: surveyed.segment.length,
        });
        let bytes = surveyed
            .read()
            .map_err(OpenError::io(format!("reading segment {segment}")))?;
        let is_last = used.peek().is_none();
        let scan = surveyed.source(&bytes).scan(is_last, &mut |event| {
            tell_event(event, &bytes, tell);
        });
        if scan.torn_bytes > 0 {
            tell(&Dumped::Torn {
                offset: scan.end,
                bytes: scan.torn_bytes,
            });
        }
    }
    for surveyed in &survey.cold {
        let file = surveyed.segment.id;
        tell(&Dumped::Cold {
            file,
            length: surveyed.segment.length,
        });
        let bytes = surveyed
            .read()
            .map_err(OpenError::io(format!("reading cold file {file}")))?;
        surveyed.source(&bytes).scan(false, &mut |event| {
            tell_event(event, &bytes, tell);
        });
    }
    Ok(())
}

fn tell_event(event: &Event, bytes: &[u8], tell: &mut dyn FnMut(&Dumped<'_>)) {
    match event {
        Event::Batch(header) => tell(&Dumped::Batch {
            number: header.number,
            offset: header.offset,
            length: u64::from(header.length),
            records: u64::from(header.count),
        }),
        Event::Record(found) if found.is_filler() => {}
        Event::Record(found) => tell(&Dumped::Record {
            position: found.position(),
            class: found.header.class,
            offset: found.offset,
            dropped: if found.is_dropped() { found.span } else { 0 },
            payload: payload(found, bytes),
        }),
        Event::Payload(found, damage) => {
            tell(&Dumped::Damaged {
                position: Some(found.position()),
                damage: *damage,
            });
        }
        Event::Missing(missing) => {
            tell(&Dumped::Damaged {
                position: None,
                damage: missing.damage,
            });
        }
        Event::Harmless(damage) => tell(&Dumped::Damaged {
            position: None,
            damage: *damage,
        }),
    }
}

fn payload<'a>(found: &Found, bytes: &'a [u8]) -> &'a [u8] {
    let record = range(bytes, found.offset, found.offset + found.header.size());
    record
        .and_then(|record| record::payload(record, &found.header))
        .unwrap_or_default()
}
