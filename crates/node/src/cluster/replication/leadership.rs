//! Starts and drops the shards that this node leads, and applies committed changes of the catalog.
//!
//! Invariant: apart from its audit trail, the catalog changes only while no shard is being added to
//! the node or removed. A shard therefore gets every change, either when it is added or afterwards.
//! A shard starts only while the catalog is current.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions. The catalog is *current* if this node has recently confirmed
//! that it has all changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use menzil_base::fatal::stop_node;
use menzil_base::log;
use menzil_cluster::{GroupId, Leadership};
use menzil_core::Shard;
use menzil_model::{Fact, Name};
use parking_lot::RwLock;

use super::engine_loop::update_view;
use super::shard_jobs::ShardJobs;
use crate::auth::{owners, sessions};
use crate::cluster::moves;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;
use crate::metadata::catalog::Catalog;
use crate::metadata::changes;
use crate::storage::commit_log::ShardCommitProgress;

/// An event of the replication engine that the leadership thread handles.
pub(super) enum LeadershipEvent {
    /// This node now leads a group. The shard is `None` for the catalog.
    Promoted(Arc<Leadership>, Option<Box<Shard>>),
    TransferPlanned(moves::Plan),
    Demoted(Arc<Leadership>),
    /// The catalog is committed up to the fact index `through`. `facts` holds the complete catalog
    /// if `is_whole` is set, and otherwise its changes.
    CatalogCommitted {
        facts: Vec<Fact>,
        is_whole: bool,
        through: u64,
    },
    /// The catalog was current at this uptime, in milliseconds.
    CatalogIsCurrent(u64),
}

pub(super) fn run(
    node: &Arc<Node>,
    cluster: &Cluster,
    jobs: &ShardJobs,
    events: Receiver<LeadershipEvent>,
) {
    // The shards that wait to be started until the catalog is current and lists their virtual
    // hosts.
    let mut pending_shards: BTreeMap<GroupId, (Arc<Leadership>, Box<Shard>)> = BTreeMap::new();
    for event in events {
        match event {
            LeadershipEvent::Promoted(leadership, Some(shard)) => {
                pending_shards.insert(leadership.group, (leadership, shard));
            }
            LeadershipEvent::Promoted(leadership, None) => {
                log::info("leading the catalog", &[("term", &leadership.term)]);
                cluster
                    .leaderships
                    .lock()
                    .insert(leadership.group, leadership);
            }
            LeadershipEvent::TransferPlanned(plan) => {
                jobs.push(plan.leadership.group, |node, cluster, _| {
                    moves::begin(node, cluster, plan);
                });
            }
            LeadershipEvent::Demoted(leadership) if leadership.group == GroupId::CATALOG => {
                demote(node, cluster, GroupId::CATALOG);
            }
            LeadershipEvent::Demoted(leadership) => {
                let group = leadership.group;
                pending_shards.remove(&group);
                jobs.push(group, move |node, cluster, catalog_lock| {
                    let _guard = catalog_lock.read();
                    demote(node, cluster, group);
                });
            }
            LeadershipEvent::CatalogCommitted {
                facts,
                is_whole,
                through,
            } => {
                apply_catalog(node, cluster, jobs, facts, is_whole)
                    .unwrap_or_else(|reason| stop_node(&reason));
                cluster.catalog_applied.send_replace(through);
            }
            LeadershipEvent::CatalogIsCurrent(at_ms) => {
                cluster.catalog_current_ms.store(at_ms, Ordering::Release);
            }
        }

        if !pending_shards.is_empty()
            && cluster
                .check_catalog_current(node.clock.uptime_ms())
                .is_ok()
        {
            let catalog = node.catalog.read();
            for ([name], group) in catalog.groups.iter() {
                if let Some((leadership, shard)) = pending_shards.remove(&GroupId(group.id)) {
                    let name = name.clone();
                    jobs.push(leadership.group, move |node, cluster, catalog_lock| {
                        promote(node, cluster, &name, catalog_lock, leadership, *shard);
                    });
                }
            }
        }
        cluster.notify_view_changed();
    }
    jobs.close();
    // The promotion hook is the callback that creates the connections of a new leader's clients. It
    // may hold a reference to the node, which would keep the node alive.
    drop(node.moves.hook.write().take());
}

