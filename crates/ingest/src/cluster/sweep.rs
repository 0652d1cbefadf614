//! Deletes the collections (tables of documents) of deleted virtual hosts, and the SQLite files of
//! replicas that have moved to other nodes.
//!
//! The catalog is the cluster's replicated metadata. It assigns a Raft group to each virtual host,
//! and its list `deleted_collections` names the deleted virtual hosts whose data may still exist.
//!
//! In each *sweep*, a node compares its SQLite files with the catalog. The catalog's leader also
//! deletes the PostgreSQL schemas of the listed virtual hosts. Until it has done so, a new virtual
//! host of the same name cannot store documents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::GroupId;
use menzil_documents::Error;
use menzil_documents::sink::Store;
use menzil_model::{Name, text_of};
use menzil_node::cluster::state::Cluster;
use menzil_node::metadata::changes;
use menzil_node::storage::commit_log::ShardCommitProgress;

use super::{cluster_id, fence};
use crate::Ingest;

/// The least time between two sweeps.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Sweep {
    /// The files that no longer have collections of earlier virtual hosts of the same name, each
    /// with the group of its virtual host at the time of that check.
    cleaned_files: BTreeMap<String, u64>,
    /// Whether the last sweep failed. Only the first of consecutive failures is logged.
    is_failing: bool,
}

/// Sweeps whenever the catalog or this node's view of the cluster changes. Returns `None` when the
/// server stops, and at once on a single node.
pub(crate) async fn run(ingest: Arc<Ingest>) -> Option<()> {
    let node = &ingest.node;
    let cluster = node.cluster.as_ref()?;
    let mut changes = cluster.view.subscribe();
    let mut sweep = Sweep::default();
    loop {
        let catalog = node.catalog.read();
        let view = cluster.view();
        let ingest = Arc::clone(&ingest);
        let task = tokio::task::spawn_blocking(move || {
            let is_done = sweep.run(&ingest);
            (is_done, sweep)
        });
        let (is_done, returned_sweep) = node.until_stopped(task).await?.ok()?;
        sweep = returned_sweep;

        let is_running = node.sleep(SWEEP_INTERVAL_MIN).await;
        if !is_running {
            return None;
        }
        // An unfinished sweep is repeated now. A finished one waits for a change.
        let is_unchanged =
            || Arc::ptr_eq(&catalog, &node.catalog.read()) && Arc::ptr_eq(&view, &cluster.view());
        while is_done && is_unchanged() {
            node.until_stopped(changes.changed()).await?.ok()?;
        }
    }
}

impl Sweep {
    /// Sweeps once. Returns whether nothing is left to do.
    fn run(&mut self, ingest: &Ingest) -> bool {
        let Some(cluster) = &ingest.node.cluster else {
            return false;
        };
        // Wait for a current catalog. After a restart, this node's catalog may lack virtual hosts
        // whose files must stay.
        if cluster
            .check_catalog_current(ingest.node.clock.uptime_ms())
            .is_err()
        {
            return false;
        }

        let files = self.remove_files(ingest, cluster);
        let listed = remove_deleted_collections(ingest, cluster);
        let result = files.and(listed);
        if let Err(error) = &result
            && !self.is_failing
        {
            log::warn(
                "cannot remove the collections of a deleted virtual host; retrying",
                &[("why", &error.to_string())],
            );
        }
        self.is_failing = result.is_err();
        result == Ok(true)
    }

    /// Deletes the files of virtual hosts without a replica here. In the other files, deletes the
    /// collections of earlier virtual hosts of the same name.
    fn remove_files(&mut self, ingest: &Ingest, cluster: &Cluster) -> Result<(), Error> {
        let files = ingest.store.files()?;
        if files.is_empty() {
            return Ok(());
        }
        let replicas = local_replicas(ingest, cluster);
        self.cleaned_files
            .retain(|file, _| replicas.contains_key(file));
        for file in files {
            let Some((vhost, group)) = replicas.get(&file) else {
                // The store checks again just before deleting, in case a replica has been added.
                let is_unwanted = || !local_replicas(ingest, cluster).contains_key(&file);
                ingest.store.remove_file(&file, &is_unwanted)?;
                continue;
            };
            if self.cleaned_files.get(&file) != Some(group)
                && let Some(copies) = ingest.store.copies(vhost, &cluster_id(cluster))
            {
                // Group ids increase. Group 0 marks a single node's collections, which are kept.
                let is_earlier = |number: u64| (1..*group).contains(&number);
                for copy in copies.list()? {
                    if is_earlier(copy.generation.group) {
                        copies.remove(&copy.name, copy.generation)?;
                    }
                }
                self.cleaned_files.insert(file, *group);
            }
        }
        Ok(())
    }
}

/// The virtual hosts that have or will get a replica here, with their groups, by file name.
fn local_replicas(ingest: &Ingest, cluster: &Cluster) -> BTreeMap<String, (String, u64)> {
    let catalog = ingest.node.catalog.read();
    let mut replicas = BTreeMap::new();
    for ([vhost], group) in catalog.groups.iter() {
        if group.voters.contains(&cluster.local_id())
            || cluster.engine().status(GroupId(group.id)).is_some()
        {
            let vhost = text_of(vhost.as_bytes());
            replicas.insert(Store::sqlite_file_name(&vhost), (vhost, group.id));
        }
    }
    replicas
}

/// Deletes the collections that `deleted_collections` lists. Returns whether nothing is left for
/// this node to do.
fn remove_deleted_collections(ingest: &Ingest, cluster: &Cluster) -> Result<bool, Error> {
    let node = &ingest.node;
    if node.catalog.read().deleted_collections.iter().len() == 0 {
        return Ok(true);
    }
    let Some(leadership) = cluster.leadership(GroupId::CATALOG) else {
        return Ok(false);
    };

    // Read the catalog again now that this node is known to lead it. The first read could include
    // an entry that an earlier leader has since removed.
    let catalog = node.catalog.read();
    let exists = |id: u64| catalog.groups.iter().any(|(_, group)| group.id == id);
    let view = cluster.view();
    let deleted_vhost_has_leader = view
        .claims
        .keys()
        .any(|group| *group != GroupId::CATALOG && !exists(group.0));
    if deleted_vhost_has_leader {
        // `claims` lists the groups that some node claims to lead. The leader of a deleted virtual
        // host could create its tables again, so wait until that leader has stopped.
        return Ok(false);
    }

    let commit_progress = ShardCommitProgress::Leader(leadership);
    for ([vhost], ()) in catalog.deleted_collections.iter() {
        // The fence makes the deletion fail if this node no longer leads the catalog.
        let fence = fence(node, cluster, &commit_progress);
        ingest
            .store
            .drop_vhost_fenced(&text_of(vhost.as_bytes()), fence)?;
        let result = changes::change_catalog(node, &Name::from("menzil"), |draft| {
            // After a change of leader, the entry may belong to a later deletion.
            Ok(!commit_progress.has_ended() && draft.catalog.deleted_collections.remove([vhost]))
        });
        result.map_err(|error| Error::Unavailable(error.to_string()))?;
    }
    Ok(true)
}
