//! Replicates collections of documents in a cluster (ADR 0027).
//!
//! Messages wait as entries in their collection's *backlog*, an internal queue. On the leader of a
//! virtual host, the *feeder* thread writes them as rows to the *sink*, which is the database. It
//! then *settles* the entries, which removes them from the backlog. With SQLite, each member has
//! its own *copy* of a collection, and one *link* thread for each other member sends it the rows.
//!
//! Invariant: an entry is settled only after a majority of the voters has its row. A new leader
//! writes to a collection only after it has caught up with the most advanced copy in a majority.

mod catch_up;
mod connection;
pub(crate) mod corrections;
mod followers;
mod hand_over;
mod link;
mod message;
mod series;
pub(crate) mod service;
pub(crate) mod sweep;

use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{Leadership, NodeId};
use menzil_core::{BacklogView, Shard};
use menzil_documents::Error;
use menzil_documents::sink::{Copies, Fence, Generation, Sink};
use menzil_model::{CollectionName, QueueId, text_of};
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::storage::commit_log::ShardCommitProgress;
use parking_lot::{Condvar, Mutex};

use crate::Ingest;
use followers::{Followers, Progress};
use hand_over::HandOver;
pub use series::WithheldSeries;

/// How long a change of indexes waits for a majority.
const INDEX_TIMEOUT: Duration = Duration::from_mins(1);

/// The collections of a virtual host during one term in which this node is its leader.
pub(crate) struct Leader {
    node: Arc<Node>,
    pub(crate) shard: Arc<ShardDriver>,
    leadership: Arc<Leadership>,
    pub(crate) sink: Arc<dyn Sink>,
    /// This node's copies of the collections. It is `None` with PostgreSQL, which all nodes share.
    copies: Option<Copies>,
    /// Describes where the collections are stored. Other members check that they use the same
    /// store.
    location: String,
    /// `Ok` once the collections that were deleted under earlier leaders have been removed from
    /// this node's SQLite file.
    prepared: Mutex<Result<(), Error>>,
    followers: Mutex<Followers>,
    /// Signals a change of `followers`.
    changed: Condvar,
    hand_over: Mutex<Option<HandOver>>,
}

impl Leader {
    /// Creates the leader's state for a shard. Returns `None` on a single node.
    pub(crate) fn new(ingest: &Ingest, shard: Arc<ShardDriver>) -> Option<Arc<Self>> {
        let cluster = ingest.node.cluster.as_ref()?;
        let vhost = text_of(shard.name.as_bytes());
        Some(Arc::new(Self {
            node: Arc::clone(&ingest.node),
            leadership: Arc::clone(shard.commit_progress.leadership()?),
            sink: ingest
                .store
                .fenced_sink(&vhost, fence(&ingest.node, cluster, &shard.commit_progress)),
            copies: ingest.store.copies(&vhost, &cluster_id(cluster)),
            location: ingest.store.location(),
            prepared: Mutex::new(Err(not_prepared())),
            followers: Mutex::default(),
            changed: Condvar::new(),
            hand_over: Mutex::default(),
            shard,
        }))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.leadership.is_log_closed() || *self.node.stopping.borrow()
    }

    pub(crate) fn has_copies(&self) -> bool {
        self.copies.is_some()
    }

    /// Whether this node's file replaces a lost one, and may still lack rows.
    pub(crate) fn is_fetching(&self) -> bool {
        self.copies.as_ref().is_some_and(Copies::is_fetching)
    }

    /// Identifies the current attempt to fetch a lost file's rows from other nodes, if there is
    /// one.
    pub(crate) fn fetch_attempt(&self) -> Option<u64> {
        self.copies.as_ref()?.fetch_attempt()
    }

