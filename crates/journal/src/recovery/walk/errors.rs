//! Turns the inconsistencies that a scan of the log finds into errors for the operator.
//!
//! When the journal is being opened, the first error ends the pass. The offline tools use *lenient*
//! mode, in which errors are added to the report and the pass continues.

use menzil_model::ShardId;

use super::{FullLogScan, Mode, RecordGap, SegmentOffset};
use crate::error::OpenError;
use crate::format::names::FileName;
use crate::recovery::continuity::Discontinuity;

impl FullLogScan {
    /// Checks that the recovered state reaches at least the index of each damaged checkpoint.
    pub(super) fn check_damaged_checkpoints(&mut self) -> Result<(), OpenError> {
        let last = self.continuity.last_record_indexes();
        for (shard, index) in self.damaged_checkpoints.clone() {
            if last.get(&shard).is_none_or(|last| *last < index) {
                self.fail_or_add_to_report(corrupt_checkpoint_error(shard, index))?;
            }
        }
        Ok(())
    }

    pub(super) fn report_discontinuity(
        &mut self,
        discontinuity: Discontinuity,
        location: SegmentOffset,
    ) -> Result<(), OpenError> {
        let SegmentOffset { segment, offset } = location;
        let error = match discontinuity {
            Discontinuity::Gap {
                shard,
                first,
                found,
            } => {
                let last = found.saturating_sub(1);
                let gap = RecordGap {
                    shard,
                    first,
                    last,
                    segment,
                };
                self.gaps.push(gap);
                self.gap_error(gap)
            }
            Discontinuity::OutOfOrder { position, last } => {
                let what = format!("record {position} comes after record {last} of its shard");
                OpenError::Corrupt {
                    segment,
                    offset,
                    what,
                }
            }
            Discontinuity::Unidentified {
                damage,
                may_be_topology: true,
            } => OpenError::CorruptTopology {
                position: None,
                segment: damage.segment,
                offset: damage.offset,
                what: damage.to_string(),
            },
            Discontinuity::Unidentified {
                damage,
                may_be_topology: false,
            } => OpenError::Corrupt {
                segment: damage.segment,
                offset: damage.offset,
                what: format!("{damage}, and the lost records cannot be identified"),
            },
        };
        self.fail_or_add_to_report(error)
    }

    /// Returns the error for a gap. If the shard has a damaged checkpoint, that is the likely
    /// cause, because the records that it covered may have been freed.
    fn gap_error(&self, gap: RecordGap) -> OpenError {
        let RecordGap {
            shard,
            first,
            last,
            segment,
        } = gap;
        let damaged = self
            .damaged_checkpoints
            .iter()
            .find(|(damaged_shard, _)| *damaged_shard == shard);
        if let Some((_, index)) = damaged {
            corrupt_checkpoint_error(shard, *index)
        } else {
            OpenError::Incomplete {
                shard,
                first,
                last,
                segment,
            }
        }
    }

    /// Fails if `problems` lists missing or unreadable files. In lenient mode (verify and repair),
    /// only reports them.
    pub(crate) fn fail_on_file_problems(&mut self, problems: Vec<String>) -> Result<(), OpenError> {
        if self.mode == Mode::Lenient {
            self.report.past_repair |= !problems.is_empty();
            self.report.refusals.extend(problems);
        } else if !problems.is_empty() {
            return Err(OpenError::Files { problems });
        }
        Ok(())
    }

    /// Fails with the error. In lenient mode (verify and repair), adds it to the report instead,
    /// without its advice to the operator, which depends on the command.
    pub(crate) fn fail_or_add_to_report(&mut self, error: OpenError) -> Result<(), OpenError> {
        if self.mode == Mode::Lenient {
            self.report.past_repair |= matches!(
                error,
                OpenError::CorruptCheckpoint { .. } | OpenError::Incomplete { .. }
            );
            self.report.refusals.push(error.message_without_advice());
            return Ok(());
        }
        Err(error)
    }
}

fn corrupt_checkpoint_error(shard: ShardId, index: u64) -> OpenError {
    OpenError::CorruptCheckpoint {
        shard,
        index,
        name: FileName::Checkpoint(shard, index).to_string(),
    }
}
