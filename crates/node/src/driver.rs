//! The [`Node`] is the shared state of a running server. It holds the journal, the handles of
//! client connections, and the *shards*, each of which is the state of one virtual host.
//!
//! *Delivery credit* is the number of bytes that a shard may deliver to a connection before they
//! are written to its socket. A *link* is a shovel, a federation link or an MQTT bridge. A *tunnel*
//! carries a client's traffic from its node to the leader of its virtual host.
//!
//! A connection's task reads its socket, runs the commands under the shard's mutex, and writes to
//! every socket for which the batch produced output (ADR 0001). Invariant: tasks are woken only by
//! sockets and timers, never by messages. Output that waits for a commit is sent by the journal's
//! thread.
//!
//! A *drain* puts the node into maintenance mode, which refuses new clients and finally closes the
//! connected clients. An *in-process client*, such as a link or an HTTP request, uses a shard
//! without a socket of its own.

mod audit;
pub(crate) mod checkpointer;
mod chunks;
mod commit;
pub mod connection;
pub mod connection_view;
mod dispatch;
pub(crate) mod fetcher;
pub mod move_request;
pub mod move_state;
pub mod outbound;
pub(crate) mod pause;
pub mod recovery;
pub mod reloads;
pub mod shard_driver;
pub(crate) mod shards;
mod websocket;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::monitoring::meters::Metrics;
use menzil_base::clock::{Clock, TimerWorkGuard};
use menzil_base::config::Settings;
use menzil_base::tls::Tls;
use menzil_core::Command;
use menzil_journal::{Journal, OsDisk};
use menzil_model::ConnectionId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::auth::backends::Backends;
use crate::auth::users::Users;
use crate::monitoring::events::Events;
use crate::resources::alarms::{Alarm, Alarms};
use connection::ConnectionHandle;
use fetcher::FetchQueue;
use shard_driver::FlushList;

pub(crate) use commit::{commit_loop, release_loop};

/// Publishers are paused when the prepared segments have less free space than this.
const FREE_SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// Publishers are paused when obsolete records that await reclamation fill more than this many
/// segments.
const UNRECLAIMED_SEGMENTS_MAX: u64 = 8;

/// How many times one flush may return credit and send the resulting deliveries (ADR 0001).
const CREDIT_ROUNDS_MAX: u32 = 4;

/// A bound listener.
pub struct Endpoint {
    pub protocol: menzil_base::config::Protocol,
    pub is_tls: bool,
    pub address: std::net::SocketAddr,
}

/// The queues that links consume from, by virtual host.
pub type LinkSources = HashMap<menzil_model::Name, SourceQueues>;

/// The queues of one virtual host that links read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceQueues {
    /// The names of the queues.
    pub names: Arc<std::collections::BTreeSet<menzil_model::Name>>,
    /// For each of these queues, the user who created one of the links that read it.
    pub creators: Arc<std::collections::BTreeMap<menzil_model::Name, menzil_model::Name>>,
}

