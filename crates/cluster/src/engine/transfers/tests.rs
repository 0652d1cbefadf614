use std::sync::Arc;

use menzil_core::{Log as _, ShardSettings};
use menzil_journal::Journal;
use menzil_journal::testing::MemoryDisk;
use menzil_model::{Fact, Name};

use crate::{
    ClosedLog, Engine, Event, GroupId, Leadership, Members, NodeId, Options, Placement, Recovery,
    Resources, TICK_MS,
};

const GROUP: GroupId = GroupId(1);
const NODES: [NodeId; 3] = [1, 2, 3];

/// Three engines with one group, which node 1 leads at first.
struct Cluster {
    engines: Vec<(Engine<MemoryDisk>, Arc<Journal<MemoryDisk>>)>,
    now_ms: u64,
    /// Messages to and from this node are lost.
    cut_off: Option<NodeId>,
    /// Messages between these two nodes are lost.
    broken_link: Option<[NodeId; 2]>,
    promotions: Vec<(NodeId, Arc<Leadership>)>,
    /// Each plan's successor, and whether it is optional.
    plans: Vec<(NodeId, bool)>,
}

fn start(node: NodeId, group: GroupId) -> (Engine<MemoryDisk>, Arc<Journal<MemoryDisk>>) {
    let mut recovery = Recovery::new(ShardSettings::default());
    let options = menzil_journal::Options {
        segment_bytes: 1 << 20,
        checkpoint_reserve_bytes: 0,
        ..menzil_journal::Options::default()
    };
    let journal = Arc::new(Journal::open(MemoryDisk::new(node), options, &mut recovery).unwrap());
    let options = Options {
        node,
        seed: node,
        log_retention_bytes: 1 << 20,
        entry_bytes: 1 << 16,
        node_timeout_ms: 1000,
        shard: ShardSettings::default(),
    };
    let mut engine =
        Engine::new(Arc::clone(&journal), recovery.finish(), options, 0, || ()).unwrap();
    let placement = Placement {
        initial_voters: NODES.to_vec(),
        members: Members::from_voters(NODES.to_vec()),
    };
    engine.set_nodes(&NODES);
    engine.set_prepares_transfers(true);
    engine
        .set_groups([(group, placement)].into(), GroupId(2))
        .unwrap();
    (engine, journal)
}

impl Cluster {
    fn new() -> Self {
        Self::with_group(GROUP)
    }

    fn with_group(group: GroupId) -> Self {
        let mut cluster = Self {
            engines: NODES.map(|node| start(node, group)).into(),
            now_ms: 0,
            cut_off: None,
            broken_link: None,
            promotions: Vec::new(),
            plans: Vec::new(),
        };
        cluster.tick(10);
        assert_eq!(cluster.leader().0, 1);
        cluster
    }

    fn engine(&mut self, node: NodeId) -> &mut Engine<MemoryDisk> {
        &mut self.engines[usize::try_from(node).unwrap() - 1].0
    }

    /// The last promotion.
    fn leader(&self) -> (NodeId, Arc<Leadership>) {
        self.promotions.last().unwrap().clone()
    }

