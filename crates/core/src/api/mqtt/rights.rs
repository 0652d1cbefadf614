//! The *topic rights* of an MQTT client: the topics that it may read and write. The manual calls
//! their configuration *topic rules*.
//!
//! A topic is allowed only if a filter allows it, and a denial takes precedence. Filters match as
//! in subscriptions: one that begins with a wildcard does not match `$` topics.

use bytes::Bytes;

use super::filter::{matches, plain_filter, split_shared_filter};
use super::ordered::{self, OrderedRules, Target};

/// The topic rights of one client. An unrestricted client has no `TopicRights`, so nothing is
/// checked for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicRights {
    /// Filters of the topics that the client may receive.
    pub read: Vec<Bytes>,
    /// Filters of the topics that the client may publish to.
    pub write: Vec<Bytes>,
    /// Filters of the topics denied for both reading and writing, each with its SUBACK reason code.
    pub denied: Vec<(Bytes, u8)>,
    /// An ordered list of rules, in which the first matching rule decides. These rules are tried
    /// after `denied`, and before `read` and `write`.
    #[doc(hidden)]
    pub ordered: Option<Box<OrderedRules>>,
}

impl TopicRights {
    /// Whether a message of that topic may be sent to the client.
    pub fn may_read(&self, topic: &[u8]) -> bool {
        let decision = self
            .ordered
            .as_ref()
            .and_then(|rules| rules.may_receive(topic));
        self.allows_topic(decision, &self.read, topic)
    }

    /// Whether the client may publish to the topic.
    pub fn may_write(&self, topic: &[u8]) -> bool {
        let decision = self
            .ordered
            .as_ref()
            .and_then(|rules| rules.may_send(topic));
        self.allows_topic(decision, &self.write, topic)
    }

    /// Returns the first deny filter that matches the topic.
    pub fn denying(&self, topic: &[u8]) -> Option<&Bytes> {
        let mut filters = self.denied.iter().map(|(filter, _)| filter);
        filters.find(|filter| matches(filter, topic))
    }

    /// Whether a topic is allowed and not denied. `decision` is the result of the ordered rules; if
    /// none of them applied, one of `filters` must match.
    fn allows_topic(&self, decision: Option<bool>, filters: &[Bytes], topic: &[u8]) -> bool {
        decision.unwrap_or_else(|| filters.iter().any(|filter| matches(filter, topic)))
            && self.denying(topic).is_none()
    }

    /// Returns the reason code if a subscription is refused (MQTT 5.0 §3.9.3).
    ///
    /// An ordinary subscription may be wider than the client's rights; messages that the client may
    /// not read are then withheld. A shared subscription may not be wider, because a message
    /// withheld from one member would be lost to the others.
    pub fn refusal(&self, filter: &[u8]) -> Option<u8> {
        let is_shared = split_shared_filter(filter).is_some();
        let unshared_filter = plain_filter(filter);
        // A shared subscription is denied if any of its topics is denied, and allowed only if all
        // are allowed. An ordinary subscription is denied only if all of its topics are denied, and
        // allowed if any of them is allowed.
        let denies = if is_shared { overlaps } else { filter_covers };
        let allows = if is_shared { filter_covers } else { overlaps };
        if let Some((_, code)) = self
            .denied
            .iter()
            .find(|(rule, _)| denies(rule, unshared_filter))
        {
            return Some(*code);
        }
        let decision = self.ordered.as_deref().and_then(|ordered| {
            let may_subscribe = ordered.may_subscribe(filter);
            if may_subscribe && is_shared {
                may_receive_all(ordered, unshared_filter)
            } else {
                Some(may_subscribe)
            }
        });
        let is_allowed =
            decision.unwrap_or_else(|| self.read.iter().any(|rule| allows(rule, unshared_filter)));
        (!is_allowed).then_some(NOT_AUTHORIZED)
    }
}

/// Returns `Some(true)` if a rule allows every topic that matches `filter`, and `Some(false)` if an
/// earlier rule may deny one of them. Returns `None` if no rule does either.
fn may_receive_all(ordered: &OrderedRules, filter: &[u8]) -> Option<bool> {
    let found = ordered.receive.iter().find(|rule| match &rule.target {
        Target::Pattern(pattern) if rule.allows => filter_covers(pattern, filter),
        Target::Pattern(pattern) => overlaps(pattern, filter),
        // These rules are not compared with the filter, so to be safe only their denials count.
        Target::Literal(_) | Target::Wildcards => !rule.allows,
        Target::All => true,
    });
    found.map(|rule| rule.allows)
}

/// Whether every topic that matches `narrow` also matches `wide`, compared level by level.
fn filter_covers(wide: &[u8], narrow: &[u8]) -> bool {
    !is_dollar_topic_excluded(narrow, wide) && ordered::filter_covers(wide, narrow)
}

/// Whether some topic matches both filters.
pub fn overlaps(left: &[u8], right: &[u8]) -> bool {
    if is_dollar_topic_excluded(left, right) || is_dollar_topic_excluded(right, left) {
        return false;
    }
    let mut left = split_levels(left);
    let mut right = split_levels(right);
    loop {
        match (left.next(), right.next()) {
            (Some(b"#"), _) | (_, Some(b"#")) | (None, None) => return true,
            (Some(left), Some(right)) if left == right || left == b"+" || right == b"+" => {}
            _ => return false,
        }
    }
}

/// Whether `filter` begins with `$` and `other` with a wildcard. No topic matches both
/// (MQTT-4.7.2-1).
fn is_dollar_topic_excluded(filter: &[u8], other: &[u8]) -> bool {
    filter.starts_with(b"$") && matches!(other.first(), Some(b'+' | b'#'))
}

fn split_levels(filter: &[u8]) -> impl Iterator<Item = &[u8]> {
    filter.split(|byte| *byte == b'/')
}

/// The SUBACK reason code "Not authorized".
const NOT_AUTHORIZED: u8 = 0x87;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all paths of up to `depth` levels made of these words.
    fn all_topic_paths(words: &[&str], depth: usize) -> Vec<String> {
        let mut all: Vec<String> = words.iter().map(ToString::to_string).collect();
        if depth > 1 {
            for rest in all_topic_paths(words, depth - 1) {
                let firsts = words.iter().filter(|word| **word != "#");
                all.extend(firsts.map(|first| format!("{first}/{rest}")));
            }
        }
        all
    }

    #[test]
    fn filters_cover_and_overlap_as_their_topics_do() {
        let topics = all_topic_paths(&["a", "$", "", "other"], 4);
        let filters = all_topic_paths(&["a", "$", "", "+", "#"], 3);
        let set_of = |filter: &String| -> Vec<bool> {
            topics
                .iter()
                .map(|topic| matches(filter.as_bytes(), topic.as_bytes()))
                .collect()
        };
        let sets: Vec<_> = filters
            .iter()
            .map(|filter| (filter, set_of(filter)))
            .collect();
        for (wide, in_wide) in &sets {
            for (narrow, in_narrow) in &sets {
                let both = || in_wide.iter().zip(in_narrow);
                let left = wide.as_bytes();
                let right = narrow.as_bytes();
                assert_eq!(
                    overlaps(left, right),
                    both().any(|(a, b)| *a && *b),
                    "{wide} {narrow}"
                );
                // `+/#` and `#` are equivalent only because every topic has at least one level.
                let is_all = both().all(|(a, b)| *a || !*b) && (left, right) != (b"+/#", b"#");
                assert_eq!(filter_covers(left, right), is_all, "{wide} {narrow}");
            }
        }
    }
}
