//! Checks the replicas themselves: their states, their records and their reference counts.
//!
//! A fact is one change to the durable state of a virtual host. Replicas that have applied the same
//! facts must have the same state.
//!
//! A *host* is a simulated node, a *group* is a Raft group, and a *shard* is a replica's state of
//! one virtual host. The journal counts the references to each record, to know when it can be
//! freed.

use std::collections::BTreeMap;

use menzil_cluster::{GroupId, NodeId};
use menzil_core::Shard;
use menzil_model::fact::{SessionChange, SessionState, StoredEntry};
use menzil_model::{Fact, QueueId, RecordIndex};

use super::host::Host;
use super::world::World;
use super::{CheckResult, ensure};

/// The number of states kept for comparison in each group.
const STATES_MAX: usize = 16;

/// Recent replica states by group and fact index, each with the node that reported it.
#[derive(Default)]
pub(super) struct ReplicaStates(BTreeMap<GroupId, BTreeMap<u64, (NodeId, State)>>);

/// The comparable contents of a replica's checkpoint: its queue entries and its other facts.
#[derive(PartialEq)]
struct State {
    entries: Vec<(QueueId, StoredEntry)>,
    facts: Vec<Fact>,
}

impl World {
    /// Checks the term of every replica, and the state and journal records of every follower.
    pub(super) fn audit(&mut self) -> CheckResult {
        // A snapshot that omitted unreadable records leaves the reference counts incomplete.
        let checks_records = !self.env.has_lossy_snapshot;
        for group in self.plan().placements.keys().copied().collect::<Vec<_>>() {
            for host in self.hosts.values() {
                if let Some(status) = host.engine.status(group) {
                    self.env.elections.check_term(group, host.id, status.term)?;
                }
                if let Some((shard, fact)) = host.engine.follower_shard(group) {
                    self.replica_states.compare(group, fact, host.id, shard)?;
                    if checks_records && !host.has_pending_work {
                        host.disk
                            .without_corruption(|| host.check_records(group, shard))?;
                    }
                }
            }
        }
        self.env.report.increment("audits", 1);
        if !checks_records {
            return Ok(());
        }
        for host in self.hosts.values() {
            ensure(host.journal.counters().released_unknown == 0, || {
                format!(
                    "node {} changed the reference count of a record that has none",
                    host.id
                )
            })?;
        }
        Ok(())
    }

    /// Checks the state and records of all replicas, including the leaders. All facts must be
    /// committed, because a leader applies a fact before its followers do.
    pub(super) fn audit_all(&mut self) -> CheckResult {
        for host in self.hosts.values() {
            for group in self.plan().virtual_hosts() {
                let leader_shard = host
                    .drivers
                    .get(&group)
                    .map(|driver| (&*driver.shard, driver.leadership.committed()));
                if let Some((shard, fact)) =
                    leader_shard.or_else(|| host.engine.follower_shard(group))
                {
                    self.replica_states.compare(group, fact, host.id, shard)?;
                    host.check_records(group, shard)?;
                }
            }
        }
        Ok(())
    }
}

impl ReplicaStates {
    /// Compares `shard` with the state that was first recorded at index `fact`. If there is no such
    /// state, it records this one.
    fn compare(&mut self, group: GroupId, fact: u64, node: NodeId, shard: &Shard) -> CheckResult {
        let states = self.0.entry(group).or_default();
        let state = State::from_shard(shard);
        if let Some((other, recorded)) = states.get(&fact) {
            return ensure(state == *recorded, || {
                let difference = first_difference(&state.entries, &recorded.entries)
                    .or_else(|| first_difference(&state.facts, &recorded.facts));
                format!(
                    "replicas of {group:?} on nodes {node} and {other} differ at fact {fact}: {}",
                    difference.unwrap_or_default()
                )
            });
        }
        states.insert(fact, (node, state));
        if states.len() > STATES_MAX {
            states.pop_first();
        }
        Ok(())
    }
}

impl State {
    fn from_shard(shard: &Shard) -> Self {
        let mut entries = Vec::new();
        let mut facts = Vec::new();
        shard.freeze().write(&mut |fact| match fact {
            Fact::Page {
                queue,
                entries: page,
            } => entries.extend(page.entries().map(|entry| (*queue, entry))),
            // A leader's checkpoint has counters that its transient traffic has advanced.
            Fact::Numbering { .. } | Fact::QueueState { .. } | Fact::Delivering { .. } => {}
            // Each replica derives arrival times on its own.
            Fact::Catalogued { section, .. } if section.as_bytes() == b"arrivals" => {}
            // On a full disk a new leader marks a client as disconnected without writing a record,
            // so the next leader sets a different time.
            Fact::Session {
                session,
                change: SessionChange::State(state),
            } => facts.push(Fact::Session {
                session: *session,
                change: SessionChange::State(SessionState {
                    left_at: None,
                    ..state.clone()
                }),
            }),
            _ => facts.push(fact.clone()),
        });
        entries.sort_by_key(|(queue, entry)| (*queue, entry.sequence));
        Self { entries, facts }
    }
}

impl Host {
    /// Checks that every journal record that `shard` refers to is readable and has the right
    /// reference count.
    fn check_records(&self, group: GroupId, shard: &Shard) -> CheckResult {
        let id = self.id;
        let mut references_by_fact = BTreeMap::<u64, u32>::new();
        shard.for_each_reference(&mut |first, records, references| {
            for fact in first..first + records {
                *references_by_fact.entry(fact).or_default() += references;
            }
        });

        let locate = |fact| {
            self.engine
                .locate_fact(group, fact)
                .expect("an applied fact")
        };
        let expected_counts: Vec<(u64, u32)> = references_by_fact
            .iter()
            .map(|(fact, count)| (locate(*fact).index, *count))
            .collect();
        // All facts of a replica are stored under the same shard ID, so any index serves.
        let shard_id = locate(0).shard;
        let records = expected_counts.iter().map(|(index, _)| RecordIndex(*index));
        for (fact, read) in references_by_fact
            .keys()
            .zip(self.journal.payloads(shard_id, records))
        {
            read.map_err(|error| {
                format!("fact {fact} of {group:?} cannot be read on node {id}: {error}")
            })?;
        }
        match first_difference(&self.journal.references(shard_id), &expected_counts) {
            Some(difference) => Err(format!(
                "the reference counts of {group:?} on node {id} are wrong: {difference}"
            )),
            None => Ok(()),
        }
    }
}

fn first_difference<T: PartialEq + std::fmt::Debug>(left: &[T], right: &[T]) -> Option<String> {
    let at = (0..left.len().max(right.len())).find(|at| left.get(*at) != right.get(*at))?;
    Some(format!("{:?} against {:?}", left.get(at), right.get(at)))
}
