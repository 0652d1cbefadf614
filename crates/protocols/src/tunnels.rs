//! The leader's end of tunnels: each becomes a connection of the listener that the client used.
//!
//! Invariant: a client that came through a tunnel is never tunnelled further.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::LoginField;
use menzil_base::transport::Stream;
use menzil_base::trunk::Substream;
use menzil_core::resume::ClientId;
use menzil_node::cluster::state::{Cluster, Offer, Unavailable};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::driver::Node;
use menzil_node::driver::link::Resumption;
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::time::timeout;

use crate::connection::accept_offer;
use crate::handover::{self, Handover};
use crate::service::{Incoming, Service, Services};

/// Other nodes may learn of a leader just before its shard has started.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts the clients of other nodes and of previous leaders. Does nothing on a single node.
pub fn serve_tunnels(node: &Arc<Node>, services: Services) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let node = Arc::clone(node);
    let services = Arc::new(services);
    crate::resume::serve(&node, cluster, Arc::clone(&services));
    let shared = (Arc::clone(&node), Arc::clone(&services));
    cluster.trunks.serve(move |from, substream| {
        let (node, services) = shared.clone();
        async move {
            let _ = timeout(
                HANDOVER_TIMEOUT,
                dispatch(&node, &services, from, substream),
            )
            .await;
        }
    });
    cluster.peers.serve(handover::SERVICE, move |from, stream| {
        let node = Arc::clone(&node);
        let services = Arc::clone(&services);
        async move {
            // The entry node reports a failure to its client.
            let _ = timeout(HANDOVER_TIMEOUT, accept(&node, &services, from, stream)).await;
        }
    });
}

/// Acts on the first control message of a substream. Any other substream is reset.
async fn dispatch(
    node: &Arc<Node>,
    services: &Services,
    from: u64,
    substream: Substream,
) -> Option<()> {
    let first = TunnelMessage::decode(&substream.control().await?)?;
    if let TunnelMessage::Offer {
        client,
        term,
        progress,
    } = first
    {
        let offer = Offer {
            leader: from,
            term,
            progress,
            substream,
        };
        accept_offer(node, client, offer);
        return Some(());
    }
    let TunnelMessage::Open { number, handover } = first else {
        return None;
    };
    let mut client = Handover::decode(from, &handover)?;
    client.entry.resumption = number.map(|number| Resumption::new(ClientId { node: from, number }));
    match choose(node, node.cluster.as_ref()?, services, &client).await {
        Ok(service) => {
            substream.send_control(&TunnelMessage::Accepted.encode());
            start(node, service, client, Stream::Tunnel(substream));
        }
        Err(why) => substream.send_control(&TunnelMessage::Refused(why).encode()),
    }
    Some(())
}

/// Accepts a tunnel that has a connection of its own, as below feature level 2.
async fn accept(
    node: &Arc<Node>,
    services: &Services,
    from: u64,
    mut stream: PeerStream,
) -> Option<()> {
    let bytes_max = handover::input_bytes_max(&node.settings) + handover::DETAILS_BYTES_MAX;
    let client = Handover::decode(from, &read_frame(&mut stream, bytes_max).await.ok()?)?;
    let service = choose(node, node.cluster.as_ref()?, services, &client).await;
    let answer = service.as_ref().err().map_or("", String::as_str);
    write_frame(&mut stream, answer.as_bytes()).await.ok()?;
    let (Ok(service), PeerStream::Server(stream)) = (service, stream) else {
        return None;
    };
    start(
        node,
        service,
        client,
        Stream::Tls(Box::new(stream), LoginField::default()),
    );
    Some(())
}

fn start(node: &Arc<Node>, service: Arc<dyn Service>, mut client: Handover, stream: Stream) {
    let incoming = Incoming {
        node,
        stream,
        peer: client.peer,
        listener: &client.listener,
        entry: Some(Box::new(client.entry)),
    };
    service.accept(incoming, &mut client.input);
}

/// The service for a client, or why this node does not take it.
async fn choose(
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
    let find = || {
        let is_heard = cluster.view().alive.contains(&client.entry.node);
        let leader = cluster.leader_of(client.vhost.as_bytes())?;
        is_heard.then_some(leader).ok_or(Unavailable::CatchingUp)
    };
    let leader = cluster.wait_for(PROMOTION_TIMEOUT, find).await;
    if leader != Ok(cluster.me()) {
        Err("it is not ready".to_owned())
    } else if node.maintenance.closes_connections() || *node.stopping.borrow() {
        Err("it is stopping or in maintenance mode".to_owned())
    } else {
        Ok(Arc::clone(service))
    }
}
