//! Moves audit records from the outboxes of virtual hosts to the catalog (ADR 0040).
//!
//! Invariant: only committed records are moved. The catalog stores each outbox's cursor together
//! with its records, so a crash or a failover neither loses nor repeats one.
//!
//! An *outbox* holds the numbered audit records in a virtual host's own log. Its *cursor* is the
//! number of the last record that the catalog has. A record that no outbox can take is *deferred*:
//! it waits in memory. One *round* of collection moves both kinds of record.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use menzil_core::Shard;
use menzil_model::Name;
use tokio::time::timeout;

use crate::audit::state::DeferredRecords;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::audit::{AuditTrail, Record, Stage};
use crate::metadata::changes::{CatalogLock, ChangeError};

/// The name of the request with which one node asks the others to collect their records.
const SERVICE: &str = "audit-collect";
/// The shortest time between two changes of the catalog, however many records arrive.
const PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long [`collect`] waits for the records, and how long a round waits for the commit of an
/// outbox.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long an action waits for its record. An operator must be able to act on a node that cannot
/// commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The approximate journal space for a record and for the removal of the older record that it
/// displaces.
const RECORD_BYTES: usize = 512;
/// Space is reserved for this many records more than are stored.
const SPARE_RECORDS: usize = 8;

/// The committed audit records of a virtual host, each with its number.
struct Outbox {
    shard: Arc<ShardDriver>,
    records: Vec<(u64, Bytes)>,
}

/// Appends a record to the log of a virtual host, without waiting for a commit. Returns false if
/// it is kept in memory instead.
pub fn append(node: &Node, shard: Option<&ShardDriver>, record: &Record) -> bool {
    let bytes = record.encode();
    let is_added = shard.is_some_and(|shard| {
        shard.with_batch(node, |batch, flush_list| {
            batch.add_audit_record(&bytes, flush_list)
        })
    });
    if !is_added {
        node.defer_audit_record(record.clone());
    } else if record.stage() != Stage::Begun {
        // A request that has only begun does not wake the collector, because another record follows
        // when it ends.
        node.audit.record_added.notify_one();
    }
    is_added
}

/// Commits a record in the log of a virtual host, or else in the catalog. Returns false if that is
/// not possible now; the record then waits in memory.
pub async fn commit(node: &Arc<Node>, shard: Option<&ShardDriver>, record: Record) -> bool {
    let committed = async {
        if append(node, shard, &record)
            && let Some(shard) = shard
        {
            if node.log.sync(&shard.commit_progress).await.is_ok() {
                return true;
            }
            node.defer_audit_record(record);
        }
        // The record is deferred, so try to store it directly in the catalog.
        has_current_catalog(node) && collect_local(node).await
    };
    timeout(COMMIT_TIMEOUT, committed).await.unwrap_or(false)
}

/// Writes the records that still wait in memory to the server's log. Call it at the end of a stop.
pub fn discard_deferred(node: &Node) {
    // Dropping the old value logs its records.
    *node.audit.deferred.lock() = DeferredRecords::default();
}

fn has_current_catalog(node: &Node) -> bool {
    let cluster = node.cluster.as_ref();
    cluster.is_none_or(|cluster| {
        cluster
            .check_catalog_current(node.clock.uptime_ms())
            .is_ok()
    })
}

/// Waits briefly until the catalog has the records of all actions so far, from every node.
pub async fn collect(node: &Arc<Node>) {
    let collect_remote = async {
        if let Some(cluster) = &node.cluster
            && node.is_auditing()
        {
            let nodes = cluster.view().live_nodes.clone();
            cluster
                .query_nodes::<bool>(&nodes, SERVICE, &(), TIMEOUT)
                .await;
        }
    };
    let both = async { tokio::join!(collect_local(node), collect_remote) };
    let _ = timeout(TIMEOUT, both).await;
}

/// Moves records to the catalog until the server stops.
pub(crate) async fn collect_loop(node: Arc<Node>) {
    if let Some(cluster) = &node.cluster {
        let node = Arc::clone(&node);
        cluster.peers.answer(SERVICE, move |_, (): ()| {
            let node = Arc::clone(&node);
            async move { timeout(TIMEOUT, collect_local(&node)).await.is_ok() }
        });
    }

    while node
        .until_stopped(node.audit.record_added.notified())
        .await
        .is_some()
    {
        // A stop interrupts the round only in a cluster, where a commit can wait indefinitely for a
        // majority. A single node must finish its commit before the journal closes.
        let is_done = if node.cluster.is_some() {
            node.until_stopped(collect_local(&node)).await == Some(true)
        } else {
            collect_local(&node).await
        };
        if !is_done {
            // Records remain, so this task wakes itself for another round.
            node.audit.record_added.notify_one();
        }
        if !node.sleep(if is_done { PAUSE } else { RETRY_PAUSE }).await {
            break;
        }
    }
}