/// Everything that the tasks and threads of a server share.
pub struct Node {
    pub(crate) weak_self: std::sync::Weak<Self>,
    pub settings: Settings,
    pub tls: Tls,
    /// The external authentication and authorization back-ends.
    pub(crate) backends: Backends,
    pub clock: Clock,
    /// Notified to request a graceful shutdown, as SIGTERM does.
    pub stop_requested: Notify,
    pub reloads: reloads::Reloads,
    pub maintenance: crate::connections::maintenance::Maintenance,
    /// Limits the log lines about AMQP clients that are refused a virtual host or an object.
    pub refusal_log_limiter: menzil_base::rate_limit::RateLimiter,
    pub users: Arc<Users>,
    pub catalog: Arc<crate::metadata::catalog::CatalogStore>,
    pub logins: crate::auth::access::LoginTracker,
    pub(crate) connection_counts: crate::connections::counts::ConnectionCounts,
    pub log: crate::storage::commit_log::CommitLog,
    /// The state of a cluster member, or `None` on a single node.
    pub cluster: Option<crate::cluster::state::Cluster>,
    /// The journal, for reads, disk space, checkpoints and statistics. Appends go through `log`.
    pub journal: Arc<Journal<OsDisk>>,
    pub(crate) reserve_pause: pause::ReservePause,
    /// The shards of the virtual hosts. A cluster member has only those that it leads.
    pub shards: shards::Shards,
    pub moves: move_state::MoveState,
    pub(crate) fetch_queue: FetchQueue,
    pub pager: Arc<crate::storage::pager::Pager>,
    pub connections: Mutex<HashMap<ConnectionId, Arc<ConnectionHandle>>>,
    /// Each HTTP connection that may still send a response holds a receiver of this channel. A
    /// shutdown waits for these receivers to be dropped.
    pub http_connections: watch::Sender<()>,
    pub connections_accepted: AtomicU64,
    pub connections_refused: AtomicU64,
    /// The number of MQTT publishes denied for lack of permission.
    pub mqtt_denied: AtomicU64,
    /// Bytes read and written on closed connections.
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
    /// Bytes of half-received messages of all connections.
    pub assembling_bytes: AtomicU64,
    /// Publishers that are paused until the journal catches up.
    pub(crate) paused_publishers: Mutex<Vec<Arc<ConnectionHandle>>>,
    /// Notified when a publisher is paused to wait for the journal.
    pub(crate) publisher_paused: Notify,
    pub alarms: Alarms,
    pub events: Events,
    pub(crate) audit: crate::audit::state::AuditState,
    pub discards: crate::monitoring::discards::DiscardLog,
    pub unapplied_configuration: Mutex<crate::monitoring::configuration::UnappliedConfiguration>,
    pub(crate) vhost_settings: watch::Sender<reloads::VhostSettings>,
    /// The current MQTT topic rules, for readers that are not MQTT connections.
    pub topic_rules: Arc<Mutex<Option<Arc<crate::auth::topic_rules::TopicRules>>>>,
    /// Notified when ingest rules, leaderships or placements change, or a virtual host is deleted.
    pub ingest_changed: Notify,
    /// Notified when a change to the catalog has taken effect.
    pub catalog_changed: Notify,
    /// The queues that defined links read, also in virtual hosts that other nodes lead.
    pub link_sources: Mutex<LinkSources>,
    pub(crate) subscriber_memory: crate::resources::subscriber_memory::SubscriberMemory,
    pub metrics: Metrics,
    /// The listeners that accept connections.
    pub endpoints: Mutex<Vec<Endpoint>>,
    /// True once the server stops.
    pub stopping: watch::Sender<bool>,
}

