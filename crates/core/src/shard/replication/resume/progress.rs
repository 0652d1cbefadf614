//! Counts the input that a leader has executed for each client that can continue on the next
//! leader.
//!
//! The counts are the client's *progress*. They are written to the log as a fact. They are also
//! sent as a *report* to the client's *entry node*, which is the node that has its socket. An
//! *outcome* is a result other than plain success, such as a nack, for a range of consecutive
//! publishes.
//!
//! Publishes are not counted one by one, because each channel already has a counter. Instead, the
//! tracker notes which channels a batch of commands uses, and reads their counters when it ends.

use menzil_model::{ChannelId, ConnectionId, Map};

use super::change::ResumeChange;
use super::record::{insert_or_replace, trim_outcomes};
use crate::api::resume::{ChannelProgress, ClientId, Outcome, Progress};
use crate::api::{ChannelKey, Log};
use crate::delivery::ChannelMode;
use crate::shard::clients::method_ids::{ACK, IDENTIFY, MethodId, NACK, PUBLISH, REJECT};
use crate::shard::{Clients, Shard};

/// The channel number under which an MQTT connection is counted.
pub(super) const MQTT_CHANNEL: u16 = 0;

/// The progress of a leader's resumable clients.
#[derive(Debug, Default)]
pub(crate) struct ProgressTracker {
    pub(super) clients: Map<ConnectionId, TrackedClient>,
    /// The channels that this batch may have changed, with repetitions.
    used_channels: Vec<(ConnectionId, u16)>,
    /// How many of a channel's next publishes the previous leader may have executed.
    pub(super) resent_publishes: Map<ChannelKey, u64>,
    /// The result of the next [`Shard::take_progress_reports`].
    reports: Vec<(ConnectionId, u64, Progress)>,
}

/// The progress of one registered client.
#[derive(Debug)]
pub(super) struct TrackedClient {
    pub(super) id: ClientId,
    /// The number of times that the client has opened a channel.
    pub(super) channel_open_count: u64,
    /// The counts of its channels, sorted by channel number.
    pub(super) channels: Vec<ChannelCounts>,
    /// The index of the last fact with its progress.
    pub(super) last_progress_index: u64,
}

/// The progress of one channel. An MQTT connection counts as channel 0.
#[derive(Debug)]
pub(super) struct ChannelCounts {
    pub(super) progress: ChannelProgress,
    /// The offset that converts the open channel's own publish counter into `progress.publishes`.
    /// They differ because the counter restarts on each leader. The arithmetic wraps around.
    publish_offset: u64,
    /// `progress.publishes` at the last report.
    reported_publishes: u64,
    /// Whether the next leader must know of a change, even if the batch writes nothing else.
    needs_fact: bool,
}

/// The progress that one client has made in a batch of commands.
#[derive(Default)]
struct BatchProgress {
    /// The changed channels with all their outcomes, for the client's entry node.
    report: Progress,
    /// The changed channels with only their new outcomes, for the log.
    change: Progress,
    /// Whether `change` must be written even if the batch has written nothing else.
    needs_fact: bool,
}

impl ChannelCounts {
    /// Continues from `progress`, for a channel whose own counter is at `published`.
    pub(super) fn new(progress: ChannelProgress, published: u64) -> Self {
        Self {
            publish_offset: progress.publishes.wrapping_sub(published),
            reported_publishes: progress.publishes,
            needs_fact: false,
            progress,
        }
    }

    /// Returns the progress of a channel whose own publish counter is `published`. With `None`,
    /// which stands for a closed channel or an MQTT connection, the stored count is used.
    pub(super) fn progress_at(&self, published: Option<u64>) -> ChannelProgress {
        let counted = published.map(|published| self.publish_offset.wrapping_add(published));
        ChannelProgress {
            publishes: counted.unwrap_or(self.progress.publishes),
            ..self.progress.clone()
        }
    }

    /// Sets the outcome of the last publish.
    fn set_outcome(&mut self, code: u8) {
        self.needs_fact = true;
        let number = self.progress.publishes;
        let outcomes = &mut self.progress.outcomes;

        // If the publish already has an outcome, remove it from that outcome's range.
        if let Some(range) = outcomes.last_mut()
            && range.last == number
        {
            if range.first < number {
                range.last -= 1;
            } else {
                outcomes.pop();
            }
        }

        match outcomes.last_mut() {
            Some(range) if range.code == code && range.last + 1 == number => range.last = number,
            Some(_) | None => outcomes.push(Outcome {
                first: number,
                last: number,
                code,
            }),
        }
        trim_outcomes(&mut self.progress);
    }
}

impl TrackedClient {
    pub(super) fn new(id: ClientId, channel_open_count: u64) -> Self {
        Self {
            id,
            channel_open_count,
            channels: Vec::new(),
            last_progress_index: 0,
        }
    }

    fn position_of(&self, channel: u16) -> Result<usize, usize> {
        self.channels
            .binary_search_by_key(&channel, |counts| counts.progress.channel)
    }

    pub(super) fn counts(&self, channel: u16) -> Option<&ChannelCounts> {
        self.channels.get(self.position_of(channel).ok()?)
    }

