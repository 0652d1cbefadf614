//! Distinguishes this broker from a namesake: another broker with the same default cluster name.
//!
//! The name of a link's internal exchanges has the upstream's random identifier, which is in the
//! catalog, and every connection replaces one of them. So the link's URI leads back to this broker
//! exactly if they change here. The upstream needs no support for that.

use menzil_model::Name;

use crate::end::{End, NOT_FOUND, Opener};
use crate::federation::{SUFFIXES, declare_internal, internal_name};
use crate::rewrite::Peer;
use crate::spec::Upstream;
use crate::uri::Protocol;

/// The field that marks an entry of `x-received-from` as that of such a broker.
pub(crate) const OTHER_BROKER: &str = "other-broker";

/// Whether the peer could be taken for another virtual host of this broker.
pub(crate) fn is_ambiguous(upstream: &Upstream, peer: &Peer) -> bool {
    let downstream = &upstream.downstream;
    !downstream.is_named
        && peer.uri.protocol != Protocol::Local
        && peer.cluster.as_ref() == Some(&downstream.cluster)
        && peer.uri.vhost != downstream.vhost
}

/// Which of the link's internal exchanges exist in this broker's virtual host of the peer's name.
/// `None` if it is missing or unavailable. The peer then counts as another broker, which at worst
/// causes a duplicate.
pub(crate) async fn local_exchanges(
    opener: &Opener,
    upstream: &Upstream,
    peer: &Peer,
    queue: &Name,
) -> Option<Vec<bool>> {
    // The link's creator need not have access here, and the result is not shown.
    let opener = Opener {
        creator: None,
        ..opener.clone()
    };
    let mut uri = peer.uri.clone();
    uri.protocol = Protocol::Local;
    let mut end = End::open(&uri, &opener).await.ok()?;
    let mut found = Vec::new();
    for suffix in SUFFIXES {
        let check = declare_internal(upstream, internal_name(queue, suffix), true);
        found.push(end.try_call(check, NOT_FOUND).await.ok()?.is_some());
    }
    let _ = end.close().await;
    Some(found)
}
