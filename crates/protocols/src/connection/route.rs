//! Decides which node serves a client: this one, the leader of its virtual host, or none for now.
//!
//! If another node leads, this node becomes the client's *entry node*. It opens a *tunnel* to the
//! leader, sends it the recorded handshake, and then forwards all bytes. A *move* is a planned
//! change of leader. An *admission* ([`AdmissionGuard`]) delays a move while a client opens the
//! virtual host.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use menzil_base::transport::Stream;
use menzil_base::trunk::Substream;
use menzil_model::{Name, text_of};
use menzil_node::cluster::replication::check_can_commit;
use menzil_node::cluster::state::{Cluster, Registration, UnavailableReason};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::connection::{ConnectionHandle, TunnelOrigin};
use menzil_node::driver::shard_driver::AdmissionGuard;
use menzil_node::feature_level;
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::{Instant, sleep, timeout};

use super::entry::{self, AcceptedClient, PendingTunnel};
use super::tunnel::Tunnel;
use super::{ConnectionEnd, ConnectionState, Handler, ServerClose};
use crate::handover::{self, Handover};

/// How long a client waits for a leader, or for the catalog of users and permissions to be current.
const CLUSTER_WAIT_MS: u64 = 5000;
/// How long a client waits on a node without a quorum. The wait is short, so that the client soon
/// tries another node.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long opening a tunnel may take, including the wait behind other clients.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an MQTT client waits until the input of its earlier connection is executed.
const DELAYED_INPUT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The reason for a refusal during a move. In the client's message, "it" refers to the leader.
const MOVING: &str = "it is handing over to the next leader";

pub(crate) enum Route {
    Local,
    /// The client is tunnelled. [`ConnectionState::end_reason`] is set, and the session must send
    /// nothing more.
    Tunnel,
    /// The client is refused for this reason, and should try again.
    Refused(String),
}

/// The entry node's end of a tunnel.
pub(crate) enum EntryTunnel {
    /// A tunnel that ends with its leader.
    Plain(Box<Tunnel>),
    /// A tunnel that can continue on the next leader.
    Resumable(Box<PendingTunnel>),
}

/// What a leader needs to repeat the handshake.
pub(crate) struct RecordedHandshake {
    listener: String,
    input: Vec<u8>,
    /// The MQTT client identifier, which is empty in other protocols.
    client_id: Bytes,
    /// Whether the client's protocol can continue on another leader.
    pub(super) is_resumable: bool,
    /// Set once this node serves the client, after which nothing is recorded. A move waits until
    /// this guard is dropped.
    admission: Option<AdmissionGuard>,
}

enum Destination {
    /// This node serves the client. There is no admission without a cluster or a running virtual
    /// host.
    Local(Option<AdmissionGuard>),
    Tunnel(EntryTunnel),
}

enum LocalAdmission {
    Admitted(Option<AdmissionGuard>),
    /// A move has begun, so the next leader must be tried.
    Moving,
}

/// A tunnel that the leader has accepted.
enum Accepted {
    Plain(Box<Tunnel>),
    Resumable(Registration, Substream),
}

impl EntryTunnel {
    /// Forwards until the tunnel ends, and returns why it did.
    pub(super) async fn run(self, handler: &mut impl Handler) -> String {
        match self {
            Self::Plain(tunnel) => tunnel.run(handler).await,
            Self::Resumable(pending) => pending.run(handler).await,
        }
    }
}

impl RecordedHandshake {
    pub(super) fn new(listener: &str) -> Self {
        Self {
            listener: listener.to_owned(),
            input: Vec::new(),
            client_id: Bytes::new(),
            is_resumable: false,
            admission: None,
        }
    }
}

impl<R> ConnectionState<R> {
    /// Whether [`Self::route`] has yet to decide.
    pub(crate) fn needs_route(&self) -> bool {
        self.recorded_handshake
            .as_ref()
            .is_some_and(|recording| recording.admission.is_none())
    }

    /// Releases the admission once the client has opened its virtual host, or has failed to.
    pub(super) fn release_admission(&mut self) {
        self.recorded_handshake
            .take_if(|recording| recording.admission.is_some());
    }

