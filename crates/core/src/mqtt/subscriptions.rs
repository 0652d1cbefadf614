//! The subscriptions of one session: a sorted list, since most sessions have one or two.
//!
//! A *suspended* subscription collects no messages. It is *forbidden* if the client has lost the
//! permission for it, and *ended* if the client has unsubscribed; it can be both. An ended
//! subscription stays in the list only for permission checks.

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::api::mqtt::{Options, SHARE_PREFIX, matches, plain_filter, split_shared_filter};

/// A session's subscriptions, sorted by filter.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscriptions {
    by_filter: Vec<(Bytes, SubscriptionSettings)>,
    /// The number of subscriptions that have an identifier.
    id_count: usize,
    shared_count: u32,
    ended_count: u32,
}

/// The options and identifier of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SubscriptionSettings {
    pub(crate) options: Options,
    /// The subscription identifier; 0 is none.
    pub(crate) id: u32,
}

/// The subscription identifiers of one delivery.
pub(crate) type SubscriptionIds = SmallVec<[u32; 4]>;

impl Subscriptions {
    /// The number of subscriptions, without the ended ones.
    pub(crate) fn len(&self) -> usize {
        self.by_filter.len() - self.ended_count()
    }

    /// Returns the number of subscriptions that are still in the list, but are marked as ended (see
    /// [`Options::is_ended`]) and receive no messages.
    pub(crate) fn ended_count(&self) -> usize {
        self.ended_count as usize
    }

    pub(crate) fn ended_filters(&self) -> impl Iterator<Item = &Bytes> {
        self.iter()
            .filter(|(_, settings)| settings.options.is_ended())
            .map(|(filter, _)| filter)
            .take(self.ended_count())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Bytes, SubscriptionSettings)> {
        self.by_filter.iter()
    }

    pub(crate) fn filters(&self) -> impl Iterator<Item = &Bytes> {
        self.iter().map(|(filter, _)| filter)
    }

    pub(crate) fn shared_subscription_filters(&self) -> impl Iterator<Item = &Bytes> {
        let filters = narrow_filters_by_prefix(&self.by_filter, 0, SHARE_PREFIX)
            .iter()
            .map(|(filter, _)| filter);
        filters.filter(|filter| split_shared_filter(filter).is_some())
    }

    /// The subscription with this filter, unless it has ended.
    pub(crate) fn get(&self, filter: &[u8]) -> Option<SubscriptionSettings> {
        let (_, settings) = self.by_filter.get(self.position_of_filter(filter).ok()?)?;
        (!settings.options.is_ended()).then_some(*settings)
    }

    /// Adds a subscription, replacing any with the same filter.
    pub(crate) fn insert(&mut self, filter: Bytes, settings: SubscriptionSettings) {
        self.remove(&filter);
        if self.by_filter.is_empty() {
            // Most sessions have one subscription, and a `Vec` would allocate space for four.
            self.by_filter.reserve_exact(1);
        }
        let (Ok(position) | Err(position)) = self.position_of_filter(&filter);
        if settings.options.is_ended() {
            self.ended_count += 1;
        }
        if split_shared_filter(&filter).is_some() {
            self.shared_count += 1;
        }
        if settings.id != 0 {
            self.id_count += 1;
        }
        self.by_filter.insert(position, (filter, settings));
    }

    /// Removes a subscription. Returns false if it does not exist.
    pub(crate) fn remove(&mut self, filter: &[u8]) -> bool {
        let Ok(position) = self.position_of_filter(filter) else {
            return false;
        };
        let (_, settings) = self.by_filter.remove(position);
        if settings.options.is_ended() {
            self.ended_count -= 1;
        }
        if split_shared_filter(filter).is_some() {
            self.shared_count -= 1;
        }
        if settings.id != 0 {
            self.id_count -= 1;
        }
        true
    }

    /// Whether any subscription is suspended because the client lost the permission for it.
    pub(crate) fn has_forbidden_subscription(&self) -> bool {
        self.iter()
            .any(|(_, settings)| settings.options.is_forbidden())
    }

    /// Whether any subscription is neither suspended nor ended.
    pub(crate) fn has_permitted_filter(&self) -> bool {
        self.iter()
            .any(|(_, settings)| !settings.options.is_suspended())
    }

