//! Publishes alerts and presence events under `$SYS/`, and decides who receives them.
//!
//! Invariant: each subscriber's current rights are checked for each event. The right to subscribe
//! to `$SYS/#` grants no event.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::ordered_rules::Target;
use menzil_core::{EventSubscriber, TopicRights, matches};

use super::system_topics::{ALERTS, BROKERS, build_topic};
use crate::auth::access::Identity;
use crate::auth::sessions::review;
use crate::auth::users::Tag;
use crate::driver::Node;
use crate::driver::shard_driver::{Batch, FlushList, ShardDriver};

/// A batch ends after this many events and checks of subscribers.
const BATCH_STEPS_MAX: usize = 128;

struct Subscriber {
    id: EventSubscriber,
    identity: Identity,
    /// Whether a topic rule allows the event, and names its kind without a wildcard.
    has_explicit_rule: bool,
}

/// Publishes an alert to `$SYS/alerts/LEVEL/…` in a virtual host or, with `None`, in all that this
/// node leads. `may_see` runs without any lock, so it may block.
pub fn publish_alert(
    node: &Node,
    vhost: Option<&str>,
    levels: &[&str],
    json: &str,
    may_see: &dyn Fn(&Identity) -> bool,
) {
    let topic = build_topic(ALERTS, levels);
    let publish_in = |shard: &ShardDriver| {
        let subscribers =
            shard.with_batch(node, |batch, _| subscribers(node, batch, ALERTS, &topic));
        let permitted: BTreeSet<_> = subscribers
            .iter()
            .filter(|subscriber| {
                subscriber.has_explicit_rule || !is_mqtt_only(node, &subscriber.identity)
            })
            .filter(|subscriber| may_see(&subscriber.identity))
            .map(|subscriber| subscriber.id)
            .collect();
        if !permitted.is_empty() {
            shard.with_batch(node, |batch, flush_list| {
                batch.publish_system_event(&topic, json, &permitted, flush_list);
            });
        }
    };
    let Some(vhost) = vhost else {
        for shard in node.shards.all() {
            publish_in(&shard);
        }
        return;
    };
    if let Some(shard) = node.shards.get(vhost.as_bytes()) {
        publish_in(&shard);
    }
}

/// Publishes a virtual host's presence events until the server stops.
pub(crate) async fn presence_loop(node: Arc<Node>, shard: Arc<ShardDriver>) {
    let publishing = async {
        loop {
            if shard.with_batch(&node, |batch, flush_list| {
                publish_presence(&node, batch, flush_list)
            }) {
                tokio::task::yield_now().await;
            } else {
                shard.presence_queued.notified().await;
            }
        }
    };
    node.until_stopped(publishing).await;
}

/// Publishes all waiting presence events, so that they move with their subscribers' sessions.
pub(crate) fn flush_presence(node: &Node, shard: &ShardDriver) {
    while shard.with_batch(node, |batch, flush_list| {
        publish_presence(node, batch, flush_list)
    }) {}
}

/// Publishes the next presence events. Returns whether more may wait.
fn publish_presence(node: &Node, batch: &mut Batch<'_>, flush_list: &mut FlushList) -> bool {
    let mut steps = 0;
    while steps < BATCH_STEPS_MAX {
        let Some(message) = batch.next_presence_message() else {
            return false;
        };
        let topic = message.topic();
        let subscribers = subscribers(node, batch, BROKERS, &topic);
        steps += 1 + subscribers.len();
        let permitted: BTreeSet<_> = subscribers
            .iter()
            .filter(|subscriber| {
                subscriber.has_explicit_rule || subscriber.identity.tags.has(Tag::Monitoring)
            })
            .map(|subscriber| subscriber.id)
            .collect();
        if !permitted.is_empty()
            && let Ok(json) = serde_json::to_string(&message)
        {
            batch.publish_system_event(&topic, &json, &permitted, flush_list);
        }
    }
    true
}

/// Returns the subscribers of a topic under `root` whose logins have not expired.
fn subscribers(node: &Node, batch: &mut Batch<'_>, root: &str, topic: &str) -> Vec<Subscriber> {
    batch
        .event_subscribers(topic)
        .into_iter()
        .filter_map(|(id, rights)| {
            // A connection outlasts a change of its user's password, and so do its events.
            let mut identity = identity_of(node, batch, id)
                .filter(|identity| !identity.has_expired(&node.clock))?;
            identity.tags = identity.current_tags();
            let has_explicit_rule = rights
                .is_some_and(|rights| has_explicit_rule(&rights, root, topic))
                && !is_named_only_by_client_id(node, batch, id, root, topic);
            Some(Subscriber {
                id,
                identity,
                has_explicit_rule,
            })
        })
        .collect()
}

/// Whether a rule that begins with `root` lets the client read the topic.
fn has_explicit_rule(rights: &TopicRights, root: &str, topic: &str) -> bool {
    let is_explicit =
        |filter: &[u8]| filter.starts_with(root.as_bytes()) && matches(filter, topic.as_bytes());
    let mut ordered = rights.ordered.iter().flat_map(|rules| &rules.receive);
    rights.read.iter().any(|filter| is_explicit(filter))
        || ordered.any(|rule| {
            rule.allows && matches!(&rule.target, Target::Pattern(filter) if is_explicit(filter))
        })
}

/// Whether the client's rules name `root` only because of the identifier that it chose, as the
/// pattern `$SYS/%c/#` does for the identifier `brokers`.
fn is_named_only_by_client_id(
    node: &Node,
    batch: &Batch<'_>,
    subscriber: EventSubscriber,
    root: &str,
    topic: &str,
) -> bool {
    let EventSubscriber::Session(id) = subscriber else {
        return false;
    };
    let Some(mut client) = batch.shard().session_client(id) else {
        return false;
    };
    if !str::from_utf8(&client.client_id).is_ok_and(|id| root.contains(id)) {
        return false;
    }
    client.client_id = "-".into();
    let rules = node.topic_rules.lock().clone();
    review::session_topic_rights(rules.as_deref(), node, &client)
        .is_none_or(|rights| !has_explicit_rule(&rights, root, topic))
}

fn identity_of(node: &Node, batch: &Batch<'_>, subscriber: EventSubscriber) -> Option<Identity> {
    match subscriber {
        EventSubscriber::Viewer(id) => batch.viewer_identity(id),
        EventSubscriber::Session(id) => {
            let client = batch.shard().session_client(id)?;
            // During a change of leader, no task serves the client.
            client
                .connection
                .and_then(|connection| batch.connection_identity(connection))
                .or_else(|| review::internal_identity(node, &client))
        }
    }
}

/// Whether the client can use only MQTT. By default, such a client passes every permission check,
/// although it can read no queue or collection.
fn is_mqtt_only(node: &Node, identity: &Identity) -> bool {
    identity.is_anonymous
        || identity.is_certificate_only
        || node.users.is_mqtt_only(identity.name.as_bytes())
}