    /// Keeps the input of the handshake, in case a leader has to replay it.
    #[inline]
    pub(super) fn record_handshake_input(&mut self, bytes: &[u8]) {
        if let Some(recording) = &mut self.recorded_handshake
            && recording.admission.is_none()
        {
            recording.input.extend_from_slice(bytes);
            if recording.input.len() > handover::input_bytes_max(&self.node.settings) {
                self.abort("the client sent too much data during its handshake");
            }
        }
    }

    /// Notes the MQTT client identifier for [`Self::route`].
    pub(crate) fn record_client_id(&mut self, client_id: &Bytes) {
        if let Some(recording) = &mut self.recorded_handshake {
            recording.client_id.clone_from(client_id);
        }
    }

    /// Whether the client came through a node that counts as down, but may still return.
    pub(super) fn is_entry_node_silent(&self) -> bool {
        self.entry_node()
            .is_some_and(|(cluster, node)| !cluster.view().live_nodes.contains(&node))
    }

    /// Whether the client came through a node whose tunnels are lost.
    pub(super) fn is_entry_node_lost(&self) -> bool {
        self.entry_node()
            .is_some_and(|(cluster, node)| cluster.is_node_lost(node))
    }

    fn entry_node(&self) -> Option<(&Cluster, u64)> {
        let origin = self.connection.tunnel_origin.as_ref()?;
        Some((self.node.cluster.as_ref()?, origin.node))
    }

    /// Decides which node serves the client. Returns [`Route::Local`] for a virtual host that does
    /// not exist, and for every call after the first.
    pub(crate) async fn route(&mut self, vhost: &Name) -> Route {
        let Some(recording) = self
            .recorded_handshake
            .take_if(|recording| recording.admission.is_none())
        else {
            return Route::Local;
        };
        let node = &*self.node;
        let connection = &*self.connection;
        let destination =
            Box::pin(node.until_stopped(find_destination(node, connection, vhost, *recording)))
                .await;
        match destination.unwrap_or_else(|| Err(ServerClose::Shutdown.text().to_owned())) {
            Ok(Destination::Local(admission)) => {
                if admission.is_some() {
                    // This otherwise empty recording only holds the admission until
                    // `release_admission`.
                    self.recorded_handshake = Some(Box::new(RecordedHandshake {
                        admission,
                        ..RecordedHandshake::new("")
                    }));
                }
                Route::Local
            }
            Ok(Destination::Tunnel(tunnel)) => {
                self.tunnel = Some(Box::new(tunnel));
                // The reason is a placeholder. The tunnel supplies the real one when it ends.
                self.end_reason = Some(ConnectionEnd::Transport(String::new()));
                Route::Tunnel
            }
            Err(reason) => Route::Refused(log_refusal(node, connection, reason)),
        }
    }
}

/// Waits until users and permissions are current. An error is the text that the refused client
/// gets.
pub(crate) async fn await_catalog(
    node: &Node,
    connection: &ConnectionHandle,
) -> Result<(), String> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let check = || cluster.check_catalog_current(node.clock.uptime_ms());
    Box::pin(wait_for_cluster(
        node,
        cluster,
        cluster_wait_deadline(),
        check,
    ))
    .await
    .map_err(|reason| log_refusal(node, connection, reason.to_string()))
}

/// Finds the leader, and opens a tunnel to it if it is another node.
async fn find_destination(
    node: &Node,
    connection: &ConnectionHandle,
    vhost: &Name,
    recording: RecordedHandshake,
) -> Result<Destination, String> {
    let Some(cluster) = &node.cluster else {
        return Ok(Destination::Local(None));
    };
    // A client that came through a tunnel is never tunnelled further.
    if connection.tunnel_origin.is_some() {
        return admit_tunnelled(node, cluster, connection, vhost).await;
    }
    if node.maintenance.is_draining() {
        return Err(ServerClose::Maintenance.text().to_owned());
    }

    let local_address = connection
        .local_address()
        .map_err(|error| error.to_string())?;
    let entry = TunnelOrigin::new(cluster.local_id(), local_address, connection.tls().cloned());
    let client = Handover {
        vhost: vhost.clone(),
        listener: recording.listener,
        peer: connection.peer,
        entry_node: entry,
        input: recording.input,
    };
    let is_resumable = recording.is_resumable && node.keeps_connections();

    connect_to_leader(node, cluster, &client, &recording.client_id, is_resumable).await
}

