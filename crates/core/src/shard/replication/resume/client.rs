//! Creates, describes and removes the records of a leader's connections.
//!
//! A connection is *resumable* if it can continue on the next leader. Its *record* in the
//! replicated resumption table holds its exclusive queues, its MQTT session and its *progress*,
//! which counts the executed input of each channel. An *open ordinal* is the serial number of a
//! channel among all that the connection has opened. *Extras* are channel state that only the
//! broker knows.

use std::collections::BTreeSet;

use menzil_model::fact::Subscription;
use menzil_model::{ChannelId, ConnectionId, Name, QueueId, Table};

use super::change::ResumeChange;
use super::progress::{ChannelCounts, MQTT_CHANNEL, TrackedClient};
use super::record::{ChannelExtras, CleanSession, ClientRecord};
use crate::api::resume::{
    ChannelProgress, ChannelState, ClientId, ClientState, ConsumerState, DeliveryHistory, Progress,
};
use crate::api::{ChannelKey, DIRECT_REPLY_TO, Log};
use crate::delivery::{Channel, ChannelMode};
use crate::shard::Shard;
use crate::shard::clients::Connection;

impl Shard {
    /// Makes an open connection resumable, with its current channels, queues and session. Returns
    /// the journal index that must be committed for the record to be replicated. Returns `None` if
    /// resumption is off, the connection is not open, the connection is registered for another
    /// client, or the client already has a record.
    #[doc(hidden)]
    pub fn register_client(
        &mut self,
        connection: ConnectionId,
        client: ClientId,
        log: &mut dyn Log,
    ) -> Option<u64> {
        if let Some(known) = self.tracked_client(connection) {
            return (known.id == client).then_some(known.last_progress_index);
        }
        if !self.resumption.is_enabled {
            return None;
        }

        self.start_table_if_possible(log);
        let open = self.clients.connections.get(&connection)?;
        if self.resumption.has_record(client) {
            return None;
        }

        let tracked = self.new_tracked_client(connection, open, client);
        self.clients
            .progress_tracker
            .as_mut()?
            .clients
            .insert(connection, tracked);

        let mut changes = Vec::new();
        self.build_client_record(connection)?
            .emit_changes(client, &mut |change| changes.push(change));
        let mut index = self.resumption.report_after_index;
        for change in changes {
            index = index.max(self.resumption.record_change(log, change));
        }
        let tracker = self.clients.progress_tracker.as_mut()?;
        tracker.clients.get_mut(&connection)?.last_progress_index = index;
        Some(index)
    }

    /// Starts the counts of a connection from the channels or the session that it already has.
    fn new_tracked_client(
        &self,
        connection: ConnectionId,
        open: &Connection,
        client: ClientId,
    ) -> TrackedClient {
        let mut tracked = TrackedClient::new(client, open.channels.len() as u64);
        if open.session.is_some() {
            // An MQTT connection is counted as channel 0, starting with no publishes.
            tracked.set_counts(ChannelCounts::new(ChannelProgress::default(), 0));
        }
        for (open_ordinal, channel) in (1..).zip(&open.channels) {
            let state = self.find_open_channel(connection, channel.number());
            let publishes = state.map_or(0, |state| state.publishes.published);
            let progress = ChannelProgress {
                channel: channel.number(),
                open_ordinal,
                publishes,
                ..ChannelProgress::default()
            };
            tracked.set_counts(ChannelCounts::new(progress, publishes));
        }
        tracked
    }

    /// The client that a resumable connection belongs to.
    #[doc(hidden)]
    pub fn resumable_client_id(&self, connection: ConnectionId) -> Option<ClientId> {
        Some(self.tracked_client(connection)?.id)
    }

