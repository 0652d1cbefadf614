//! The node's storage threads: journal writer, readers, pager, checkpointer and resource monitor.
//!
//! Invariant: if one panics, the node stops instead of waiting for it forever.

use std::sync::{Arc, mpsc};
use std::{io, thread};

use menzil_base::fatal::stop_node;

use crate::driver::checkpointer::{self, CheckpointRequest};
use crate::driver::{Node, commit_loop, fetcher, release_loop};
use crate::resources::monitor::watermarks;

/// The storage threads, which run until [`Threads::stop`].
pub struct Threads {
    journal_writer: thread::JoinHandle<()>,
    releaser: thread::JoinHandle<()>,
    readers: Vec<thread::JoinHandle<()>>,
    replication: Vec<thread::JoinHandle<()>>,
    pager: thread::JoinHandle<()>,
    monitor: thread::JoinHandle<()>,
    /// Dropping this stops the monitor.
    monitor_sender: mpsc::Sender<()>,
    checkpointer: thread::JoinHandle<()>,
    checkpoint_sender: mpsc::Sender<CheckpointRequest>,
}

impl Threads {
    pub(super) fn start(
        node: &Arc<Node>,
        checkpoint_sender: mpsc::Sender<CheckpointRequest>,
        requests: mpsc::Receiver<CheckpointRequest>,
    ) -> io::Result<Self> {
        let spawn = |name: &str, work: Box<dyn FnOnce(Arc<Node>) + Send>| {
            let node = Arc::clone(node);
            thread::Builder::new().name(name.to_owned()).spawn(move || {
                let _panic_guard = StopOnPanic;
                work(node);
            })
        };
        let sender = checkpoint_sender.clone();
        let (monitor_sender, stop) = mpsc::channel();
        let (overflow, released) = mpsc::channel();
        Ok(Self {
            journal_writer: spawn(
                "journal",
                Box::new(move |node| commit_loop(&node, &sender, &overflow)),
            )?,
            releaser: spawn(
                "release",
                Box::new(move |node| release_loop(&node, &released)),
            )?,
            readers: (0..node.settings.read_threads)
                .map(|_| spawn("reader", Box::new(|node| fetcher::fetch_loop(&node))))
                .collect::<io::Result<_>>()?,
            replication: crate::cluster::replication::start(node, &spawn)?,
            pager: spawn("pager", Box::new(|node| node.run_pager()))?,
            monitor: spawn(
                "monitor",
                Box::new(move |node| watermarks::check_until_stopped(&node, &stop)),
            )?,
            monitor_sender,
            checkpointer: spawn(
                "checkpoint",
                Box::new(move |node| checkpointer::checkpoint_loop(&node, &requests)),
            )?,
            checkpoint_sender,
        })
    }

    /// Stops the readers, writes a last checkpoint, and closes the journal, in that order.
    pub fn stop(self, node: &Node) {
        node.journal.limit_waiting(STOP_SPACE_ATTEMPTS_MAX);
        drop(self.monitor_sender);
        join(self.monitor);
        node.fetch_queue.close();
        for reader in self.readers {
            join(reader);
        }
        node.pager.stop();
        join(self.pager);
        // If the checkpointer is gone, it has already stopped the node.
        let _ = self.checkpoint_sender.send(CheckpointRequest::Stop);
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
        join(self.journal_writer);
        join(self.releaser);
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
const STOP_SPACE_ATTEMPTS_MAX: u32 = 20;
