//! The outcome of each line of an import.

use menzil_core::TransferError;
use menzil_model::Name;
use menzil_node::client::ImportError;

use crate::http::prelude::*;

/// The most failed lines that a response names.
const FAILURES_MAX: usize = 1000;

/// What became of the lines. The import is complete only if `failed` is 0.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MessagesImported {
    /// Messages that were stored, also by an earlier request with the same `import_id`.
    pub(super) affected: u64,
    /// An upper bound of the bytes stored, including `earlier_bytes`.
    pub(super) bytes: u64,
    /// Lines that were not imported, including those from `stopped_line` on.
    failed: u64,
    /// The first 1,000 lines that failed alone.
    failures: Vec<FailedLine>,
    /// Why the import stopped before its end.
    stopped: Option<ImportStop>,
    /// The line at which it stopped. Neither it nor any later one was imported by this request.
    stopped_line: Option<u64>,
    /// Why it stopped as a sentence, with what to do about it.
    reason: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct FailedLine {
    line: u64,
    reason: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum ImportStop {
    DestinationDeleted,
    DestinationFull,
    DiskFull,
    Unavailable,
}

impl MessagesImported {
    pub(super) fn new(earlier_bytes: u64) -> Self {
        Self {
            bytes: earlier_bytes,
            ..Self::default()
        }
    }

    pub(super) fn add_stored(&mut self, bytes: u64) {
        self.affected += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Counts a line that follows the stop.
    pub(super) fn skip(&mut self) {
        self.failed += 1;
    }

    /// A cause that can pass stops the import, so that no later message overtakes this one.
    pub(super) fn fail(&mut self, line: u64, error: ImportError, queue: &Name) {
        self.failed += 1;
        if self.has_stopped() {
            return;
        }
        let (stop, reason) = match error {
            ImportError::Refused(reason) => (None, reason),
            ImportError::Unavailable(reason) => (Some(ImportStop::Unavailable), reason),
            ImportError::Destination(error) => (stop_of(error), error.describe(queue.as_bytes())),
        };
        if stop.is_some() {
            self.stopped = stop;
            self.stopped_line = Some(line);
            self.reason = Some(reason);
        } else if self.failures.len() < FAILURES_MAX {
            self.failures.push(FailedLine { line, reason });
        }
    }
}

fn stop_of(error: TransferError) -> Option<ImportStop> {
    match error {
        TransferError::TargetDeleted => Some(ImportStop::DestinationDeleted),
        TransferError::TargetFull
        | TransferError::TargetBusy
        | TransferError::ConsumersBusy
        | TransferError::OnwardFull
        | TransferError::StreamFull => Some(ImportStop::DestinationFull),
        TransferError::DiskFull => Some(ImportStop::DiskFull),
        TransferError::NotReady
        | TransferError::TooLarge
        | TransferError::WouldBeTransient
        | TransferError::WouldExpire
        | TransferError::Unpredictable
        | TransferError::UnknownLimits
        | TransferError::Undeliverable => None,
    }
}
