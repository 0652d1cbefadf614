//! MQTT access rules that are tried in order. The first rule that matches decides, as in
//! mosquitto's dynamic security plugin.
//!
//! A filter *covers* another filter if it matches every topic that the other matches.

use bytes::Bytes;

use super::filter::{matches, plain_filter};

/// The rules of one client for each operation, in the order in which they are tried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderedRules {
    /// The rules for the topics that the client publishes to.
    pub send: Vec<OrderedRule>,
    /// The rules for the topics of messages that are delivered to the client.
    pub receive: Vec<OrderedRule>,
    /// The rules for the filters of SUBSCRIBE. If none matches, the subscription is refused.
    pub subscribe: Vec<OrderedRule>,
    /// The rules for the filters of UNSUBSCRIBE. If none matches, the subscription is not removed.
    pub unsubscribe: Vec<OrderedRule>,
}

/// One rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderedRule {
    /// What the rule applies to.
    pub target: Target,
    /// Whether the rule allows the operation or denies it.
    pub allows: bool,
}

/// The topics or filters that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The topics that this filter matches, or the filters that it covers.
    Pattern(Bytes),
    /// Exactly this text.
    Literal(Bytes),
    /// Every filter with a wildcard.
    Wildcards,
    /// Everything, including `$` topics.
    All,
}

impl OrderedRules {
    /// Whether the client may subscribe to `filter`. A shared subscription is checked again without
    /// its `$share/GROUP/` prefix, so that the prefix cannot bypass a denial.
    pub fn may_subscribe(&self, filter: &[u8]) -> bool {
        decide(&self.subscribe, filter, filter_covers) == Some(true)
            && decide(&self.subscribe, plain_filter(filter), filter_covers) != Some(false)
    }

    /// Whether the client may unsubscribe from `filter`.
    pub fn may_unsubscribe(&self, filter: &[u8]) -> bool {
        decide(&self.unsubscribe, filter, filter_covers) == Some(true)
    }

    /// Whether the client may publish to the topic. Returns `None` if no rule applies.
    pub(super) fn may_send(&self, topic: &[u8]) -> Option<bool> {
        decide(&self.send, topic, matches)
    }

    /// Whether the client may receive the topic's messages. Returns `None` if no rule applies.
    pub(super) fn may_receive(&self, topic: &[u8]) -> Option<bool> {
        decide(&self.receive, topic, matches)
    }
}

/// Returns whether the first rule that applies to `text`, a topic or a filter, allows it, or `None`
/// if no rule applies. `applies` compares a rule's pattern with `text`.
fn decide(rules: &[OrderedRule], text: &[u8], applies: fn(&[u8], &[u8]) -> bool) -> Option<bool> {
    let found = rules.iter().find(|rule| match &rule.target {
        Target::Pattern(pattern) => applies(pattern, text),
        Target::Literal(literal) => literal == text,
        Target::Wildcards => text.contains(&b'+') || text.contains(&b'#'),
        Target::All => true,
    });
    found.map(|rule| rule.allows)
}

/// Whether the filter `wide` covers the filter `narrow`, compared level by level. Unlike in topic
/// matching, a leading wildcard also covers a level that begins with `$`.
pub(super) fn filter_covers(wide: &[u8], narrow: &[u8]) -> bool {
    let is_separator = |byte: &u8| *byte == b'/';
    let mut wide = wide.split(is_separator);
    let mut narrow = narrow.split(is_separator);
    loop {
        match (wide.next(), narrow.next()) {
            (Some(b"#"), _) | (None, None) => return true,
            (Some(outer), Some(inner)) if outer == inner || (outer == b"+" && inner != b"#") => {}
            _ => return false,
        }
    }
}
