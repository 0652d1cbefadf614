//! Sends a handoff from a virtual host's leader to its successor, on a dedicated connection. A
//! *handoff* holds what the Raft log lacks: transient messages and the state of connections. The
//! leader offers it and copies its messages in parts. It then pauses its clients, commits its log,
//! and sends the remainder.
//!
//! ```text
//! offer              leader: version group term estimated_bytes
//!                            [delivery_bytes]                       successor: answer
//! each copied part   leader: length:u64 part                        successor: answer
//! after the commit   leader: 0:u64, length:u64 shard,
//!                            length:u64 clients                     successor: answer
//!
//! answer  := working* verdict [reason]
//! clients := facts count (node number connection state)*            numbers are varints
//! ```
//! Only a move that is not forced has `delivery_bytes`, and only that may be refused for lack of room.
//! Version 1, which release 0.3.0 speaks, has no `delivery_bytes`, no copied parts, no `0:u64` and no `working`.
//!
//! Invariant: the successor keeps a handoff only once it has all of it and has decoded it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use menzil_cluster::{GroupId, LogPosition, NodeId};
use menzil_core::HandoffDecoder;
use menzil_core::resume::{ClientId, put_list, put_numbers, read_list, read_numbers};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ConnectionId, text_of};
use menzil_peers::{PeerStream, read_frame, write_frame};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::progress::{CHECK_INTERVAL, unless_stalled};
use super::{obstacles, promotion};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::{Handoff, MovedClient, ShardState};
use crate::feature_level;

const SERVICE: &str = "handoff";
const VERSION_WITHOUT_COPY: u64 = 1;
const VERSION: u64 = 2;
/// Each write of this size counts as progress.
const WRITE_BYTES: usize = 16 << 10;
const MESSAGE_BYTES_MAX: usize = 4096;
/// The bytes by which a handoff may exceed `cluster_move_bytes_max`, because the state can grow
/// after its size was estimated.
pub(super) const GROWTH_BYTES_MAX: u64 = 64 << 20;
/// How long the receiver waits for more data. The sender is silent while it pauses its clients.
const RECEIVE_TIMEOUT: Duration = Duration::from_mins(2);
/// A successor waits for contact with the catalog's leader for five seconds.
const CATALOG_CHECKS_MAX: u32 = 500;
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_millis(10);

const ACCEPTED: u8 = 0;
const DISABLED: u8 = 1;
const REFUSED: u8 = 2;
/// The successor is receiving, decoding or waiting for memory, and its verdict follows.
const WORKING: u8 = 3;
const NO_ROOM: u8 = 4;

/// Why a successor does not take a handoff.
pub(super) enum Refusal {
    /// The successor has `cluster_keep_connections` turned off.
    Disabled,
    Refused(String),
    /// The handoff would take the successor too close to an alarm. It would accept a forced move.
    NoRoom(String),
    /// The connection has failed. Another attempt may succeed.
    Failed(io::Error),
}

/// The connection to a successor that has reserved memory for the handoff.
pub(super) struct Successor {
    stream: Box<PeerStream>,
    version: u64,
}

impl Successor {
    /// Connects to the node `to`, offers a handoff of about `bytes`, and waits for its acceptance.
    /// `delivery_bytes` is the memory of its unfinished deliveries, or `None` if the move is forced.
    pub(super) async fn connect(
        node: &Node,
        cluster: &Cluster,
        to: NodeId,
        group: GroupId,
        term: u64,
        bytes: u64,
        delivery_bytes: Option<u64>,
    ) -> Result<Self, Refusal> {
        let version = if node.has_feature_level(feature_level::RELEASE_0_4) {
            VERSION
        } else {
            VERSION_WITHOUT_COPY
        };
        let mut stream = Box::new(cluster.peers.open(to, SERVICE).await?);
        let mut offer = Vec::new();
        put_numbers([version, group.0, term, bytes], &mut offer);
        if version == VERSION
            && let Some(bytes) = delivery_bytes
        {
            offer.put_varint(bytes);
        }
        write_frame(&mut stream, &offer).await?;
        let mut successor = Self { stream, version };
        successor.send(node, &[]).await?;
        Ok(successor)
    }

    /// Whether the messages can be copied before the pause.
    pub(super) fn accepts_copy(&self) -> bool {
        self.version == VERSION
    }

    /// Sends the remainder of the handoff, and waits for the acknowledgement.
    pub(super) async fn finish(
        &mut self,
        node: &Node,
        shard: &[u8],
        clients: &[u8],
    ) -> Result<(), Refusal> {
        if (shard.len() + clients.len()) as u64 > handoff_bytes_max(node) {
            return Err(Refusal::Refused(obstacles::too_large_reason(node)));
        }
        if self.accepts_copy() {
            // An empty part ends the copy.
            self.send(node, &[&[], shard, clients]).await
        } else {
            self.send(node, &[shard, clients]).await
        }
    }

