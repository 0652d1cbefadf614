//! Opens a queue for reading, and scans a limited number of its messages.
//!
//! A shard is the state of one virtual host.

use menzil_core::{EntryState, PeekedEntry, Right, Subject};
use menzil_model::{Escaped, Message, Sequence};
use menzil_node::driver::connection_view::connection;
use menzil_node::inspection::peek::Cursor;
use menzil_node::storage::commit_log::ShardCommitProgress;

use crate::http::budget;
use crate::http::objects::queues;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::request::fields::Short;

/// The maximum number of messages that one request examines.
pub(crate) const SCANNED_MAX: u64 = 10_000;

/// The maximum size of the messages that one request reads.
pub(crate) const SCANNED_BYTES_MAX: u64 = 64 << 20;

/// The number of messages that a scan examined, and where it ended.
pub(crate) struct ScanProgress {
    pub(crate) scanned: u64,
    /// The entry after which the scan continues; `None` at the end of the queue.
    pub(crate) next: Option<PeekedEntry>,
}

/// Returns a cursor at the head of a queue that the caller may read. An exclusive queue is open
/// only to the user of its connection.
pub(crate) async fn open_cursor(request: &VhostRequest, name: &Short) -> Result<Cursor, ApiError> {
    let subject = Subject::Queue(name.as_bytes(), Right::Read);
    let escaped_name = Escaped(name.as_bytes());
    if !request.has_permission(subject).await? {
        return Err(ApiError::not_authorised(format_args!(
            "reading messages needs read permission on queue '{escaped_name}'{}",
            menzil_core::shared_queue_hint(name.as_bytes())
        )));
    }
    let queue =
        queues::find(&request.shard, name).map_err(|_| not_found_with_reason("queue_not_found"))?;
    if queue.stream.is_some() {
        return Err(ApiError::bad_request(format_args!(
            "queue '{escaped_name}' is a stream: read it with a consumer, `menzil ctl search_stream` or …/stream/messages"
        )));
    }
    let is_callers_connection = |id| {
        connection(&request.node, id).is_some_and(|owner| request.caller.owns_connection(&owner))
    };
    if !queue.owner.is_none_or(is_callers_connection) {
        return Err(ApiError::bad_request(format_args!(
            "queue '{escaped_name}' is exclusive to a connection of another user"
        )));
    }
    Ok(Cursor {
        node: Arc::clone(&request.node),
        shard: Arc::clone(&request.shard),
        queue: queue.definition.id,
        state: EntryState::Ready,
        after: Sequence(0),
        body_bytes: u64::MAX,
    })
}

/// Places the cursor after the message that the option `after` names. Blocks the thread.
pub(crate) fn seek(cursor: &mut Cursor, query: &Query) -> Result<(), ApiError> {
    let id = query.number("after")?.unwrap_or(0);
    cursor.after = cursor.locate(id).ok_or_else(|| {
        ApiError::bad_request("after: this queue has no such message; omit it to start again")
    })?;
    Ok(())
}

/// Runs `work` with the cursor on a blocking thread, as [`run_with_read_permit`] describes.
pub(crate) async fn run_with_cursor(
    mut cursor: Cursor,
    work: impl FnOnce(&mut Cursor) -> Reply + Send + 'static,
) -> Reply {
    let node = Arc::clone(&cursor.node);
    let commit_progress = cursor.shard.commit_progress.clone();
    run_with_read_permit(&node, &commit_progress, move || work(&mut cursor)).await
}

/// Runs `work` on a blocking thread, and then releases the request's permit to load messages into
/// memory. The response is charged to the memory budget. Like a delivery, the response is returned
/// only after the messages in it are committed.
pub(crate) async fn run_with_read_permit(
    node: &Node,
    commit_progress: &ShardCommitProgress,
    work: impl FnOnce() -> Reply + Send + 'static,
) -> Reply {
    let reader = budget::current_reader()?;
    let response = run_blocking(move || {
        work().inspect(|response| reader.finish_read(budget::response_memory_bytes(response)))
    })
    .await?;
    node.log.sync(commit_progress).await?;
    Ok(response)
}

/// Calls `visit` with each message until it returns false or the scan reaches a limit. Entries are
/// read in batches of `batch_size`.
pub(crate) fn visit_messages(
    cursor: &mut Cursor,
    batch_size: u64,
    mut visit: impl FnMut(&PeekedEntry, &Message) -> bool,
) -> ScanProgress {
    let mut scanned = 0;
    let mut bytes = 0;
    loop {
        let batch = cursor.next_batch(usize::try_from(batch_size).unwrap_or(usize::MAX));
        // An empty batch also means that the end of the queue is reached.
        let mut is_last = true;
        for peeked in batch {
            scanned += 1;
            let message = peeked.message.as_deref();
            bytes += message.map_or(0, Message::total_bytes);
            let wants_more = message.is_none_or(|message| visit(&peeked.entry, message));
            // `behind` is the number of messages that follow this one.
            is_last = peeked.entry.behind == 0;
            let is_at_limit = scanned >= SCANNED_MAX || bytes >= SCANNED_BYTES_MAX;
            let must_stop = !wants_more || is_at_limit;
            if must_stop && !is_last {
                return ScanProgress {
                    scanned,
                    next: Some(peeked.entry),
                };
            }
        }
        if is_last {
            return ScanProgress {
                scanned,
                next: None,
            };
        }
    }
}
