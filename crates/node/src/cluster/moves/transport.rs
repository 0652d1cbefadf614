//! Sends a handoff from a virtual host's leader to its successor, on a dedicated connection. A
//! *handoff* holds what the Raft log lacks: transient messages and the state of connections. The
//! leader first offers it, then pauses its clients and commits its log, and then sends it.
//!
//! ```text
//! before the pause   leader: version group term estimated_bytes     successor: verdict [reason]
//! after the commit   leader: length:u64 shard, length:u64 clients   successor: verdict [reason]
//!
//! clients := facts count (node number connection state)*            numbers are varints
//! ```
//! Invariant: the successor keeps a handoff only once it has all of it and has decoded it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_cluster::{GroupId, Leadership, LogPosition, NodeId};
use menzil_core::resume::{ClientId, put_list, put_numbers, read_list, read_numbers};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ConnectionId, text_of};
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{obstacles, promotion};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::{Handoff, MovedClient, ShardState};

const SERVICE: &str = "handoff";
const VERSION: u64 = 1;
const MESSAGE_BYTES_MAX: usize = 4096;
/// The bytes by which a handoff may exceed `cluster_move_bytes_max`, because the state can grow
/// after its size was estimated.
const GROWTH_BYTES_MAX: u64 = 64 << 20;
/// The receiver's time limit, which is longer than all steps of the sender together.
const RECEIVE_TIMEOUT: Duration = Duration::from_mins(2);

const ACCEPTED: u8 = 0;
const DISABLED: u8 = 1;
const REFUSED: u8 = 2;

/// Why a successor does not take a handoff.
pub(super) enum Refusal {
    /// The successor has `cluster_keep_connections` turned off.
    Disabled,
    Refused(String),
    /// The connection has failed. Another attempt may succeed.
    Failed(io::Error),
}

/// The connection to a successor that has reserved memory for the handoff.
pub(super) struct Successor(Box<PeerStream>);

impl Successor {
    /// Connects to the node `to`, offers a handoff of about `bytes`, and waits for its acceptance.
    pub(super) async fn connect(
        cluster: &Cluster,
        to: NodeId,
        leadership: &Leadership,
        bytes: u64,
    ) -> Result<Self, Refusal> {
        let mut stream = Box::new(cluster.peers.open(to, SERVICE).await?);
        let mut offer = Vec::new();
        put_numbers(
            [VERSION, leadership.group.0, leadership.term, bytes],
            &mut offer,
        );
        write_frame(&mut stream, &offer).await?;
        let mut successor = Self(stream);
        successor.read_verdict().await?;
        Ok(successor)
    }

    pub(super) async fn send(&mut self, part: &[u8]) -> Result<(), Refusal> {
        self.0.write_u64(part.len() as u64).await?;
        self.0.write_all(part).await?;
        Ok(self.0.flush().await?)
    }

    /// Sends the last part, and waits for the acknowledgement.
    pub(super) async fn finish(&mut self, clients: &[u8]) -> Result<(), Refusal> {
        self.send(clients).await?;
        self.read_verdict().await
    }

    async fn read_verdict(&mut self) -> Result<(), Refusal> {
        let answer = read_frame(&mut self.0, MESSAGE_BYTES_MAX).await?;
        match answer.split_first() {
            Some((&ACCEPTED, _)) => Ok(()),
            Some((&DISABLED, _)) => Err(Refusal::Disabled),
            Some((_, reason)) => Err(Refusal::Refused(text_of(reason))),
            None => Err(Refusal::Refused(String::new())),
        }
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Disabled => f.write_str("cluster_keep_connections is off on the next leader"),
            Self::Refused(reason) => f.write_str(reason),
            Self::Failed(error) => write!(f, "the connection to the next leader failed: {error}"),
        }
    }
}

/// The most bytes that one handoff may have.
pub(super) fn handoff_bytes_max(node: &Node) -> u64 {
    node.settings.cluster_move_bytes_max.0 + GROWTH_BYTES_MAX
}

pub(super) fn encode_clients(position: LogPosition, clients: &[MovedClient]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_varint(position.facts);
    let put_client = |moved: &MovedClient, out: &mut Vec<u8>| {
        put_numbers(
            [moved.client.node, moved.client.number, moved.connection.0],
            out,
        );
        out.put_long_string(&moved.state);
    };
    put_list(clients, put_client, &mut out);
    out
}

fn decode_clients(term: u64, bytes: &[u8]) -> Option<(LogPosition, Vec<MovedClient>)> {
    let reader = &mut Reader::new(bytes);
    let facts = reader.varint().ok()?;
    let clients = read_list(reader, |reader| {
        let [node, number, connection] = read_numbers(reader)?;
        Some(MovedClient {
            client: ClientId { node, number },
            connection: ConnectionId(connection),
            state: reader.long_string().ok()?.to_vec(),
        })
    })?;
    Some((LogPosition { term, facts }, clients))
}

/// Registers the service that receives handoffs from other nodes.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |from, stream| {
        let node = Arc::clone(&node);
        async move {
            if let Some(cluster) = &node.cluster {
                // Failures are not logged here, because the sender logs them.
                Box::pin(handle_connection(&node, cluster, from, Box::new(stream))).await;
            }
        }
    });
}

