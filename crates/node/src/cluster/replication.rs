//! The threads of a cluster member, which step the replication engine and handle its events.
//!
//! A *step* passes the queued input to the engine and carries out the resulting events. It runs on
//! the thread that has the work, or on the replication thread (`state/inbox.rs`).
//!
//! Invariant: a step never waits for a shard's mutex, a batch of its commands, a socket or a commit.
//! A step outside the replication thread also never waits for disk space.

mod availability;
mod catalog_contact;
mod engine_loop;
mod joining;
mod leadership;
mod release;
mod release_queue;
mod shard_jobs;
mod snapshots;
mod space;
mod stale_catalog;
mod versions;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread::JoinHandle;

use menzil_base::fatal::stop_node;
use menzil_cluster::GroupId;

pub use availability::check_can_commit;
pub use joining::new_token;

use crate::cluster::state::Cluster;
use crate::driver::{Node, fetcher};

type ThreadBody = Box<dyn FnOnce(Arc<Node>) + Send>;
type ClusterThreadBody = Box<dyn FnOnce(&Arc<Node>, &Cluster) + Send>;

/// Starts the threads, which end after [`stop`], and connects to the other nodes.
pub(crate) fn start(
    node: &Arc<Node>,
    spawn: &dyn Fn(&str, ThreadBody) -> io::Result<JoinHandle<()>>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let Some(cluster) = &node.cluster else {
        return Ok(Vec::new());
    };
    // The services must be registered before any connection is accepted.
    start_services(node, cluster);
    // The collections in which ingest rules store messages are copied outside the Raft log. A node
    // therefore becomes a voter only after `menzil-ingest` has approved it.
    cluster.engine().require_voter_approval();

    let commits = Arc::new(release::Queue::new());
    let (changes, change_receiver) = mpsc::channel();
    let (reloads, reload_receiver) = mpsc::channel();
    let workers = Arc::new(engine_loop::Workers {
        commits: Arc::clone(&commits),
        changes,
        reloads,
    });
    engine_loop::enable_inline_steps(node, cluster, &workers);
    let inbox = Arc::clone(&cluster.inbox);
    cluster.peers.start(&cluster.runtime, move |inputs| {
        inbox.push(inputs);
        // This thread has no work for the engine besides the queued inputs, hence 0 bytes.
        inbox.step_or_wake(0);
    });

    let spawn_thread = |name: &str, body: ClusterThreadBody| {
        let body = move |node: Arc<Node>| {
            if let Some(cluster) = &node.cluster {
                body(&node, cluster);
            }
        };
        spawn(name, Box::new(body))
    };
    let jobs = Arc::new(shard_jobs::ShardJobs::default());
    let mut threads = Vec::new();
    for _ in 0..shard_jobs::THREADS {
        let jobs = Arc::clone(&jobs);
        threads.push(spawn_thread(
            "shard-jobs",
            Box::new(move |node, cluster| jobs.run(node, cluster)),
        )?);
    }
    for _ in 0..release::THREADS {
        let commits = Arc::clone(&commits);
        threads.push(spawn_thread(
            "release",
            Box::new(move |node, _| release::run(node, &commits)),
        )?);
    }
    threads.extend([
        spawn_thread(
            "replication",
            Box::new(|node, cluster| engine_loop::run(node, cluster, workers)),
        )?,
        spawn_thread(
            "leadership",
            Box::new(move |node, cluster| leadership::run(node, cluster, &jobs, change_receiver)),
        )?,
        spawn_thread(
            "reload",
            Box::new(|node, cluster| reload_loop(node, cluster, reload_receiver)),
        )?,
    ]);
    Ok(threads)
}

/// Registers the services that other nodes call, and spawns the periodic tasks.
fn start_services(node: &Arc<Node>, cluster: &Cluster) {
    crate::metadata::changes::serve_turns(node, cluster);
    fetcher::serve_records(node, cluster);
    snapshots::serve(node, cluster);
    joining::serve(node, cluster);
    crate::cluster::moves::start(node, cluster);
    crate::cluster::operations::start(node, cluster);

    let runtime = &cluster.runtime;
    runtime.spawn(availability::watch(Arc::clone(node)));
    runtime.spawn(stale_catalog::watch(Arc::clone(node)));
    runtime.spawn(crate::connections::slot::cluster::watch(Arc::clone(node)));
}

pub(crate) fn stop(cluster: &Cluster) {
    cluster.inbox.close();
    cluster.peers.stop();
}

/// Reloads the state of each group that this node has stopped leading.
fn reload_loop(node: &Node, cluster: &Cluster, reload_receiver: Receiver<GroupId>) {
    for group in reload_receiver {
        if *node.stopping.borrow() {
            continue;
        }
        let _storage = cluster.storage_lock.lock();
        let reload = cluster.engine().begin_reload(group);
        match reload.map(|reload| reload.run(&node.journal)) {
            Some(Ok(reloaded)) => cluster.engine().finish_reload(reloaded),
            Some(Err(reason)) => stop_node(&format!(
                "a replica cannot be read back ({reason}): remove this node from the cluster, and \
                 join again with an empty directory"
            )),
            None => {}
        }
    }
}