    fn tick(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now_ms += TICK_MS;
            for (engine, _) in &mut self.engines {
                engine.tick(self.now_ms);
            }
            self.settle();
        }
    }

    /// Does all that needs no tick.
    fn settle(&mut self) {
        while NODES.map(|node| self.step(node)).contains(&true) {}
    }

    /// Returns whether the node did anything.
    fn step(&mut self, node: NodeId) -> bool {
        let now_ms = self.now_ms;
        let place = usize::try_from(node).unwrap() - 1;
        let (engine, journal) = &mut self.engines[place];
        let has_more = engine.process_pending(now_ms).unwrap();
        let journal = Arc::clone(journal);
        let events = engine.take_events();
        let is_busy = journal.step().unwrap().is_some() || has_more || !events.is_empty();
        for event in events {
            if let Event::Send { to, message } = event {
                let is_broken = self
                    .broken_link
                    .is_some_and(|ends| ends.contains(&node) && ends.contains(&to));
                if !is_broken && self.cut_off.is_none_or(|lost| lost != to && lost != node) {
                    self.engine(to).receive(node, message, now_ms).unwrap();
                }
            } else if let Event::Promoted { leadership, .. } = event {
                self.promotions.push((node, leadership));
            } else if let Event::TransferPlanned {
                to, is_optional, ..
            } = event
            {
                self.plans.push((to, is_optional));
            } else if let Event::Reload(group) = event {
                let reloaded = self.engine(node).begin_reload(group).unwrap().run(&journal);
                self.engine(node).finish_reload(reloaded.unwrap());
            }
        }
        is_busy
    }

    /// Plans a transfer, appends a fact before the log is closed and one after it, and commits.
    fn close_log(&mut self, to: NodeId) -> (Arc<Leadership>, ClosedLog) {
        let (node, leadership) = self.leader();
        assert!(self.engine(node).transfer_leadership(GROUP, to));
        let kept = append(&leadership);
        let closed = self.engine(node).close_log(&leadership).unwrap();
        let discarded = append(&leadership);
        assert!(leadership.is_log_closed() && leadership.committed() < kept);
        self.tick(2);
        assert_eq!(leadership.committed(), closed.last_fact);
        assert!((kept..discarded).contains(&closed.last_fact) && !leadership.has_ended());
        (leadership, closed)
    }
}

fn append(leadership: &Leadership) -> u64 {
    let name = Name::from("/");
    leadership
        .begin_proposal()
        .append(&Fact::VirtualHostCreated { name }, 0)
}

#[test]
fn only_the_next_leadership_follows_a_closed_log_and_it_needs_no_tick() {
    let mut cluster = Cluster::new();
    let (old, closed) = cluster.close_log(2);
    assert_eq!(cluster.plans, [(2, true)]);
    assert!(cluster.engine(1).complete_transfer(&old));
    cluster.settle();
    let (node, next) = cluster.leader();
    assert_eq!((node, next.previous_log_end), (2, closed.position));
    assert_eq!(next.previous_leader, Some(1));

    // Node 2 writes no fact, but may have delivered transient messages.
    assert!(cluster.engine(2).transfer_leadership(GROUP, 1));
    assert!(cluster.engine(2).complete_transfer(&next));
    cluster.settle();
    let (node, third) = cluster.leader();
    assert_eq!(
        (node, third.previous_log_end.facts),
        (1, closed.position.facts)
    );
    assert_ne!(third.previous_log_end, closed.position);
}

#[test]
fn after_a_failed_transfer_the_old_leader_follows_its_own_log_in_a_later_term() {
    for is_cancelled in [true, false] {
        let mut cluster = Cluster::new();
        let (old, closed) = cluster.close_log(2);
        cluster.cut_off = Some(2);
        if is_cancelled {
            cluster.engine(1).cancel_transfer(&old);
            cluster.settle();
        } else {
            assert!(cluster.engine(1).complete_transfer(&old));
            cluster.tick(25);
        }
        let (node, next) = cluster.leader();
        assert_eq!((node, next.previous_log_end), (1, closed.position));
        assert!(old.has_ended() && next.term > old.term && !next.is_log_closed());
    }
}

#[test]
fn a_drain_waits_for_the_host_plans_again_after_a_cancel_and_prefers_upgraded_nodes() {
    let mut cluster = Cluster::new();
    let (_, leadership) = cluster.leader();
    cluster.engine(1).set_draining(true);
    for outdated in [2, 3] {
        cluster.engine(1).set_outdated_nodes(vec![1, outdated]);
        cluster.tick(10);
        let fact = append(&leadership);
        cluster.settle();
        assert!(leadership.committed() >= fact && cluster.engine(1).confirm_transfer(&leadership));
        cluster.engine(1).cancel_transfer(&leadership);
    }
    assert_eq!(cluster.plans, [(3, false), (2, false)]);

    cluster.tick(1);
    cluster.engine(1).mark_lost(2);
    assert!(!cluster.engine(1).confirm_transfer(&leadership));
    assert!(!cluster.engine(1).complete_transfer(&leadership) && !leadership.is_log_closed());
}

