//! Rebuilds the connection of a pending client, with its channels and consumers.
//!
//! A client of the previous leader is *pending* until it resumes here. Its state has two sources:
//! its *record* in the replicated log, and the [`ClientState`] from its *entry node*, which is the
//! node that has its socket.

use std::sync::Arc;

use menzil_model::{ChannelId, ConnectionId, Name, Set, Table, TableBuilder, Value};

use super::ResentConsume;
use super::change::ResumeChange;
use super::progress::{ChannelCounts, TrackedClient};
use super::record::{ClientRecord, trim_outcomes};
use crate::api::resume::{
    ChannelState, ClientId, ClientState, ConsumerState, DeliveryHistory, Progress, ResumedClient,
};
use crate::api::{
    ChannelKey, Consume, Context, DIRECT_REPLY_TO, Effects, Log, Object, Output, Refusal,
    forwarding,
};
use crate::delivery::{Channel, ChannelMode, DirectReplyConsumer, Transaction};
use crate::shard::Shard;
use crate::shard::clients::lifecycle::{NACK_ON_CLOSE, has_nack_on_close};
use crate::shard::clients::method_ids::NO_METHOD;
use crate::stream::{StartOffset, StreamConsumerArguments};

/// The limit for the counts that an entry node reports. No real count gets this high, and adding to
/// a lower one cannot overflow.
const COUNT_MAX: u64 = 1 << 62;

const STREAM_OFFSET: &str = "x-stream-offset";

const STATE_LOST: &str = "its state was lost when the virtual host's leader changed";

impl Shard {
    /// Continues a pending AMQP 0-9-1 client on a new connection, after a crash. The connection has
    /// no delivery credit until a [`crate::Command::Drained`] gives it some. A consumer that cannot
    /// continue is cancelled, or its channel is closed if the client lacks `cancel_notify`.
    ///
    /// # Errors
    /// Fails without changing anything if the client is not pending or its state is invalid.
    #[doc(hidden)]
    pub fn resume_client(
        &mut self,
        now: u64,
        connection: ConnectionId,
        client: ClientId,
        resumed: ResumedClient<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), &'static str> {
        let ResumedClient {
            user,
            cancel_notify,
            state,
        } = resumed;
        // A record with a session belongs to an MQTT client.
        let record = self
            .resumption
            .pending
            .get(&client)
            .map(Arc::clone)
            .filter(|record| record.session.is_none())
            .ok_or("the new leader has no record of the connection")?;
        if !is_valid_client_state(state) || self.clients.connections.contains_key(&connection) {
            return Err("the connection's state is invalid");
        }

        let cx = &mut Context { now, log, effects };
        self.clients
            .open_connection(&self.settings, connection, user, cancel_notify);
        if let Some(open) = self.clients.connections.get_mut(&connection) {
            open.credit = 0;
        }
        self.record_resumed_connection(connection);

