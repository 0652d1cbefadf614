//! The leader's end of tunnels: each becomes a connection of the listener that the client used.
//!
//! Invariant: a client that came through a tunnel is never tunnelled further.
//!
//! A *tunnel* carries the bytes of a client from its *entry node*, which holds the socket, to the
//! leader of its virtual host. It begins with a *handover*, which describes the client. Tunnels are
//! normally substreams of a *trunk*, a multiplexed connection between two nodes. An *offer* goes
//! the other way: a new leader asks an entry node to let it take over a client of the previous
//! leader.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::LoginField;
use menzil_base::transport::Stream;
use menzil_base::trunk::Substream;
use menzil_core::resume::ClientId;
use menzil_node::cluster::state::{Cluster, Offer, UnavailableReason};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::driver::Node;
use menzil_node::driver::connection::Resumption;
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::timeout;

use crate::connection::accept_offer;
use crate::handover::{self, Handover};
use crate::service::{Incoming, Service, Services};

/// How long a tunnel waits for its virtual host to start on this node. Other nodes may learn that
/// this node leads before it is ready.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts the clients of other nodes and of previous leaders. Does nothing on a single node.
pub fn serve_tunnels(node: &Arc<Node>, services: Services) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let services = Arc::new(services);
    crate::resume::serve(node, cluster, Arc::clone(&services));
    serve_substreams(cluster, Arc::clone(node), Arc::clone(&services));
    serve_tcp_tunnels(cluster, Arc::clone(node), services);
}

/// Accepts the tunnels and offers that arrive as substreams of a trunk.
fn serve_substreams(cluster: &Cluster, node: Arc<Node>, services: Arc<Services>) {
    cluster.trunks.serve(move |peer_id, substream| {
        let node = Arc::clone(&node);
        let services = Arc::clone(&services);
        async move {
            let _ = timeout(
                HANDOVER_TIMEOUT,
                accept_substream(&node, &services, peer_id, substream),
            )
            .await;
        }
    });
}

/// Accepts the tunnels that arrive on connections of their own.
fn serve_tcp_tunnels(cluster: &Cluster, node: Arc<Node>, services: Arc<Services>) {
    cluster
        .peers
        .serve(handover::SERVICE, move |peer_id, stream| {
            let node = Arc::clone(&node);
            let services = Arc::clone(&services);
            async move {
                // The entry node reports a failure to its client.
                let _ = timeout(
                    HANDOVER_TIMEOUT,
                    accept_tcp_tunnel(&node, &services, peer_id, stream),
                )
                .await;
            }
        });
}

/// Handles a substream that starts with `Offer` or `Open`. Otherwise this returns `None` and drops
/// the substream, which resets it.
async fn accept_substream(
    node: &Arc<Node>,
    services: &Services,
    peer_id: u64,
    substream: Substream,
) -> Option<()> {
    let first_message = TunnelMessage::decode(&substream.recv_control().await?)?;
    if let TunnelMessage::Offer {
        client,
        term,
        progress,
    } = first_message
    {
        let offer = Offer {
            leader: peer_id,
            term,
            progress,
            substream,
        };
        accept_offer(node, client, offer);
        return Some(());
    }

    let TunnelMessage::Open { number, handover } = first_message else {
        return None;
    };
    let mut client = Handover::decode(peer_id, &handover)?;
    // Only a client that can continue on a later leader has a number.
    client.entry_node.resumption = number.map(|number| {
        Resumption::new(ClientId {
            node: peer_id,
            number,
        })
    });
    match choose_service(node, node.cluster.as_ref()?, services, &client).await {
        Ok(service) => {
            substream.send_control(&TunnelMessage::Accepted.encode());
            start_connection(node, service, client, Stream::Tunnel(substream));
        }
        Err(reason) => substream.send_control(&TunnelMessage::Refused(reason).encode()),
    }
    Some(())
}

/// Accepts a tunnel on a TCP connection of its own, as nodes before release 0.3 open them. Returns
/// `None` if the handover fails or is refused.
async fn accept_tcp_tunnel(
    node: &Arc<Node>,
    services: &Services,
    peer_id: u64,
    mut stream: PeerStream,
) -> Option<()> {
    let bytes_max = handover::input_bytes_max(&node.settings) + handover::DETAILS_BYTES_MAX;
    let client = Handover::decode(peer_id, &read_frame(&mut stream, bytes_max).await.ok()?)?;
    let service = choose_service(node, node.cluster.as_ref()?, services, &client).await;
    // An empty answer accepts the client.
    let answer = match &service {
        Ok(_) => "",
        Err(reason) => reason.as_str(),
    };
    write_frame(&mut stream, answer.as_bytes()).await.ok()?;
    let (Ok(service), PeerStream::Server(stream)) = (service, stream) else {
        return None;
    };
    start_connection(
        node,
        service,
        client,
        // This TLS session is between the nodes. The client's TLS details are in the handover.
        Stream::Tls(Box::new(stream), LoginField::default()),
    );
    Some(())
}

/// Starts the client's connection, which first processes the recorded handshake.
fn start_connection(
    node: &Arc<Node>,
    service: Arc<dyn Service>,
    mut client: Handover,
    stream: Stream,
) {
    let incoming = Incoming {
        node,
        stream,
        peer: client.peer,
        listener: &client.listener,
        entry_node: Some(Box::new(client.entry_node)),
    };
    service.accept(incoming, &mut client.input);
}

/// Returns the service of the client's listener, or the reason that this node does not take the
/// client. The entry node quotes the reason, in which "it" is this node.
async fn choose_service(
    node: &Node,
    cluster: &Cluster,
    services: &Services,
    client: &Handover,
) -> Result<Arc<dyn Service>, String> {
    let listener = &client.listener;
    let (_, service) = services
        .iter()
        .find(|(name, _)| name == listener)
        .ok_or_else(|| format!("it has no listener named {listener}"))?;
    // Also wait until the entry node counts as reachable, or the connection would end at once.
    let find_leader = || {
        let is_entry_alive = cluster.view().live_nodes.contains(&client.entry_node.node);
        let leader = cluster.leader_of(client.vhost.as_bytes())?;
        if is_entry_alive {
            Ok(leader)
        } else {
            Err(UnavailableReason::CatchingUp)
        }
    };
    let leader = cluster.wait_for(PROMOTION_TIMEOUT, find_leader).await;
    if leader != Ok(cluster.local_id()) {
        Err("it is not ready".to_owned())
    } else if node.maintenance.closes_connections() || *node.stopping.borrow() {
        Err("it is stopping or in maintenance mode".to_owned())
    } else {
        Ok(Arc::clone(service))
    }
}
