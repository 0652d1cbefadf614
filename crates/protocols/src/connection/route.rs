//! Decides which node serves a client: this one, the leader of its virtual host, or none for now.

use std::io;
use std::time::Duration;

use menzil_base::transport::Stream;
use menzil_base::trunk::Substream;
use menzil_model::{Name, text_of};
use menzil_node::cluster::replication::check_commits;
use menzil_node::cluster::state::{Cluster, Registration, Unavailable};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::link::{ConnectionHandle, TunnelOrigin};
use menzil_node::driver::shard_driver::Admission;
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::{Instant, timeout};

use super::entry::{self, Opened, Start};
use super::tunnel::Tunnel;
use super::{ConnectionState, End, Handler, ServerClose};
use crate::handover::{self, Handover};

/// How long a client waits for a leader or for the catalog.
const TIMEOUT_MS: u64 = 5000;
/// The same on a node without a quorum, whose clients should soon try another node.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(1);
/// Includes the wait behind other clients.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);

const MOVING: &str = "it is handing over to the next leader";

pub(crate) enum Route {
    Here,
    /// The connection's end is set, and its session must do nothing more.
    Tunnel,
    /// With the reason for the client, which should try again.
    Refused(String),
}

/// The entry node's end of a tunnel.
pub(crate) enum Forwarding {
    /// It ends with its leader.
    Plain(Box<Tunnel>),
    Resumable(Box<Start>),
}

/// What a leader needs to repeat the handshake.
pub(crate) struct Recording {
    listener: String,
    input: Vec<u8>,
    pub(super) is_resumable: bool,
    /// Set once this node serves the client, after which nothing is recorded. A move waits for it.
    admission: Option<Admission>,
}

enum Reached {
    Here(Option<Admission>),
    Tunnel(Forwarding),
}

/// A tunnel that the leader has accepted.
enum Accepted {
    Plain(Box<Tunnel>),
    Resumable(Registration, Substream),
}

impl Forwarding {
    /// Forwards until the tunnel ends, and returns why it did.
    pub(super) async fn run(self, handler: &mut impl Handler) -> String {
        match self {
            Self::Plain(tunnel) => tunnel.run(handler).await,
            Self::Resumable(start) => start.run(handler).await,
        }
    }
}

impl Recording {
    pub(super) fn new(listener: &str) -> Self {
        Self {
            listener: listener.to_owned(),
            input: Vec::new(),
            is_resumable: false,
            admission: None,
        }
    }
}

impl<R> ConnectionState<R> {
    /// Whether [`Self::route`] has yet to decide.
    pub(crate) fn needs_route(&self) -> bool {
        self.recording
            .as_ref()
            .is_some_and(|recording| recording.admission.is_none())
    }

    /// The client has opened its virtual host, or has failed to.
    pub(super) fn end_admission(&mut self) {
        self.recording
            .take_if(|recording| recording.admission.is_some());
    }

    #[inline]
    pub(super) fn record(&mut self, bytes: &[u8]) {
        if let Some(recording) = &mut self.recording
            && recording.admission.is_none()
        {
            recording.input.extend_from_slice(bytes);
            if recording.input.len() > handover::input_bytes_max(&self.node.settings) {
                self.abort("the client sent too much data during its handshake");
            }
        }
    }

    /// Whether the client came through a node that is now unreachable.
    pub(super) fn is_entry_lost(&self) -> bool {
        self.link
            .tunnel_origin
            .as_ref()
            .zip(self.node.cluster.as_ref())
            .is_some_and(|(entry, cluster)| !cluster.view().alive.contains(&entry.node))
    }

