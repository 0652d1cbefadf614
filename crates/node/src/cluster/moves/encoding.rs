//! Reads the messages of a handoff from disk and encodes them. These functions block the thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_core::{FetchRequest, HandoffCopy, HandoffExport};
use menzil_model::{Message, Sequence};

use super::losses::{self, LossCause};
use crate::driver::shard_driver::ShardDriver;
use crate::driver::{Node, fetcher};

/// The most messages that are read between two reports of progress.
const READ_MESSAGES_MAX: usize = 4096;

/// Returns the next part of the copy, or `None` at its end. The shard is locked only briefly.
pub(super) fn encode_part(
    node: &Node,
    shard: &ShardDriver,
    copy: &mut HandoffCopy,
) -> Result<Option<Vec<u8>>, String> {
    while shard.inspect(|shard| copy.collect(shard)) {
        node.moves.progress.fetch_add(1, Ordering::Relaxed);
    }
    let messages = read_messages(node, shard, copy.pending_disk_reads());
    Ok(copy.encode_part(messages)?.map(<[u8]>::to_vec))
}

/// The move can no longer be cancelled, so this leaves out and reports unreadable messages.
pub(super) fn encode_export(
    node: &Node,
    shard: &ShardDriver,
    mut export: HandoffExport,
) -> Result<Vec<u8>, String> {
    let mut messages = read_messages(node, shard, export.pending_disk_reads());
    let lost_count = export.remove_unreadable(&mut messages);
    losses::report_partial_loss(node, shard, lost_count as u64, LossCause::Unreadable);
    export.encode(messages)
}

fn read_messages(
    node: &Node,
    shard: &ShardDriver,
    requests: &[FetchRequest],
) -> Vec<(Sequence, Option<Arc<Message>>)> {
    let mut messages = Vec::with_capacity(requests.len());
    for batch in requests.chunks(READ_MESSAGES_MAX) {
        messages.extend(fetcher::read_direct(node, shard, batch.to_vec()).messages);
        node.moves.progress.fetch_add(1, Ordering::Relaxed);
    }
    messages
}
