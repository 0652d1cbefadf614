//! Shard operations for a planned change of leader.
//!
//! In such a *move*, the connections *quiesce*, which means that they stop executing input. The
//! shard is then *exported*: its transient state is copied for the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_cluster::{ClosedLog, NodeId};
use menzil_core::resume::ClientId;
use menzil_core::{HandoffCopy, HandoffExport, Shard, TemporaryQueue};
use menzil_model::ConnectionId;
use tokio::sync::{OwnedRwLockReadGuard, oneshot};

use super::{ShardDriver, State};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::move_request::{InitialRelayState, StopRequest, StoppedConnection};
use crate::monitoring::meters::Totals;
use crate::storage::commit_log::ShardLog;

/// A guard that is held while a new client or a request enters a shard. A move waits briefly for
/// these guards.
pub struct AdmissionGuard {
    _guard: OwnedRwLockReadGuard<()>,
    /// This guard is held while an HTTP request may change the shard. Every change of leader waits
    /// for it, with a longer timeout than for `_guard`.
    request: parking_lot::Mutex<Option<OwnedRwLockReadGuard<()>>>,
}

impl AdmissionGuard {
    /// Notes that the request makes no further change.
    pub fn end_changes(&self) {
        *self.request.lock() = None;
    }
}

/// A shard's last state on the old leader.
pub(crate) struct ShardExport {
    pub(crate) export: HandoffExport,
    pub(crate) log: ClosedLog,
    /// The exported connections.
    pub(crate) connections: BTreeMap<ConnectionId, InitialRelayState>,
    /// The old shard. It is kept because it owns the paged-out data that the export has yet to
    /// read.
    pub(crate) shard: Shard,
}

impl ShardDriver {
    /// Admits a new client. Returns `None` once a move has begun; the caller then waits for the
    /// next leader.
    pub fn admit_client(&self) -> Option<AdmissionGuard> {
        let guard = Arc::clone(&self.admissions).try_read_owned().ok()?;
        let admits = self
            .commit_progress
            .leadership()
            .is_none_or(|leadership| leadership.admits_clients());
        admits.then_some(AdmissionGuard {
            _guard: guard,
            request: parking_lot::Mutex::default(),
        })
    }

    /// As [`Self::admit_client`], for an HTTP request.
    pub fn admit_request(&self) -> Option<AdmissionGuard> {
        let request = Arc::clone(&self.requests).try_read_owned().ok()?;
        let mut admission = self.admit_client()?;
        *admission.request.get_mut() = Some(request);
        Some(admission)
    }

    /// Waits for the changes of admitted HTTP requests.
    pub(crate) async fn wait_for_requests(&self) {
        drop(self.requests.write().await);
    }

    /// Completes when no [`AdmissionGuard`] is held.
    pub(crate) async fn wait_for_admissions(&self) {
        drop(self.admissions.write().await);
    }

    /// Wakes the publishers, so that the idle ones notice a pause before they read again.
    pub(crate) fn wake_publishers(&self) {
        for connection in self.state.lock().connections.values() {
            if connection.flow.is_publisher.load(Ordering::Relaxed) {
                connection.wake.notify_one();
            }
        }
    }

    /// See [`Shard::begin_loss_count`].
    pub(crate) fn begin_loss_count(&self, queues: &[TemporaryQueue]) {
        self.state.lock().shard.begin_loss_count(queues);
    }

    /// See [`Shard::end_loss_count`].
    pub(crate) fn end_loss_count(&self) -> u64 {
        self.state.lock().shard.end_loss_count()
    }

    /// Returns the entry nodes of the tunnelled clients.
    pub(crate) fn entry_nodes(&self) -> BTreeSet<NodeId> {
        self.state
            .lock()
            .connections
            .values()
            .filter_map(|connection| Some(connection.tunnel_origin.as_ref()?.node))
            .collect()
    }

    /// Returns the queues that [`Self::close_for_transfer`] would delete.
    pub(crate) fn temporary_queues(
        &self,
        survives: fn(&ConnectionHandle) -> bool,
    ) -> Vec<TemporaryQueue> {
        let state = self.state.lock();
        let closed = state
            .connections
            .values()
            .filter(|connection| !survives(connection))
            .map(|connection| connection.id)
            .collect();
        state.shard.temporary_queues(&closed)
    }

    /// Asks the connections that would not survive a change of leader to close. Returns whether
    /// there are any.
    pub(crate) fn close_for_transfer(&self, survives: impl Fn(&ConnectionHandle) -> bool) -> bool {
        let state = self.state.lock();
        let mut has_any = false;
        for connection in state
            .connections
            .values()
            .filter(|connection| !survives(connection))
        {
            has_any = true;
            if !connection.is_closing_for_transfer() {
                connection.close_for_transfer();
            }
        }
        has_any
    }

