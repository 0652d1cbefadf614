//! This node's connections to one peer, and what it knows about that peer's process. A *lane* is
//! one of the two connections in each direction that carry replication frames.

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use crate::credentials::Peer;
use crate::hello::{Boot, Version};
use crate::lane::Lane;
use crate::outbox::Outbox;

/// The most connections to services that are being opened at once. It keeps a burst well below the
/// peer's limit on unauthenticated connections.
const OPENING_MAX: usize = 48;

pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) state: Mutex<State>,
    pub(crate) outboxes: PerLane<Outbox>,
    /// How many reads each incoming lane has made.
    pub(crate) read_counts: PerLane<AtomicU64>,
    pub(crate) open_permits: Semaphore,
    /// Held while checking whether a new process of the peer is a restart or a copy.
    pub(crate) process_check_lock: tokio::sync::Mutex<()>,
    removed: watch::Sender<bool>,
}

pub(crate) struct State {
    pub(crate) peer: Peer,
    /// The process that is accepted as this peer.
    pub(crate) process: Option<(Boot, Version)>,
    /// Whether the peer's host refused the last attempt to connect the control lane.
    pub(crate) is_port_closed: bool,
    /// The tasks that read the incoming lanes.
    pub(crate) receivers: PerLane<Option<JoinHandle<()>>>,
}

#[derive(Default)]
pub(crate) struct PerLane<T> {
    pub(crate) control: T,
    pub(crate) entries: T,
}

impl Link {
    pub(crate) fn new(peer: Peer) -> Self {
        Self {
            id: peer.id,
            state: Mutex::new(State {
                peer,
                process: None,
                is_port_closed: false,
                receivers: PerLane::default(),
            }),
            outboxes: PerLane::default(),
            read_counts: PerLane::default(),
            open_permits: Semaphore::new(OPENING_MAX),
            process_check_lock: tokio::sync::Mutex::new(()),
            removed: watch::Sender::new(false),
        }
    }

    pub(crate) fn peer(&self) -> Peer {
        self.state.lock().peer.clone()
    }

    pub(crate) fn remove(&self) {
        self.removed.send_replace(true);
    }

    /// Runs `work`, and drops it if the peer is removed from the cluster.
    pub(crate) async fn run_until_removed(&self, work: impl Future<Output = ()>) {
        let mut removed = self.removed.subscribe();
        tokio::select! {
            biased;
            _ = removed.wait_for(|removed| *removed) => {}
            () = work => {}
        }
    }
}

impl State {
    /// Whether `boot` is the process that is accepted as this peer.
    pub(crate) fn is_current_process(&self, boot: Boot) -> bool {
        matches!(self.process, Some((accepted, _)) if accepted == boot)
    }

    pub(crate) fn is_receiving(&self) -> bool {
        matches!(&self.receivers.control, Some(task) if !task.is_finished())
    }

    /// Closes the lane's incoming connection without reporting it as lost.
    pub(crate) fn close(&mut self, lane: Lane) {
        if let Some(task) = self.receivers.get_mut(lane).take() {
            task.abort();
        }
    }
}

impl<T> PerLane<T> {
    pub(crate) fn get(&self, lane: Lane) -> &T {
        match lane {
            Lane::Control => &self.control,
            Lane::Entries => &self.entries,
        }
    }

    pub(crate) fn get_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Control => &mut self.control,
            Lane::Entries => &mut self.entries,
        }
    }
}
