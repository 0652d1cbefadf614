//! The replicated record of one resumable client. A new leader uses it to continue the client's
//! connection.
//!
//! A channel's *progress* counts its executed input. An *outcome* is a result other than plain
//! success, such as a nack, for a range of publishes. An *open ordinal* distinguishes successive
//! channels with the same number.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, SessionState, Subscription};
use menzil_model::{Fact, Name, QueueId};

use super::change::ResumeChange;
use super::retained::RetainedState;
use crate::api::resume::{ChannelProgress, ClientId, Progress};

/// The most outcomes that a channel keeps.
const OUTCOMES_MAX: usize = 256;

// Upper bounds on the size of a record's parts in a checkpoint.
const RECORD_BYTES: usize = 192;
const CHANNEL_BYTES: usize = 64;
const OUTCOME_BYTES: usize = 24;
const EXTRAS_BYTES: usize = 128;
const QUEUE_BYTES: usize = 64;
const QUEUE_ID_BYTES: usize = 10;
const SESSION_BYTES: usize = 768;
const SUBSCRIPTION_BYTES: usize = 160;

/// The state from which a new leader resumes a client.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientRecord {
    /// The counts, sorted by channel number. A closed channel stays until it is opened again.
    pub(super) progress: Progress,
    /// The channel state that only the broker knows, sorted by channel number.
    extras: Vec<ChannelExtras>,
    pub(super) exclusive_queues: BTreeSet<QueueId>,
    /// The queues with `x-expires` that the client has declared again or polled. Some may be deleted.
    pub(super) renewed_queues: Vec<QueueId>,
    pub(super) session: Option<QueueId>,
    /// The content of the session, if it ends with its connection.
    pub(super) clean_session: Option<Box<CleanSession>>,
    pub(super) retained: RetainedState,
    /// The number of outcomes in `progress`. This and `filter_bytes` are maintained only for the
    /// records in a table.
    outcome_count: usize,
    /// The total length of the filters in `clean_session`, if there is one.
    filter_bytes: usize,
}

/// The state of a channel that its client does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ChannelExtras {
    pub(super) channel: u16,
    /// Identifies the channel among those that have had the same number.
    pub(super) open_ordinal: u64,
    /// The channel has used `confirm.identify`, whose identifiers are not replicated.
    pub(super) announces_ids: bool,
    /// The address of its last direct reply-to consumer.
    pub(super) reply_address: Option<Name>,
}

/// An MQTT session that ends with its connection, without its messages.
#[derive(Clone, Debug)]
pub(super) struct CleanSession {
    pub(super) client_id: Bytes,
    pub(super) user: Name,
    pub(super) state: SessionState,
    /// The subscriptions, sorted by filter.
    pub(super) subscriptions: Vec<Subscription>,
}

impl ClientRecord {
    /// Replaces the counts of a channel. Unless the channel was opened again, the recorded outcomes
    /// that precede those in `new` are kept.
    pub(super) fn update_progress(&mut self, mut new: ChannelProgress) {
        let channels = &mut self.progress.channels;
        let position = channels.binary_search_by_key(&new.channel, |progress| progress.channel);
        let old = position
            .ok()
            .and_then(|position| channels.get_mut(position));
        self.outcome_count -= old.as_ref().map_or(0, |old| old.outcomes.len());
        if let Some(old) = old.filter(|old| old.open_ordinal == new.open_ordinal) {
            let first_new = new
                .outcomes
                .first()
                .map_or(u64::MAX, |outcome| outcome.first);
            let mut outcomes = std::mem::take(&mut old.outcomes);
            outcomes.retain(|outcome| {
                let is_dropped = outcome.last <= new.outcomes_dropped_through;
                let is_counted = outcome.last <= new.publishes;
                let precedes_new_outcomes = outcome.first < first_new;
                !is_dropped && is_counted && precedes_new_outcomes
            });
            outcomes.append(&mut new.outcomes);
            new.outcomes = outcomes;
        }
        trim_outcomes(&mut new);
        self.outcome_count += new.outcomes.len();
        insert_or_replace(channels, position, new);
    }

    pub(super) fn set_extras(&mut self, extras: ChannelExtras) {
        let position = self
            .extras
            .binary_search_by_key(&extras.channel, |other| other.channel);
        insert_or_replace(&mut self.extras, position, extras);
    }

    pub(super) fn extras_of(&self, channel: &ChannelProgress) -> Option<&ChannelExtras> {
        let position = self
            .extras
            .binary_search_by_key(&channel.channel, |other| other.channel);
        self.extras
            .get(position.ok()?)
            .filter(|extras| extras.open_ordinal == channel.open_ordinal)
    }

    /// Applies a change of the record's session, for which [`affects_clean_session`] holds.
    pub(super) fn apply_session_change(&mut self, change: &SessionChange) {
        if let SessionChange::Unsubscribed { filter } = change {
            self.retained.remove_start(filter);
        }
        if let SessionChange::Opened {
            client_id, user, ..
        } = change
        {
            let session = self.clean_session.get_or_insert_with(|| {
                self.filter_bytes = 0;
                Box::new(CleanSession {
                    client_id: client_id.clone(),
                    user: user.clone(),
                    state: SessionState::default(),
                    subscriptions: Vec::new(),
                })
            });
            session.user = user.clone();
        } else if let Some(session) = &mut self.clean_session {
            session.apply(change, &mut self.filter_bytes);
        }
    }