    /// Asks the AMQP 0-9-1 and MQTT connections to stop, and returns a receiver for each answer.
    /// If a connection leaves the shard, its receiver is closed without an answer.
    pub(crate) fn request_move(
        &self,
        node: &Node,
    ) -> Vec<(ConnectionId, oneshot::Receiver<StoppedConnection>)> {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.retry_basic_gets(effects.now_ms, log, &mut effects);
        });
        let state = self.state.lock();
        let mut answers = Vec::new();
        for connection in state
            .connections
            .values()
            .filter(|connection| connection.can_move())
        {
            let (request, answer) = oneshot::channel();
            connection.request_move(StopRequest(request));
            answers.push((connection.id, answer));
        }
        answers
    }

    /// Withdraws the requests of [`Self::request_move`] that no connection has taken.
    pub(crate) fn withdraw_move(&self) {
        for connection in self.state.lock().connections.values() {
            connection.take_move_request();
        }
    }

    /// Exports the shard with the given connections, closes its log, and empties it. Returns the
    /// export and the shard's final counters, or `None` if the leadership has ended.
    pub(in crate::driver) fn export(
        &self,
        node: &Node,
        clients: &[(ConnectionId, ClientId)],
        copy: Option<HandoffCopy>,
    ) -> Option<(ShardExport, Totals)> {
        let cluster = node.cluster.as_ref()?;
        let leadership = self.commit_progress.leadership()?;
        // An empty batch tells the shard that clients are being refused. The `x-expires` periods
        // then start again once clients are admitted.
        drop(self.batch(node));
        let mut state = self.state.lock();
        if leadership.is_log_closed() {
            return None;
        }

        let mut log = node.log.shard_log(self.id, &self.commit_progress);
        log.is_exporting = true;
        let mut connections = prepare_relays(&mut state, clients, &mut log);

        // The shard stays locked until the log is closed, so no fact can follow the export.
        let mut ids: Vec<ConnectionId> = connections.keys().copied().collect();
        let detached = std::mem::take(&mut *self.detachments.clients.lock());
        ids.extend(detached.into_keys());
        let export = state.shard.export_after_copy(copy, &ids, &mut log);
        drop(log);
        let closed_log = cluster.engine().close_log(leadership)?;
        debug_assert!(
            leadership.is_log_closed(),
            "an exported shard can still append facts"
        );

        // Keep only the connections that the export actually includes.
        let connections: BTreeMap<_, _> = export
            .connections()
            .into_iter()
            .filter_map(|id| connections.remove_entry(&id))
            .collect();
        state
            .connections
            .retain(|id, _| !connections.contains_key(id));
        let (shard, totals) = self.take_state_locked(node, &mut state);
        let export = ShardExport {
            export,
            log: closed_log,
            connections,
            shard,
        };
        Some((export, totals))
    }

    /// Makes the shard replicate the state that lets its clients continue on the next leader.
    pub(crate) fn set_resumable(&self, node: &Node) {
        self.with_batch(node, |batch, _| batch.state.shard.set_resumable(true));
    }

    /// Calls [`Shard::interrupt`] for the in-process clients, such as the local ends of links.
    pub(crate) fn interrupt_in_process_clients(&self) {
        let mut ids: Vec<ConnectionId> = self.clients.lock().keys().copied().collect();
        ids.extend(self.bridges.lock().keys());
        let mut state = self.state.lock();
        for id in ids {
            state.shard.interrupt(id);
        }
    }
}

/// Returns the connections that can move, each with the state needed to relay it.
///
/// A client of this node will need a tunnel to the next leader, so it is registered in the log. A
/// client that already comes through a tunnel needs no state.
fn prepare_relays(
    state: &mut State,
    clients: &[(ConnectionId, ClientId)],
    log: &mut ShardLog<'_>,
) -> BTreeMap<ConnectionId, InitialRelayState> {
    let mut connections = BTreeMap::new();
    for &(id, client) in clients {
        let Some(connection) = state.connections.get(&id) else {
            continue;
        };
        if state.shard.move_blocker(id).is_some() {
            continue;
        }
        if connection.tunnel_origin.is_some() {
            connections.insert(id, InitialRelayState::default());
        } else if state.shard.register_client(id, client, log).is_some() {
            let channels = state.shard.describe_client(id);
            let session = state.shard.describe_session_client(id);
            connections.insert(id, InitialRelayState { channels, session });
        }
    }
    connections
}
