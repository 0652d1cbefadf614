//! Names the messages that a change of leader without a handoff would lose, and decides whether
//! that loss is permitted. A move is *forced* if it is.
//!
//! Invariant: only an operator's `--force` and the stop of the process force a move.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::{GroupId, Leadership, NodeId};
use serde::{Deserialize, Serialize};

use super::promotion;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::{CountedLoss, VhostAtRisk};
use crate::driver::shard_driver::ShardDriver;

const SERVICE: &str = "force-moves";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Counting locks the shard, so it ends at this number of messages.
const COUNT_MAX: usize = 100_000;
/// The losses of one leadership are listed together until their description has this size.
const DESCRIPTION_BYTES_MAX: usize = 1024;
/// How long a request to force one move is valid. Its sender repeats it until the leader has moved.
const REQUEST_LIFETIME: Duration = Duration::from_secs(2);

/// The number of a virtual host's messages that are not in its log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TransientMessages(usize);

impl TransientMessages {
    /// Returns `None` if the shard has no such messages. Blocks the thread.
    pub(super) fn count(shard: &ShardDriver) -> Option<Self> {
        let count = shard.inspect(|shard| shard.count_transient_messages(COUNT_MAX));
        (count > 0).then_some(Self(count))
    }
}

impl fmt::Display for TransientMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            1 => f.write_str("1 transient message"),
            COUNT_MAX => write!(f, "at least {COUNT_MAX} transient messages"),
            count => write!(f, "{count} transient messages"),
        }
    }
}

pub(super) fn describe_messages(count: u64) -> String {
    match count {
        1 => "1 message".to_owned(),
        count => format!("{count} messages"),
    }
}

/// Why a move has lost some of the transient messages.
#[derive(Clone, Copy)]
pub(super) enum LossCause {
    ClosedConnections,
    Unreadable,
}

/// Reports lost messages in the log, in the metrics and to the command that waits for the move.
pub(super) fn report_partial_loss(node: &Node, shard: &ShardDriver, count: u64, cause: LossCause) {
    let Some(leadership) = shard.commit_progress.leadership() else {
        return;
    };
    if count == 0 {
        return;
    }
    let reason = match cause {
        LossCause::ClosedConnections => {
            "temporary queues were deleted with connections that cannot move"
        }
        LossCause::Unreadable => "reading from the disk failed",
    };
    let name = &shard.name;
    log::error(
        "the move of a virtual host has lost transient messages",
        &[
            ("virtual_host", name),
            ("messages", &count),
            ("why", &reason),
        ],
    );
    promotion::count_transient_loss(node, name, leadership.term);
    let messages = describe_messages(count);
    let loss = CountedLoss {
        term: leadership.term,
        description: format!("the move lost {messages} in vhost '{name}', because {reason}"),
        is_total: false,
    };
    record_loss(node, shard, loss);
}

/// Reports a transfer without a handoff to the command that waits for it.
pub(super) fn report_total_loss(
    node: &Node,
    shard: &ShardDriver,
    term: u64,
    messages: TransientMessages,
) {
    let loss = CountedLoss {
        term,
        description: describe_total_loss(&format!("{messages} in vhost '{}'", shard.name)),
        is_total: true,
    };
    record_loss(node, shard, loss);
}

pub(super) fn describe_total_loss(messages: &str) -> String {
    format!("a leader changed without its messages, which lost {messages}")
}

fn record_loss(node: &Node, shard: &ShardDriver, mut loss: CountedLoss) {
    let mut losses = node.moves.counted_losses.lock();
    if let Some(earlier) = losses.get(&shard.name)
        && earlier.term == loss.term
        && earlier.description.len() < DESCRIPTION_BYTES_MAX
        && !loss.is_total
    {
        loss.description = format!("{}; {}", earlier.description, loss.description);
    }
    losses.retain(|name, _| node.has_vhost(name.as_bytes()));
    losses.insert(shard.name.clone(), loss.clone());
    let of_hand_over = &mut node.moves.hand_over.lock().counted_losses;
    of_hand_over.retain(|name, _| losses.contains_key(name));
    of_hand_over.insert(shard.name.clone(), loss);
}

/// Adds the messages that would be lost to the reason why no handoff is possible.
pub(super) fn explain(messages: Option<TransientMessages>, reason: &str) -> String {
    match messages {
        Some(messages) => format!("{messages} would be lost, because {reason}"),
        None => reason.to_owned(),
    }
}

/// Returns the virtual hosts that have transient messages on this node. Blocks the thread.
pub(super) fn find_vhosts_at_risk(node: &Node) -> Vec<VhostAtRisk> {
    node.shards
        .all()
        .filter_map(|shard| {
            let leadership = shard.commit_progress.leadership()?;
            let messages = TransientMessages::count(&shard)?;
            Some(VhostAtRisk {
                name: shard.name.clone(),
                group: leadership.group,
                term: leadership.term,
                description: format!("{messages} in vhost '{}'", shard.name),
            })
        })
        .collect()
}

/// The moves that an operator forces.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Force {
    /// The move of one leadership.
    Move { group: u64, term: u64 },
    /// All moves of a node that is being removed.
    Removal,
}

/// Tells `leader` that these moves may lose messages. Returns false if it does not answer, or runs
/// a release before 0.4.0. Blocks the thread.
pub(crate) fn force(node: &Node, cluster: &Cluster, leader: NodeId, request: Force) -> bool {
    if leader == cluster.local_id() {
        record_force(node, request);
        return true;
    }
    let peers = Arc::clone(&cluster.peers);
    let call = async move {
        tokio::time::timeout(
            ANSWER_TIMEOUT,
            peers.call::<_, ()>(leader, SERVICE, &request),
        )
        .await
    };
    matches!(cluster.block_on(call), Some(Ok(Ok(()))))
}

/// Registers the service that answers [`force`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, request: Force| {
        record_force(&node, request);
        std::future::ready(())
    });
}

fn record_force(node: &Node, request: Force) {
    let mut forced = node.moves.forced.lock();
    match request {
        Force::Move { group, term } => {
            forced
                .requests
                .insert((GroupId(group), term), Instant::now());
        }
        Force::Removal => forced.is_leaving = true,
    }
}

/// Whether every move away from this node is forced.
pub(super) fn are_all_forced(node: &Node) -> bool {
    let forced = node.moves.forced.lock();
    forced.is_hand_over_forced || forced.is_leaving
}

/// Whether an operator has just asked to force the move of this leadership.
pub(super) fn is_force_requested(node: &Node, leadership: &Leadership) -> bool {
    let requests = &mut node.moves.forced.lock().requests;
    requests.retain(|_, requested_at| requested_at.elapsed() < REQUEST_LIFETIME);
    requests.contains_key(&(leadership.group, leadership.term))
}
