//! The subscription tree, which finds the subscribers of a topic.
//!
//! Filters are stored by level (MQTT 5.0 §4.7) in the trie that topic exchanges use. The sessions
//! with the same filter are sorted by id.

use menzil_model::QueueId;
use smallvec::SmallVec;

use crate::api::mqtt::Options;
use crate::memory::SlotIndex;
use crate::topology::{TopicSyntax, Trie, TrieScratch};

/// A session's subscription, as stored under its filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subscriber {
    /// The id of the session's queue, which also identifies the session.
    pub(crate) session: QueueId,
    /// The position of that queue in the shard's queue table.
    pub(crate) slot: SlotIndex,
    pub(crate) options: Options,
}

/// The subscribers of one filter.
#[derive(Clone, Debug, Default)]
struct Subscribers {
    /// Sorted by session id.
    sessions: SmallVec<[Subscriber; 1]>,
    /// The queues of the shared subscriptions with this filter, sorted by id.
    shared_queues: Vec<(QueueId, SlotIndex)>,
}

/// A subscriber that matches a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicMatch {
    /// A session.
    Session(Subscriber),
    /// The queue of a shared subscription.
    SharedSubscription(QueueId, SlotIndex),
}

/// All subscriptions of a shard, by topic filter.
#[derive(Debug)]
pub(crate) struct SubscriptionTree {
    filters: Trie<Subscribers>,
    /// The number of ordinary and shared subscriptions.
    count: usize,
}

/// The level separator and the wildcards of MQTT topic filters.
pub(super) const MQTT_SYNTAX: TopicSyntax = TopicSyntax {
    separator: b'/',
    single_wildcard: b"+",
    multi_wildcard: b"#",
};

impl Default for SubscriptionTree {
    fn default() -> Self {
        Self {
            filters: Trie::new(MQTT_SYNTAX),
            count: 0,
        }
    }
}

impl SubscriptionTree {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of ordinary and shared subscriptions.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the number of sessions that are subscribed to exactly this filter.
    pub(crate) fn session_count_of(&self, filter: &[u8]) -> usize {
        self.filters
            .find(filter)
            .map_or(0, |subscribers| subscribers.sessions.len())
    }

    /// Adds a subscription, replacing the session's previous one with this filter.
    pub(crate) fn subscribe(&mut self, filter: &[u8], subscriber: Subscriber) {
        let Some(subscribers) = self.filters.get_or_insert_default(filter) else {
            return;
        };
        let sessions = &mut subscribers.sessions;
        match sessions.binary_search_by_key(&subscriber.session, |other| other.session) {
            Ok(at) => {
                if let Some(existing) = sessions.get_mut(at) {
                    *existing = subscriber;
                }
            }
            Err(at) => {
                sessions.insert(at, subscriber);
                self.count += 1;
            }
        }
    }

    /// Removes a subscription. Returns false if it does not exist.
    pub(crate) fn unsubscribe(&mut self, filter: &[u8], session: QueueId) -> bool {
        let Some(subscribers) = self.filters.find_mut(filter) else {
            return false;
        };
        let sessions = &mut subscribers.sessions;
        let Ok(at) = sessions.binary_search_by_key(&session, |other| other.session) else {
            return false;
        };
        sessions.remove(at);
        self.count -= 1;
        self.remove_if_unused(filter);
        true
    }

    pub(crate) fn add_shared_subscription(
        &mut self,
        filter: &[u8],
        queue: QueueId,
        slot: SlotIndex,
    ) {
        let Some(subscribers) = self.filters.get_or_insert_default(filter) else {
            return;
        };
        let shared_queues = &mut subscribers.shared_queues;
        if let Err(at) = shared_queues.binary_search_by_key(&queue, |(id, _)| *id) {
            shared_queues.insert(at, (queue, slot));
            self.count += 1;
        }
    }

    pub(crate) fn remove_shared_subscription(&mut self, filter: &[u8], group: QueueId) {
        let Some(subscribers) = self.filters.find_mut(filter) else {
            return;
        };
        let shared_queues = &mut subscribers.shared_queues;
        if let Ok(at) = shared_queues.binary_search_by_key(&group, |(id, _)| *id) {
            shared_queues.remove(at);
            self.count -= 1;
            self.remove_if_unused(filter);
        }
    }

    fn remove_if_unused(&mut self, filter: &[u8]) {
        let subscribers = self.filters.find(filter);
        if subscribers.is_some_and(|subscribers| {
            subscribers.sessions.is_empty() && subscribers.shared_queues.is_empty()
        }) {
            self.filters.remove(filter);
        }
    }

