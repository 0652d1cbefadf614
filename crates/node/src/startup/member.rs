//! Opens the data directory of a cluster member, and prepares that of the first one.

use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_base::config::Settings;
use menzil_base::log;
use menzil_cluster::{Engine, Options, Recovery};
use menzil_core::ShardSettings;
use menzil_journal::{Journal, OsDisk};
use menzil_model::Name;
use menzil_peers::{Peer, Peers};
use tokio::runtime::Handle;

use super::data_dir;
use crate::cluster::state::{Cluster, Inbox, request_step};
use crate::driver::Node;
use crate::metadata::catalog::cluster::{ClusterEntry, Group};
use crate::metadata::catalog::{Catalog, CatalogStore};
use crate::metadata::changes::{ChangeError, change_catalog};

/// The size at which a Raft entry is ended.
const ENTRY_BYTES: usize = 1 << 20;

/// Recovers the replicas. None of them is served before it has a leader.
pub(super) fn open(
    settings: &Settings,
    clock: &Clock,
    peers: Arc<Peers>,
    runtime: Handle,
    shard_settings: ShardSettings,
    store: &Arc<CatalogStore>,
) -> Result<(Arc<Journal<OsDisk>>, Cluster), String> {
    let mut recovery = Recovery::new(shard_settings.clone());
    let journal = Arc::new(data_dir::open_journal(settings, &mut recovery)?);
    let recovered = recovery.finish();
    for (record, damage) in &recovered.quarantined {
        log::error(
            "a damaged record was quarantined",
            &[("record", record), ("what", damage)],
        );
    }

    let mut catalog = Catalog::default();
    for fact in recovered.catalog() {
        catalog.apply(&fact)?;
    }
    catalog.enforce_feature_level(&peers)?;
    store.install_recovered(catalog);

    let options = Options {
        node: peers.me().id,
        seed: getrandom::u64().unwrap_or_default(),
        log_retention_bytes: settings.cluster_log_bytes.0,
        entry_bytes: ENTRY_BYTES,
        node_timeout_ms: settings.cluster_node_timeout_ms,
        shard: shard_settings,
    };
    let inbox = Arc::new(Inbox::default());
    let engine_inbox = Arc::clone(&inbox);
    let wake = move || request_step(&engine_inbox);
    let mut engine = Engine::new(
        Arc::clone(&journal),
        recovered,
        options,
        clock.now_ms(),
        wake,
    )
    .map_err(|error| error.to_string())?;
    let nodes: Vec<_> = peers.members().iter().map(|peer| peer.id).collect();
    engine.set_nodes(&nodes);

    log::info(
        "data directory recovered",
        &[
            ("data_dir", &settings.data_dir.display()),
            ("node", &peers.me().name),
            ("replicas", &engine.groups().len()),
            ("records_replayed", &journal.report().records),
            ("records_missing", &engine.counters().records_missing),
            ("took_ms", &clock.uptime_ms()),
        ],
    );
    for warning in journal.warnings() {
        log::warn("check the data directory", &[("what", warning)]);
    }
    Ok((
        journal,
        Cluster::new(peers, runtime, engine, inbox, Arc::clone(store)),
    ))
}

/// Enters a single node in its own catalog as the only member, with a group for each virtual host.
/// Its next start as a member turns its shards into those groups.
pub fn prepare_first_member(node: &Node, local_peer: &Peer) -> Result<(), ChangeError> {
    change_catalog(node, &Name::from("menzil"), |draft| {
        let catalog = &mut draft.catalog;
        // Discard any earlier membership, and the stored clock, which only a single node uses.
        catalog.members.remove_where(|_| true);
        catalog.groups.remove_where(|_| true);
        catalog.member_disks.remove_where(|_| true);
        catalog.clock.remove_where(|_| true);
        catalog.add_member(local_peer.clone());

        let mut next_group = 1;
        for shard in node.shards.all() {
            let group = Group {
                id: shard.id.0.into(),
                // A group's founders create it with an empty log. This group has no founders,
                // because it continues an existing shard.
                founders: Vec::new(),
                voters: vec![local_peer.id],
            };
            next_group = next_group.max(group.id + 1);
            catalog.groups.set([shard.name.clone()], group);
        }
        let entry = ClusterEntry {
            next_group,
            feature_level: menzil_peers::Version::current().protocol_max,
        };
        // The cluster's entry is the only one in its table, so its key is empty.
        catalog.cluster.set([], entry);
        Ok(())
    })
}