    /// The open channels of a resumable connection. An MQTT connection has only channel 0.
    #[doc(hidden)]
    pub fn describe_client(&self, connection: ConnectionId) -> Option<ClientState> {
        let tracked = self.tracked_client(connection)?;
        let channels = tracked.channels.iter().filter_map(|counts| {
            if counts.progress.channel == MQTT_CHANNEL {
                return Some(ChannelState {
                    progress: counts.progress.clone(),
                    ..ChannelState::default()
                });
            }
            let open = self.find_open_channel(connection, counts.progress.channel)?;
            Some(self.describe_channel(open, counts))
        });
        Some(ClientState {
            channels_opened: tracked.channel_open_count,
            channels: channels.collect(),
        })
    }

    fn describe_channel(&self, channel: &Channel, counts: &ChannelCounts) -> ChannelState {
        let mut state = ChannelState {
            progress: counts.progress_at(Some(channel.publishes.published)),
            last_tag: channel.last_tag,
            prefetch_next: channel.prefetch_next,
            prefetch_channel: channel.prefetch_channel,
            last_queue: channel.last_queue.clone(),
            ..ChannelState::default()
        };
        state.pending_work.deliveries = channel.deliveries.len() as u64;
        match &channel.mode {
            ChannelMode::Plain => {}
            ChannelMode::Confirm { last } => state.last_confirm = Some(*last),
            ChannelMode::Transaction(transaction) => {
                state.is_transactional = true;
                state.pending_work.settlements = transaction.settlements.len() as u64;
                state.pending_work.has_publishes = !transaction.publishes.is_empty();
            }
        }

        state.consumers = self.describe_consumers(channel);
        state.held_queues = self.describe_held_queues(channel);
        state
    }

    pub(super) fn queues_held_without_consumer(&self, channel: &Channel) -> BTreeSet<QueueId> {
        let consumers = &self.clients.consumers;
        channel
            .deliveries
            .iter()
            .filter(|delivery| {
                delivery
                    .consumer
                    .is_none_or(|recipient| !consumers.contains_key(&recipient.consumer))
            })
            .map(|delivery| delivery.queue)
            .collect()
    }

    /// Lists the ordered queues from which the channel holds a delivery that has no consumer.
    fn describe_held_queues(&self, channel: &Channel) -> Vec<Name> {
        self.queues_held_without_consumer(channel)
            .iter()
            .filter_map(|id| self.queues.by_id.get(id))
            .filter(|queue| queue.consumers.is_ordered())
            .map(|queue| queue.definition.name.clone())
            .collect()
    }

    /// Lists the channel's consumers in the order of their ids, followed by its direct reply-to
    /// consumer.
    fn describe_consumers(&self, channel: &Channel) -> Vec<ConsumerState> {
        let mut ids: Vec<_> = channel.consumers.values().collect();
        ids.sort_unstable();
        let consumers = ids.into_iter().filter_map(|id| {
            let consumer = self.clients.consumers.get(id)?;
            let queue = self.queues.by_id.get(&consumer.queue)?;
            let history = if consumer.unsettled > 0 {
                DeliveryHistory::Unsettled
            } else if queue.consumers.active_consumer() == Some(*id) {
                DeliveryHistory::Settled
            } else {
                DeliveryHistory::Empty
            };
            let readers = self.streams.readers.get(&consumer.queue);
            Some(ConsumerState {
                tag: consumer.tag.clone(),
                queue: queue.definition.name.clone(),
                no_ack: consumer.no_ack,
                exclusive: consumer.exclusive,
                prefetch: consumer.prefetch,
                arguments: consumer.arguments.clone(),
                history,
                next_offset: readers.and_then(|readers| Some(readers.get(id)?.cursor.next_offset)),
            })
        });
        let reply_consumer = channel.reply_consumer.iter().map(|consumer| ConsumerState {
            tag: consumer.consumer_tag.clone(),
            queue: Name::truncated_from(DIRECT_REPLY_TO),
            no_ack: true,
            exclusive: false,
            prefetch: 0,
            arguments: Table::empty(),
            history: DeliveryHistory::Empty,
            next_offset: None,
        });
        consumers.chain(reply_consumer).collect()
    }