    fn counts_mut(&mut self, channel: u16) -> Option<&mut ChannelCounts> {
        let position = self.position_of(channel).ok()?;
        self.channels.get_mut(position)
    }

    pub(super) fn set_counts(&mut self, counts: ChannelCounts) {
        let position = self.position_of(counts.progress.channel);
        insert_or_replace(&mut self.channels, position, counts);
    }
}

impl ProgressTracker {
    /// Notes that the channel's counts may change in this batch.
    #[inline(never)]
    pub(crate) fn mark_channel_used(&mut self, connection: ConnectionId, channel: u16) {
        if self.used_channels.last() != Some(&(connection, channel)) {
            self.used_channels.push((connection, channel));
        }
    }

    fn counts_mut(&mut self, connection: ConnectionId, channel: u16) -> Option<&mut ChannelCounts> {
        self.mark_channel_used(connection, channel);
        self.clients.get_mut(&connection)?.counts_mut(channel)
    }

    /// Whether the channel's next publish is one that its entry node sends again.
    pub(super) fn take_resent_publish(&mut self, key: ChannelKey) -> bool {
        match self.resent_publishes.get_mut(&key) {
            None => false,
            Some(0) => {
                // The channel stays in the map after its last resent publish, so that
                // `take_resent_commit` still finds it.
                self.resent_publishes.remove(&key);
                false
            }
            Some(remaining) => {
                *remaining -= 1;
                true
            }
        }
    }
}

impl Clients {
    /// Updates and returns the counts of an open channel of a resumable client.
    fn refresh_counts(&mut self, key: ChannelKey) -> Option<&mut ChannelCounts> {
        let tracker = self.progress_tracker.as_mut()?;
        let published = self.channels.get(&key)?.publishes.published;
        let counts = tracker.counts_mut(key.connection, key.channel.number())?;
        counts.progress.publishes = counts.publish_offset.wrapping_add(published);
        Some(counts)
    }

    pub(crate) fn count_channel_opening(&mut self, key: ChannelKey) {
        let Some(tracker) = &mut self.progress_tracker else {
            return;
        };
        if let Some(client) = tracker.clients.get_mut(&key.connection) {
            client.channel_open_count += 1;
            let progress = ChannelProgress {
                channel: key.channel.number(),
                open_ordinal: client.channel_open_count,
                ..ChannelProgress::default()
            };
            client.set_counts(ChannelCounts {
                needs_fact: true,
                ..ChannelCounts::new(progress, 0)
            });
            tracker.mark_channel_used(key.connection, key.channel.number());
        }
    }

    /// Takes the final counts of a channel that is about to be removed.
    pub(crate) fn count_channel_closing(&mut self, key: ChannelKey) {
        self.refresh_counts(key);
        if let Some(tracker) = &mut self.progress_tracker {
            tracker.resent_publishes.remove(&key);
        }
    }

    /// Removes the channel's last publish from its count, because that publish closes the channel.
    pub(crate) fn undo_publish_count(&mut self, key: ChannelKey) {
        if let Some(counts) = self.refresh_counts(key) {
            counts.publish_offset = counts.publish_offset.wrapping_sub(1);
        }
    }

    /// Notes that the channel's last publish gets a nack.
    pub(crate) fn count_nack(&mut self, key: ChannelKey) {
        if let Some(counts) = self.refresh_counts(key) {
            counts.set_outcome(Outcome::NACKED);
        }
    }

    /// Counts a `basic.return`. Outside a transaction, it returns the channel's last publish.
    pub(crate) fn count_return(&mut self, key: ChannelKey, returns_last_publish: bool) {
        if let Some(counts) = self.refresh_counts(key) {
            counts.progress.returned += 1;
            counts.needs_fact = true;
            if returns_last_publish {
                counts.set_outcome(Outcome::RETURNED);
            }
        }
    }

    /// Whether the previous leader may have executed the channel's next `tx.commit`.
    pub(crate) fn take_resent_commit(&mut self, key: ChannelKey) -> bool {
        let Some(tracker) = &mut self.progress_tracker else {
            return false;
        };
        let remaining = tracker.resent_publishes.get(&key).copied();
        if remaining == Some(0) {
            tracker.resent_publishes.remove(&key);
        }
        remaining.is_some()
    }

    /// Counts a PUBLISH of an MQTT client. With `needs_fact`, the batch writes the progress even
    /// if it writes nothing else. `code` is the reason code, unless it is plain success.
    #[inline]
    pub(crate) fn count_session_publish(
        &mut self,
        connection: ConnectionId,
        needs_fact: bool,
        code: Option<u8>,
    ) {
        if let Some(counts) = self.session_counts(connection) {
            counts.progress.publishes += 1;
            counts.needs_fact |= needs_fact;
            if let Some(code) = code {
                counts.set_outcome(code);
            }
        }
    }

    /// Counts a SUBSCRIBE or UNSUBSCRIBE packet of an MQTT client.
    #[inline]
    pub(crate) fn count_session_request(&mut self, connection: ConnectionId) {
        if let Some(counts) = self.session_counts(connection) {
            counts.progress.requests += 1;
            counts.needs_fact = true;
        }
    }

