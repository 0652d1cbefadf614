//! The node's storage threads: journal writer, readers, pager and checkpointer.
//!
//! Invariant: if one panics, the node stops instead of waiting for it forever.

use std::sync::{Arc, mpsc};
use std::{io, thread};

use menzil_base::fatal::stop_node;

use crate::driver::checkpointer::{self, CheckpointRequest};
use crate::driver::{Node, commit_loop, fetcher};

/// The storage threads, which run until [`Threads::stop`].
pub struct Threads {
    commit: thread::JoinHandle<()>,
    fetchers: Vec<thread::JoinHandle<()>>,
    replication: Vec<thread::JoinHandle<()>>,
    pager: thread::JoinHandle<()>,
    checkpointer: thread::JoinHandle<()>,
    stop_checkpointer: mpsc::Sender<CheckpointRequest>,
}

impl Threads {
    pub(super) fn start(
        node: &Arc<Node>,
        stop_checkpointer: mpsc::Sender<CheckpointRequest>,
        requests: mpsc::Receiver<CheckpointRequest>,
    ) -> io::Result<Self> {
        let spawn = |name: &str, work: Box<dyn FnOnce(Arc<Node>) + Send>| {
            let node = Arc::clone(node);
            thread::Builder::new().name(name.to_owned()).spawn(move || {
                let _panic_guard = StopOnPanic;
                work(node);
            })
        };
        let sender = stop_checkpointer.clone();
        Ok(Self {
            commit: spawn("journal", Box::new(move |node| commit_loop(&node, &sender)))?,
            fetchers: (0..node.settings.read_threads)
                .map(|_| spawn("reader", Box::new(|node| fetcher::fetch_loop(&node))))
                .collect::<io::Result<_>>()?,
            replication: crate::cluster::replication::start(node, &spawn)?,
            pager: spawn("pager", Box::new(|node| node.run_pager()))?,
            checkpointer: spawn(
                "checkpoint",
                Box::new(move |node| checkpointer::checkpoint_loop(&node, &requests)),
            )?,
            stop_checkpointer,
        })
    }

    /// Stops the readers, writes a last checkpoint, and closes the journal, in that order.
    pub fn stop(self, node: &Node) {
        node.journal.limit_waiting(STOP_TRIES);
        node.fetch_queue.close();
        for fetcher in self.fetchers {
            join(fetcher);
        }
        node.pager.stop();
        join(self.pager);
        // If the checkpointer is gone, it has already stopped the node.
        let _ = self.stop_checkpointer.send(CheckpointRequest::Stop);
        join(self.checkpointer);
        for shard in node.shards.all() {
            shard.stop(node);
        }
        checkpointer::checkpoint_all(node);
        if let Some(cluster) = &node.cluster {
            crate::cluster::replication::stop(cluster);
        }
        self.replication.into_iter().for_each(join);
        node.journal.close();
        join(self.commit);
    }
}

/// Stops the node if a storage thread panics, since the node would wait for that thread forever.
struct StopOnPanic;

impl Drop for StopOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            stop_node("a thread failed: this is a bug, please report it");
        }
    }
}

/// Joins a thread. A panic is ignored, because the thread has already logged it.
fn join(thread: thread::JoinHandle<()>) {
    let _ = thread.join();
}

/// How often the journal tries to get disk space during a stop, which takes five seconds in all.
/// What is not written by then was never acknowledged.
const STOP_TRIES: u32 = 20;
