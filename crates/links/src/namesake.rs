//! Distinguishes this broker from a namesake: another broker with the same default cluster name.
//!
//! An exchange federation link has two internal exchanges on its upstream, whose names contain a
//! random identifier. Each time the link connects, it creates one and deletes the other. The link
//! therefore looks for these exchanges on this broker before and after it connects. If they have
//! changed, its URI leads back to this broker. The upstream needs no support for this check.

use menzil_model::Name;

use crate::end::{BrokerConnection, ConnectContext, NOT_FOUND};
use crate::federation::{
    INTERNAL_EXCHANGE_SUFFIXES, internal_exchange_name, passive_declare_request,
};
use crate::rewrite::Peer;
use crate::spec::Upstream;
use crate::uri::Protocol;

/// The field that marks an entry of the header `x-received-from` as that of a namesake.
pub(crate) const OTHER_BROKER_FIELD: &str = "other-broker";

/// Whether the peer could be taken for another virtual host of this broker.
pub(crate) fn is_ambiguous(upstream: &Upstream, peer: &Peer) -> bool {
    let downstream = &upstream.downstream;
    !downstream.has_cluster_name
        && peer.uri.protocol != Protocol::Local
        && peer.cluster.as_ref() == Some(&downstream.cluster)
        && peer.uri.vhost != downstream.vhost
}

/// Returns whether each of the link's two internal exchanges exists on this broker, in the virtual
/// host that the peer's URI names. Returns `None` if that virtual host is missing or unavailable.
/// The peer then counts as another broker, which at worst causes a duplicate.
pub(crate) async fn internal_exchanges_exist_locally(
    context: &ConnectContext,
    upstream: &Upstream,
    peer: &Peer,
    queue: &Name,
) -> Option<Vec<bool>> {
    // The check runs without the creator's restrictions, because the creator may have no access to
    // this virtual host. Its result is never shown to a user.
    let context = ConnectContext {
        creator: None,
        ..context.clone()
    };
    let mut uri = peer.uri.clone();
    uri.protocol = Protocol::Local;
    let mut end = BrokerConnection::open(&uri, &context).await.ok()?;
    let mut found = Vec::new();
    for suffix in INTERNAL_EXCHANGE_SUFFIXES {
        let check = passive_declare_request(upstream, internal_exchange_name(queue, suffix));
        found.push(end.try_call(check, NOT_FOUND).await.ok()?.is_some());
    }
    let _ = end.close().await;
    Some(found)
}
