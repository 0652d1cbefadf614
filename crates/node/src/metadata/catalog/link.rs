//! The stored state of links and of other definitions that act on behalf of a user. That user is
//! the definition's *creator*.
//!
//! A *link* is a shovel, a federation upstream or an MQTT bridge. Entries are keyed by virtual
//! host, *component* and name, where the component is one of the constants below.

use std::collections::BTreeSet;

use menzil_model::Name;
use serde::{Deserialize, Serialize};

use super::Catalog;

pub const SHOVEL: &str = "shovel";
pub const UPSTREAM: &str = "federation-upstream";
pub const UPSTREAM_SET: &str = "federation-upstream-set";
/// The component of a shovel from the settings, which has no parameter. Its state is stored when it
/// first starts.
pub const STATIC_SHOVEL: &str = "static-shovel";
/// The component of an MQTT bridge. Its state is stored when it is first paused.
pub const BRIDGE: &str = "mqtt-bridge";
/// The component of an ingest rule, whose state has only a creator.
pub const INGEST_RULE: &str = "ingest-rule";
/// The component of a capture of unroutable messages. Its state has only a creator, and is named
/// after the exchange.
pub const CAPTURE: &str = "capture";

/// Whether the parameters of a component define links.
pub fn is_link(component: &str) -> bool {
    [SHOVEL, UPSTREAM, UPSTREAM_SET].contains(&component)
}

/// Whether a link is paused. A parameter without a state was stored by a release that ran no links,
/// so such a shovel or upstream counts as paused. An upstream set without a state does not count as
/// paused, because each of its upstreams is paused individually.
pub fn is_paused(component: &str, state: Option<&LinkState>) -> bool {
    let starts_paused = [SHOVEL, UPSTREAM].contains(&component);
    state.map_or(starts_paused, |state| state.is_paused)
}

/// What the catalog keeps beside a link's definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// A random number that distinguishes this link's queues on a remote broker from those of other
    /// sites.
    pub id: u32,
    /// The user on whose behalf the link acts. A link without a creator belongs to the
    /// administrators.
    pub creator: Option<String>,
    pub is_paused: bool,
    /// Whether the link has ever run. If it has not, its queues may belong to another broker.
    pub has_run: bool,
}

impl Catalog {
    /// The creator of the definition with that virtual host, component and name.
    pub fn creator(&self, key: [impl AsRef<[u8]>; 3]) -> Option<&str> {
        self.links.get(key)?.creator.as_deref()
    }

    /// Returns the name and the creator of each definition of a component, sorted by name.
    /// Definitions without a creator are skipped.
    pub(crate) fn creators<'a>(
        &'a self,
        vhost: &'a Name,
        component: &'a str,
    ) -> impl Iterator<Item = (&'a Name, &'a str)> {
        self.links
            .iter_prefix(vhost.as_bytes())
            .filter(move |([_, kind, _], _)| kind.as_bytes() == component.as_bytes())
            .filter_map(|([.., name], state)| Some((name, state.creator.as_deref()?)))
    }

    /// The users whose tags or permissions the pending changes may affect.
    pub(crate) fn users_with_changed_rights(&self) -> BTreeSet<&Name> {
        let topics = self.topic_permissions.changes();
        self.users
            .changes()
            .map(|([user], _)| user)
            .chain(self.deleted_default_users.changes().map(|([user], _)| user))
            .chain(self.permissions.changes().map(|([user, _], _)| user))
            .chain(topics.map(|([user, ..], _)| user))
            .collect()
    }

    /// Whether users and permissions are unchanged between the two catalogs.
    pub fn has_same_rights(&self, other: &Self) -> bool {
        self.users.is_same_version(&other.users)
            && self
                .deleted_default_users
                .is_same_version(&other.deleted_default_users)
            && self.vhosts.is_same_version(&other.vhosts)
            && self.permissions.is_same_version(&other.permissions)
            && self
                .topic_permissions
                .is_same_version(&other.topic_permissions)
    }
}