/// Receives a handoff, and keeps it until it is used or no longer needed.
async fn handle_connection(
    node: &Node,
    cluster: &Cluster,
    from: NodeId,
    mut stream: Box<PeerStream>,
) {
    let received = async {
        match timeout(RECEIVE_TIMEOUT, receive(node, &mut stream))
            .await
            .ok()?
        {
            Ok(received) => Some(received),
            Err(refusal) => {
                send_refusal(&mut stream, refusal).await;
                None
            }
        }
    };
    let Some((group, handoff, _reserved)) = cluster.while_alive(from, received).await else {
        return;
    };
    let stored = promotion::store_handoff(node, group, handoff);
    // The handoff is kept even if the acknowledgement is lost, because the sender may transfer the
    // leadership anyway.
    let _ = timeout(RECEIVE_TIMEOUT, write_frame(&mut stream, &[ACCEPTED])).await;
    stored.wait_until_obsolete(cluster).await;
}

async fn send_refusal(stream: &mut PeerStream, refusal: Refusal) {
    let mut frame = Vec::new();
    match refusal {
        Refusal::Disabled => frame.push(DISABLED),
        Refusal::Refused(reason) => {
            frame.push(REFUSED);
            frame.extend_from_slice(reason.as_bytes());
        }
        Refusal::Failed(_) => return,
    }
    let _ = write_frame(stream, &frame).await;
}

/// Checks an offer and reads its handoff. Returns the group, the handoff and the reservation of its
/// memory.
async fn receive(
    node: &Node,
    stream: &mut PeerStream,
) -> Result<(GroupId, Handoff, impl Send + use<>), Refusal> {
    let unreadable = |what: &str| Refusal::Refused(format!("the next leader cannot read {what}"));
    let offer = read_frame(stream, MESSAGE_BYTES_MAX).await?;
    let Some([VERSION, group, term, bytes]) = read_numbers(&mut Reader::new(&offer)) else {
        return Err(unreadable("this version of the handoff"));
    };
    check_offer(node, bytes)?;

    let reserved = node.moves.receive_budget.reserve(bytes).await;
    write_frame(stream, &[ACCEPTED]).await?;

    // The shard's state is decoded while the clients' state arrives.
    let shard = read_part(node, stream, handoff_bytes_max(node)).await?;
    let remaining_bytes = handoff_bytes_max(node).saturating_sub(shard.len() as u64);
    let decoded = spawn_blocking(move || menzil_core::Handoff::decode(&shard));
    let clients = read_part(node, stream, remaining_bytes).await?;
    let (position, clients) =
        decode_clients(term, &clients).ok_or_else(|| unreadable("the clients' state"))?;
    let shard = decoded
        .await
        .map_err(io::Error::other)?
        .map_err(|reason| unreadable(&format!("the handoff: {reason}")))?;
    let handoff = Handoff {
        position,
        shard: ShardState::Decoded(Box::new(shard)),
        clients,
    };
    Ok((GroupId(group), handoff, reserved))
}

/// Checks that this node can accept a handoff of about `bytes`.
fn check_offer(node: &Node, bytes: u64) -> Result<(), Refusal> {
    if !node.settings.cluster_keep_connections {
        return Err(Refusal::Disabled);
    }
    if bytes > node.settings.cluster_move_bytes_max.0 {
        return Err(Refusal::Refused(obstacles::too_large_reason(node)));
    }
    if !node.keeps_connections() || !node.moves.has_hook.load(Ordering::Acquire) {
        // An I/O error closes the connection without a refusal, so the sender tries again.
        return Err(io::Error::other("this node is starting").into());
    }
    Ok(())
}

async fn read_part(
    node: &Node,
    stream: &mut PeerStream,
    bytes_max: u64,
) -> Result<Vec<u8>, Refusal> {
    let length = match usize::try_from(stream.read_u64().await?) {
        Ok(length) if length as u64 <= bytes_max => length,
        _ => return Err(Refusal::Refused(obstacles::too_large_reason(node))),
    };
    let mut part = vec![0; length];
    stream.read_exact(&mut part).await?;
    Ok(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_decoded_only_from_their_whole_encoding() {
        let client = |number: u8| MovedClient {
            client: ClientId {
                node: u64::MAX,
                number: number.into(),
            },
            connection: ConnectionId(u64::from(number) << 40),
            state: vec![number; number.into()],
        };
        let position = LogPosition {
            term: 3,
            facts: u64::MAX,
        };
        let bytes = encode_clients(position, &[client(0), client(200)]);
        let (decoded, clients) = decode_clients(3, &bytes).unwrap();
        let parts = |moved: MovedClient| (moved.client, moved.connection, moved.state);
        assert_eq!(decoded, position);
        assert!((clients.into_iter().map(parts)).eq([client(0), client(200)].map(parts)));
        assert!((0..bytes.len()).all(|length| decode_clients(3, &bytes[..length]).is_none()));
    }
}
