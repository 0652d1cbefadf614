//! Builds the response to one request of a transfer, which is a move, copy or deletion of messages.
//!
//! A transfer can take many requests. Each response has the counts of its request, and a
//! [`Position`] from which the next request continues.

use menzil_core::{QueueView, TransferError};
use menzil_model::{Escaped, Sequence};
use menzil_node::client::{ClientError, TransferReport, TransferStop};
use menzil_node::driver::shard_driver::ShardDriver;

use super::{Kind, TransferRequest};
use crate::http::messaging::position::Position;
use crate::http::messaging::replay::LeftOutTarget;
use crate::http::prelude::*;
use crate::http::request::fields::Short;

/// What this request did.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct TransferResult {
    /// Messages that were moved, copied or deleted.
    affected: u64,
    /// The part of `affected` for which a target may have discarded a message. Absent if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    incomplete: Option<u64>,
    /// Up to 100 of those targets. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) left_out: Option<Vec<LeftOutTarget>>,
    /// Messages that were examined.
    scanned: u64,
    /// Messages that were delivered meanwhile, have expired or cannot be read.
    skipped: u64,
    /// The part of `skipped` that left the queue before a request reached it. The last response of
    /// an action without `ids` counts it, whether or not those messages match `filter`. It
    /// includes the work of a request that was repeated.
    missing: u64,
    /// The reasons for `skipped` other than delivery, such as a purge or an unreadable message.
    skipped_details: Vec<String>,
    /// The number of ready messages in the source afterwards. If the first request has a `count` of
    /// 0, the following requests act only on these messages.
    remaining: u64,
    /// Messages of the source that were left because they are unacknowledged or wait for a retry.
    unacknowledged: u64,
    /// The `after` that continues the work; null once it has finished or stopped.
    next: Option<String>,
    /// After a dry run on a queue: the `after` that selects only what it has counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    counted: Option<String>,
    /// Why the work stopped before its end.
    stopped: Option<StopCause>,
    /// A sentence that says why the work stopped and what to do about it.
    reason: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum StopCause {
    SourceDeleted,
    DestinationDeleted,
    DestinationFull,
    DestinationTransient,
    DestinationDiscards,
    DiskFull,
    Denied,
    Unavailable,
}

impl From<TransferError> for StopCause {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotReady => Self::SourceDeleted,
            TransferError::TargetDeleted => Self::DestinationDeleted,
            TransferError::TargetFull
            | TransferError::TargetBusy
            | TransferError::StreamFull
            | TransferError::TooLarge => Self::DestinationFull,
            TransferError::DiskFull => Self::DiskFull,
            TransferError::WouldBeTransient | TransferError::UnknownLimits => {
                Self::DestinationTransient
            }
            TransferError::WouldExpire
            | TransferError::ConsumersBusy
            | TransferError::DeadLetterQueueFull
            | TransferError::Unpredictable
            | TransferError::Undeliverable => Self::DestinationDiscards,
        }
    }
}

/// The state before the work of a request, from which its result is derived.
pub(super) struct StartState {
    pub(super) count_max: u64,
    pub(super) position: Position,
    /// The state of the source queue when this request began to select messages.
    pub(super) source: QueueView,
    /// The number of requested IDs that name no message, or 0 if another request reports them.
    pub(super) unknown_id_count: u64,
    /// Whether every ready message of a classic or quorum queue is examined.
    pub(super) is_whole_queue: bool,
    /// Whether the position lists the counted messages. The dry run of a deletion needs this if the
    /// same request could select other messages later.
    pub(super) records_counted_entries: bool,
}

