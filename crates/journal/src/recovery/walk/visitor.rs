//! The callbacks through which a scan of the log reports its findings.

use menzil_model::{Class, Position};

use crate::damage::Damage;
use crate::recovery::continuity::LostRecords;
use crate::recovery::replay::Replay;
use crate::recovery::scan::{MissingRecords, ScanEvent, ScanSummary};

/// Receives the records and the damage found by a scan of the log.
pub(crate) trait LogVisitor {
    /// Receives an intact record that follows the checkpoint of its shard.
    fn on_record(&mut self, position: Position, class: Class, payload: &[u8])
    -> Result<(), String>;
    /// Reports a record that is damaged or lost.
    fn on_damaged_record(&mut self, position: Position, class: Class, damage: &Damage);
    /// Receives each scan event of a segment, in file order.
    fn on_scan_event(&mut self, _segment: u64, _event: &ScanEvent) {}
    /// Called after a segment has been scanned.
    fn on_segment_scanned(&mut self, _segment: u64, _scan: &ScanSummary) {}
    /// Reports that batches are missing at the end of a segment.
    fn on_segment_end_missing(&mut self, _missing: &MissingRecords) {}
    /// Receives a range of records that damage has destroyed.
    fn on_records_lost(&mut self, _lost: &LostRecords) {}
}

impl LogVisitor for &mut dyn Replay {
    fn on_record(
        &mut self,
        position: Position,
        class: Class,
        payload: &[u8],
    ) -> Result<(), String> {
        (**self).record(position, class, payload)
    }

    fn on_damaged_record(&mut self, position: Position, class: Class, damage: &Damage) {
        (**self).quarantined(position, class, damage);
    }

    fn on_scan_event(&mut self, _: u64, event: &ScanEvent) {
        if let ScanEvent::Batch(header) = event {
            (**self).set_time(header.seconds);
        }
    }
}
