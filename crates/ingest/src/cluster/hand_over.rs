//! Moves the leadership to a member whose series or alerts a new leader cannot store.

use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::NodeId;
use menzil_node::cluster::operations::rebalance::move_leader;

use super::{Leader, node_name};

/// How long the cause must last before the first attempt.
const DELAY: Duration = Duration::from_secs(1);

/// The time between two attempts. It is also the delay before a move back to the previous leader,
/// which may have the same problem with another collection.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The attempts of one leader.
pub(super) struct HandOver {
    first_attempt: Instant,
    next_attempt: Instant,
}

impl Leader {
    /// Asks for a move that loses no messages. Call it for as long as the cause lasts. Returns false
    /// once the first attempt has had its time.
    pub(super) fn hand_over_to(&self, member: NodeId) -> bool {
        let now = Instant::now();
        let is_return = self.leadership.previous_leader == Some(member);
        let first_attempt = now + if is_return { RETRY_INTERVAL } else { DELAY };
        let mut hand_over = self.hand_over.lock();
        let attempts = hand_over.get_or_insert(HandOver {
            first_attempt,
            next_attempt: first_attempt,
        });
        if now >= attempts.next_attempt {
            attempts.next_attempt = now + RETRY_INTERVAL;
            self.request_move(member);
        }
        now < attempts.first_attempt + RETRY_INTERVAL
    }

    fn request_move(&self, member: NodeId) {
        let Ok(cluster) = self.cluster() else {
            return;
        };
        if self.has_ended() {
            return;
        }
        let is_forced = false;
        let outcome = match move_leader(
            &self.node,
            cluster,
            self.leadership.group,
            member,
            is_forced,
        ) {
            Ok(true) => "the move was requested".to_owned(),
            Ok(false) => "that node is unreachable or drained, or has an alarm".to_owned(),
            Err(reason) => reason,
        };
        log::warn(
            "cannot store a collection's series or alerts; moving the leader to a node that has them",
            &[
                ("virtual_host", &self.shard.name),
                ("node", &node_name(cluster, member)),
                ("outcome", &outcome),
            ],
        );
    }
}
