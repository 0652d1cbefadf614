//! What is taken away from sessions that have no connection to look at their rights.
//!
//! Not for tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::Name;

use super::permissions::Permissions;
use super::{Service, TopicRules};
use crate::access::{self, Guard, Right};
use crate::catalog::Catalog;
use crate::driver::Node;

/// Drops the wills that these changes of permissions forbid, and returns once that is on disk.
pub(crate) fn apply_permissions(node: &Node, changed: &Catalog) {
    let plain = changed
        .permissions
        .changes()
        .map(|([user, vhost], _)| (user, vhost));
    let topics = changed
        .topic_permissions
        .changes()
        .map(|([user, vhost, _], _)| (user, vhost));
    let mut by_vhost: BTreeMap<&Name, BTreeSet<&Name>> = BTreeMap::new();
    for (user, vhost) in plain.chain(topics) {
        by_vhost.entry(vhost).or_default().insert(user);
    }
    let (translation, now_ms) = (node.settings.mqtt_translation.into(), node.clock.now_ms());
    for (vhost, users) in by_vhost {
        let Some(shard) = node.shards.get(vhost.as_bytes()) else {
            continue;
        };
        let is_meant = |user: &Name| users.contains(user);
        let has_any = shard.review_absent(node, is_meant, |client_id, user, exchange, topic| {
            let identity = access::absent(node, user);
            Guard::of(&identity, vhost, Some(client_id.clone()), now_ms)
                .map(|guard| Permissions::new(guard, Name::cut(exchange), translation, client_id))
                .is_none_or(|mut all| all.may(Right::Write, topic) != Some(false))
        });
        if has_any {
            node.wait_appended(shard.id);
        }
    }
}

/// Drops the wills that these rules forbid. What may not be read is withheld on its way out.
///
/// It does not wait for the disk: the thread that reloads has to hear SIGTERM.
pub(crate) fn apply_rules(node: &Node, services: &[Arc<Service>], rules: &TopicRules) {
    for shard in node.shards.all() {
        shard.review_absent(
            node,
            |_| true,
            |client_id, user, _, topic| {
                // A session does not say whether its client gave that name or none.
                let may_be_anonymous = services.iter().any(|one| one.anonymous_user == *user);
                let either = [false, may_be_anonymous]
                    .map(|is_anonymous| rules.rights_of(client_id, user.as_bytes(), is_anonymous));
                either.iter().any(|rights| rights.may_write(topic))
            },
        );
    }
}
