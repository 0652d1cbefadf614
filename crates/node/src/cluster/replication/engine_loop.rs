//! Drives the replication engine, which runs all Raft groups of a node.
//!
//! A *step* passes the queued input to the engine, lets it do its pending work, and dispatches the
//! resulting events. An *inline* step runs on the thread that has the work instead of the
//! replication thread, which saves a thread switch. A *lane* is one of the replication connections
//! to another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use menzil_base::fatal::stop_node;
use menzil_base::log;
use menzil_cluster::{
    Engine, Event, GroupId, LogRead, Message, NodeId, ReplicaError, Resources, TICK_MS, Warning,
};
use menzil_journal::OsDisk;
use menzil_peers::{Input, Lane};
use parking_lot::MutexGuard;

use super::catalog_contact::CatalogContact;
use super::leadership::LeadershipEvent;
use super::{release, snapshots, space, versions};
use crate::cluster::moves::Plan;
use crate::cluster::state::{Cluster, StepGuard, View};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::resources::alarms::Alarm;

const TICK: Duration = Duration::from_millis(TICK_MS);
/// The size at which a frame is sent without waiting for the engine's remaining messages.
const FRAME_BYTES: usize = 1 << 20;
/// The prepared disk space that a step outside the replication thread needs, so that it never has
/// to prepare a segment. It covers the records of the largest input of such a step.
const INLINE_RESERVE_BYTES: u64 = 2 << 20;

/// Channels to the worker threads. The threads run until these senders are dropped, so the result
/// of a send can be ignored.
pub(super) struct Workers {
    pub(super) commits: Arc<release::Queue>,
    pub(super) changes: Sender<LeadershipEvent>,
    pub(super) reloads: Sender<GroupId>,
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.commits.close();
    }
}

/// The replication thread: it ticks, and does the steps that other threads leave to it.
pub(super) fn run(node: &Arc<Node>, cluster: &Cluster, workers: Arc<Workers>) {
    let mut tick_at = Instant::now();
    let mut contact = CatalogContact::default();
    while let Some(step) = cluster.inbox.begin_step(tick_at) {
        // This time is read first, so that a later pause cannot make the catalog seem newer.
        let uptime_ms = node.clock.uptime_ms();
        let now = Instant::now();
        let is_tick_due = now >= tick_at;
        if is_tick_due {
            tick_at = now + TICK;
        }
        let is_catalog_current =
            run_step(node, cluster, &workers, step, cluster.engine(), is_tick_due);
        if is_catalog_current && contact.observe(node, cluster, uptime_ms, is_tick_due) {
            // The leadership thread stores the time, so that it first applies the changes of the
            // catalog that are already in its queue.
            let _ = workers
                .changes
                .send(LeadershipEvent::CatalogIsCurrent(uptime_ms));
        }
    }
    // The node is stopping. End all leaderships, and release what waits for them.
    cluster.engine().resign();
    let events = cluster.engine().take_events();
    let committed = dispatch(node, cluster, events, &workers);
    release::release_committed(node, &committed, &workers.commits);
    drop(workers);
}

/// Lets other threads step the engine, until [`run`] has ended.
pub(super) fn enable_inline_steps(node: &Arc<Node>, cluster: &Cluster, workers: &Arc<Workers>) {
    let node = Arc::downgrade(node);
    let workers = Arc::downgrade(workers);
    cluster.inbox.set_inline_step(move |bytes| {
        if let Some(node) = node.upgrade()
            && let Some(workers) = workers.upgrade()
            && let Some(cluster) = &node.cluster
        {
            if !node.journal.has_reserve(INLINE_RESERVE_BYTES) {
                return cluster.inbox.wake();
            }
            // Any step may have to propose or commit all uncommitted bytes.
            let bytes = bytes.saturating_add(cluster.uncommitted.bytes());
            let Some(step) = cluster.inbox.try_begin_step(bytes) else {
                return;
            };
            match cluster.try_engine() {
                Some(engine) => {
                    let is_tick_due = false;
                    run_step(&node, cluster, &workers, step, engine, is_tick_due);
                }
                None => cluster.inbox.wake(),
            }
        }
    });
}