/// Moves this node's records to the catalog. Returns false if records remain. The work runs in a
/// separate task, so it finishes even if the caller stops waiting.
async fn collect_local(node: &Arc<Node>) -> bool {
    let guard = Arc::clone(&node.audit.collect_lock).lock_owned().await;
    let node = Arc::clone(node);
    let round = tokio::spawn(async move {
        let _guard = guard;
        // The deferred records are taken first, so that no record of a later round is older.
        let deferred = std::mem::take(&mut *node.audit.deferred.lock());
        let (outboxes, is_complete) = committed_outboxes(&node).await;
        if outboxes.is_empty() && deferred.categories.is_empty() {
            return is_complete;
        }
        let stored =
            tokio::task::spawn_blocking(move || store_or_defer_again(&node, &outboxes, deferred));
        stored.await.unwrap_or(false) && is_complete
    });
    round.await.unwrap_or(false)
}

/// Stores the records in the catalog, and returns whether that succeeded. After a failure, the
/// deferred records return to the node for the next round.
fn store_or_defer_again(node: &Node, outboxes: &[Outbox], mut deferred: DeferredRecords) -> bool {
    let is_stored = store_in_catalog(node, outboxes, &deferred).is_ok();
    if is_stored {
        // Records that are still in `deferred` when it is dropped are logged as lost.
        deferred.categories.clear();
    } else {
        let records_max = node.settings.audit_records_max;
        node.audit.deferred.lock().restore(deferred, records_max);
    }
    is_stored
}

/// Waits for the commit of each outbox that has records. Returns the outboxes that were committed,
/// and whether all of them were.
async fn committed_outboxes(node: &Node) -> (Vec<Outbox>, bool) {
    let mut outboxes = Vec::new();
    let mut is_complete = true;
    for shard in node.shards.all().collect::<Vec<_>>() {
        let records = shard.inspect(Shard::audit_records);
        if records.is_empty() {
            continue;
        }
        let synced = timeout(TIMEOUT, node.log.sync(&shard.commit_progress)).await;
        if matches!(synced, Ok(Ok(()))) {
            outboxes.push(Outbox { shard, records });
        } else {
            is_complete = false;
        }
    }
    (outboxes, is_complete)
}

/// Commits the records to the catalog, without using a full disk's reserve. Blocks the thread.
fn store_in_catalog(
    node: &Node,
    outboxes: &[Outbox],
    deferred: &DeferredRecords,
) -> Result<(), ChangeError> {
    if !node.journal.make_room(estimate_bytes(outboxes, deferred)) {
        return Err(ChangeError::DiskFull);
    }

    // No user makes this change, so the user name is empty.
    let lock = CatalogLock::acquire(node, &Name::empty());
    lock.check_cluster_lock()?;
    let mut draft = lock.draft();
    let trail = &mut draft.catalog.audit;
    let mut new_records = Vec::new();

    // A shard counts as deleted if its virtual host was deleted, which leaves no cursor, or if
    // another node now leads it and will collect its records.
    for outbox in outboxes.iter().filter(|outbox| !outbox.shard.is_deleted()) {
        take_new_records(trail, outbox, &mut new_records);
    }

    for (category, waiting) in &deferred.categories {
        trail.add_evictions(*category, waiting.lost);
        new_records.extend(waiting.records.iter().cloned());
    }
    trail.merge(new_records);
    if node.is_auditing() {
        trail.trim(node.settings.audit_records_max, usize::MAX);
    }
    lock.commit(draft)?;
    drop(lock);

    remove_from_outboxes(node, outboxes);
    Ok(())
}

/// Estimates the journal space that is needed to store the records in the catalog.
fn estimate_bytes(outboxes: &[Outbox], deferred: &DeferredRecords) -> u64 {
    let outbox_count: usize = outboxes.iter().map(|outbox| outbox.records.len()).sum();
    let deferred_count: usize = deferred
        .categories
        .values()
        .map(|category| category.records.len())
        .sum();
    ((outbox_count + deferred_count + SPARE_RECORDS) * RECORD_BYTES) as u64
}

fn remove_from_outboxes(node: &Node, outboxes: &[Outbox]) {
    for Outbox { shard, records } in outboxes.iter().filter(|outbox| !outbox.shard.is_deleted()) {
        if let Some((last_number, _)) = records.last() {
            shard.with_batch(node, |batch, flush_list| {
                batch.remove_audit_records(*last_number, flush_list);
            });
        }
    }
}

/// Adds the records after the outbox's cursor to `new_records`, and advances the cursor.
fn take_new_records(trail: &mut AuditTrail, outbox: &Outbox, new_records: &mut Vec<Record>) {
    let Outbox { shard, records } = outbox;
    let cursor = trail.cursors.get([&shard.name]).copied().unwrap_or(0);
    for (number, bytes) in records.iter().filter(|(number, _)| *number > cursor) {
        new_records.extend(Record::decode(bytes));
        trail.cursors.set([shard.name.clone()], *number);
    }
}