/// Admits a client that another node has forwarded to this one.
async fn admit_tunnelled(
    node: &Node,
    cluster: &Cluster,
    connection: &ConnectionHandle,
    vhost: &Name,
) -> Result<Destination, String> {
    if let LocalAdmission::Admitted(guard) = admit_locally(node, cluster, vhost).await? {
        return Ok(Destination::Local(guard));
    }
    // Nothing was executed, so the entry node may try the next leader.
    if let Some(substream) = connection.substream() {
        substream.send_control(&TunnelMessage::Refused(MOVING.to_owned()).encode());
    }
    Err(lost_leader_text(vhost))
}

/// Passes the client to the current leader, which may be this node. If the leader fails or moves,
/// the next one is tried until the deadline.
async fn connect_to_leader(
    node: &Node,
    cluster: &Cluster,
    client: &Handover,
    client_id: &Bytes,
    is_resumable: bool,
) -> Result<Destination, String> {
    let vhost = &client.vhost;
    let mut deadline = cluster_wait_deadline();
    let input_deadline = Instant::now() + DELAYED_INPUT_TIMEOUT;
    let lookup = || cluster.leader_of(vhost.as_bytes());
    loop {
        let leader = match wait_for_cluster(node, cluster, deadline, lookup).await {
            Ok(leader) => leader,
            // This node serves the client, so that its protocol reports the missing virtual host.
            Err(UnavailableReason::NoVirtualHost) => cluster.local_id(),
            Err(reason) => return Err(reason.to_string()),
        };
        // A takeover would discard the earlier connection's input, and publish its will.
        if cluster.relays.has_delayed_input(vhost, client_id) && Instant::now() < input_deadline {
            sleep(RETRY_INTERVAL).await;
            deadline = cluster_wait_deadline();
            continue;
        }
        let mut changes = cluster.view.subscribe();
        let reason = if leader == cluster.local_id() {
            match admit_locally(node, cluster, vhost).await? {
                LocalAdmission::Admitted(guard) => return Ok(Destination::Local(guard)),
                LocalAdmission::Moving => MOVING.to_owned(),
            }
        } else {
            match tunnel_to(node, cluster, leader, client, is_resumable).await {
                Ok(tunnel) => return Ok(Destination::Tunnel(tunnel)),
                Err(reason) => reason,
            }
        };
        if Instant::now() >= deadline {
            return Err(format!(
                "the leader of vhost '{vhost}' takes no clients: {reason}"
            ));
        }
        if !cluster.has_leader_changed(vhost.as_bytes(), leader) {
            let _ = timeout(RETRY_INTERVAL, changes.changed()).await;
        }
    }
}

/// Admits the client on this node. Fails with the reason if the virtual host cannot commit.
async fn admit_locally(
    node: &Node,
    cluster: &Cluster,
    vhost: &Name,
) -> Result<LocalAdmission, String> {
    let admission = match node.shards.get(vhost.as_bytes()) {
        Some(shard) => match shard.admit_client() {
            Some(guard) => Some(guard),
            None => return Ok(LocalAdmission::Moving),
        },
        None => None,
    };
    check_can_commit(node, cluster, vhost).await?;
    Ok(LocalAdmission::Admitted(admission))
}

/// Opens a tunnel to the leader. After an error, another leader may be tried.
async fn tunnel_to(
    node: &Node,
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
    is_resumable: bool,
) -> Result<EntryTunnel, String> {
    let answer = send_handover(node, cluster, leader, client, is_resumable);
    let accepted = tokio::select! {
        accepted = timeout(OPEN_TIMEOUT, answer) => {
            accepted.unwrap_or_else(|elapsed| Err(elapsed.into()))
        }
        () = await_replacement(cluster, &client.vhost, leader) => {
            Err(io::Error::other("it is unreachable"))
        }
    };
    Ok(match accepted.map_err(|error| error.to_string())? {
        Accepted::Plain(tunnel) => EntryTunnel::Plain(tunnel),
        Accepted::Resumable(registration, substream) => {
            let opened =
                AcceptedClient::await_first_reply(leader, substream, &client.input).await?;
            EntryTunnel::Resumable(opened.into_pending_tunnel(registration))
        }
    })
}

