//! Sends this node's events to the leader of the event exchange's virtual host.
//!
//! ```text
//! node ── a field table: routing key → encoded headers ──► leader
//!      ◄── one byte: whether it leads ──
//! ```
//! Invariant: an event is published at most once, and one that may be lost is counted as dropped.
//! Waiting events stay in the node's event queue, which bounds them.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::NodeId;
use menzil_core::{Notice, NoticeKind};
use menzil_model::{Name, Table, TableBuilder, Value, text_of};
use menzil_peers::{FRAME_BYTES_MAX, PeerStream, read_frame, write_frame};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::shard_driver::AdmissionGuard;

const SERVICE: &str = "events";
/// How long events wait for a leader, and for its answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle connection is reused. After that it may have been closed, and events written to
/// it would be lost.
const IDLE_MAX: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The function that publishes notices in a virtual host that this node leads.
type PublishLocally = fn(&Node, &Name, Vec<Notice>);

#[derive(Default)]
pub(super) struct EventForwarder {
    stream: Option<LeaderStream>,
    /// Whether the last events could not be delivered. Later ones then do not wait for a leader,
    /// because that would also hold up the firehose traces that the same task publishes.
    is_failing: bool,
}

/// An open stream to a leader, which is kept for the next events.
struct LeaderStream {
    leader: NodeId,
    last_used: Instant,
    stream: Box<PeerStream>,
}

/// The outcome of sending events to a leader.
enum SendOutcome {
    Accepted,
    /// No leader has taken the events, so they may be sent again.
    NoLeader,
    /// The leader may have published the events, so they must not be sent again.
    Unknown,
}

impl EventForwarder {
    /// Registers the service that publishes other nodes' events, and returns the sending side.
    pub(super) fn start(node: &Arc<Node>, publish_locally: PublishLocally) -> Self {
        if let Some(cluster) = &node.cluster {
            let node = Arc::clone(node);
            cluster.peers.serve(SERVICE, move |from, stream| {
                let node = Arc::clone(&node);
                async move {
                    if let Some(cluster) = &node.cluster {
                        let received = receive(&node, stream, publish_locally);
                        cluster.while_alive(from, received).await;
                    }
                }
            });
        }
        Self::default()
    }

    /// Sends the events among `notices` to the leader. Returns the notices that this node must
    /// publish itself, or count as dropped. If this node leads, it also returns a guard that delays
    /// a planned change of leader until they are published.
    pub(super) async fn forward(
        &mut self,
        node: &Node,
        vhost: &Name,
        notices: Vec<Notice>,
    ) -> (Vec<Notice>, Option<AdmissionGuard>) {
        let is_event = |notice: &Notice| notice.kind == NoticeKind::Event;
        let Some(cluster) = &node.cluster else {
            return (notices, None);
        };
        if !notices.iter().any(is_event) {
            return (notices, None);
        }

        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            if let Some(admission) = admit(node, vhost) {
                self.is_failing = false;
                return (notices, Some(admission));
            }

            let frame = || encode(notices.iter().filter(|notice| is_event(notice)));
            match self.send(cluster, vhost, frame).await {
                SendOutcome::Accepted => {
                    self.is_failing = false;
                    let others = notices.into_iter().filter(|notice| !is_event(notice));
                    return (others.collect(), None);
                }
                SendOutcome::NoLeader if !self.is_failing && Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await;
                }
                SendOutcome::NoLeader | SendOutcome::Unknown => {
                    self.is_failing = true;
                    return (notices, None);
                }
            }
        }
    }

    async fn send(
        &mut self,
        cluster: &Cluster,
        vhost: &Name,
        frame: impl FnOnce() -> Table,
    ) -> SendOutcome {
        let Some((leader, mut stream)) = self.connect(cluster, vhost).await else {
            return SendOutcome::NoLeader;
        };
        let frame = frame();
        let round_trip = async {
            write_frame(&mut stream, frame.as_bytes()).await.ok()?;
            read_frame(&mut stream, 1).await.ok()
        };
        let Ok(Some(answer)) = timeout(LEADER_TIMEOUT, round_trip).await else {
            return SendOutcome::Unknown;
        };
        self.stream = Some(LeaderStream {
            leader,
            last_used: Instant::now(),
            stream,
        });
        let is_leader = answer.first() == Some(&1);
        if is_leader {
            SendOutcome::Accepted
        } else {
            SendOutcome::NoLeader
        }
    }

    async fn connect(
        &mut self,
        cluster: &Cluster,
        vhost: &Name,
    ) -> Option<(NodeId, Box<PeerStream>)> {
        let leader = cluster.leader_of(vhost.as_bytes()).ok()?;
        if let Some(open) = self.stream.take()
            && open.leader == leader
            && open.last_used.elapsed() < IDLE_MAX
        {
            return Some((leader, open.stream));
        }
        let opened = timeout(
            LEADER_TIMEOUT,
            Box::pin(cluster.peers.open(leader, SERVICE)),
        )
        .await;
        Some((leader, Box::new(opened.ok()?.ok()?)))
    }
}

/// Publishes the events that another node sends, until the stream ends or is malformed.
async fn receive(
    node: &Node,
    mut stream: PeerStream,
    publish_locally: PublishLocally,
) -> Option<Infallible> {
    let vhost = crate::monitoring::events::virtual_host(&node.settings)?;
    loop {
        let frame = read_frame(&mut stream, FRAME_BYTES_MAX).await.ok()?;
        let admission = admit(node, &vhost);
        let is_leader = admission.is_some();
        if is_leader {
            publish_locally(node, &vhost, decode(&Table::new(frame).ok()?)?);
        }
        drop(admission);
        write_frame(&mut stream, &[u8::from(is_leader)])
            .await
            .ok()?;
    }
}

/// Returns a guard that delays a change of leader, if this node leads the virtual host and is not
/// transferring it.
fn admit(node: &Node, vhost: &Name) -> Option<AdmissionGuard> {
    node.shards.get(vhost.as_bytes())?.admit_client()
}

fn encode<'a>(events: impl Iterator<Item = &'a Notice>) -> Table {
    let mut table = TableBuilder::new();
    for event in events {
        let key = text_of(event.routing_key.as_bytes());
        let headers = event.headers.clone().build();
        table = table.field(&key, Value::LongString(headers.as_bytes()));
    }
    table.build()
}

fn decode(events: &Table) -> Option<Vec<Notice>> {
    let events = events.fields().map(|(routing_key, headers)| {
        let Value::LongString(headers) = headers else {
            return None;
        };
        let mut event = Notice::event(&text_of(routing_key));
        let headers = Table::copy_from(headers).ok()?;
        for (name, value) in headers.fields() {
            event.headers = event.headers.field(&text_of(name), value);
        }
        Some(event)
    });
    events.collect()
}
