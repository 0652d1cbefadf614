//! Makes a backup wait until this cluster member's copies of the collections are current.
//!
//! Each message waits as an entry in its collection's *backlog*, an internal queue. The entry is
//! *settled*, or removed, once a majority of the nodes has stored it as a row. A node outside that
//! majority can briefly have neither the entry nor the row, so its backup could miss the message.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use menzil_core::{BacklogView, Shard};
use menzil_model::{CollectionName, Name, QueueId, text_of};
use menzil_node::cluster::state::Cluster;

use crate::Ingest;

pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Blocks until this node's copies have the rows of all entries that are settled by now. Returns
/// the collections that have ever had an entry. If any other collection has a copy, that copy is
/// left over from a deleted collection of the same name.
pub(super) fn wait_until_caught_up(
    ingest: &Ingest,
    cluster: &Cluster,
    vhost: &Name,
) -> io::Result<Vec<CollectionName>> {
    let deadline = Instant::now() + TIMEOUT;
    // The sequence that each copy must reach. It is fixed when the backlog is first seen, so that
    // new messages do not prolong the wait.
    let mut targets = BTreeMap::<QueueId, u64>::new();
    loop {
        if let Some(mut backlogs) = local_backlogs(ingest, cluster, vhost) {
            backlogs.retain(|backlog| backlog.last.0 > 0);
            let mut is_complete = true;
            for backlog in &backlogs {
                // A copy that has the oldest remaining entry also has all settled entries. If the
                // backlog is empty, every entry up to the last is settled.
                let first_unsettled_or_last = backlog.head.unwrap_or(backlog.last);
                let target = *targets
                    .entry(backlog.id)
                    .or_insert(first_unsettled_or_last.0);
                is_complete &= stored_sequence(ingest, vhost, &backlog.collection)? >= target;
            }
            if is_complete {
                return Ok(backlogs
                    .into_iter()
                    .map(|backlog| backlog.collection)
                    .collect());
            }
        }
        if Instant::now() > deadline {
            return Err(io::Error::other(format!(
                "this node's collections of vhost '{vhost}' are behind or cannot be written: run \
                 `menzil doctor`, or use another node"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the backlogs of a virtual host, or `None` while this node changes between leader and
/// follower.
fn local_backlogs(ingest: &Ingest, cluster: &Cluster, vhost: &Name) -> Option<Vec<BacklogView>> {
    if let Some(shard) = ingest.node.shards.get(vhost.as_bytes()) {
        let backlogs = shard.inspect(Shard::backlogs);
        return (!shard.commit_progress.has_ended()).then_some(backlogs);
    }
    let group = cluster.group_of(vhost.as_bytes());
    let engine = cluster.engine();
    // `locate_fact` finds a position in the virtual host's replicated log. Position 0 always counts
    // as applied, so it is found exactly if this node has a replica.
    match group.filter(|group| engine.locate_fact(*group, 0).is_some()) {
        Some(group) => {
            let (shard, ..) = engine.follower_shard(group)?;
            Some(shard.backlogs())
        }
        None => Some(Vec::new()),
    }
}

/// The sequence number of the last backlog entry that this node's copy has stored.
pub(super) fn stored_sequence(
    ingest: &Ingest,
    vhost: &Name,
    name: &CollectionName,
) -> io::Result<u64> {
    let vhost = text_of(vhost.as_bytes());
    // No row follows this id, so the export returns only the cursor.
    let id_max = i64::MAX.cast_unsigned();
    let page = ingest
        .store
        .export(&vhost, name, id_max)
        .map_err(io::Error::other)?;
    Ok(page.map_or(0, |(cursor, _)| cursor.sequence))
}
