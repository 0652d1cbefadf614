//! Join tokens, and the admission of new members.
//!
//! Invariant: a token admits one node, which may use it again if the reply was lost. A node
//! that joins at the address of an unreachable member replaces that member.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::NodeId;
use menzil_model::Name;
use menzil_peers::{JoinRequest, Peer, Proof, Token};

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::cluster::{JoinToken, Member, node_key};
use crate::metadata::changes::{ChangeError, change_catalog};

const TOKEN_LIFETIME_MS: u64 = 24 * 3_600_000;
const TOKENS_MAX: usize = 1000;
const MEMBERS_MAX: usize = 64;
/// How long a join waits for the previous node at its address to count as unreachable.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes a token with which one node can join through this one. Blocks the thread.
pub fn new_token(node: &Node, cluster: &Cluster, requester: &Name) -> Result<Token, ChangeError> {
    let token = cluster.peers.credentials().token();
    let now_ms = node.clock.now_ms();
    change_catalog(node, requester, |draft| {
        let tokens = &mut draft.catalog.tokens;
        let expired = tokens
            .iter()
            .filter(|(_, token)| token.expires_at_ms < now_ms);
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            tokens.remove(key);
        }
        if tokens.iter().len() >= TOKENS_MAX {
            return Err(format!("at most {TOKENS_MAX} join tokens can be created in a day").into());
        }
        let entry = JoinToken {
            expires_at_ms: now_ms + TOKEN_LIFETIME_MS,
            used_by: None,
        };
        tokens.set([Name::truncated_from(token.digest().as_bytes())], entry);
        Ok(())
    })?;
    Ok(token)
}

/// Registers the handlers that check join tokens and admit new nodes.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let shared_node = Arc::clone(node);
    cluster.peers.on_token(move |digest| {
        let catalog = shared_node.catalog.read();
        let now_ms = shared_node.clock.now_ms();
        match catalog.tokens.get([digest]) {
            Some(token) if token.expires_at_ms >= now_ms => Ok(()),
            _ => Err(JoinRefusal::InvalidToken.to_string()),
        }
    });
    let shared_node = Arc::clone(node);
    cluster
        .peers
        .on_join(move |request| handle_join(Arc::clone(&shared_node), request));
}

