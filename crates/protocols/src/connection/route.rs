//! Decides which node serves a client: this one, the leader of its virtual host, or none for now.

use std::io;
use std::time::Duration;

use menzil_base::transport::Stream;
use menzil_model::{Name, text_of};
use menzil_node::cluster::{Cluster, Unavailable};
use menzil_node::driver::Node;
use menzil_node::driver::link::{ConnectionHandle, TunnelOrigin};
use menzil_node::replication::check_commits;
use menzil_node::tunnel_message::TunnelMessage;
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::{Instant, timeout};

use super::tunnel::Tunnel;
use super::{ConnectionState, End, ServerClose};
use crate::handover::{self, Handover};

/// How long a client waits for a leader or for the catalog.
const PATIENCE_MS: u64 = 5000;
/// The same on a node without a quorum, whose clients should soon try another node.
const MINORITY_PATIENCE: Duration = Duration::from_secs(1);
/// Includes the wait behind other clients.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);

pub(crate) enum Route {
    Here,
    /// The connection's end is set, and its session must do nothing more.
    Tunnel,
    /// With the reason for the client, which should try again.
    Refused(String),
}

/// What a leader needs to repeat the handshake.
pub(crate) struct Recording {
    listener: String,
    input: Vec<u8>,
}

impl Recording {
    pub(super) fn new(listener: &str) -> Self {
        Self {
            listener: listener.to_owned(),
            input: Vec::new(),
        }
    }
}

impl<R> ConnectionState<R> {
    /// Whether [`Self::route`] has yet to decide.
    pub(crate) fn needs_route(&self) -> bool {
        self.recording.is_some()
    }

    #[inline]
    pub(super) fn record(&mut self, bytes: &[u8]) {
        if let Some(recording) = &mut self.recording {
            recording.input.extend_from_slice(bytes);
            if recording.input.len() > handover::input_bytes_max(&self.node.settings) {
                self.abort("the client sent too much data during its handshake");
            }
        }
    }

    /// Whether the client came through a node that is now unreachable.
    pub(super) fn is_entry_lost(&self) -> bool {
        let both = self
            .link
            .tunnel_origin
            .as_ref()
            .zip(self.node.cluster.as_ref());
        both.is_some_and(|(entry, cluster)| !cluster.view().alive.contains(&entry.node))
    }

    /// Decides once; later calls return [`Route::Here`]. So does a virtual host that does not exist.
    pub(crate) async fn route(&mut self, vhost: &Name) -> Route {
        let Some(recording) = self.recording.take() else {
            return Route::Here;
        };
        let (node, link) = (&*self.node, &*self.link);
        let reached = Box::pin(node.until_stopped(reach(node, link, vhost, *recording))).await;
        match reached.unwrap_or_else(|| Err(ServerClose::Shutdown.text().to_owned())) {
            Ok(None) => Route::Here,
            Ok(Some(tunnel)) => {
                self.tunnel = Some(tunnel);
                self.end = Some(End::Transport(String::new()));
                Route::Tunnel
            }
            Err(why) => Route::Refused(logged(node, link, why)),
        }
    }
}

/// Waits until users and permissions are current. An error is the reason for the client.
pub(crate) async fn await_catalog(node: &Node, link: &ConnectionHandle) -> Result<(), String> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let check = || cluster.check_catalog(node.clock.uptime_ms());
    let checked = Box::pin(wait(node, cluster, deadline(), check)).await;
    checked.map_err(|why| logged(node, link, why.to_string()))
}