    /// Passes the changes that create the record to `sink`.
    pub(super) fn emit_changes(&self, client: ClientId, sink: &mut dyn FnMut(ResumeChange)) {
        sink(ResumeChange::ClientOpened(client));
        if !self.progress.channels.is_empty() {
            sink(ResumeChange::Progress(client, self.progress.clone()));
        }
        for extras in &self.extras {
            sink(ResumeChange::ChannelExtras(client, extras.clone()));
        }
        for queue in &self.exclusive_queues {
            sink(ResumeChange::QueueOwner(client, *queue));
        }
        if !self.renewed_queues.is_empty() {
            sink(ResumeChange::RenewedQueues(
                client,
                self.renewed_queues.clone(),
            ));
        }
        if let Some(session) = self.session {
            sink(ResumeChange::SessionAttached(client, session));
            if let Some(clean_session) = &self.clean_session {
                for fact in clean_session.facts(session) {
                    sink(ResumeChange::TransientFact(fact));
                }
            }
            self.retained.emit_changes(session, sink);
        }
    }

    /// An upper bound on the size of [`ClientRecord::emit_changes`]'s facts.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let mut bytes = RECORD_BYTES
            + self.retained.checkpoint_bytes()
            + CHANNEL_BYTES * self.progress.channels.len()
            + OUTCOME_BYTES * self.outcome_count
            + EXTRAS_BYTES * self.extras.len()
            + QUEUE_BYTES * (self.exclusive_queues.len() + self.renewed_queues.len().min(1))
            + QUEUE_ID_BYTES * self.renewed_queues.len();
        let Some(session) = &self.clean_session else {
            return bytes as u64;
        };

        bytes += SESSION_BYTES + session.client_id.len();
        bytes += SUBSCRIPTION_BYTES * session.subscriptions.len() + self.filter_bytes;
        let will = session.state.will.as_ref();
        bytes as u64 + will.map_or(0, |will| will.message.total_bytes())
    }

    pub(super) fn check_invariants(&self) {
        let outcomes = self
            .progress
            .channels
            .iter()
            .map(|channel| channel.outcomes.len());
        assert_eq!(self.outcome_count, outcomes.sum::<usize>());
        if let Some(session) = &self.clean_session {
            let filters = session
                .subscriptions
                .iter()
                .map(|subscription| subscription.filter.len());
            assert_eq!(self.filter_bytes, filters.sum::<usize>());
        }
    }
}

impl CleanSession {
    fn position_of(&self, filter: &[u8]) -> Result<usize, usize> {
        self.subscriptions
            .binary_search_by(|subscription| subscription.filter.as_ref().cmp(filter))
    }

    /// Applies a change, and keeps `filter_bytes` equal to the total length of the filters.
    fn apply(&mut self, change: &SessionChange, filter_bytes: &mut usize) {
        if let SessionChange::State(state) = change {
            self.state = state.clone();
        } else if let SessionChange::Subscribed(subscription) = change {
            let position = self.position_of(&subscription.filter);
            if position.is_err() {
                *filter_bytes += subscription.filter.len();
            }
            insert_or_replace(&mut self.subscriptions, position, subscription.clone());
        } else if let SessionChange::Unsubscribed { filter } = change
            && let Ok(position) = self.position_of(filter)
        {
            self.subscriptions.remove(position);
            *filter_bytes -= filter.len();
        }
    }

    /// The facts that create the session.
    pub(super) fn facts(&self, session: QueueId) -> impl Iterator<Item = Fact> {
        let opened = SessionChange::Opened {
            client_id: self.client_id.clone(),
            user: self.user.clone(),
            durable: false,
        };
        let subscriptions = self.subscriptions.iter().cloned();
        [opened, SessionChange::State(self.state.clone())]
            .into_iter()
            .chain(subscriptions.map(SessionChange::Subscribed))
            .map(move |change| Fact::Session { session, change })
    }
}

/// Forgets the oldest outcomes of a channel that has too many.
pub(super) fn trim_outcomes(progress: &mut ChannelProgress) {
    let excess = progress.outcomes.len().saturating_sub(OUTCOMES_MAX);
    if let Some(newest) = progress.outcomes.drain(..excess).next_back() {
        progress.outcomes_dropped_through = newest.last;
    }
}

/// Whether the change affects the part of a session that a [`CleanSession`] stores.
pub(super) fn affects_clean_session(change: &SessionChange) -> bool {
    matches!(
        change,
        SessionChange::Opened { durable: false, .. }
            | SessionChange::State(_)
            | SessionChange::Subscribed(_)
            | SessionChange::Unsubscribed { .. }
    )
}

/// Replaces or inserts an item at the result of a binary search.
pub(super) fn insert_or_replace<T>(items: &mut Vec<T>, position: Result<usize, usize>, item: T) {
    match position {
        Ok(position) => {
            if let Some(existing) = items.get_mut(position) {
                *existing = item;
            }
        }
        Err(position) => {
            // Most lists never get a second item.
            if items.is_empty() {
                items.reserve_exact(1);
            }
            items.insert(position, item);
        }
    }
}
