//! Lists the contents of a data directory in log order, for diagnosis. The caller decodes the
//! payloads.

use menzil_model::{Class, Position, ShardId};

use crate::damage::Damage;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::recovery::listing::{list_files, lock_existing_journal};
use crate::recovery::scan::ScanEvent;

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
        /// The number in the file name.
        segment: u64,
        /// Length of the file.
        length: u64,
    },
    /// The start of a cold (compacted) file, which holds records moved by space reclamation.
    Cold {
        /// The number in the file name.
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
        /// The length of the batch without padding.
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
        /// If this is a placeholder written by a repair, the number of lost records that it
        /// replaces; otherwise 0.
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
        /// The length of the unfinished batch, as far as it is known.
        bytes: u64,
    },
}

/// Locks the directory and calls `emit` for each item in it, in log order.
pub fn dump<D: Disk>(disk: &D, emit: &mut dyn FnMut(&Dumped<'_>)) -> Result<(), OpenError> {
    let _lock = lock_existing_journal(disk)?;
    dump_unlocked(disk, emit)
}

/// As [`dump`], without the lock, for a read-only directory such as a backup.
pub fn dump_unlocked<D: Disk>(
    disk: &D,
    emit: &mut dyn FnMut(&Dumped<'_>),
) -> Result<(), OpenError> {
    let listing = list_files(disk)?;
    for checkpoint in &listing.checkpoints.newest {
        emit(&Dumped::Checkpoint {
            shard: checkpoint.shard,
            index: checkpoint.index,
            payload: &checkpoint.payload,
        });
    }

    let mut segments = listing.used_segments.iter().peekable();
    while let Some(segment_file) = segments.next() {
        let segment = segment_file.segment.id;
        emit(&Dumped::Segment {
            segment,
            length: segment_file.segment.length,
        });
        let bytes = segment_file
            .read()
            .map_err(OpenError::io(format!("reading segment {segment}")))?;
        let is_last = segments.peek().is_none();
        let scan = segment_file.scanner(&bytes).scan(is_last, &mut |event| {
            emit_event(event, &bytes, emit);
        });
        if scan.torn_bytes > 0 {
            emit(&Dumped::Torn {
                offset: scan.end,
                bytes: scan.torn_bytes,
            });
        }
    }

    for segment_file in &listing.cold_files {
        let file = segment_file.segment.id;
        emit(&Dumped::Cold {
            file,
            length: segment_file.segment.length,
        });
        let bytes = segment_file
            .read()
            .map_err(OpenError::io(format!("reading cold file {file}")))?;
        let may_end_in_torn_write = false;
        segment_file
            .scanner(&bytes)
            .scan(may_end_in_torn_write, &mut |event| {
                emit_event(event, &bytes, emit);
            });
    }
    Ok(())
}

fn emit_event(event: &ScanEvent, bytes: &[u8], emit: &mut dyn FnMut(&Dumped<'_>)) {
    match event {
        ScanEvent::Batch(header) => emit(&Dumped::Batch {
            number: header.number,
            offset: header.offset,
            length: u64::from(header.length),
            records: u64::from(header.record_count),
        }),
        ScanEvent::Record(found) if found.is_filler_record() => {}
        ScanEvent::Record(found) => emit(&Dumped::Record {
            position: found.position(),
            class: found.header.class,
            offset: found.offset,
            dropped: if found.is_lost_record_placeholder() {
                found.index_count
            } else {
                0
            },
            payload: event.payload(bytes),
        }),
        ScanEvent::DamagedPayload(found, damage) => {
            emit(&Dumped::Damaged {
                position: Some(found.position()),
                damage: *damage,
            });
        }
        ScanEvent::Missing(missing) => {
            emit(&Dumped::Damaged {
                position: None,
                damage: missing.damage,
            });
        }
        ScanEvent::HarmlessDamage(damage) => emit(&Dumped::Damaged {
            position: None,
            damage: *damage,
        }),
    }
}