#[test]
fn a_shard_that_is_always_in_a_batch_keeps_its_leadership_and_commits() {
    let mut cluster = Cluster::new();
    let (_, leadership) = cluster.leader();
    let earlier = append(&leadership);
    let batch = leadership.begin_proposal();
    cluster.tick(100);
    assert!(leadership.committed() < earlier);

    drop(batch);
    let _next_batch = leadership.begin_proposal();
    cluster.settle();
    assert!(leadership.committed() >= earlier && !leadership.has_ended());
}

#[test]
fn a_shard_that_is_stuck_for_a_minute_loses_its_leadership() {
    let mut cluster = Cluster::new();
    let (_, leadership) = cluster.leader();
    append(&leadership);
    let mut batch = leadership.begin_proposal();
    let fact = batch.append(&Fact::Identity(1), 0);
    cluster.tick(59_000 / TICK_MS);
    assert!(!leadership.has_ended());
    cluster.tick(3000 / TICK_MS);
    assert_ne!(cluster.leader().0, 1);

    drop(batch);
    cluster.tick(2);
    assert!(leadership.has_ended() && leadership.committed() < fact);
    assert_eq!(cluster.engine(1).uncommitted_gauge().bytes(), 0);
    assert_eq!(leadership.buffered_bytes(), 0);
}

#[test]
fn a_host_that_prepares_nothing_has_its_groups_transferred_at_once() {
    let mut cluster = Cluster::new();
    cluster.engine(1).set_prepares_transfers(false);
    assert!(cluster.engine(1).transfer_leadership(GROUP, 3));
    cluster.settle();
    assert_eq!((cluster.leader().0, cluster.plans.len()), (3, 0));
}

#[test]
fn the_catalog_moves_once_to_the_node_that_reaches_both_others() {
    for (is_busy, has_memory_alarm) in [(false, false), (true, false), (false, true)] {
        let mut cluster = Cluster::with_group(GroupId::CATALOG);
        cluster.broken_link = Some([1, 2]);
        for _ in 0..10_000 / TICK_MS {
            cluster.engine(3).set_resources(Resources {
                has_disk_space: true,
                has_memory_alarm,
                spare_bytes: u64::MAX,
                catch_up_bytes: u64::MAX,
            });
            if is_busy {
                let (_, leadership) = cluster.leader();
                leadership.begin_proposal().append(&Fact::Identity(1), 0);
            }
            cluster.tick(1);
        }
        let leaders: Vec<_> = cluster.promotions.iter().map(|(node, _)| *node).collect();
        assert_eq!(leaders, [1, 3]);
    }
}

#[test]
fn the_catalog_stays_when_its_leader_is_the_first_to_notice_a_crash() {
    let mut cluster = Cluster::with_group(GroupId::CATALOG);
    cluster.cut_off = Some(2);
    cluster.engine(1).mark_lost(2);
    cluster.tick(10_000 / TICK_MS);
    assert_eq!(cluster.promotions.len(), 1);
}

#[test]
fn a_leader_that_commits_its_own_removal_steps_down() {
    let group = GroupId::CATALOG;
    let mut cluster = Cluster::with_group(group);
    let status = |cluster: &mut Cluster| cluster.engine(3).status(group).unwrap();
    let last_index = status(&mut cluster).last_index;
    let placement = Placement {
        initial_voters: NODES.to_vec(),
        members: Members::from_voters(vec![1, 2]),
    };

    // Only node 3 receives its removal, so only that node can win the next election.
    cluster.broken_link = Some([1, 2]);
    let now_ms = cluster.now_ms;
    let leader = cluster.engine(1);
    leader
        .set_groups([(group, placement)].into(), GroupId(2))
        .unwrap();
    leader.tick(now_ms);
    while cluster.step(1) {}
    cluster.cut_off = Some(1);
    cluster.settle();
    assert!(status(&mut cluster).last_index > last_index);
    let is_removed = (0..200).any(|_| {
        cluster.tick(1);
        !status(&mut cluster).members.contains(3)
    });
    assert!(is_removed);
    assert_eq!(status(&mut cluster).leader, Some(3));

    cluster.tick(1);
    assert_eq!(status(&mut cluster).leader, None);
}