    /// Decides once; later calls return [`Route::Here`]. So does a virtual host that does not exist.
    pub(crate) async fn route(&mut self, vhost: &Name) -> Route {
        let Some(recording) = self.recording.take_if(|one| one.admission.is_none()) else {
            return Route::Here;
        };
        let node = &*self.node;
        let link = &*self.link;
        let reached = Box::pin(node.until_stopped(reach(node, link, vhost, *recording))).await;
        match reached.unwrap_or_else(|| Err(ServerClose::Shutdown.text().to_owned())) {
            Ok(Reached::Here(admission)) => {
                self.recording = admission.is_some().then(|| {
                    Box::new(Recording {
                        admission,
                        ..Recording::new("")
                    })
                });
                Route::Here
            }
            Ok(Reached::Tunnel(tunnel)) => {
                self.tunnel = Some(Box::new(tunnel));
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
    Box::pin(wait(node, cluster, deadline(), check))
        .await
        .map_err(|why| logged(node, link, why.to_string()))
}

/// Finds the leader, and opens a tunnel to it if it is another node. A leader that fails or moves
/// meanwhile is replaced by the next one.
async fn reach(
    node: &Node,
    link: &ConnectionHandle,
    vhost: &Name,
    recording: Recording,
) -> Result<Reached, String> {
    let Some(cluster) = &node.cluster else {
        return Ok(Reached::Here(None));
    };
    // A client that came through a tunnel is never tunnelled further.
    if link.tunnel_origin.is_some() {
        return admit(node, cluster, vhost).await.unwrap_or_else(|| {
            // Nothing was executed, so the entry node may try the next leader.
            if let Some(substream) = link.substream() {
                substream.send_control(&TunnelMessage::Refused(MOVING.to_owned()).encode());
            }
            Err(lost_leader_text(vhost))
        });
    }
    if node.maintenance.is_draining() {
        return Err(ServerClose::Maintenance.text().to_owned());
    }
    let local = link.local().map_err(|error| error.to_string())?;
    let entry = TunnelOrigin::new(cluster.me(), local, link.tls().cloned());
    let client = Handover {
        vhost: vhost.clone(),
        listener: recording.listener,
        peer: link.peer,
        entry,
        input: recording.input,
    };
    let is_resumable = recording.is_resumable && node.keeps_connections();
    let deadline = deadline();
    let find = || cluster.leader_of(vhost.as_bytes());
    loop {
        let leader = match wait(node, cluster, deadline, find).await {
            Ok(leader) => leader,
            Err(Unavailable::NoVirtualHost) => cluster.me(),
            Err(why) => return Err(why.to_string()),
        };
        let mut changes = cluster.view.subscribe();
        let why = if leader == cluster.me() {
            match admit(node, cluster, vhost).await {
                Some(reached) => return reached,
                None => MOVING.to_owned(),
            }
        } else {
            match tunnel_to(node, cluster, leader, &client, is_resumable).await {
                Ok(tunnel) => return Ok(Reached::Tunnel(tunnel)),
                Err(why) => why,
            }
        };
        if Instant::now() >= deadline {
            return Err(format!(
                "the leader of vhost '{vhost}' takes no clients: {why}"
            ));
        }
        if !cluster.has_replaced(vhost.as_bytes(), leader) {
            drop(timeout(RETRY_AFTER, changes.changed()).await);
        }
    }
}

/// Has this node serve the client. `None` if a move of the virtual host has begun.
async fn admit(node: &Node, cluster: &Cluster, vhost: &Name) -> Option<Result<Reached, String>> {
    let admission = match node.shards.get(vhost.as_bytes()) {
        Some(shard) => Some(shard.admit()?),
        None => None,
    };
    let checked = check_commits(node, cluster, vhost).await;
    Some(checked.map(|()| Reached::Here(admission)))
}

/// After an error, another leader may be tried.
async fn tunnel_to(
    node: &Node,
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
    is_resumable: bool,
) -> Result<Forwarding, String> {
    let accepted = tokio::select! {
        accepted = timeout(OPEN_TIMEOUT, open(node, cluster, leader, client, is_resumable)) => {
            accepted.unwrap_or_else(|late| Err(late.into()))
        }
        () = replacement(cluster, &client.vhost, leader) => Err(io::Error::other("it is unreachable")),
    };
    Ok(match accepted.map_err(|error| error.to_string())? {
        Accepted::Plain(tunnel) => Forwarding::Plain(tunnel),
        Accepted::Resumable(registration, substream) => {
            let opened = Opened::confirm(leader, substream, &client.input).await?;
            Forwarding::Resumable(opened.into_start(registration))
        }
    })
}

async fn open(
    node: &Node,
    cluster: &Cluster,
    leader: u64,
    client: &Handover,
    is_resumable: bool,
) -> io::Result<Accepted> {
    if !node.has_feature_level(2) {
        return open_connection(cluster, leader, client)
            .await
            .map(Accepted::Plain);
    }
    let substream = cluster.trunks.open(leader).await?;
    // Each attempt has a number of its own, because an earlier one may have left a record.
    let registration = is_resumable.then(|| entry::register(cluster, &client.vhost));
    let number = registration.as_ref().map(Registration::number);
    let handover = client.encode();
    substream.send_control(&TunnelMessage::Open { number, handover }.encode());
    let answer = substream.control().await;
    match (
        answer.as_deref().and_then(TunnelMessage::decode),
        registration,
    ) {
        (Some(TunnelMessage::Accepted), Some(registration)) => {
            Ok(Accepted::Resumable(registration, substream))
        }
        (Some(TunnelMessage::Accepted), None) => {
            let halves = Stream::Tunnel(substream).into_split();
            Ok(Accepted::Plain(Tunnel::new(
                leader,
                client.vhost.clone(),
                halves,
            )))
        }
        (Some(TunnelMessage::Refused(why)), _) => Err(io::Error::other(why)),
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
    let found = cluster.wait_for(MINORITY_TIMEOUT, find).await;
    // A node that has just started may not have heard the others yet.
    let is_cut_off = node.clock.uptime_ms() > TIMEOUT_MS
        && matches!(found, Err(Unavailable::NoLeader { reachable, nodes, .. }) if 2 * reachable <= nodes);
    if found.is_ok() || is_cut_off {
        return found;
    }
    let left = deadline.saturating_duration_since(Instant::now());
    cluster.wait_for(left, find).await
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_millis(TIMEOUT_MS)
}

fn logged(node: &Node, link: &ConnectionHandle, why: String) -> String {
    node.logins
        .log_refusal(node.clock.uptime_ms(), &link.fields(&[("why", &why)]));
    why
}
