//! Opens a queue for reading, and walks through its messages within a budget.

use menzil_core::{EntryState, PeekedEntry, Right, Subject};
use menzil_model::{Escaped, Message, Sequence};
use menzil_node::commit_log::CommitMarks;
use menzil_node::driver::connection_view::connection;
use menzil_node::peek::Cursor;
use tokio::sync::Semaphore;

use crate::http::objects::queues;
use crate::http::prelude::*;
use crate::http::request::change::{Change, missing};
use crate::http::request::fields::Short;

/// Messages that one request looks at.
pub(crate) const SCANNED_MAX: u64 = 10_000;

/// Bytes of messages that one request reads.
pub(crate) const SCANNED_BYTES_MAX: u64 = 64 << 20;

/// Requests that read messages at one time. Others wait.
static TURNS: Semaphore = Semaphore::const_new(4);

/// How far a scan came.
pub(crate) struct Progress {
    pub(crate) scanned: u64,
    /// The `after` that continues it; `None` at the end of the queue.
    pub(crate) next: Option<String>,
}

/// A cursor at the head of a queue that the caller may read. An exclusive queue is open only to
/// the user of its connection.
pub(crate) async fn open(change: &Change, name: &Short) -> Result<Cursor, ApiError> {
    let subject = Subject::Queue(name.as_bytes(), Right::Read);
    let shown = Escaped(name.as_bytes());
    if !change.may(subject).await? {
        return Err(ApiError::not_authorised(format_args!(
            "reading messages needs read permission on queue '{shown}'{}",
            menzil_core::shared_queue_hint(name.as_bytes())
        )));
    }
    let queue = queues::find(&change.shard, name).map_err(|_| missing("queue_not_found"))?;
    if queue.stream.is_some() {
        return Err(ApiError::bad_request(format_args!(
            "queue '{shown}' is a stream: read it with a consumer, `menzil ctl search_stream` or …/stream/messages"
        )));
    }
    let is_own = |id| connection(&change.node, id).is_some_and(|one| change.caller.owns(&one));
    if !queue.owner.is_none_or(is_own) {
        return Err(ApiError::bad_request(format_args!(
            "queue '{shown}' is exclusive to a connection of another user"
        )));
    }
    Ok(Cursor {
        node: Arc::clone(&change.node),
        shard: Arc::clone(&change.shard),
        queue: queue.definition.id,
        state: EntryState::Ready,
        after: Sequence(0),
        body_bytes: u64::MAX,
    })
}

/// As [`in_turn`], with a cursor.
pub(crate) async fn read<T: Send + 'static>(
    mut cursor: Cursor,
    work: impl FnOnce(&mut Cursor) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let (node, marks) = (Arc::clone(&cursor.node), cursor.shard.marks.clone());
    in_turn(&node, &marks, move || work(&mut cursor)).await
}

/// Runs `work` on a blocking thread when it is its turn. Like a delivery, the result is returned
/// only once what it reveals is on disk.
pub(crate) async fn in_turn<T: Send + 'static>(
    node: &Node,
    marks: &CommitMarks,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let turn = TURNS.acquire().await;
    let done = blocking(move || {
        let _turn = turn;
        work()
    });
    let done = done.await?;
    node.log.sync(marks).await?;
    Ok(done)
}

/// Calls `visit` with each message until it returns false or the budget is used. Entries are read
/// `at_once` at a time.
pub(crate) fn walk(
    cursor: &mut Cursor,
    at_once: u64,
    mut visit: impl FnMut(&PeekedEntry, &Message) -> bool,
) -> Progress {
    let (mut scanned, mut bytes) = (0, 0);
    loop {
        let run = cursor.next_run(usize::try_from(at_once).unwrap_or(usize::MAX));
        let mut is_last = true;
        for one in run {
            scanned += 1;
            let message = one.message.as_deref();
            bytes += message.map_or(0, Message::total_bytes);
            let goes_on = message.is_none_or(|message| visit(&one.entry, message));
            is_last = one.entry.behind == 0;
            if !is_last && (!goes_on || scanned >= SCANNED_MAX || bytes >= SCANNED_BYTES_MAX) {
                let next = Some(one.entry.sequence().0.to_string());
                return Progress { scanned, next };
            }
        }
        if is_last {
            let next = None;
            return Progress { scanned, next };
        }
    }
}