        for (key, channel) in channels_of(connection, state) {
            self.restore_channel(key, channel);
        }
        self.attach_client_record(cx, connection, client, state);
        for (key, channel) in channels_of(connection, state) {
            self.resume_channel(cx, key, channel, &record, cancel_notify);
        }
        self.stop_awaiting_clients();
        self.delete_unclaimed_queues(cx);
        self.process_pending_work(cx);
        Ok(())
    }

    /// Gives an open connection the record and exclusive queues of a pending client, and continues
    /// from the counts in `state`. Returns false if the client is not pending.
    ///
    /// The caller has created the channels. It adds the consumers or attaches the session, and
    /// then calls [`Shard::delete_unclaimed_queues`].
    pub(crate) fn attach_client_record(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        client: ClientId,
        state: &ClientState,
    ) -> bool {
        let Some(record) = self.resumption.take_pending_client(client) else {
            return false;
        };
        if let Some(open) = self.clients.connections.get_mut(&connection) {
            open.node = client.node;
            for id in &record.exclusive_queues {
                if let Some(queue) = self.queues.by_id.get_mut(id) {
                    queue.owner = Some(connection);
                    open.exclusive_queues.insert(*id);
                }
            }
        }
        self.restore_renewals(connection, &record.renewed_queues);

        let mut channels: Vec<_> = state
            .channels
            .iter()
            .map(|channel| channel.progress.clone())
            .collect();
        channels.iter_mut().for_each(trim_outcomes);
        let mut tracked = TrackedClient::new(client, state.channels_opened);
        // The counts from `state` come last, so they replace the recorded counts of the same
        // channel.
        for progress in record.progress.channels.iter().chain(&channels) {
            let open = self.find_open_channel(connection, progress.channel);
            let published = open.map_or(0, |open| open.publishes.published);
            tracked.set_counts(ChannelCounts::new(progress.clone(), published));
        }

        let is_recorded = channels
            .iter()
            .all(|channel| record.progress.channels.contains(channel));
        if !is_recorded {
            let change = ResumeChange::Progress(client, Progress { channels });
            tracked.last_progress_index = self.resumption.record_change(cx.log, change);
        }
        let tracker = self.clients.progress_tracker.get_or_insert_default();
        tracker.clients.insert(connection, tracked);
        true
    }

    /// Opens a channel without a reply, and without its consumers.
    pub(crate) fn restore_channel(&mut self, key: ChannelKey, state: &ChannelState) {
        let mode = match state.last_confirm {
            Some(last) => ChannelMode::Confirm { last },
            None if state.is_transactional => ChannelMode::Transaction(Transaction::default()),
            None => ChannelMode::Plain,
        };
        let mut channel = Channel {
            last_tag: state.last_tag,
            previous_leader_last_tag: state.last_tag,
            prefetch_next: state.prefetch_next,
            prefetch_channel: state.prefetch_channel,
            last_queue: state.last_queue.clone(),
            mode,
            ..Channel::default()
        };

        // With `global_qos` disabled, a global `basic.qos` applies to each consumer. The entry node
        // does not know that, and reports it as the channel's limit.
        if state.prefetch_channel != 0 && self.settings.rules.is_feature_disabled("global_qos") {
            channel.prefetch_next = state.prefetch_channel;
            channel.prefetch_channel = 0;
        }

        if let Some(connection) = self.clients.connections.get_mut(&key.connection) {
            connection.channels.insert(key.channel);
        }
        self.queues.counters.channels_opened += 1;
        // Invalidate the cache of the last channel lookup.
        self.clients.last_channel = None;
        self.clients.channels.insert(key, channel);
        self.monitoring
            .emit_channel_event(&self.settings, "channel.created", key);
    }

    /// Restores the consumers of a channel, or closes the channel if it cannot continue.
    fn resume_channel(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        state: &ChannelState,
        record: &ClientRecord,
        cancel_notify: bool,
    ) {
        let extras = record.extras_of(&state.progress);
        // The message identifiers of `confirm.identify` are not replicated, so such a channel
        // cannot continue.
        if extras.is_some_and(|extras| extras.announces_ids) {
            let refusal = state_lost_refusal(Object::Exchange(Name::empty()), "confirm.identify");
            return self.refuse_request(cx, key, refusal, NO_METHOD);
        }
        if let Some(tracker) = &mut self.clients.progress_tracker
            && state.resent_publishes > 0
        {
            tracker.resent_publishes.insert(key, state.resent_publishes);
        }
        if state.resent_requests > 0 && !self.resumption.unclaimed_queues.is_empty() {
            self.resumption.resent_consumes.push(ResentConsume {
                channel: key,
                open_ordinal: state.progress.open_ordinal,
                requests: state.progress.requests + u64::from(state.resent_requests),
            });
        }

        let address = extras.and_then(|extras| extras.reply_address.as_ref());
        let is_global_qos_disabled = self.settings.rules.is_feature_disabled("global_qos");
        for mut consumer in state.consumers.iter().cloned() {
            // As in `restore_channel`, the reported limit of the channel applies to each consumer.
            if is_global_qos_disabled && consumer.prefetch == 0 {
                consumer.prefetch = state.prefetch_channel;
            }
            let restored = self
                .check_consumer_can_resume(&consumer)
                .and_then(|()| self.set_stream_start(&mut consumer))
                .and_then(|()| self.restore_consumer(cx, key, &consumer, address));
            match restored {
                Ok(()) => self.restore_holder(cx.now, key, &consumer),
                Err(_) if cancel_notify => {
                    let output = Output::Cancelled {
                        consumer_tag: consumer.tag,
                    };
                    cx.send_to_channel(key, self.topology_index, output);
                }
                Err(refusal) => return self.refuse_request(cx, key, refusal, NO_METHOD),
            }
        }
        for queue in &state.held_queues {
            self.restore_holder_without_consumer(cx.now, key, queue);
        }
        self.reserve_prefetch(key, state.reserved_prefetch.into());
    }

    /// Refuses a consumer that depends on what it was sent before the crash. That applies to
    /// shovels, federation links and some consumers with the `NACK_ON_CLOSE` argument.
    /// The refusal names the argument concerned.
    fn check_consumer_can_resume(&self, consumer: &ConsumerState) -> Result<(), Refusal> {
        let queue = self
            .queue_id(consumer.queue.as_bytes())
            .and_then(|id| self.queues.by_id.get(&id));
        let is_forwarding = consumer
            .arguments
            .find(forwarding::ARGUMENT.as_bytes())
            .is_some();
        let queue_outlives_consumers = queue
            .is_some_and(|queue| !queue.definition.auto_delete && queue.settings.expires.is_none());
        let argument = if is_forwarding {
            forwarding::ARGUMENT
        } else if has_nack_on_close(&consumer.arguments) && queue_outlives_consumers {
            // Only a cancellation tells this consumer that its acknowledgements may be lost. It is
            // not cancelled if its queue could then be auto-deleted or expire.
            NACK_ON_CLOSE
        } else {
            return Ok(());
        };

        Err(state_lost_refusal(
            Object::Queue(consumer.queue.clone()),
            argument,
        ))
    }

    /// Makes a stream consumer start after its last delivery, unless it has a stored offset. Refuses
    /// one whose position only the previous leader knew.
    fn set_stream_start(&self, consumer: &mut ConsumerState) -> Result<(), Refusal> {
        let id = self.queue_id(consumer.queue.as_bytes());
        let Some(stream) = id.and_then(|id| self.queues.by_id.get(&id)?.role.stream()) else {
            return Ok(());
        };
        if let Some(offset) = consumer.next_offset {
            consumer.arguments = with_stream_offset(&consumer.arguments, offset);
            return Ok(());
        }
        let arguments = StreamConsumerArguments::parse(&consumer.queue, &consumer.arguments, 0)?;
        let has_stored_offset = arguments
            .name
            .is_some_and(|name| stream.consumer_offsets.contains_key(&name));
        let has_fixed_start =
            matches!(arguments.start, StartOffset::First | StartOffset::Offset(_));
        if has_stored_offset || (has_fixed_start && consumer.history == DeliveryHistory::Empty) {
            return Ok(());
        }
        Err(state_lost_refusal(
            Object::Queue(consumer.queue.clone()),
            STREAM_OFFSET,
        ))
    }

    /// Adds a consumer to a restored channel, without a reply. For a direct reply-to consumer,
    /// `reply_address` must be the address that it had before.
    pub(crate) fn restore_consumer(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        consumer: &ConsumerState,
        reply_address: Option<&Name>,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return Ok(());
        };
        if consumer.queue.as_bytes() == DIRECT_REPLY_TO {
            if channel.reply_consumer.is_some() {
                return Err(Refusal::NoReplyConsumer);
            }
            let name = reply_address.ok_or(Refusal::NoReplyConsumer)?;
            // Direct replies are never stored, so a change of leader can lose them.
            self.queues.has_transient_messages = true;
            self.clients.reply_consumers.insert(name.clone(), key);
            channel.reply_consumer = Some(Box::new(DirectReplyConsumer {
                consumer_tag: consumer.tag.clone(),
                name: name.clone(),
            }));
            return Ok(());
        }

        // A new consumer takes its prefetch limit from the channel, so set that temporarily.
        let prefetch_next = std::mem::replace(&mut channel.prefetch_next, consumer.prefetch);
        let consume = Consume {
            queue: consumer.queue.clone(),
            consumer_tag: consumer.tag.clone(),
            no_local: false,
            no_ack: consumer.no_ack,
            exclusive: consumer.exclusive,
            nowait: true,
            arguments: consumer.arguments.clone(),
            entropy: u128::from(cx.now) << 64 | u128::from(key.connection.0),
            reply_entropy: 0,
        };
        let added = self.handle_basic_consume(cx, key, consume);
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            channel.prefetch_next = prefetch_next;
        }
        added
    }
}

