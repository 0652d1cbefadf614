//! The channels and patterns that a connection is subscribed to.
//!
//! Redis channels map to MQTT topics, and the connection receives messages through an MQTT session.
//! Each subscription needs a topic filter in that session, and several may share one.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Glob;
use menzil_model::mqtt::{channel_to_topic, topic_to_channel};

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One channel, by its exact name.
    Channel,
    /// All channels whose names match a glob.
    Pattern,
}

/// A valid channel or pattern.
#[derive(Debug)]
pub enum Subscription {
    /// The topic name of a channel.
    Channel(Bytes),
    /// A glob.
    Pattern(Arc<Glob>),
}

impl Subscription {
    /// Returns the topic filter that the session needs for this subscription.
    pub fn filter(&self) -> &Bytes {
        match self {
            Self::Channel(topic) => topic,
            Self::Pattern(glob) => glob.filter(),
        }
    }
}

/// The subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Subscriptions {
    /// The topic names of the channels.
    pub(crate) channels: BTreeSet<Bytes>,
    /// The patterns. The session and waiting messages share this list, so a change replaces it.
    patterns: Arc<[Arc<Glob>]>,
}

impl Subscriptions {
    /// The maximum number of patterns. Each pattern is tried on every topic that its filter
    /// matches.
    pub const PATTERNS_MAX: usize = 256;

    /// Returns the total number of channels and patterns.
    pub fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// The patterns, oldest first.
    pub fn patterns(&self) -> &Arc<[Arc<Glob>]> {
        &self.patterns
    }

    /// Whether the connection is subscribed to the channel or pattern.
    pub fn contains(&self, kind: Kind, name: &[u8]) -> bool {
        match kind {
            Kind::Channel => self.channels.contains(&*channel_to_topic(name)),
            Kind::Pattern => self.patterns.iter().any(|glob| glob.text() == name),
        }
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<Bytes> {
        match kind {
            Kind::Channel => self
                .channels
                .iter()
                .map(|topic| topic_to_channel(topic).into_owned().into())
                .collect(),
            Kind::Pattern => self
                .patterns
                .iter()
                .map(|glob| glob.text().clone())
                .collect(),
        }
    }

    pub(crate) fn insert(&mut self, subscription: &Subscription) {
        match subscription {
            Subscription::Channel(topic) => {
                self.channels.insert(topic.clone());
            }
            Subscription::Pattern(glob) if self.contains(Kind::Pattern, glob.text()) => {}
            Subscription::Pattern(glob) => {
                self.patterns = self.patterns.iter().chain([glob]).cloned().collect();
            }
        }
    }

    /// Removes a subscription. Returns its topic filter if no other subscription needs the filter.
    pub(crate) fn remove(&mut self, kind: Kind, name: &[u8]) -> Option<Bytes> {
        let filter = match kind {
            Kind::Channel => self.channels.take(&*channel_to_topic(name))?,
            Kind::Pattern => {
                let glob = self.patterns.iter().find(|glob| glob.text() == name)?;
                let filter = glob.filter().clone();
                let others = self.patterns.iter().filter(|glob| glob.text() != name);
                self.patterns = others.cloned().collect();
                filter
            }
        };
        let is_needed = self.channels.contains(&filter)
            || self.patterns.iter().any(|glob| *glob.filter() == filter);
        (!is_needed).then_some(filter)
    }
}