/// Starts the shard of a virtual host that this node now leads, and takes over its clients.
fn promote(
    node: &Arc<Node>,
    cluster: &Cluster,
    name: &Name,
    catalog_lock: &RwLock<()>,
    leadership: Arc<Leadership>,
    mut shard: Shard,
) {
    delay_promotion_for_test(name, &leadership);
    moves::retrieve_handoff(node, cluster, &leadership);
    let commit_progress = ShardCommitProgress::Leader(Arc::clone(&leadership));
    let now_ms = leadership.time_ms(node.clock.now_ms());
    let initial_catalog = node.catalog.read();
    let rules = owners::rule_checker(node).effective_rules(name);
    shard.set_arrival_time(now_ms);
    configure_shard(node, name, &initial_catalog, &leadership, &mut shard);

    let mut log = node.log.shard_log(leadership.shard, &commit_progress);
    rules.apply(now_ms, &mut shard, &mut log);
    // `moved_clients` lists the clients from a planned move, and is `None` after any other change
    // of leader.
    let moved_clients = moves::start_shard(node, name, &leadership, &mut shard, now_ms, &mut log);
    drop(log);

    // Retrieving and importing a handoff can take long, so the catalog could change until now.
    let _guard = catalog_lock.read();
    let catalog = node.catalog.read();
    // A loss of transient messages is reported only if connections survive leader changes, because
    // otherwise the disconnection tells the clients. Even after a planned move, a client that was
    // left out may have lost the deliveries that were on their way to it.
    let should_report_loss = node.keeps_connections()
        && shard.may_have_lost_transient_messages()
        && (moved_clients.is_none() || !shard.pending_clients().is_empty());
    if should_report_loss && moved_clients.is_none() {
        moves::status::record_loss(node, &catalog, &leadership);
    }

    let driver = Arc::new(ShardDriver::new(
        leadership.shard,
        name.clone(),
        shard,
        commit_progress,
    ));
    driver.apply_catalog_entry(catalog.vhost(name.as_bytes()));
    crate::resources::monitor::block_abandoned(node, [Arc::clone(&driver)]);
    if !Arc::ptr_eq(&catalog, &initial_catalog) {
        owners::set_ingest_rules(node, &driver);
    }
    // The hook creates the connections of the previous leader's clients. It may publish MQTT wills,
    // so the sessions' permissions are reviewed first.
    sessions::review::after_promotion(node, &driver);
    let hook = node.moves.hook.read();
    if let Some(hook) = &*hook {
        moves::run_promotion_hook(node, hook, &driver, moved_clients.unwrap_or_default());
    }
    node.shards.insert(driver);
    drop(hook);

    node.ingest_changed.notify_one();
    log::info(
        "leading a virtual host",
        &[("virtual_host", name), ("term", &leadership.term)],
    );
    if should_report_loss {
        moves::report_transient_loss(node, name, leadership.term);
    }
    cluster
        .leaderships
        .lock()
        .insert(leadership.group, leadership);
}