/// Handles a request to join. Returns all members, or the reason for the refusal.
async fn handle_join(node: Arc<Node>, request: JoinRequest) -> Result<Vec<Peer>, String> {
    let cluster = node.cluster.as_ref().ok_or("this node is not a member")?;
    wait_for_predecessors(cluster, &request.peer).await;
    let view = cluster.view.subscribe();
    let admitted = tokio::task::spawn_blocking(move || {
        change_catalog(&node, &Name::from("menzil"), |draft| {
            let JoinRequest { peer, proof } = request;
            if let Proof::Token { digest } = proof {
                use_token(&mut draft.catalog, &digest, peer.id)?;
            }
            let live_nodes = view.borrow().live_nodes.clone();
            admit(&mut draft.catalog, peer, &live_nodes)?;
            let members = draft.catalog.members_in_join_order().into_iter();
            Ok(members.map(|member| member.peer.clone()).collect())
        })
    });
    admitted
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

/// Waits briefly until the other members at `peer`'s address count as unreachable. A replacement
/// can start before the failure of the old node has been noticed.
async fn wait_for_predecessors(cluster: &Cluster, peer: &Peer) {
    let mut predecessors = cluster.peers.members();
    predecessors.retain(|other| other.address == peer.address && other.id != peer.id);
    let mut view = cluster.view.subscribe();
    let unreachable = view.wait_for(|view| {
        predecessors
            .iter()
            .all(|other| !view.live_nodes.contains(&other.id))
    });
    drop(tokio::time::timeout(PREDECESSOR_TIMEOUT, unreachable).await);
}

/// Marks a token as used by the joining node. Fails if another node has used it.
fn use_token(catalog: &mut Catalog, digest: &str, joining_node: NodeId) -> Result<(), JoinRefusal> {
    let mut token = catalog
        .tokens
        .get([digest])
        .cloned()
        .ok_or(JoinRefusal::InvalidToken)?;
    if token.used_by.is_some_and(|other| other != joining_node) {
        return Err(JoinRefusal::UsedToken);
    }
    token.used_by = Some(joining_node);
    catalog
        .tokens
        .set([Name::truncated_from(digest.as_bytes())], token);
    Ok(())
}

/// Adds a node to the catalog. A node that is already a member is repeating a join whose reply was
/// lost.
fn admit(catalog: &mut Catalog, peer: Peer, live_nodes: &[NodeId]) -> Result<(), JoinRefusal> {
    let existing = catalog.member(peer.id);
    if existing.is_some_and(|existing| existing.peer == peer && !existing.is_leaving) {
        return Ok(());
    }
    if let Some(Member { peer: existing, .. }) = existing {
        return Err(JoinRefusal::AlreadyAdmitted(existing.clone()));
    }
    if catalog.members.iter().len() >= MEMBERS_MAX {
        return Err(JoinRefusal::ClusterFull);
    }
    for mut member in find_predecessors(catalog, &peer, live_nodes)? {
        log::warn(
            "replacing an unreachable cluster node with a new one at its address",
            &[("node", &member.peer.name), ("address", &peer.address)],
        );
        member.is_leaving = true;
        catalog.members.set(node_key(member.peer.id), member);
    }
    log::info("admitting a node to the cluster", &[("node", &peer.name)]);
    catalog.add_member(peer);
    Ok(())
}

/// The members that `peer` replaces. Fails if a member that it cannot replace has its name or
/// address.
fn find_predecessors(
    catalog: &Catalog,
    peer: &Peer,
    live_nodes: &[NodeId],
) -> Result<Vec<Member>, JoinRefusal> {
    let mut replaced = Vec::new();
    for member in catalog.members_in_join_order() {
        let Peer { id, name, address } = &member.peer;
        if *address != peer.address && *name == peer.name {
            return Err(JoinRefusal::NameTaken(member.peer.clone()));
        }
        if *address == peer.address && live_nodes.contains(id) {
            return Err(JoinRefusal::AddressTaken(member.peer.clone()));
        }
        if *address == peer.address && !member.is_leaving {
            replaced.push(member.clone());
        }
    }
    Ok(replaced)
}

/// Why a node is not admitted. A `Peer` is the existing member that is in conflict with it.
#[derive(Debug)]
enum JoinRefusal {
    InvalidToken,
    UsedToken,
    ClusterFull,
    AlreadyAdmitted(Peer),
    NameTaken(Peer),
    AddressTaken(Peer),
}

impl fmt::Display for JoinRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidToken => f.write_str(
                "the join token is not valid or has expired: create another with `menzil cluster \
                 token`",
            ),
            Self::UsedToken => f.write_str(
                "the join token was already used: create another with `menzil cluster token`",
            ),
            Self::ClusterFull => write!(f, "a cluster can have at most {MEMBERS_MAX} nodes"),
            Self::AlreadyAdmitted(Peer { name, address, .. }) => write!(
                f,
                "this data directory was already admitted as {name} at {address}: join with that \
                 name and address, or with a new directory"
            ),
            Self::NameTaken(Peer { name, address, .. }) => write!(
                f,
                "the member at {address} already has the name {name}: set another node_name, or \
                 remove that member with `menzil ctl forget_cluster_node`"
            ),
            Self::AddressTaken(Peer { name, address, .. }) => write!(
                f,
                "the running member {name} already has the address {address}: choose another for \
                 --cluster"
            ),
        }
    }
}

impl From<JoinRefusal> for ChangeError {
    fn from(error: JoinRefusal) -> Self {
        Self::Invalid(error.to_string())
    }
}