/// Sends the client's handshake to the leader, and waits until the leader accepts the tunnel.
async fn send_handover(
    node: &Node,
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
    is_resumable: bool,
) -> io::Result<Accepted> {
    if !node.has_feature_level(feature_level::RELEASE_0_3) {
        return open_tcp_tunnel(cluster, leader, client)
            .await
            .map(Accepted::Plain);
    }
    // A trunk is a multiplexed connection between nodes, and each tunnel is a substream of it.
    let substream = cluster.trunks.open(leader).await?;
    // Each attempt registers the client under a new number, because a leader may have stored the
    // number of an earlier attempt.
    let registration = is_resumable.then(|| entry::register(cluster, &client.vhost));
    let number = registration.as_ref().map(Registration::number);
    let handover = client.encode();
    substream.send_control(&TunnelMessage::Open { number, handover }.encode());
    let answer = substream.recv_control().await;
    let message = answer.as_deref().and_then(TunnelMessage::decode);
    match (message, registration) {
        (Some(TunnelMessage::Accepted), Some(registration)) => {
            Ok(Accepted::Resumable(registration, substream))
        }
        (Some(TunnelMessage::Accepted), None) => {
            let (reader, writer) = Stream::Tunnel(substream).into_split();
            let tunnel = Tunnel::new(leader, client.vhost.clone(), reader, writer);
            Ok(Accepted::Plain(tunnel))
        }
        (Some(TunnelMessage::Refused(reason)), _) => Err(io::Error::other(reason)),
        _ => Err(io::Error::other("it did not answer")),
    }
}

/// Opens a tunnel on a TCP connection of its own, because nodes before release 0.3 have no
/// substreams.
async fn open_tcp_tunnel(
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
) -> io::Result<Box<Tunnel>> {
    let mut stream = cluster.peers.open(leader, handover::SERVICE).await?;
    write_frame(&mut stream, &client.encode()).await?;
    // An empty answer means that the leader accepts the client.
    let refusal = read_frame(&mut stream, handover::DETAILS_BYTES_MAX).await?;
    match stream {
        PeerStream::Client(stream) if refusal.is_empty() => {
            let (reader, writer) = menzil_base::transport::split_outgoing(stream);
            Ok(Tunnel::new(leader, client.vhost.clone(), reader, writer))
        }
        PeerStream::Client(_) | PeerStream::Server(_) => Err(io::Error::other(text_of(&refusal))),
    }
}

/// Completes when the leader is lost, or another node leads.
async fn await_replacement(cluster: &Cluster, vhost: &Name, leader: u64) {
    let mut changes = cluster.view.subscribe();
    while !cluster.has_leader_changed(vhost.as_bytes(), leader) {
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Waits until `lookup` succeeds or the deadline passes. A node without a quorum gives up sooner.
async fn wait_for_cluster<T>(
    node: &Node,
    cluster: &Cluster,
    deadline: Instant,
    lookup: impl Fn() -> Result<T, UnavailableReason> + Copy,
) -> Result<T, UnavailableReason> {
    let found = cluster.wait_for(MINORITY_TIMEOUT, lookup).await;
    let is_in_minority = matches!(
        found,
        Err(UnavailableReason::NoLeader { reachable, nodes, .. }) if 2 * reachable <= nodes
    );
    // A node that has just started may not have heard the others yet.
    let is_cut_off = node.clock.uptime_ms() > CLUSTER_WAIT_MS && is_in_minority;
    if found.is_ok() || is_cut_off {
        return found;
    }
    let remaining = deadline.saturating_duration_since(Instant::now());
    cluster.wait_for(remaining, lookup).await
}

fn cluster_wait_deadline() -> Instant {
    Instant::now() + Duration::from_millis(CLUSTER_WAIT_MS)
}

/// Logs why a client is refused, and returns the reason.
fn log_refusal(node: &Node, connection: &ConnectionHandle, reason: String) -> String {
    node.logins.log_refusal(
        node.clock.uptime_ms(),
        &connection.log_fields(&[("why", &reason)]),
    );
    reason
}