    /// Sends the parts, and waits for one verdict as long as either side makes progress.
    pub(super) async fn send(&mut self, node: &Node, parts: &[&[u8]]) -> Result<(), Refusal> {
        let progress = AtomicU64::new(0);
        let note_progress = || {
            progress.fetch_add(1, Ordering::Relaxed);
            node.moves.progress.fetch_add(1, Ordering::Relaxed);
        };
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let write = async {
            for part in parts {
                writer.write_u64(part.len() as u64).await?;
                for piece in part.chunks(WRITE_BYTES) {
                    writer.write_all(piece).await?;
                    note_progress();
                }
            }
            writer.flush().await.map_err(Refusal::Failed)
        };
        let exchange = async { tokio::try_join!(read_verdict(&mut reader, &note_progress), write) };
        unless_stalled(|| progress.load(Ordering::Relaxed), exchange).await??;
        Ok(())
    }
}

async fn read_verdict(
    stream: &mut (impl AsyncRead + Unpin),
    note_progress: &impl Fn(),
) -> Result<(), Refusal> {
    loop {
        let answer = read_frame(stream, MESSAGE_BYTES_MAX).await?;
        match answer.split_first() {
            Some((&WORKING, _)) => note_progress(),
            Some((&ACCEPTED, _)) => return Ok(()),
            Some((&DISABLED, _)) => return Err(Refusal::Disabled),
            Some((&NO_ROOM, reason)) => return Err(Refusal::NoRoom(text_of(reason))),
            Some((_, reason)) => return Err(Refusal::Refused(text_of(reason))),
            None => return Err(Refusal::Refused(String::new())),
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
            Self::Refused(reason) | Self::NoRoom(reason) => f.write_str(reason),
            Self::Failed(error) => write!(f, "the connection to the next leader failed: {error}"),
        }
    }
}

/// The most bytes that the copied parts of a handoff may have, and also its remainder.
fn handoff_bytes_max(node: &Node) -> u64 {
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
        match receive(node, cluster, &mut stream).await {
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
    let (verdict, reason) = match refusal {
        Refusal::Disabled => (DISABLED, String::new()),
        Refusal::Refused(reason) => (REFUSED, reason),
        Refusal::NoRoom(reason) => (NO_ROOM, reason),
        Refusal::Failed(_) => return,
    };
    let frame = [&[verdict], reason.as_bytes()].concat();
    let _ = write_frame(stream, &frame).await;
}

/// Checks an offer and reads its handoff. Returns the group, the handoff and the reservation of its
/// memory.
async fn receive(
    node: &Node,
    cluster: &Cluster,
    stream: &mut PeerStream,
) -> Result<(GroupId, Handoff, impl Send + use<>), Refusal> {
    let offer = unless_silent(read_frame(stream, MESSAGE_BYTES_MAX)).await?;
    let mut offer = Reader::new(&offer);
    let Some(
        [
            version @ (VERSION_WITHOUT_COPY | VERSION),
            group,
            term,
            bytes,
        ],
    ) = read_numbers(&mut offer)
    else {
        return Err(unreadable("this version of the handoff"));
    };
    let delivery_bytes = offer.varint().ok();
    check_offer(node, bytes)?;

    let mut receiver = Receiver {
        node,
        stream,
        version,
        reported_at: Instant::now(),
    };
    let reserved_bytes = bytes.max(delivery_bytes.unwrap_or_default());
    let reserved = receiver
        .work(node.moves.receive_budget.reserve(reserved_bytes))
        .await?;
    if let Some(delivery_bytes) = delivery_bytes
        && let Some(reason) = super::room::admit(node, bytes, delivery_bytes)
    {
        return Err(Refusal::NoRoom(reason));
    }
    receiver
        .work(await_current_catalog(node, cluster))
        .await??;
    receiver.answer(ACCEPTED).await?;
    let decoder = if version == VERSION {
        receiver.read_copy().await?
    } else {
        HandoffDecoder::default()
    };

    // The shard's state is decoded while the clients' state arrives.
    let mut remaining_bytes = handoff_bytes_max(node);
    let shard = receiver.read_part(&mut remaining_bytes).await?;
    let decoding = spawn_blocking(move || decoder.finish(&shard));
    let clients = receiver.read_part(&mut remaining_bytes).await?;
    let (position, clients) =
        decode_clients(term, &clients).ok_or_else(|| unreadable("the clients' state"))?;
    let shard = receiver.await_decoding(decoding).await?;
    receiver
        .work(await_current_catalog(node, cluster))
        .await??;
    let handoff = Handoff {
        position,
        shard: ShardState::Decoded(Box::new(shard)),
        clients,
    };
    Ok((GroupId(group), handoff, reserved))
}

/// Fails unless this node is in contact with the catalog's leader, without which it would soon have
/// to give up the virtual host. It waits first, because the catalog may be moving too.
async fn await_current_catalog(node: &Node, cluster: &Cluster) -> Result<(), Refusal> {
    for _ in 0..CATALOG_CHECKS_MAX {
        let is_current = cluster
            .check_catalog_current(node.clock.uptime_ms())
            .is_ok()
            && cluster.engine().is_up_to_date(GroupId::CATALOG);
        if is_current {
            return Ok(());
        }
        sleep(CATALOG_CHECK_INTERVAL).await;
    }
    Err(Refusal::Refused(
        "the next leader does not reach a leader of the catalog".to_owned(),
    ))
}

/// Checks that this node can accept a handoff of about `bytes`.
fn check_offer(node: &Node, bytes: u64) -> Result<(), Refusal> {
    if !node.settings.cluster_keep_connections {
        return Err(Refusal::Disabled);
    }
    if bytes > node.settings.cluster_move_bytes_max.0 {
        return Err(Refusal::Refused(obstacles::too_large_reason(node)));
    }
    if !obstacles::fits_in_memory(node, bytes) {
        return Err(Refusal::Refused(obstacles::low_memory_reason(bytes)));
    }
    if !node.keeps_connections() || !node.moves.has_hook.load(Ordering::Acquire) {
        // An I/O error closes the connection without a refusal, so the sender tries again.
        return Err(io::Error::other("this node is starting").into());
    }
    Ok(())
}

/// The successor's end of the connection, after the offer.
struct Receiver<'a> {
    node: &'a Node,
    stream: &'a mut PeerStream,
    version: u64,
    reported_at: Instant,
}

