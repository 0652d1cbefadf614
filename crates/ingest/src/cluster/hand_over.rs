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
    /// The member to which the last move was requested.
    requested: Option<NodeId>,
}

impl Leader {
    /// Asks for a move that loses no messages, to the first of `members` that can take over. Call it
    /// for as long as the cause lasts. Returns false once the first attempt has had its time.
    pub(super) fn hand_over_to(&self, members: &[NodeId]) -> bool {
        let now = Instant::now();
        let previous = self.leadership.previous_leader;
        let mut members = members.to_vec();
        members.sort_by_key(|member| previous == Some(*member));
        let is_return = members.first() == previous.as_ref();
        let first_attempt = now + if is_return { RETRY_INTERVAL } else { DELAY };
        let mut hand_over = self.hand_over.lock();
        let attempts = hand_over.get_or_insert(HandOver {
            first_attempt,
            next_attempt: first_attempt,
            requested: None,
        });
        if now >= attempts.next_attempt {
            attempts.next_attempt = now + RETRY_INTERVAL;
            // The last request has had no effect, so the other members come first.
            if let Some(last) = members
                .iter()
                .position(|id| attempts.requested == Some(*id))
            {
                members.rotate_left(last + 1);
            }
            attempts.requested = members.into_iter().find(|id| self.request_move(*id));
        }
        now < attempts.first_attempt + RETRY_INTERVAL
    }

    /// Whether an earlier attempt has failed, and it is time for another.
    pub(super) fn is_hand_over_due(&self) -> bool {
        self.hand_over
            .lock()
            .as_ref()
            .is_some_and(|attempts| Instant::now() >= attempts.next_attempt)
    }

    /// Returns whether the move was requested.
    fn request_move(&self, member: NodeId) -> bool {
        let Ok(cluster) = self.cluster() else {
            return false;
        };
        if self.has_ended() {
            return false;
        }
        let is_forced = false;
        let result = move_leader(
            &self.node,
            cluster,
            self.leadership.group,
            member,
            is_forced,
        );
        let outcome = match &result {
            Ok(true) => "the move was requested".to_owned(),
            Ok(false) => "that node is unreachable or drained, or has an alarm".to_owned(),
            Err(reason) => reason.clone(),
        };
        log::warn(
            "cannot store a collection's series or alerts; moving the leader to a node that has them",
            &[
                ("virtual_host", &self.shard.name),
                ("node", &node_name(cluster, member)),
                ("outcome", &outcome),
            ],
        );
        result == Ok(true)
    }
}