/// A tunnel to the leader, or `None` if this node is to answer. A leader that fails meanwhile is
/// replaced by the next one.
async fn reach(
    node: &Node,
    link: &ConnectionHandle,
    vhost: &Name,
    recording: Recording,
) -> Result<Option<Box<Tunnel>>, String> {
    let Some(cluster) = &node.cluster else {
        return Ok(None);
    };
    let here = async { check_commits(node, cluster, vhost).await.map(|()| None) };
    // A client that came through a tunnel is never tunnelled further.
    if link.tunnel_origin.is_some() {
        return here.await;
    }
    if node.maintenance.is_draining() {
        return Err(ServerClose::Maintenance.text().to_owned());
    }
    let entry = TunnelOrigin {
        node: cluster.me(),
        local: link.local().map_err(|error| error.to_string())?,
        tls: link.tls().cloned(),
    };
    let client = Handover {
        vhost: vhost.clone(),
        listener: recording.listener,
        peer: link.peer,
        entry,
        input: recording.input,
    };
    let (deadline, find) = (deadline(), || cluster.leader_of(vhost.as_bytes()));
    loop {
        let leader = match wait(node, cluster, deadline, find).await {
            Ok(leader) if leader != cluster.me() => leader,
            Ok(_) | Err(Unavailable::NoVirtualHost) => return here.await,
            Err(why) => return Err(why.to_string()),
        };
        let mut changes = cluster.view.subscribe();
        let opened = tokio::select! {
            opened = timeout(OPEN_TIMEOUT, open(node, cluster, leader, &client)) => {
                opened.unwrap_or_else(|late| Err(late.into()))
            }
            () = replacement(cluster, vhost, leader) => Err(io::Error::other("it is unreachable")),
        };
        match opened {
            Ok(tunnel) => return Ok(Some(tunnel)),
            Err(why) if Instant::now() >= deadline => {
                return Err(format!(
                    "the leader of vhost '{vhost}' takes no clients: {why}"
                ));
            }
            Err(_) if cluster.has_replaced(vhost.as_bytes(), leader) => {}
            Err(_) => drop(timeout(RETRY_AFTER, changes.changed()).await),
        }
    }
}

async fn open(
    node: &Node,
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
) -> io::Result<Box<Tunnel>> {
    if !node.has_feature_level(2) {
        return open_connection(cluster, leader, client).await;
    }
    let substream = cluster.trunks.open(leader).await?;
    let (number, handover) = (None, client.encode());
    substream.send_control(&TunnelMessage::Open { number, handover }.encode());
    let answer = substream.control().await;
    match answer.as_deref().and_then(TunnelMessage::decode) {
        Some(TunnelMessage::Accepted) => {
            let halves = Stream::Tunnel(substream).into_split();
            Ok(Tunnel::new(leader, client.vhost.clone(), halves))
        }
        Some(TunnelMessage::Refused(why)) => Err(io::Error::other(why)),
        _ => Err(io::Error::other("it did not answer")),
    }
}

/// Below feature level 2, each tunnel has a connection of its own.
async fn open_connection(
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
) -> io::Result<Box<Tunnel>> {
    let mut stream = cluster.peers.open(leader, handover::SERVICE).await?;
    write_frame(&mut stream, &client.encode()).await?;
    let refusal = read_frame(&mut stream, handover::DETAILS_BYTES_MAX).await?;
    match stream {
        PeerStream::Client(stream) if refusal.is_empty() => {
            let halves = menzil_base::transport::split_outgoing(stream);
            Ok(Tunnel::new(leader, client.vhost.clone(), halves))
        }
        PeerStream::Client(_) | PeerStream::Server(_) => Err(io::Error::other(text_of(&refusal))),
    }
}

/// Completes when the leader is unreachable, or another node leads.
async fn replacement(cluster: &Cluster, vhost: &Name, leader: u64) {
    let mut changes = cluster.view.subscribe();
    while !cluster.has_replaced(vhost.as_bytes(), leader) && changes.changed().await.is_ok() {}
}

async fn wait<T>(
    node: &Node,
    cluster: &Cluster,
    deadline: Instant,
    find: impl Fn() -> Result<T, Unavailable> + Copy,
) -> Result<T, Unavailable> {
    let found = cluster.wait_for(MINORITY_PATIENCE, find).await;
    // A node that has just started may not have heard the others yet.
    let is_cut_off = node.clock.uptime_ms() > PATIENCE_MS
        && matches!(found, Err(Unavailable::NoLeader { reachable, nodes, .. }) if 2 * reachable <= nodes);
    if found.is_ok() || is_cut_off {
        return found;
    }
    let left = deadline.saturating_duration_since(Instant::now());
    cluster.wait_for(left, find).await
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_millis(PATIENCE_MS)
}

fn logged(node: &Node, link: &ConnectionHandle, why: String) -> String {
    (node.logins).log_refusal(node.clock.uptime_ms(), &link.fields(&[("why", &why)]));
    why
}