/// In debug builds, `MENZIL_TEST_SLOW_PROMOTIONS` names a directory. While that has a file with the
/// virtual host's name, the promotion keeps the log locked, as the import of a large handoff would.
fn delay_promotion_for_test(name: &Name, leadership: &Leadership) {
    let Some(directory) = std::env::var_os("MENZIL_TEST_SLOW_PROMOTIONS") else {
        return;
    };
    let file = Path::new(&directory).join(name.to_string());
    if cfg!(debug_assertions) && file.is_file() {
        let _proposal = leadership.begin_proposal();
        log::warn("delaying a promotion for a test", &[("virtual_host", name)]);
        while file.is_file() {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Prepares a shard for leading, with the features that all members of the cluster support.
fn configure_shard(
    node: &Node,
    name: &Name,
    catalog: &Catalog,
    leadership: &Leadership,
    shard: &mut Shard,
) {
    shard.set_replicated();
    shard.set_resumable(node.keeps_connections());
    shard.set_feature_level(catalog.feature_level());
    if catalog.cluster_entry().feature_level >= feature_level::RELEASE_0_4 {
        shard.enable_durable_holds();
    }
    let sources = node
        .link_sources
        .lock()
        .get(name)
        .cloned()
        .unwrap_or_default();
    shard.set_link_sources(sources.names);
    shard.set_clock_lead(leadership.clock_ahead_ms);
}

fn demote(node: &Node, cluster: &Cluster, group: GroupId) {
    cluster.leaderships.lock().remove(&group);
    if let Some(driver) = node.shards.get_by_group(group) {
        log::info(
            "no longer leading a virtual host",
            &[("virtual_host", &driver.name)],
        );
        crate::driver::move_state::announce_departure(node, &driver);
        node.shards.demote(node, &driver);
    }
}

fn apply_catalog(
    node: &Node,
    cluster: &Cluster,
    jobs: &ShardJobs,
    facts: Vec<Fact>,
    is_whole: bool,
) -> Result<(), String> {
    if facts.is_empty() && !is_whole {
        return Ok(());
    }
    let mut new_catalog = Catalog::clone(&node.catalog.read());
    let facts = if is_whole {
        new_catalog.diff(facts)
    } else {
        facts
    };
    for fact in &facts {
        new_catalog.apply_as_change(fact)?;
    }
    new_catalog.enforce_feature_level(&cluster.peers)?;

    // Every requested move is recorded in the audit trail, which no shard depends on.
    if !is_whole && facts.iter().flat_map(Fact::parts).all(is_audit_fact) {
        node.catalog.replace(&new_catalog, &facts);
        node.catalog_changed.notify_one();
        return Ok(());
    }
    wait_for_affected_jobs(node, jobs, &new_catalog);
    let _guard = jobs.catalog_lock.write();

    let was_keeping_connections = node.keeps_connections();
    sessions::review::before_change(node, &new_catalog);
    node.catalog.replace(&new_catalog, &facts);
    if !was_keeping_connections {
        moves::apply_feature_level(node);
    }

    let have_members_changed = is_whole || new_catalog.members.changes().next().is_some();
    if have_members_changed && new_catalog.members.iter().next().is_some() {
        apply_members(cluster, &new_catalog);
    }
    if have_members_changed || new_catalog.groups.changes().next().is_some() {
        let placements = new_catalog.placements();
        let next_group = new_catalog.cluster_entry().next_group;
        cluster
            .engine()
            .set_groups(placements, GroupId(next_group))
            .map_err(|error| error.to_string())?;
        node.ingest_changed.notify_one();
    }

    // A deleted virtual host must be gone before a new one takes its name.
    demote_closed_shards(node, cluster);
    changes::apply_committed_change(node, &new_catalog);
    Ok(())
}

/// Waits for the jobs that cannot follow a change of the catalog. A shard that is starting needs its
/// group to exist, and the feature level to stay the same.
fn wait_for_affected_jobs(node: &Node, jobs: &ShardJobs, new_catalog: &Catalog) {
    if new_catalog.feature_level() != node.catalog.read().feature_level() {
        jobs.wait_for_groups(|_| true);
    } else if new_catalog.groups.changes().next().is_some() {
        let remaining: BTreeSet<u64> = new_catalog
            .groups
            .iter()
            .map(|(_, group)| group.id)
            .collect();
        jobs.wait_for_groups(|group| !remaining.contains(&group.0));
    }
}

fn is_audit_fact(fact: &Fact) -> bool {
    matches!(fact, Fact::Catalogued { section, .. } if section.as_bytes().starts_with(b"audit"))
}

/// Passes the catalog's members to the peer connections and the replication engine.
fn apply_members(cluster: &Cluster, catalog: &Catalog) {
    let peers = catalog
        .members_in_join_order()
        .into_iter()
        .map(|member| member.peer.clone())
        .collect();
    cluster.peers.set_members(peers, catalog.removed_nodes());
    let nodes: Vec<_> = cluster.peers.members().iter().map(|peer| peer.id).collect();
    cluster.engine().set_nodes(&nodes);
    update_view(cluster);
}

fn demote_closed_shards(node: &Node, cluster: &Cluster) {
    for driver in node.shards.all() {
        if let Some(leadership) = driver.commit_progress.leadership()
            && leadership.is_log_closed()
        {
            demote(node, cluster, leadership.group);
        }
    }
}