    /// Whether the topic matches only subscriptions for which the client has lost the permission,
    /// and at least one of them.
    pub(crate) fn matches_only_forbidden(&self, topic: &[u8]) -> bool {
        let matches_topic = |(filter, _): &(Bytes, _)| matches(plain_filter(filter), topic);
        let mut forbidden = self
            .iter()
            .filter(|(_, settings)| settings.options.is_forbidden());
        let mut others = self
            .iter()
            .filter(|(_, settings)| !settings.options.is_forbidden());
        forbidden.any(matches_topic) && !others.any(matches_topic)
    }

    #[inline]
    pub(crate) fn has_shared_subscription(&self) -> bool {
        self.shared_count > 0
    }

    #[inline]
    pub(crate) fn has_subscription_ids(&self) -> bool {
        self.id_count > 0
    }

    /// Returns the identifiers of the non-shared subscriptions that match a topic (§3.3.4). The
    /// list is narrowed level by level, so filters that do not match cost almost nothing.
    pub(crate) fn ids_matching_topic(&self, topic: &[u8]) -> SubscriptionIds {
        let mut ids = SubscriptionIds::new();
        if !self.has_subscription_ids() {
            return ids;
        }

        // Each item of this stack holds the candidate filters, the length of their matched prefix,
        // and the rest of the topic, which is `None` after the last level.
        let mut pending: SmallVec<[_; 4]> = smallvec![(self.by_filter.as_slice(), 0, Some(topic))];
        while let Some((candidates, position, rest)) = pending.pop() {
            // A wildcard in the first level does not match a topic that begins with `$`.
            let wildcards_match = position > 0 || !topic.starts_with(b"$");
            if wildcards_match {
                add_exact_match(
                    &mut ids,
                    narrow_filters_by_prefix(candidates, position, b"#"),
                    position + 1,
                );
            }
            let Some(rest) = rest else { continue };
            let mut parts = rest.splitn(2, |byte| *byte == b'/');
            let level = parts.next();
            let rest = parts.next();
            for filter_level in level
                .into_iter()
                .chain(wildcards_match.then_some(&b"+"[..]))
            {
                let candidates = narrow_filters_by_prefix(candidates, position, filter_level);
                let end = position + filter_level.len();
                if rest.is_none() {
                    add_exact_match(&mut ids, candidates, end);
                }
                let deeper = narrow_filters_by_prefix(candidates, end, b"/");
                if !deeper.is_empty() {
                    pending.push((deeper, end + 1, rest));
                }
            }
        }
        ids.sort_unstable();
        ids
    }

    fn position_of_filter(&self, filter: &[u8]) -> Result<usize, usize> {
        self.by_filter
            .binary_search_by(|(other, _)| other.as_ref().cmp(filter))
    }
}

/// Adds the identifier of the candidate whose filter has exactly `length` bytes. All candidates
/// share their first `length` bytes, so that filter sorts first.
#[inline]
fn add_exact_match(
    ids: &mut SubscriptionIds,
    candidates: &[(Bytes, SubscriptionSettings)],
    length: usize,
) {
    let Some((filter, settings)) = candidates.first() else {
        return;
    };
    if filter.len() != length || settings.id == 0 {
        return;
    }
    if !settings.options.is_suspended() && split_shared_filter(filter).is_none() {
        ids.push(settings.id);
    }
}

/// Narrows filters that share their first `position` bytes to those that continue with `text`.
fn narrow_filters_by_prefix<'a, T>(
    candidates: &'a [(Bytes, T)],
    position: usize,
    text: &[u8],
) -> &'a [(Bytes, T)] {
    let order = |filter: &Bytes| filter.iter().skip(position).take(text.len()).cmp(text);
    let first = candidates.partition_point(|(filter, _)| order(filter).is_lt());
    let end = candidates.partition_point(|(filter, _)| order(filter).is_le());
    candidates.get(first..end).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn identifiers_are_those_of_the_filters_that_match(
            filters in prop::collection::btree_set(r"((a|ab|\$a|\+|)/){0,3}(a|ab|a!|\+|#|)", 0..60),
            topic in r"((a|ab|\$a|)/){0,3}(a|ab|\$a|)",
        ) {
            let mut subscriptions = Subscriptions::default();
            let mut expected = SubscriptionIds::new();
            for (id, filter) in (1..).zip(filters) {
                expected.extend(matches(filter.as_bytes(), topic.as_bytes()).then_some(id));
                subscriptions.insert(filter.into(), SubscriptionSettings { options: Options(0), id });
            }
            prop_assert_eq!(subscriptions.ids_matching_topic(topic.as_bytes()), expected);
        }
    }
}
