//! The first start of a node that joins with a token, or forms a cluster from a list of peers.
//!
//! Invariant: only a directory without a journal joins, because a member's data comes from the
//! cluster.

use std::time::Duration;

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::startup::lock_directory;
use menzil_peers::{Credentials, Formed, Token};

use super::{default_node_name, remove_founding_marker, store_founder};
use crate::error::StartErrorKind;
use crate::signals::Signals;

const VOTER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How the node proves that it may join.
enum JoinMethod {
    /// A join token that an existing cluster has issued.
    Token(Token),
    /// The secret that all nodes of `cluster_peers` share.
    Secret(String),
}

/// Whether the settings are meant for a member. Such a node never runs as a single node.
pub(super) fn has_cluster_settings(settings: &Settings) -> bool {
    !settings.cluster.is_empty()
        || !settings.cluster_join.is_empty()
        || !settings.cluster_peers.is_empty()
}

/// Joins a cluster or creates a new one, and returns the credentials that were stored. The signal
/// handlers that this installs are left in `signals` for the server to reuse.
pub(super) async fn become_member(
    settings: &Settings,
    signals: &mut Option<Signals>,
) -> Result<Credentials, StartErrorKind> {
    let method = choose_method(settings)?;
    let data_dir = &settings.data_dir;
    let locked = lock_directory(data_dir)?;
    if locked.has_journal {
        return Err(StartErrorKind::Failed(format!(
            "{dir} has the data of a single node, which cannot be merged into a cluster: join \
             with an empty directory, or make this node the first member with `menzil cluster \
             init --data-dir {dir} --cluster {}`",
            settings.cluster,
            dir = data_dir.display()
        )));
    }
    // An interrupted `menzil cluster init` may have left the file that marks a first member.
    remove_founding_marker(data_dir)?;
    // Install the handlers before the wait, because process 1 of a container ignores a signal that
    // has no handler.
    let signals = signals.insert(Signals::new()?);
    tokio::select! {
        credentials = Box::pin(join(settings, &method)) => Ok(credentials?),
        _ = signals.wait_for_stop() => Err(StartErrorKind::StoppedWhileJoining),
    }
}

/// Chooses how to join, or explains which setting is missing.
fn choose_method(settings: &Settings) -> Result<JoinMethod, String> {
    if settings.cluster.is_empty() {
        let reason = "to join a cluster, this node needs the address at which the others reach it: \
                      add --cluster HOST:PORT, such as --cluster node2:25672";
        return Err(reason.to_owned());
    }
    if !settings.cluster_join.is_empty() {
        return settings.cluster_join.parse().map(JoinMethod::Token);
    }
    if settings.cluster_peers.is_empty() {
        return Err(format!(
            "--cluster is set, but {dir} does not belong to a cluster. If this node is a member, \
             check that its volume is mounted. Otherwise join a cluster with cluster_peers or \
             --join TOKEN (an empty token counts as none), or create one with `menzil cluster \
             init --data-dir {dir} --cluster {}`",
            settings.cluster,
            dir = settings.data_dir.display()
        ));
    }
    let missing = "cluster_peers needs a shared secret: set cluster_secret or cluster_secret_file \
                   on all nodes; generate one with `openssl rand -hex 32`";
    let secret = settings.read_cluster_secret()?.ok_or(missing)?;
    Ok(JoinMethod::Secret(secret))
}

async fn join(settings: &Settings, method: &JoinMethod) -> Result<Credentials, String> {
    let address = settings.cluster.as_str();
    let data_dir = &settings.data_dir;
    let name = match settings.node_name.as_str() {
        "" => default_node_name(address),
        name => name.to_owned(),
    };
    let formed = match method {
        JoinMethod::Token(token) => {
            Formed::Joined(menzil_peers::join(token, &name, address, data_dir).await?)
        }
        JoinMethod::Secret(secret) => {
            let peers = &settings.cluster_peers;
            menzil_peers::form(secret, peers, (&name, address), data_dir).await?
        }
    };
    match formed {
        Formed::Joined(credentials) => {
            log::info("cluster joined", &[("cluster", &credentials.cluster_id())]);
            Ok(credentials)
        }
        // No cluster exists yet, and this node is to create it.
        Formed::Found => {
            let credentials = Credentials::found(&name, address)?;
            store_founder(data_dir, &credentials)?;
            Ok(credentials)
        }
    }
}

/// If `cluster_peers` lists other nodes, waits until every Raft group has a second voter. Before
/// that, a confirmed message would have only one copy. Returns false if a signal stops the server
/// first.
pub(crate) async fn wait_for_second_voter(node: &Node, signals: &mut Signals) -> bool {
    let has_peers = node.settings.cluster_peers.len() > 1;
    let must_wait = || has_peers && node.cluster.as_ref().is_some_and(is_only_voter);
    if must_wait() {
        log::info(
            "waiting for another node of cluster_peers to join before serving clients; to run \
             with a single copy, remove that setting",
            &[],
        );
    }
    while must_wait() {
        let is_stopped = tokio::time::timeout(VOTER_CHECK_INTERVAL, signals.wait_for_stop())
            .await
            .is_ok();
        if is_stopped {
            return false;
        }
    }
    true
}

/// Whether this node is the only voter of any group.
fn is_only_voter(cluster: &Cluster) -> bool {
    let engine = cluster.engine();
    engine
        .groups()
        .into_iter()
        .filter_map(|group| engine.status(group))
        .any(|replica| replica.members.voters == [cluster.local_id()])
}