impl Node {
    /// Lists a connection until [`Node::remove_connection`].
    pub fn add_connection(&self, connection: &Arc<ConnectionHandle>) {
        if !connection.protocol.is_mqtt() {
            self.subscriber_memory
                .consumer_connections
                .fetch_add(1, Ordering::Relaxed);
        }
        let mut connections = self.connections.lock();
        connections.insert(connection.id, Arc::clone(connection));
        if let Some(cluster) = &self.cluster
            && connection.tunnel_origin.is_some()
        {
            cluster.incoming_tunnels.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of connections that count against `connections_max`. A tunnelled client counts
    /// only on the node that has its socket.
    pub fn connection_count(&self) -> usize {
        let connections = self.connections.lock();
        connections.len().saturating_sub(self.forwarded_count())
    }

    /// The number of clients that other nodes forward to this one.
    pub fn forwarded_count(&self) -> usize {
        self.cluster.as_ref().map_or(0, |cluster| {
            cluster.incoming_tunnels.load(Ordering::Relaxed)
        })
    }

    /// Forgets a closed connection, and keeps its byte counts in the node's totals.
    pub fn remove_connection(&self, connection: &ConnectionHandle) {
        let mut connections = self.connections.lock();
        if connections.remove(&connection.id).is_some() && !connection.protocol.is_mqtt() {
            self.subscriber_memory
                .consumer_connections
                .fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(cluster) = &self.cluster
            && connection.tunnel_origin.is_some()
        {
            let tunnels = cluster.incoming_tunnels.fetch_sub(1, Ordering::Relaxed);
            debug_assert!(tunnels > 0, "a tunnel has closed that was not counted");
        }
        self.bytes_in.fetch_add(
            connection.bytes_in.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
        self.bytes_out.fetch_add(
            connection.bytes_out.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    /// Bytes read from and written to all connections, including closed ones.
    pub fn socket_bytes(&self) -> (u64, u64) {
        let connections = self.connections.lock();
        let mut read = self.bytes_in.load(Ordering::Relaxed);
        let mut written = self.bytes_out.load(Ordering::Relaxed);
        for connection in connections.values() {
            read += connection.bytes_in.load(Ordering::Relaxed);
            written += connection.bytes_out.load(Ordering::Relaxed);
        }
        (read, written)
    }

    /// Flushes every connection in the list and returns delivery credit to the shards, until no
    /// connection has output left.
    pub fn flush(&self, flush_list: &mut FlushList) {
        let mut rounds = 0;
        while let Some(connection) = flush_list.pop() {
            connection.flush(self);
            if connection.take_requests_flag() {
                self.execute_outbound_requests(&connection, flush_list);
            }
            if !connection.has_credit_to_return(self.credit_return_threshold(&connection)) {
                continue;
            }
            if rounds < CREDIT_ROUNDS_MAX {
                rounds += 1;
                self.return_credit(&connection, flush_list);
            } else {
                // A fast consumer with a long backlog would occupy this thread indefinitely. Its
                // own task continues from here, and yields between rounds.
                connection.wake.notify_one();
            }
        }
    }

    /// Sends the output of the connections that waited for a commit.
    pub(crate) fn flush_committed(&self, released: &mut FlushList) {
        for connection in &*released {
            connection.clear_awaits_commit();
        }
        self.flush(released);
        self.resume_publishers();
    }

    /// Whether every node can read what that feature level added. Always true on a single node.
    pub fn has_feature_level(&self, level: u32) -> bool {
        self.cluster.is_none() || self.catalog.read().cluster_entry().feature_level >= level
    }

    /// Whether the virtual host exists, whichever node leads it.
    pub fn has_vhost(&self, name: &[u8]) -> bool {
        match &self.cluster {
            Some(cluster) => cluster.group_of(name).is_some(),
            None => self.shards.get(name).is_some(),
        }
    }

    /// The names of all virtual hosts in order, including those that other nodes lead.
    pub fn vhost_names(&self) -> Vec<menzil_model::Name> {
        if self.cluster.is_none() {
            return self.shards.all().map(|shard| shard.name.clone()).collect();
        }
        let catalog = self.catalog.read();
        catalog
            .groups
            .iter()
            .map(|([name], _)| name.clone())
            .collect()
    }

    /// Returns how many bytes of deliveries must be sent before credit is returned. That is half of
    /// the lowest credit so far, because a connection would stall if this exceeded its credit.
    fn credit_return_threshold(&self, connection: &ConnectionHandle) -> u64 {
        let reduction_bytes = self
            .subscriber_memory
            .reduction_bytes_max(connection.protocol.is_mqtt());
        (self.settings.delivery_credit_bytes.0 - reduction_bytes) / 2
    }

    /// Returns a connection's delivery credit to its shard once half of it is used.
    fn return_credit(&self, connection: &ConnectionHandle, flush_list: &mut FlushList) {
        let bytes = connection.take_delivery_credit(self.credit_return_threshold(connection));
        if bytes == 0 {
            return;
        }
        if let Some(shard) = connection.shard() {
            let drained = Command::Drained {
                connection: connection.id,
                bytes,
            };
            shard.batch(self).execute(drained, flush_list);
        }
    }

    /// Executes the requests that a connection's output encoder, its outbound, has queued for the
    /// shard.
    fn execute_outbound_requests(
        &self,
        connection: &Arc<ConnectionHandle>,
        flush_list: &mut FlushList,
    ) {
        let Some(shard) = connection.shard() else {
            return;
        };
        let mut batch = shard.batch(self);
        if shard.is_deleted() {
            // If the shard has moved to another leader, the requests move there with their
            // connection.
            return;
        }
        let requests = batch
            .outbound(connection, flush_list)
            .map(|outbound| outbound.take_requests());
        for request in requests.unwrap_or_default() {
            let command = Command::Session {
                connection: connection.id,
                request,
            };
            batch.execute(command, flush_list);
        }
    }

    /// Returns true if the publisher must pause until the journal catches up. It is woken then.
    pub fn pause_if_journal_behind(&self, connection: &Arc<ConnectionHandle>) -> bool {
        if !self.is_journal_behind() {
            return false;
        }
        if !connection.flow.is_paused.swap(true, Ordering::AcqRel) {
            self.paused_publishers.lock().push(Arc::clone(connection));
            self.publisher_paused.notify_one();
            self.journal.request_commit();
        }
        // The journal may have caught up before the connection was added to the list.
        self.is_journal_behind()
    }

    /// Whether a message that was under way when a disk alarm began must wait, because it and the
    /// incomplete messages may not fit. It would be refused, which a publisher without confirms does
    /// not learn.
    #[doc(hidden)]
    #[inline]
    pub fn must_wait_for_space(&self, connection: &ConnectionHandle, message_bytes: u64) -> bool {
        self.alarms.is_low_on_disk() && self.lacks_space_for(connection, message_bytes)
    }

    #[cold]
    fn lacks_space_for(&self, connection: &ConnectionHandle, message_bytes: u64) -> bool {
        // An entry that the followers cannot store would also hold back the acknowledgements behind it.
        let has_full_majority = connection.shard().is_some_and(|shard| {
            let leadership = shard.commit_progress.leadership();
            leadership.is_some_and(|leadership| !leadership.has_disk_space())
        });
        let incomplete_bytes = self.assembling_bytes.load(Ordering::Relaxed);
        let bytes = incomplete_bytes.max(message_bytes) + FREE_SEGMENT_BYTES_MIN;
        let can_allocate = || {
            let needed_bytes = 2 * bytes + self.settings.segment_bytes.0;
            self.journal
                .free_bytes()
                .is_none_or(|free| free >= needed_bytes)
        };
        has_full_majority || !(self.journal.fits(bytes) || can_allocate())
    }

    /// The limit on encoded bytes that wait for a socket; above it the connection is not read. It
    /// allows for unread replies on top of the deliveries that credit permits.
    pub fn outbox_bytes_max(&self) -> u64 {
        self.settings.outbox_bytes_max.0 + 2 * self.settings.delivery_credit_bytes.0
    }

    /// Whether `pending_bytes` and the connection's unsent bytes together exceed the outbox limit.
    pub fn exceeds_outbox_limit(
        &self,
        pending_bytes: usize,
        connection: &ConnectionHandle,
    ) -> bool {
        let unsent_bytes = connection.pending_bytes.load(Ordering::Acquire);
        pending_bytes as u64 + unsent_bytes > self.outbox_bytes_max()
    }

    /// Whether publishers must pause: too much data waits for the disk, the prepared segments are
    /// nearly full, dead bytes grow faster than they are reclaimed, or the pager is behind.
    pub(crate) fn is_journal_behind(&self) -> bool {
        let settings = &self.settings;
        let uncommitted = self
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.uncommitted.bytes());
        let has_write_backlog =
            self.journal.pending_bytes().max(uncommitted) >= settings.journal_pending_bytes_max.0;
        let is_nearly_full = || {
            !self
                .journal
                .has_room(FREE_SEGMENT_BYTES_MIN.min(settings.segment_bytes.0 / 4))
        };
        let is_reclamation_behind = || {
            self.journal.reclamation_debt_bytes()
                > UNRECLAIMED_SEGMENTS_MAX * settings.segment_bytes.0
        };
        has_write_backlog || is_nearly_full() || is_reclamation_behind() || self.pager.is_behind()
    }

    /// Writes paged messages until the server stops.
    pub(crate) fn run_pager(&self) {
        let is_disk_short = || self.alarms.has_disk_alarm();
        self.pager.run(is_disk_short, || self.resume_publishers());
    }

    /// Wakes the publishers that wait for the journal, if it has caught up.
    pub(crate) fn resume_publishers(&self) {
        let mut waiting = self.paused_publishers.lock();
        if waiting.is_empty() || self.is_journal_behind() {
            return;
        }
        for connection in waiting.drain(..) {
            connection.flow.is_paused.store(false, Ordering::Release);
            connection.wake.notify_one();
        }
    }

    /// The reason that `connection.blocked` reports, if publishers are blocked.
    pub fn blocked_reason(&self) -> Option<&'static str> {
        self.alarms.reason()
    }

    /// Makes every connection's task check its state again.
    pub fn wake_connections(&self) {
        for connection in self.connections.lock().values() {
            connection.wake.notify_one();
        }
    }

    /// The number of connections that have opened a virtual host, which excludes port probes.
    /// During a drain, connections that have asked for `ignore-maintenance` are not counted either.
    pub fn client_count(&self) -> usize {
        let connections = self.connections.lock();
        let is_client = |connection: &&Arc<ConnectionHandle>| {
            let has_vhost =
                connection.shard().is_some() || connection.is_forwarded.load(Ordering::Relaxed);
            let ignores_drain =
                || self.maintenance.is_draining() && self.ignores_maintenance(connection);
            has_vhost && !ignores_drain()
        };
        connections.values().filter(is_client).count()
    }

    /// Whether an AMQP 1.0 client has asked for `ignore-maintenance`. In a cluster that has no
    /// effect, because a drain moves its virtual host to another node.
    pub fn ignores_maintenance(&self, connection: &ConnectionHandle) -> bool {
        let info = connection.info.lock();
        let client = info.as_ref().map(|info| &info.handshake.client);
        let Some(connection_view::ClientInfo::Container(_, properties)) = client else {
            return false;
        };
        let property = properties.find(b"ignore-maintenance");
        self.cluster.is_none() && matches!(property, Some(menzil_model::Value::Bool(true)))
    }

    /// Enters a maintenance stage, and wakes each connection's task to act on it. If connections
    /// survive a change of leader, none is closed until the leaderships have moved.
    pub fn enter_maintenance(&self, stage: crate::connections::maintenance::Stage) {
        let closes_connections = stage.closes_connections();
        let is_deferred = closes_connections
            && self.keeps_connections()
            && !self.maintenance.closes_connections();
        if matches!(stage, crate::connections::maintenance::Stage::Closing)
            && !self.keeps_connections()
        {
            self.interrupt_clients();
        }
        if !closes_connections {
            self.moves.forced.lock().is_hand_over_forced = false;
        }
        if let Some(cluster) = &self.cluster {
            // Transferring a leadership closes some connections, so transfers wait for the stage
            // that closes connections anyway.
            cluster.engine().set_draining(closes_connections);
        }
        self.maintenance.set_stage(stage, is_deferred);
        for shard in self.shards.all() {
            // An empty batch suffices, because each batch tells its shard whether clients are
            // refused.
            drop(shard.batch(self));
        }
        self.wake_connections();
    }

    /// Tells all shards that the broker is about to close their clients, so that closing them
    /// destroys nothing that a crash would keep. See [`menzil_core::Shard::interrupt`].
    pub fn interrupt_clients(&self) {
        for shard in self.shards.all() {
            shard.with_batch(self, |batch, _| batch.interrupt_all());
        }
    }

    /// Whether maintenance mode refuses the client. A client that another node forwards is served
    /// until the stage that closes connections, because its virtual host has no other leader yet.
    pub fn refuses_client(&self, connection: &ConnectionHandle) -> bool {
        self.maintenance
            .refuses_connection(connection.tunnel_origin.is_some())
    }

    /// Whether maintenance mode refuses in-process clients. In a cluster they count as clients of
    /// other nodes, because their requests may come from any node.
    pub(crate) fn refuses_in_process_clients(&self) -> bool {
        let is_forwarded = self.cluster.is_some();
        self.maintenance.refuses_connection(is_forwarded)
    }

    /// Makes every task and connection begin to stop.
    pub fn begin_stop(&self) {
        self.maintenance.begin_stop();
        self.stopping.send_replace(true);
        self.wake_connections();
    }

    /// Completes when the server begins to stop.
    pub async fn stopped(&self) {
        let _ = self
            .stopping
            .subscribe()
            .wait_for(|stopping| *stopping)
            .await;
    }

    /// The output of `work`, or `None` if the server begins to stop first.
    pub async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            output = work => Some(output),
            () = self.stopped() => None,
        }
    }

    /// Waits on the node's clock for the next round of a periodic task. Returns `None` if the
    /// server begins to stop first.
    pub async fn wait_for_next_run(&self, interval: Duration) -> Option<TimerWorkGuard> {
        self.until_stopped(self.clock.sleep(interval)).await
    }

    /// Begins a round of a periodic task; see [`Clock::begin_due_work`]. This waits only while a
    /// test has suspended the timers, and returns `None` if the server stops meanwhile.
    pub async fn begin_due_work(&self) -> Option<TimerWorkGuard> {
        tokio::select! {
            biased;
            round = self.clock.begin_due_work() => Some(round),
            () = self.stopped() => None,
        }
    }

    /// Sleeps in real time, for a caller that polls the disk or another node. Returns false if the
    /// server begins to stop first.
    pub async fn sleep(&self, time: Duration) -> bool {
        self.until_stopped(tokio::time::sleep(time)).await.is_some()
    }

    pub fn is_disk_full(&self) -> bool {
        self.alarms.is_raised(Alarm::DiskFull)
    }
}
