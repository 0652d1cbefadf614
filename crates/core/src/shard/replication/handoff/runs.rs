//! The compact encoding of a queue's entries in a handoff. A *run* is a series of transient entries
//! in the same state, with evenly spaced sequences and consecutive messages. A backlog is usually a
//! few runs, so its length hardly adds to the data that is sent while clients wait.
//!
//! ```text
//! entries := count run*        run := first_entry count sequence_step
//! ```

use menzil_model::Sequence;
use menzil_model::wire::Reader;

use super::wire::{HandoffCodec, wire_struct};
use crate::queue::HandoffEntry;

struct Run {
    first: HandoffEntry,
    count: usize,
    sequence_step: u64,
}

wire_struct! { Run { first, count, sequence_step } }

impl Run {
    /// Returns the entry that the run has, or would have, at a positive `offset`.
    fn entry_at(&self, offset: usize) -> Option<HandoffEntry> {
        let distance = self.sequence_step.checked_mul(offset as u64)?;
        Some(HandoffEntry {
            sequence: Sequence(self.first.sequence.0.checked_add(distance)?),
            message_position: Some(self.first.message_position?.checked_add(offset)?),
            ..self.first
        })
    }

    /// Adds the entry if it continues the run. Returns whether it did.
    fn try_extend(&mut self, entry: &HandoffEntry) -> bool {
        if self.count == 1 {
            self.sequence_step = entry.sequence.0.saturating_sub(self.first.sequence.0);
        }
        let continues = self.entry_at(self.count) == Some(*entry);
        self.count += usize::from(continues);
        continues
    }
}

pub(super) fn write_entries(entries: &[HandoffEntry], out: &mut Vec<u8>) {
    let mut runs: Vec<Run> = Vec::new();
    for entry in entries {
        if !runs.last_mut().is_some_and(|run| run.try_extend(entry)) {
            runs.push(Run {
                first: *entry,
                count: 1,
                sequence_step: 0,
            });
        }
    }
    runs.write(out);
}

/// The inverse of [`write_entries`]. The handoff's number of messages limits the length of a run.
pub(super) fn read_entries(
    reader: &mut Reader<'_>,
    message_count: usize,
) -> Option<Vec<HandoffEntry>> {
    let mut entries = Vec::new();
    for _ in 0..usize::read(reader)? {
        let run = Run::read(reader).filter(|run| run.count <= message_count.max(1))?;
        entries.reserve(run.count);
        entries.push(run.first);
        for offset in 1..run.count {
            entries.push(run.entry_at(offset)?);
        }
    }
    Some(entries)
}