    #[inline]
    fn session_counts(&mut self, connection: ConnectionId) -> Option<&mut ChannelCounts> {
        self.progress_tracker
            .as_mut()?
            .counts_mut(connection, MQTT_CHANNEL)
    }

    /// Takes the progress of `used_channels`, which all belong to one connection.
    fn take_batch_progress(&mut self, used_channels: &[(ConnectionId, u16)]) -> BatchProgress {
        let mut batch = BatchProgress::default();
        for &(connection, number) in used_channels {
            let tracker = self.progress_tracker.as_mut();
            let client = tracker.and_then(|tracker| tracker.clients.get_mut(&connection));
            let Some(counts) = client.and_then(|client| client.counts_mut(number)) else {
                continue;
            };
            let open = ChannelId::new(number).and_then(|channel| {
                self.channels.get(&ChannelKey {
                    connection,
                    channel,
                })
            });
            if let Some(open) = open {
                counts.progress.publishes =
                    counts.publish_offset.wrapping_add(open.publishes.published);
            }
            let reported_publishes = counts.reported_publishes;
            if reported_publishes == counts.progress.publishes && !counts.needs_fact {
                continue;
            }

            // Publishes need no fact of their own if their client expects no answer.
            let expects_no_answer = match open {
                Some(open) => matches!(open.mode, ChannelMode::Plain),
                None => number == MQTT_CHANNEL,
            };
            batch.needs_fact |= counts.needs_fact || !expects_no_answer;
            counts.needs_fact = false;
            counts.reported_publishes = counts.progress.publishes;

            let outcomes = counts
                .progress
                .outcomes
                .iter()
                .filter(|outcome| outcome.last > reported_publishes)
                .copied()
                .collect();
            batch.change.channels.push(ChannelProgress {
                outcomes,
                ..counts.progress
            });
            batch.report.channels.push(counts.progress.clone());
        }
        batch
    }
}

impl Shard {
    /// Counts a request that has succeeded, unless its channel is now closed or still waits for the
    /// request to finish. Publishes and acknowledgements do not count as requests.
    #[inline(never)]
    pub(crate) fn count_request(&mut self, log: &mut dyn Log, key: ChannelKey, method: MethodId) {
        if matches!(method, PUBLISH | ACK | REJECT | NACK) {
            return;
        }
        let channel = self.clients.channels.get(&key);
        let is_closed_or_waiting = channel.is_none_or(|open| open.blocked_requests.is_some());
        if is_closed_or_waiting {
            return;
        }
        if let Some(counts) = self.clients.refresh_counts(key) {
            counts.progress.requests += 1;
            counts.needs_fact = true;
            // A channel that has used the extension `confirm.identify` cannot be resumed, so the
            // next leader must know about that use.
            if method == IDENTIFY {
                self.record_channel_extras(log, key, None);
            }
        }
    }

    /// Writes the progress of this batch, and prepares its reports. `has_appended` says whether the
    /// batch has written anything else to the log.
    pub(super) fn record_progress(&mut self, log: &mut dyn Log, has_appended: bool) {
        // Clear the cached channel, so that the next batch reports its first channel to the
        // tracker.
        self.clients.last_channel = None;
        let Some(tracker) = &mut self.clients.progress_tracker else {
            return;
        };
        let mut used_channels = std::mem::take(&mut tracker.used_channels);
        used_channels.sort_unstable();
        used_channels.dedup();
        for channels in used_channels.chunk_by(|(a, _), (b, _)| a == b) {
            let Some(&(connection, _)) = channels.first() else {
                continue;
            };
            let batch = self.clients.take_batch_progress(channels);
            if batch.report.channels.is_empty() {
                continue;
            }
            let Some(id) = self.resumable_client_id(connection) else {
                continue;
            };

            let index = if batch.needs_fact || has_appended {
                self.resumption
                    .record_change(log, ResumeChange::Progress(id, batch.change))
            } else {
                0
            };
            if let Some(tracker) = &mut self.clients.progress_tracker
                && let Some(client) = tracker.clients.get_mut(&connection)
            {
                client.last_progress_index = client.last_progress_index.max(index);
                let after = client
                    .last_progress_index
                    .max(self.resumption.report_after_index);
                tracker.reports.push((connection, after, batch.report));
            }
        }

        if let Some(tracker) = &mut self.clients.progress_tracker {
            // The list is put back to reuse its allocation.
            used_channels.clear();
            tracker.used_channels = used_channels;
        }
    }

    /// Takes the reports since the last call, each with its connection and a journal index. Call it
    /// after each [`Shard::finish`]. A report may be sent to the entry node once its index is
    /// committed. The next leader then either has this progress, except for transient publishes
    /// without confirms, or resumes no client.
    #[doc(hidden)]
    #[inline]
    pub fn take_progress_reports(&mut self) -> Vec<(ConnectionId, u64, Progress)> {
        self.clients
            .progress_tracker
            .as_mut()
            .map_or_else(Vec::new, |tracker| std::mem::take(&mut tracker.reports))
    }
}
