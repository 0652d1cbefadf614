//! The outcome of each line of an import.
//!
//! Each line holds one message. A line that can never be stored fails alone, and the import
//! continues. A failure that would also affect later lines stops the import.

use menzil_core::{ImportedLine, TransferError};
use menzil_model::Name;
use menzil_node::client::ImportError;

use super::position::ImportPosition;
use crate::http::prelude::*;

/// The most failed lines that a response names.
const FAILURES_MAX: usize = 1000;

/// What became of the lines. The import is complete only if `failed` is 0.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MessagesImported {
    /// Messages that were stored, also by an earlier request with the same `import_id`.
    pub(super) affected: u64,
    /// The part of `affected` for which this request may have discarded a message. Absent if it is
    /// 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    incomplete: Option<u64>,
    /// The value of `import_position` for the request with the following lines of this import.
    #[cfg_attr(test, schema(value_type = String))]
    pub(super) import_position: ImportPosition,
    /// Lines that were not imported, including those from `stopped_line` on.
    failed: u64,
    /// The first 1,000 lines that failed without stopping the import.
    failures: Vec<FailedLine>,
    /// Why the import stopped before its end.
    stopped: Option<ImportStop>,
    /// The line at which it stopped. Neither it nor any later one was imported by this request.
    stopped_line: Option<u64>,
    /// A sentence that says why the import stopped and what to do about it.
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
pub(super) enum ImportStop {
    Denied,
    DestinationDeleted,
    DestinationFull,
    DiskFull,
    Restarted,
    StreamFull,
    Unavailable,
}

impl MessagesImported {
    pub(super) fn new(import_position: ImportPosition) -> Self {
        Self {
            affected: 0,
            incomplete: None,
            import_position,
            failed: 0,
            failures: Vec::new(),
            stopped: None,
            stopped_line: None,
            reason: None,
        }
    }

    /// Counts a stored message of at most `bytes` bytes, and advances the import's position.
    pub(super) fn add_stored(&mut self, bytes: u64, line: ImportedLine) {
        if line.may_have_discarded {
            *self.incomplete.get_or_insert(0) += 1;
        }
        self.affected += 1;
        let position = &mut self.import_position;
        position.bytes = position.bytes.saturating_add(bytes);
        position.has_transient |= !line.is_durable;
    }

    /// Stops the import at a line. Only the first stop is reported.
    pub(super) fn stop(&mut self, line: u64, stop: ImportStop, reason: String) {
        if !self.has_stopped() {
            self.stopped = Some(stop);
            self.stopped_line = Some(line);
            self.reason = Some(reason);
        }
    }

    /// Stops the import because the rest of the body cannot be read, or the caller has lost access.
    pub(super) fn abandon(&mut self, line: u64, error: &ApiError) {
        self.failed += 1;
        if matches!(
            error.status(),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        ) {
            let reason = "the user lost its login or a tag during the import; log in again";
            self.stop(line, ImportStop::Denied, reason.to_owned());
        } else {
            self.stop(line, ImportStop::Unavailable, error.reason().to_owned());
        }
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Counts a line that follows the stop.
    pub(super) fn skip(&mut self) {
        self.failed += 1;
    }

    /// Records a failed line. A temporary failure stops the import, so that no later message
    /// overtakes this one.
    pub(super) fn fail(&mut self, line: u64, error: ImportError, queue: &Name) {
        self.failed += 1;
        if self.has_stopped() {
            return;
        }
        let (stop, reason) = match error {
            ImportError::Refused(reason) => (None, reason),
            ImportError::Unavailable(reason) => (Some(ImportStop::Unavailable), reason),
            ImportError::Destination(
                error @ (TransferError::WouldExpire | TransferError::Unpredictable),
            ) => {
                let reason = error.describe(queue.as_bytes());
                let advice = "or use menzil messages import --allow-discard";
                (None, format!("{reason}, {advice}"))
            }
            ImportError::Destination(error) => {
                (stop_cause(error), error.describe(queue.as_bytes()))
            }
        };
        if let Some(stop) = stop {
            self.stop(line, stop, reason);
        } else if self.failures.len() < FAILURES_MAX {
            self.failures.push(FailedLine { line, reason });
        }
    }
}

/// Returns the cause with which an error stops the import, or `None` if only its line fails.
fn stop_cause(error: TransferError) -> Option<ImportStop> {
    match error {
        TransferError::TargetDeleted => Some(ImportStop::DestinationDeleted),
        TransferError::TargetFull
        | TransferError::TargetBusy
        | TransferError::ConsumersBusy
        | TransferError::DeadLetterQueueFull => Some(ImportStop::DestinationFull),
        TransferError::StreamFull => Some(ImportStop::StreamFull),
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