/// Derives the counts of the response and the next position from the outcome of the work.
pub(super) fn build_result(
    shard: &ShardDriver,
    name: &Short,
    body: &TransferRequest,
    kind: Kind,
    start: StartState,
    mut outcome: TransferReport,
) -> Result<TransferResult, ApiError> {
    let StartState {
        count_max,
        position,
        source,
        unknown_id_count,
        is_whole_queue,
        records_counted_entries,
    } = start;

    outcome.scanned += unknown_id_count;
    let unexamined = position.unexamined.saturating_sub(outcome.scanned);
    let is_finished = outcome.next_position.is_none() && outcome.stop_reason.is_none();
    let has_scanned_whole_queue = is_whole_queue && is_finished;
    // A message that was ready at the start and was never examined has left the queue meanwhile.
    let missing = if has_scanned_whole_queue {
        unexamined.min(count_max - outcome.affected)
    } else {
        0
    };
    outcome.skipped += unknown_id_count + missing;

    let is_preview = body.is_dry_run() && count_max > 0 && source.stream.is_none();
    // A request with a count of 0 reports the queue as it was when the selection was fixed.
    let source_after = if body.count == Some(0) {
        Some(source)
    } else {
        shard.inspect(|shard| shard.view_queue(name.as_bytes()))
    };
    let previous = position.after;
    let examined = if records_counted_entries {
        outcome.affected
    } else {
        outcome.scanned
    };
    let mut next_position = advance_position(shard, position, &outcome, examined);
    if records_counted_entries {
        next_position.restrict_to_counted(previous, &outcome.dry_run_entries)?;
    }
    if kind == Kind::Delete && !body.is_dry_run() {
        // The transfer's own deletions must not be reported as messages that something else
        // removed.
        next_position.destroyed += outcome.affected;
    }

    let destroyed = next_position.destroyed_max(shard, source_after.as_ref());
    let mut result = TransferResult {
        counted: (is_preview && outcome.stop_reason.is_none())
            .then(|| next_position.restart_with_examined().to_string()),
        remaining: source_after.as_ref().map_or(0, |queue| queue.ready),
        unacknowledged: source_after.map_or(0, |queue| queue.unsettled),
        next: outcome.next_position.map(|_| next_position.to_string()),
        missing,
        ..partial_result(outcome, name, body)
    };
    let is_below_count = result.affected < count_max;
    if has_scanned_whole_queue && is_below_count && destroyed > 0 {
        result.skipped_details.push(format!(
            "a purge, a deletion, a TTL or a limit may have removed up to {destroyed} of the \
             messages"
        ));
    }
    Ok(result)
}

fn advance_position(
    shard: &ShardDriver,
    position: Position,
    outcome: &TransferReport,
    examined: u64,
) -> Position {
    Position {
        after: outcome.next_position.unwrap_or(Sequence(u64::MAX)),
        examined: position.examined + examined,
        unexamined: position.unexamined.saturating_sub(outcome.scanned),
        added: outcome.totals,
        destination_offset: shard.inspect(|shard| shard.next_stream_offset(position.destination)),
        skipped: position.skipped + outcome.skipped,
        ..position
    }
}

pub(super) fn stopped_result(
    stop: TransferStop,
    name: &Short,
    body: &TransferRequest,
) -> TransferResult {
    let outcome = TransferReport {
        stop_reason: Some(stop),
        ..TransferReport::default()
    };
    partial_result(outcome, name, body)
}

/// Converts an outcome to a result. The fields that depend on the position or on the source queue
/// are left empty for the caller to fill in.
fn partial_result(outcome: TransferReport, name: &Short, body: &TransferRequest) -> TransferResult {
    let to = body.to.as_ref().map_or_default(Short::as_bytes);
    let skipped_details = skipped_details(&outcome, to);
    let explained = outcome
        .stop_reason
        .map(|stop| explain_stop(stop, name.as_bytes(), to));
    let (stopped, reason) = explained.unzip();
    TransferResult {
        affected: outcome.affected,
        incomplete: (outcome.missed.messages > 0).then_some(outcome.missed.messages),
        left_out: None,
        scanned: outcome.scanned,
        skipped: outcome.skipped,
        missing: 0,
        skipped_details,
        remaining: 0,
        unacknowledged: 0,
        next: None,
        counted: None,
        stopped,
        reason,
    }
}

fn skipped_details(outcome: &TransferReport, to: &[u8]) -> Vec<String> {
    let mut details = Vec::new();
    if let Some(id) = outcome.first_unreadable {
        details.push(format!("message {id} cannot be read"));
    }
    if outcome.has_oversized {
        details.push(TransferError::TooLarge.describe(to));
    }
    if outcome.has_unverified {
        details.push(
            "transient messages were skipped after a restart or a change of leader".to_owned(),
        );
    }
    if let Some(offsets) = &outcome.removed_offsets {
        details.push(format!(
            "the stream discarded the offsets {} to {}",
            offsets.start,
            offsets.end - 1
        ));
    }
    details
}

fn explain_stop(stop: TransferStop, source: &[u8], to: &[u8]) -> (StopCause, String) {
    match stop {
        TransferStop::SourceDeleted => (
            StopCause::SourceDeleted,
            format!("queue '{}' was deleted", Escaped(source)),
        ),
        TransferStop::Refused(error) => (error.into(), error.describe(to)),
        TransferStop::Failed(ClientError::Unavailable(reason)) => {
            (StopCause::Unavailable, reason.to_owned())
        }
        TransferStop::Failed(ClientError::Blocked(reason)) => {
            (StopCause::Unavailable, reason.to_string())
        }
        TransferStop::Failed(refused @ ClientError::Refused(_)) => (
            StopCause::Denied,
            ApiError::from(refused).reason().to_owned(),
        ),
    }
}