    /// Builds the record of a resumable connection from the leader's state.
    pub(super) fn build_client_record(&self, connection: ConnectionId) -> Option<ClientRecord> {
        let open = self.clients.connections.get(&connection)?;
        let mut record = ClientRecord::default();
        let mut channels = Vec::new();
        for counts in &self.tracked_client(connection)?.channels {
            let channel = self.find_open_channel(connection, counts.progress.channel);
            channels.push(counts.progress_at(channel.map(|channel| channel.publishes.published)));
            if let Some(channel) = channel {
                let extras = extras_of(channel, counts);
                if extras.announces_ids || extras.reply_address.is_some() {
                    record.set_extras(extras);
                }
            }
        }
        record.progress = Progress { channels };
        record.exclusive_queues.clone_from(&open.exclusive_queues);
        record.renewed_queues = self.renewed_queues(connection);
        record.session = open.session.map(|session| session.id);
        record.clean_session = record
            .session
            .and_then(|id| self.copy_clean_session(id).map(Box::new));
        if let Some(queue) = record.session.and_then(|id| self.queues.by_id.get(&id)) {
            record.retained = self.retained_state_of_new_record(queue);
        }
        Some(record)
    }

    /// Copies an MQTT session for its client's record. Returns `None` if it is durable.
    fn copy_clean_session(&self, id: QueueId) -> Option<CleanSession> {
        let queue = self.queues.by_id.get(&id)?;
        let session = queue.role.session()?;
        if queue.is_durable() {
            return None;
        }
        let subscriptions = session
            .subscriptions
            .iter()
            .map(|(filter, subscribed)| Subscription {
                filter: filter.clone(),
                options: subscribed.options.0,
                id: subscribed.id,
            });
        Some(CleanSession {
            client_id: session.client_id.clone(),
            user: session.user.clone(),
            state: session.state.clone(),
            subscriptions: subscriptions.collect(),
        })
    }

    /// Records the [`ChannelExtras`] of a channel if they have changed. `new_address` is the direct
    /// reply-to address that the channel is about to get, if any.
    pub(crate) fn record_channel_extras(
        &mut self,
        log: &mut dyn Log,
        key: ChannelKey,
        new_address: Option<Name>,
    ) {
        let Some(tracked) = self.tracked_client(key.connection) else {
            return;
        };
        let Some(open) = self.clients.channels.get(&key) else {
            return;
        };
        let Some(counts) = tracked.counts(key.channel.number()) else {
            return;
        };
        let mut extras = extras_of(open, counts);
        extras.reply_address = extras.reply_address.or(new_address);
        let record = self.resumption.table.records.get(&tracked.id);
        if record.and_then(|record| record.extras_of(&counts.progress)) != Some(&extras) {
            let index = self
                .resumption
                .record_change(log, ResumeChange::ChannelExtras(tracked.id, extras));
            // Replies wait for `topology_index`, so the client gets none before this change is
            // committed.
            self.topology_index = self.topology_index.max(index);
        }
    }

    /// Removes the record of a connection that is closing.
    pub(crate) fn unregister_client(&mut self, log: &mut dyn Log, connection: ConnectionId) {
        if let Some(tracker) = &mut self.clients.progress_tracker
            && let Some(client) = tracker.clients.remove(&connection)
        {
            self.resumption.record_closing(log, client.id);
        }
    }

    pub(super) fn tracked_client(&self, connection: ConnectionId) -> Option<&TrackedClient> {
        self.clients
            .progress_tracker
            .as_ref()?
            .clients
            .get(&connection)
    }

    pub(super) fn find_open_channel(
        &self,
        connection: ConnectionId,
        number: u16,
    ) -> Option<&Channel> {
        let channel = ChannelId::new(number)?;
        self.clients.channels.get(&ChannelKey {
            connection,
            channel,
        })
    }
}

fn extras_of(channel: &Channel, counts: &ChannelCounts) -> ChannelExtras {
    ChannelExtras {
        channel: counts.progress.channel,
        open_ordinal: counts.progress.open_ordinal,
        announces_ids: channel.publish_ids.is_some(),
        reply_address: channel
            .reply_consumer
            .as_ref()
            .map(|consumer| consumer.name.clone()),
    }
}