    /// Returns a guard that keeps this node's file from being replaced.
    pub(crate) fn prevent_replacement(&self) -> impl Sized + '_ {
        self.copies.as_ref().map(Copies::prevent_replacement)
    }

    /// Ends the fetch if all collections have been brought up to date, and returns whether it did.
    pub(crate) fn finish_fetch(&self) -> bool {
        if !self.has_opened_all() {
            return false;
        }
        match &self.copies {
            Some(copies) => copies.finish_fetch().is_ok(),
            None => false,
        }
    }

    /// Fails until the sink may be read.
    pub(crate) fn check_prepared(&self) -> Result<(), Error> {
        self.prepared.lock().clone()
    }

    /// Removes deleted collections and starts missing links before each pass of the feeder over the
    /// backlogs. Returns whether the sink may be written.
    pub(crate) fn prepare(self: &Arc<Self>, ingest: &Ingest) -> bool {
        if self.check_prepared().is_err() {
            let outcome = self.remove_deleted();
            *self.prepared.lock() = outcome;
            ingest.progress.notify_waiters();
        }
        let is_prepared = self.check_prepared().is_ok();
        if is_prepared {
            self.start_links();
            self.approve_voters();
        }
        is_prepared
    }

    /// Waits until the virtual host's journal records are committed, which proves that this node
    /// still leads.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        sync(&self.node, &self.shard.commit_progress)
    }

    /// Waits until a majority has the rows up to a sequence, which this node has stored.
    pub(crate) fn replicate(&self, backlog: &BacklogView, sequence: u64) -> Result<(), Error> {
        let wanted = Progress {
            sequence,
            // Any version of the indexes is sufficient.
            index_version: 0,
        };
        self.replicate_progress(&backlog.collection, wanted, followers::TIMEOUT)
    }

    /// Waits until a majority has the indexes that this node has.
    pub(crate) fn replicate_indexes(&self, name: &CollectionName) -> Result<(), Error> {
        let Some(copies) = &self.copies else {
            return Ok(());
        };
        let increment = 1;
        let minimum = 0;
        let wanted = Progress {
            // Any number of rows is sufficient.
            sequence: 0,
            index_version: copies
                .raise_index_version(name, increment, minimum)?
                .index_version,
        };
        self.replicate_progress(name, wanted, INDEX_TIMEOUT)
    }

    /// Returns the identifier that distinguishes a collection from earlier ones of the same name.
    fn generation(&self, backlog: QueueId) -> Generation {
        Generation {
            group: self.leadership.group.0,
            backlog: backlog.number(),
        }
    }

    /// Returns the names and generations of the collections that exist now.
    fn generations(&self) -> Vec<(CollectionName, Generation)> {
        self.shard
            .inspect(Shard::backlogs)
            .into_iter()
            .map(|backlog| (backlog.collection, self.generation(backlog.id)))
            .collect()
    }

    fn cluster(&self) -> Result<&Cluster, Error> {
        self.node.cluster.as_ref().ok_or_else(not_leader)
    }
}

/// Approves the intended voters of a virtual host that has no collections. A change of voters
/// normally waits until the new voters have the documents, but here there are none to copy.
pub(crate) fn approve_voters_if_empty(node: &Node, shard: &ShardDriver) {
    let Some(leadership) = shard.commit_progress.leadership() else {
        return;
    };
    let Some(voters) = intended_voters(node, shard) else {
        return;
    };
    shard.inspect(|shard| {
        if shard.backlogs().is_empty() {
            leadership.approve_voters(voters);
        }
    });
}

/// The voters that the catalog assigns to a virtual host. Its Raft group may not have them yet.
fn intended_voters(node: &Node, shard: &ShardDriver) -> Option<Vec<NodeId>> {
    let catalog = node.catalog.read();
    Some(catalog.groups.get([&shard.name])?.voters.clone())
}

/// Returns the check with which a sink confirms that this node still leads.
pub(crate) fn fence(
    node: &Arc<Node>,
    cluster: &Cluster,
    commit_progress: &ShardCommitProgress,
) -> Fence {
    let node = Arc::clone(node);
    let commit_progress = commit_progress.clone();
    Fence {
        cluster: cluster_id(cluster),
        check: Box::new(move || sync(&node, &commit_progress)),
    }
}

fn sync(node: &Node, commit_progress: &ShardCommitProgress) -> Result<(), Error> {
    node.log
        .sync_blocking(commit_progress)
        .map_err(|_| not_leader())
}

fn cluster_id(cluster: &Cluster) -> String {
    cluster.peers.credentials().cluster_id().to_owned()
}

fn node_name(cluster: &Cluster, id: NodeId) -> String {
    cluster
        .peers
        .members()
        .into_iter()
        .find(|peer| peer.id == id)
        .map_or_else(|| id.to_string(), |peer| peer.name)
}

pub(crate) fn not_leader() -> Error {
    Error::Unavailable("the virtual host's leader has changed: try again".to_owned())
}

pub(crate) fn not_prepared() -> Error {
    Error::Unavailable("the virtual host's leader is opening its collections: try again".to_owned())
}
