//! Checks Raft's elections by reading the encoded messages.
//!
//! A term must have at most one leader, and a node must vote for at most one candidate in a term,
//! even across restarts. Each virtual host, and the cluster's metadata, is replicated by its own
//! Raft *group*.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::{Event, GroupId, Message, NodeId};
use menzil_model::wire::Reader;

use super::{CheckResult, ensure};

// The first byte of a message is its kind.
const APPEND: u8 = 0;
const HEARTBEAT: u8 = 2;
const REQUEST_VOTE: u8 = 6;
const VOTE: u8 = 7;
const CLAIMS: u8 = 33;

/// The bit of the second byte that marks a refused vote.
const REJECTED_FLAG: u8 = 2;

#[derive(Default)]
pub(super) struct Elections {
    leaders: BTreeMap<(GroupId, u64), NodeId>,
    /// The candidate that received each vote, by group, voter and term.
    votes: BTreeMap<(GroupId, NodeId, u64), NodeId>,
    /// The terms in which each group's leaderships began.
    promotions: BTreeSet<(GroupId, u64)>,
}

impl Elections {
    /// Checks that a leadership continues after a new election only if no other one came between.
    pub(super) fn check_leadership(&mut self, event: &Event) -> CheckResult {
        if let Event::Promoted { leadership, .. } = event {
            self.promotions.insert((leadership.group, leadership.term));
        }
        let Event::Continued(leadership) = event else {
            return Ok(());
        };
        let group = leadership.group;
        let term = leadership.term;
        let terms = (group, term)..=(group, leadership.raft_term());
        ensure(self.promotions.range(terms).count() == 1, || {
            format!("the leader of {group:?} in term {term} continues after another leader")
        })
    }

    pub(super) fn record_message(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &[u8],
    ) -> CheckResult {
        let [
            kind @ (APPEND | HEARTBEAT | REQUEST_VOTE | VOTE),
            flags,
            rest @ ..,
        ] = message
        else {
            return Ok(());
        };
        let mut reader = Reader::new(rest);
        let group = GroupId(reader.varint().expect("a Raft message"));
        let _floor = reader.varint().expect("a Raft message");
        let term = reader.varint().expect("a Raft message");
        match *kind {
            // A candidate votes for itself.
            REQUEST_VOTE => self.record_vote(group, from, term, from),
            VOTE if flags & REJECTED_FLAG == 0 => self.record_vote(group, from, term, to),
            VOTE => Ok(()),
            // Only a leader sends entries and heartbeats.
            _ => self.record_leader(group, term, from),
        }
    }

    pub(super) fn record_leader(&mut self, group: GroupId, term: u64, node: NodeId) -> CheckResult {
        let first = *self.leaders.entry((group, term)).or_insert(node);
        ensure(first == node, || {
            format!("{group:?} has two leaders in term {term}: nodes {first} and {node}")
        })
    }

    fn record_vote(
        &mut self,
        group: GroupId,
        voter: NodeId,
        term: u64,
        node: NodeId,
    ) -> CheckResult {
        let first = *self.votes.entry((group, voter, term)).or_insert(node);
        ensure(first == node, || {
            format!("node {voter} votes twice in term {term} of {group:?}")
        })
    }

    /// Checks that a replica's current term is not below the term of its last vote. Otherwise the
    /// replica could vote in that term again.
    pub(super) fn check_term(&self, group: GroupId, node: NodeId, term: u64) -> CheckResult {
        let mut later_votes = self
            .votes
            .range((group, node, term + 1)..=(group, node, u64::MAX));
        match later_votes.next() {
            Some(((_, _, vote_term), _)) => Err(format!(
                "node {node} has forgotten its vote in term {vote_term} of {group:?}"
            )),
            None => Ok(()),
        }
    }

    /// Returns the number of terms that had a leader.
    pub(super) fn terms_with_leader(&self) -> u64 {
        self.leaders.len() as u64
    }
}

/// Whether the message lists the groups that its sender leads.
pub(super) fn is_claims(message: &Message) -> bool {
    let mut encoded = Vec::new();
    message.encode(&mut encoded);
    encoded.first() == Some(&CLAIMS)
}