/// Runs one step of the engine, and returns whether the engine takes the catalog to be current.
fn run_step(
    node: &Arc<Node>,
    cluster: &Cluster,
    workers: &Workers,
    step: StepGuard<'_>,
    mut engine: MutexGuard<'_, Engine<OsDisk>>,
    is_tick_due: bool,
) -> bool {
    let alarms = &node.alarms;
    let now_ms = node.clock.now_ms();
    engine.set_alarms(alarms.has_disk_space(), alarms.is_raised(Alarm::Memory));
    let received = step
        .take_inputs()
        .into_iter()
        .try_for_each(|input| receive(&mut engine, input, now_ms));
    if is_tick_due {
        engine.set_resources(resources(node));
        engine.set_stopping(*node.stopping.borrow());
        engine.tick(now_ms);
    }
    let processed = received.and_then(|()| engine.process_pending(now_ms));
    let has_more = processed.unwrap_or_else(|error| stop_node(&error.to_string()));

    let events = engine.take_events();
    let is_catalog_current = engine.is_up_to_date(GroupId::CATALOG);
    let is_majority_disk_low = engine.lacks_quorum_disk_space();
    MutexGuard::unlock_fair(engine);

    crate::resources::monitor::set_majority_disk_low(node, is_majority_disk_low);
    let committed = dispatch(node, cluster, events, workers);
    if has_more {
        cluster.inbox.wake();
    }
    // The step ends before confirms are sent. A client may publish again at once, and its thread
    // can run an inline step only if the engine is idle.
    drop(step);
    release::release_committed(node, &committed, &workers.commits);
    is_catalog_current
}

fn resources(node: &Node) -> Resources {
    let usage = node.alarms.usage();
    let segment_bytes = node.settings.segment_bytes.0;
    let headroom_bytes = match usage.disk_free {
        // The system does not report free space.
        0 => u64::MAX,
        free => free.saturating_sub(usage.disk_free_limit),
    };
    // The log for absent members leaves about the space at which backlogs can be blocked.
    let reserved_bytes = usage.disk_free_limit.saturating_add(4 * segment_bytes);
    // A blocked backlog keeps the disk at that level, where a snapshot fits only in place of the
    // member's replica. A short absence must not need one.
    let spare_bytes_min = (headroom_bytes.saturating_sub(segment_bytes) / 2).min(segment_bytes);
    // Log that is given up is freed only by the next checkpoint, and the journal writes on meanwhile.
    // During a snapshot, publishers are throttled instead.
    let burst_bytes = match node.alarms.snapshot_count.load(Ordering::Relaxed) {
        0 => node.alarms.recently_written_bytes.load(Ordering::Relaxed),
        _ => 0,
    };
    Resources {
        has_disk_space: node.alarms.has_disk_space(),
        has_memory_alarm: node.alarms.is_raised(Alarm::Memory),
        spare_bytes: headroom_bytes
            .saturating_sub(reserved_bytes)
            .max(spare_bytes_min),
        // The log for the others is given up only when the next segment would raise the alarm.
        catch_up_bytes: if headroom_bytes < segment_bytes + burst_bytes {
            segment_bytes / 4
        } else {
            u64::MAX
        },
    }
}

fn receive(engine: &mut Engine<OsDisk>, input: Input, now_ms: u64) -> Result<(), ReplicaError> {
    match input {
        Input::Lost(node) => engine.mark_lost(node),
        Input::Frame { from, bytes } => {
            let Some(messages) = Message::decode_all(from, &bytes) else {
                log::warn("ignored a malformed frame from a node", &[("node", &from)]);
                return Ok(());
            };
            for message in messages {
                engine.receive(from, message, now_ms)?;
            }
        }
    }
    Ok(())
}