fn with_stream_offset(arguments: &Table, offset: u64) -> Table {
    let start = TableBuilder::new()
        .field(STREAM_OFFSET, Value::I64(offset.cast_signed()))
        .build();
    let others = arguments.without(STREAM_OFFSET.as_bytes());
    Table::copy_from(&[start.as_bytes(), others.as_bytes()].concat()).unwrap_or(start)
}

fn channels_of(
    connection: ConnectionId,
    state: &ClientState,
) -> impl Iterator<Item = (ChannelKey, &ChannelState)> {
    state.channels.iter().filter_map(move |state| {
        let channel = ChannelId::new(state.progress.channel)?;
        let key = ChannelKey {
            connection,
            channel,
        };
        Some((key, state))
    })
}

/// Checks what another node has sent: distinct channels, and counts that leave room to grow.
fn is_valid_client_state(state: &ClientState) -> bool {
    let numbers: Set<_> = state
        .channels
        .iter()
        .map(|channel| channel.progress.channel)
        .collect();
    numbers.len() == state.channels.len()
        && state.channels_opened < COUNT_MAX
        && state.channels.iter().all(has_valid_counts)
}

fn has_valid_counts(channel: &ChannelState) -> bool {
    let progress = &channel.progress;
    let counts = [
        progress.publishes,
        progress.requests,
        progress.returned,
        channel.last_tag,
        channel.last_confirm.unwrap_or(0),
    ];
    counts.iter().all(|count| *count < COUNT_MAX)
        && progress
            .outcomes
            .iter()
            .all(|outcome| outcome.last <= progress.publishes)
}

fn state_lost_refusal(object: Object, argument: &'static str) -> Refusal {
    Refusal::InvalidArgument {
        object,
        argument: Name::from(argument),
        reason: STATE_LOST.to_owned(),
    }
}
