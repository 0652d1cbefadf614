//! Join tokens, and the admission of new members.
//!
//! Invariant: a token admits one node, which may use it again if the reply was lost.

use std::sync::Arc;

use menzil_base::log;
use menzil_model::Name;
use menzil_peers::{JoinRequest, Peer, Proof, Token};

use crate::catalog::cluster::JoinToken;
use crate::changes::{ChangeError, Draft, change};
use crate::cluster::Cluster;
use crate::driver::Node;

const TOKEN_LIFE_MS: u64 = 24 * 3_600_000;
const TOKENS_MAX: usize = 1000;
const MEMBERS_MAX: usize = 64;

const WRONG_TOKEN: &str = "the join token is not valid or has expired: create another with \
                           `menzil cluster token`";

/// Makes a token with which one node can join through this one. Blocks the thread.
pub fn new_token(node: &Node, cluster: &Cluster, by: &Name) -> Result<Token, ChangeError> {
    let (token, now_ms) = (cluster.peers.credentials().token(), node.clock.now_ms());
    change(node, by, |draft| {
        let tokens = &mut draft.catalog.tokens;
        let expired = tokens.iter().filter(|(_, one)| one.expires_at_ms < now_ms);
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            tokens.remove(key);
        }
        if tokens.iter().len() >= TOKENS_MAX {
            return Err(format!("at most {TOKENS_MAX} join tokens can be created in a day").into());
        }
        let entry = JoinToken {
            expires_at_ms: now_ms + TOKEN_LIFE_MS,
            used_by: None,
        };
        tokens.set([Name::cut(token.digest().as_bytes())], entry);
        Ok(())
    })?;
    Ok(token)
}

pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let own = Arc::clone(node);
    cluster.peers.on_token(move |digest| {
        let (catalog, now_ms) = (own.catalog.read(), own.clock.now_ms());
        let token = catalog
            .tokens
            .get([digest])
            .filter(|one| one.expires_at_ms >= now_ms);
        token.map(drop).ok_or_else(|| WRONG_TOKEN.to_owned())
    });
    let own = Arc::clone(node);
    cluster.peers.on_join(move |request| {
        let node = Arc::clone(&own);
        async move {
            let admit = move || change(&node, &Name::from("menzil"), |draft| admit(draft, request));
            let admitted = tokio::task::spawn_blocking(admit).await;
            (admitted.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
        }
    });
}

/// Returns all members.
fn admit(
    draft: &mut Draft<'_>,
    JoinRequest { peer, proof }: JoinRequest,
) -> Result<Vec<Peer>, ChangeError> {
    let catalog = &mut draft.catalog;
    if let Proof::Token { digest } = proof {
        let token = catalog.tokens.get([&digest]);
        let mut token = token.cloned().ok_or_else(|| WRONG_TOKEN.to_owned())?;
        if token
            .used_by
            .replace(peer.id)
            .is_some_and(|other| other != peer.id)
        {
            let why = "the join token was already used: create another with `menzil cluster token`";
            return Err(why.to_owned().into());
        }
        catalog.tokens.set([Name::cut(digest.as_bytes())], token);
    }
    if catalog.member(peer.id).is_none() {
        let members = catalog.members_by_rank();
        let is_same = |other: &Peer| other.name == peer.name || other.address == peer.address;
        if let Some(other) = members.iter().find(|other| is_same(&other.peer)) {
            let Peer { name, address, .. } = &other.peer;
            return Err(format!(
                "the member {name} at {address} has the same name or address: remove it first"
            )
            .into());
        }
        if members.len() >= MEMBERS_MAX {
            return Err(format!("a cluster can have at most {MEMBERS_MAX} nodes").into());
        }
        log::info("admitting a node to the cluster", &[("node", &peer.name)]);
        catalog.add_member(peer);
    }
    let members = catalog.members_by_rank().into_iter();
    Ok(members.map(|member| member.peer.clone()).collect())
}