/// Carries out the engine's events. Returns the shards that have new commits.
fn dispatch(
    node: &Arc<Node>,
    cluster: &Cluster,
    events: Vec<Event>,
    workers: &Workers,
) -> Vec<Arc<ShardDriver>> {
    // The messages for one node and lane share a frame. The key starts with `is_bulk`, so the
    // control lane is sent first.
    let mut frames: BTreeMap<(bool, NodeId), Vec<u8>> = BTreeMap::new();
    let notify_leadership = |event| {
        let _ = workers.changes.send(event);
    };
    let mut committed = Vec::new();
    let mut should_wake_waiters = false;
    for event in events {
        match event {
            Event::Send { to, message } => {
                let is_bulk = message.is_bulk();
                let frame = frames.entry((is_bulk, to)).or_default();
                message.encode(frame);
                if frame.len() >= FRAME_BYTES {
                    cluster.peers.send(to, lane(is_bulk), std::mem::take(frame));
                }
            }
            Event::Committed(leadership) => {
                should_wake_waiters = true;
                committed.extend(node.shards.get_by_group(leadership.group));
            }
            Event::Promoted { leadership, shard } => {
                notify_leadership(LeadershipEvent::Promoted(leadership, shard));
            }
            Event::TransferPlanned {
                leadership,
                to,
                is_optional,
            } => notify_leadership(LeadershipEvent::TransferPlanned(Plan {
                leadership,
                to,
                is_optional,
            })),
            Event::Suspended(leadership) => log_suspension(node, leadership.group),
            Event::Continued(leadership) => log_continuation(node, leadership.group),
            Event::Demoted(leadership) => {
                should_wake_waiters = true;
                notify_leadership(LeadershipEvent::Demoted(leadership));
            }
            Event::CatalogCommitted {
                facts,
                is_whole,
                through,
            } => notify_leadership(LeadershipEvent::CatalogCommitted {
                facts,
                is_whole,
                through,
            }),
            Event::Reload(group) => {
                let _ = workers.reloads.send(group);
            }
            Event::Read(read) => read_log(node, cluster, read),
            Event::Warning {
                group,
                node: id,
                what,
            } => log_warning(node, group, id, &what),
            Event::SnapshotRequested { group, to } => snapshots::start(node, cluster, group, to),
            Event::FollowerDiskFull { group, node: id } => {
                space::spawn_check(node, cluster, group, id);
            }
            Event::ViewChanged => update_view(cluster),
        }
    }

    for ((is_bulk, to), frame) in frames {
        if !frame.is_empty() {
            cluster.peers.send(to, lane(is_bulk), frame);
        }
    }
    if should_wake_waiters {
        node.log.notify();
    }
    committed
}

fn lane(is_bulk: bool) -> Lane {
    if is_bulk {
        Lane::Entries
    } else {
        Lane::Control
    }
}

fn read_log(node: &Arc<Node>, cluster: &Cluster, read: LogRead) {
    let node = Arc::clone(node);
    cluster.runtime.spawn_blocking(move || {
        let Some(cluster) = &node.cluster else { return };
        let data = read.run(&node.journal);
        let finished = cluster.engine().finish_read(data);
        finished.unwrap_or_else(|error| stop_node(&error.to_string()));
    });
}

fn log_suspension(node: &Node, group: GroupId) {
    if let Some(driver) = node.shards.get_by_group(group) {
        log::warn(
            "lost the majority of a virtual host; its clients wait for an election",
            &[("virtual_host", &driver.name)],
        );
    }
}

fn log_continuation(node: &Node, group: GroupId) {
    if let Some(driver) = node.shards.get_by_group(group) {
        log::info(
            "elected again; the virtual host has kept its clients and messages",
            &[("virtual_host", &driver.name)],
        );
    }
}

fn log_warning(node: &Node, group: GroupId, follower: NodeId, warning: &Warning) {
    let (group_name, node_name) = space::group_and_node_names(node, group, follower);
    match warning {
        Warning::Diverged => log::error(
            "the cluster's history was rolled back: a node has committed entries that this leader \
             lacks, and no longer counts as a copy; keep its data directory, and see its log",
            &[("of", &group_name), ("node", &node_name)],
        ),
        Warning::Unreadable(reason) => log::warn(
            "cannot read the entries that a node needs; it gets a snapshot instead",
            &[("of", &group_name), ("node", &node_name), ("why", reason)],
        ),
    }
}

/// Publishes the engine's current view of live nodes and leaders, and logs changes of reachability.
pub(super) fn update_view(cluster: &Cluster) {
    let members = cluster.peers.members();
    let nodes = members.iter().map(|peer| peer.id);
    let known_versions = nodes
        .clone()
        .filter_map(|id| Some((id, cluster.peers.version_of(id)?)));
    let outdated = versions::outdated_nodes(&known_versions.collect::<Vec<_>>());

    // The engine stays locked, so that an older view never replaces a newer one.
    let mut engine = cluster.engine();
    engine.set_outdated_nodes(outdated);
    let view = View {
        nodes_with_alarm: nodes.clone().filter(|id| engine.has_alarm(*id)).collect(),
        live_nodes: nodes.filter(|id| engine.is_alive(*id)).collect(),
        claims: engine.claims(),
    };
    let previous_view = cluster.view.send_replace(Arc::new(view));
    drop(engine);

    let view = cluster.view();
    for peer in members.iter().filter(|peer| peer.id != cluster.local_id()) {
        let was_live = previous_view.live_nodes.contains(&peer.id);
        let is_live = view.live_nodes.contains(&peer.id);
        match (was_live, is_live) {
            (false, true) => log::info("cluster node is reachable", &[("node", &peer.name)]),
            (true, false) => log::warn("cluster node is unreachable", &[("node", &peer.name)]),
            _ => {}
        }
    }
}
