//! The channels and patterns that a connection is subscribed to.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Glob;
use menzil_model::mqtt::{channel_of_topic, topic_of_channel};

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One topic.
    Channel,
    /// A glob.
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
    /// The topic filter that the session needs for it.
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
    /// Shared with the session and with messages that wait, so a change replaces the list.
    patterns: Arc<[Arc<Glob>]>,
}

impl Subscriptions {
    /// Each pattern is tried on every topic that its filter matches.
    pub const PATTERNS_MAX: usize = 256;

    /// Channels and patterns together.
    pub fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// The patterns, oldest first.
    pub fn patterns(&self) -> &Arc<[Arc<Glob>]> {
        &self.patterns
    }

    /// Whether it has that channel or pattern.
    pub fn contains(&self, kind: Kind, name: &[u8]) -> bool {
        match kind {
            Kind::Channel => self.channels.contains(&*topic_of_channel(name)),
            Kind::Pattern => self.patterns.iter().any(|glob| glob.text() == name),
        }
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<Bytes> {
        match kind {
            Kind::Channel => self
                .channels
                .iter()
                .map(|topic| channel_of_topic(topic).into_owned().into())
                .collect(),
            Kind::Pattern => self.patterns.iter().map(|one| one.text().clone()).collect(),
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

    /// Returns its topic filter, unless another subscription still needs that.
    pub(crate) fn remove(&mut self, kind: Kind, name: &[u8]) -> Option<Bytes> {
        let filter = match kind {
            Kind::Channel => self.channels.take(&*topic_of_channel(name))?,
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
