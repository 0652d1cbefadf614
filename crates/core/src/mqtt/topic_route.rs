//! Where a PUBLISH goes.

use menzil_model::QueueId;
use menzil_model::wire::is_same;

use super::notes::TopicNotes;
use super::tree::{Found, Options};
use crate::memory::Place;
use crate::topology::ExchangePlace;

/// A session that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionTarget {
    pub(crate) session: QueueId,
    pub(crate) place: Place,
    /// The highest quality of service of its subscriptions that match, and whether one of them
    /// keeps the retain flag.
    pub(crate) options: Options,
}

/// The way of a topic, kept for the next publish to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicRoute {
    /// Stands for topic and properties, for who keeps what it made of them.
    pub(crate) number: u64,
    /// The topology's, when it was found.
    pub(crate) generation: u64,
    /// Where it is counted.
    pub(crate) exchange: Option<ExchangePlace>,
    /// The notes of its messages, which end with topic and properties.
    pub(crate) notes: Vec<u8>,
    qos: u8,
    topic_at: usize,
    properties_at: usize,
    /// By number, each once.
    pub(crate) sessions: Vec<SessionTarget>,
    /// Queues of AMQP and backlogs of collections, each once.
    pub(crate) queues: Vec<QueueId>,
    /// One of them is reached through the exchange.
    pub(crate) is_bridged: bool,
    /// Queues of groups, each once.
    pub(crate) groups: Vec<(QueueId, Place)>,
    /// One of the sessions, or a member of one of the groups, survives a restart.
    pub(crate) has_durable: bool,
    /// Chance, or the budget of the turn, had a part in it.
    pub(crate) holds_once: bool,
    /// The work of the Redis clients' patterns for each message.
    pub(crate) pattern_steps: u64,
}

impl TopicRoute {
    /// Whether it is that of this topic, and nothing changed.
    #[inline]
    pub(crate) fn is_for(&self, generation: u64, notes: &TopicNotes<'_>) -> bool {
        let properties = self.notes.get(self.properties_at..).unwrap_or_default();
        self.generation == generation
            && self.qos == notes.qos
            && self.notes.get(self.topic_at..self.properties_at) == Some(notes.topic)
            && is_same(properties, notes.properties)
    }

    /// Whether it may serve the next publish, and is small enough for an idle client to keep.
    #[inline]
    pub(crate) fn is_worth_keeping(&self) -> bool {
        !self.holds_once && self.notes.len() <= KEPT_BYTES_MAX
    }

    /// Whether nobody gets it.
    pub(crate) fn is_nowhere(&self) -> bool {
        self.sessions.is_empty() && self.queues.is_empty() && self.groups.is_empty()
    }

    /// Starts anew, with the memory that it has.
    pub(crate) fn restart(&mut self, generation: u64, notes: &TopicNotes<'_>) {
        self.generation = generation;
        self.qos = notes.qos;
        self.notes.clear();
        notes.write(&mut self.notes);
        self.properties_at = self.notes.len() - notes.properties.len();
        self.topic_at = self.properties_at - notes.topic.len();
        self.sessions.clear();
        self.queues.clear();
        self.groups.clear();
        self.has_durable = false;
        self.pattern_steps = 0;
    }

    /// One more gets it.
    pub(crate) fn add(&mut self, found: Found) {
        match found {
            Found::Session(subscriber) => self.sessions.push(SessionTarget {
                session: subscriber.session,
                place: subscriber.place,
                options: subscriber.options,
            }),
            Found::Group(queue, place) => self.groups.push((queue, place)),
        }
    }

    /// Makes of several subscriptions of a session one target.
    pub(crate) fn merge(&mut self) {
        if self.sessions.is_sorted_by(|a, b| a.session < b.session) {
            return;
        }
        self.sessions.sort_by_key(|target| target.session);
        self.sessions.dedup_by(|later, kept| {
            let is_same = later.session == kept.session;
            if is_same {
                let qos = later.options.qos().max(kept.options.qos());
                let keeps =
                    later.options.retain_as_published() || kept.options.retain_as_published();
                kept.options = Options(u8::from(keeps) << 3).with_qos(qos);
            }
            is_same
        });
    }
}

const KEPT_BYTES_MAX: usize = 4096;