impl Receiver<'_> {
    /// Reads, decodes and acknowledges the parts that are sent before the pause.
    async fn read_copy(&mut self) -> Result<HandoffDecoder, Refusal> {
        let mut decoder = HandoffDecoder::default();
        let mut remaining_bytes = handoff_bytes_max(self.node);
        loop {
            let part = self.read_part(&mut remaining_bytes).await?;
            if part.is_empty() {
                return Ok(decoder);
            }
            let decoding = spawn_blocking(move || decoder.add_part(&part).map(|()| decoder));
            decoder = self.await_decoding(decoding).await?;
            self.answer(ACCEPTED).await?;
        }
    }

    /// Reads a part of at most `remaining_bytes`, and subtracts its size from that.
    async fn read_part(&mut self, remaining_bytes: &mut u64) -> Result<Vec<u8>, Refusal> {
        let length = match usize::try_from(unless_silent(self.stream.read_u64()).await?) {
            Ok(length) if length as u64 <= *remaining_bytes => length,
            _ => return Err(Refusal::Refused(obstacles::too_large_reason(self.node))),
        };
        *remaining_bytes -= length as u64;
        let mut part = vec![0; length];
        for piece in part.chunks_mut(WRITE_BYTES) {
            unless_silent(self.stream.read_exact(piece)).await?;
            self.node.moves.progress.fetch_add(1, Ordering::Relaxed);
            self.report_progress().await?;
        }
        Ok(part)
    }

    async fn await_decoding<T>(
        &mut self,
        task: JoinHandle<Result<T, String>>,
    ) -> Result<T, Refusal> {
        self.work(task)
            .await?
            .map_err(io::Error::other)?
            .map_err(|reason| unreadable(&format!("the handoff: {reason}")))
    }

    /// Reports progress until `work` completes.
    async fn work<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout(CHECK_INTERVAL, &mut work).await {
                return Ok(result);
            }
            self.report_progress().await?;
        }
    }

    async fn report_progress(&mut self) -> io::Result<()> {
        if self.version == VERSION && self.reported_at.elapsed() >= CHECK_INTERVAL {
            self.reported_at = Instant::now();
            self.answer(WORKING).await?;
        }
        Ok(())
    }

    async fn answer(&mut self, code: u8) -> io::Result<()> {
        unless_silent(write_frame(self.stream, &[code])).await
    }
}

async fn unless_silent<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(RECEIVE_TIMEOUT, work).await?
}

fn unreadable(what: &str) -> Refusal {
    Refusal::Refused(format!("the next leader cannot read {what}"))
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
