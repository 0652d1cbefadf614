//! Pauses the upload of the log while a backup directory on the data disk is short of space.

use super::reporter::Reporter;
use super::{Tail, Uploader};
use crate::error::Error;

#[derive(Default)]
pub(super) struct Pause {
    /// The first round always runs, because it gives the log the state that a base records.
    has_log_begun: bool,
    is_paused: bool,
}

impl Pause {
    /// Returns whether the log must skip this round, and keeps the status up to date.
    pub(super) fn update(
        &mut self,
        uploader: &Uploader<'_>,
        tail: &Tail<'_>,
        reporter: &mut Reporter<'_>,
    ) -> bool {
        let Some(disk) = &uploader.archive.data_disk else {
            return false;
        };
        let is_short = disk.is_short();
        uploader
            .monitor
            .update(|status| status.is_data_disk_short = is_short);

        // A shutdown uploads the rest, which the limit of the journal's pin keeps small.
        let is_paused = std::mem::replace(&mut self.has_log_begun, true)
            && !uploader.is_stopping()
            && (self.is_paused || tail.bytes_behind() > 0)
            && disk.pauses_log();
        match (std::mem::replace(&mut self.is_paused, is_paused), is_paused) {
            (false, true) => reporter.record_log_error(&Error::DataDiskShort),
            (true, false) => reporter.clear_log_error(),
            (true, true) => tail.set_retained_bytes_max(uploader.log_pin_bytes_max()),
            (false, false) => {}
        }
        is_paused
    }
}