    /// Finds all subscribers of a topic; a session is reported once per matching filter.
    pub(crate) fn for_each_subscriber(
        &self,
        topic: &[u8],
        scratch: &mut TrieScratch,
        mut visit: impl FnMut(TopicMatch),
    ) {
        for_each_match(&self.filters, topic, scratch, |subscribers| {
            for subscriber in &subscribers.sessions {
                visit(TopicMatch::Session(*subscriber));
            }
            for (group, slot) in &subscribers.shared_queues {
                visit(TopicMatch::SharedSubscription(*group, *slot));
            }
        });
    }

    pub(crate) fn check_invariants(&self) {
        self.filters.check_invariants();
        let count: usize = self
            .filters
            .values()
            .map(|subscribers| subscribers.sessions.len() + subscribers.shared_queues.len())
            .sum();
        assert_eq!(count, self.count);
    }
}

/// Finds the values of the filters that match a topic. Wildcards in the first level do not match a
/// topic that begins with `$` (MQTT-4.7.2-1).
#[inline]
pub(super) fn for_each_match<V: Default>(
    filters: &Trie<V>,
    topic: &[u8],
    scratch: &mut TrieScratch,
    mut visit: impl FnMut(&V),
) {
    if topic.first() == Some(&b'$') {
        filters.matches_no_leading_wildcard(topic, scratch, &mut visit);
    } else {
        filters.for_each_match(topic, scratch, &mut visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::mqtt::matches;
    use proptest::prelude::*;

    fn subscriber_for_session(session: u64) -> Subscriber {
        Subscriber {
            session: QueueId(session),
            slot: SlotIndex::default(),
            options: Options(1),
        }
    }

    #[test]
    fn matches_the_examples_of_the_specification() {
        for (filter, topic, expected) in [
            ("sport/tennis/player1/#", "sport/tennis/player1", true),
            (
                "sport/tennis/player1/#",
                "sport/tennis/player1/score/wimbledon",
                true,
            ),
            ("sport/#", "sport", true),
            ("#", "/", true),
            ("sport/tennis/+", "sport/tennis/player1/ranking", false),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "$SYS/x", false),
            ("+/monitor/Clients", "$SYS/monitor/Clients", false),
            ("$SYS/#", "$SYS/", true),
            ("$SYS/monitor/+", "$SYS/monitor/Clients", true),
            ("a", "A", false),
            ("/a", "a", false),
        ] {
            assert_eq!(
                matches(filter.as_bytes(), topic.as_bytes()),
                expected,
                "{filter} {topic}"
            );
        }
    }

    fn topic_strategy(levels: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(levels), 1..5)
            .prop_map(|levels| levels.join("/"))
            .prop_filter("it has a character", |path| !path.is_empty())
    }

    fn filter_strategy() -> impl Strategy<Value = String> {
        (topic_strategy(&["a", "b", "", "+", "$x"]), any::<bool>())
            .prop_map(|(path, all)| if all { format!("{path}/#") } else { path })
    }

    proptest! {
        #[test]
        fn tree_agrees_with_reference_model(
            filters in prop::collection::vec((filter_strategy(), 0..6_u64), 0..40),
            gone in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
            topics in prop::collection::vec(topic_strategy(&["a", "b", "", "$x"]), 1..8),
        ) {
            let mut tree = SubscriptionTree::default();
            let mut model = std::collections::BTreeSet::new();
            for (filter, session) in &filters {
                tree.subscribe(filter.as_bytes(), subscriber_for_session(*session));
                model.insert((filter.clone(), *session));
            }
            for index in gone {
                if let Some((filter, session)) = (!filters.is_empty()).then(|| index.get(&filters)) {
                    let was = model.remove(&(filter.clone(), *session));
                    prop_assert_eq!(tree.unsubscribe(filter.as_bytes(), QueueId(*session)), was);
                }
            }
            tree.check_invariants();
            prop_assert_eq!(tree.len(), model.len());
            for topic in topics {
                let mut found = Vec::new();
                tree.for_each_subscriber(topic.as_bytes(), &mut TrieScratch::default(), |one| found.push(one));
                let mut found: Vec<_> = found.into_iter().map(|one| match one {
                    TopicMatch::Session(subscriber) => subscriber.session.0,
                    TopicMatch::SharedSubscription(id, _) => id.0,
                }).collect();
                found.sort_unstable();
                let wanted = model.iter().filter(|(filter, _)| matches(filter.as_bytes(), topic.as_bytes()));
                let mut wanted: Vec<_> = wanted.map(|(_, session)| *session).collect();
                wanted.sort_unstable();
                prop_assert_eq!(found, wanted, "{}", topic);
            }
        }
    }
}
