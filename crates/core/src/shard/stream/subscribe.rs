//! Subscriptions of the stream protocol, and their groups with a single active consumer.
//! A client identifies each of its subscriptions by a *number*. The subscription's *reader* holds
//! its position in the stream.
//!
//! Invariant: at most one member of a group is active, being activated or being deactivated. The
//! next member is activated only after the previous one's client has answered its deactivation, so
//! that it can store its offset first.

use menzil_model::{ConnectionId, Name, QueueId};

use super::request::parse_client_reference;
use crate::api::Context;
use crate::delivery::ConsumerId;
use crate::shard::clients::Clients;
use crate::shard::queues::Queues;
use crate::shard::{Shard, ShardSettings};
use crate::stream::{
    ActiveConsumerState, Cursor, Pairs, Reader, ReaderProtocol, StartOffset, StreamError,
    StreamFilter, StreamOutput, Streams, Subscription, table_of,
};

/// A request that the broker sends to a member of a single active consumer group.
#[derive(Clone, Copy)]
enum ConsumerUpdate {
    Activate,
    Deactivate,
}

impl Streams {
    /// Schedules delivery to a connection's subscriptions when the connection has credit again. A
    /// different subscription goes first each time.
    pub(crate) fn schedule_stream_subscriptions(
        &mut self,
        queues: &mut Queues,
        connection: ConnectionId,
    ) {
        let Some(client) = self.clients.get_mut(&connection) else {
            return;
        };
        let mut streams: Vec<_> = client
            .subscriptions
            .values()
            .map(|(stream, _)| *stream)
            .collect();
        client.round_robin_counter = (client.round_robin_counter + 1) % streams.len().max(1);
        streams.rotate_left(client.round_robin_counter);
        for stream in streams {
            queues.schedule_queue(stream);
        }
    }

    /// Adds the reader of a new subscription, unless the connection already uses its number.
    pub(super) fn subscribe(
        &mut self,
        queues: &mut Queues,
        clients: &mut Clients,
        connection: ConnectionId,
        number: u8,
        stream: QueueId,
        reader: Reader,
    ) -> Result<(), StreamError> {
        if reader
            .subscription()
            .is_some_and(|new| self.conflicts_with_group(stream, new))
        {
            return Err(StreamError::Invalid(
                "the members of a single active consumer group must agree on super-stream",
            ));
        }
        let id = ConsumerId(clients.next_consumer);
        let client = self.register_client_on_stream(queues, connection, stream)?;
        if client.subscriptions.contains_key(&number) {
            client.forget_stream_if_unused(stream);
            return Err(StreamError::SubscriptionExists);
        }
        client.subscriptions.insert(number, (stream, id));
        clients.next_consumer += 1;
        self.add_reader(stream, id, reader);
        queues.schedule_queue(stream);
        Ok(())
    }

    /// Whether a new subscription and its group disagree on which partition of a super stream this
    /// stream is.
    fn conflicts_with_group(&self, stream: QueueId, new: &Subscription) -> bool {
        if new.group.is_none() {
            return false;
        }
        self.readers_of(stream)
            .filter_map(|(_, reader)| reader.subscription())
            .find(|member| member.group == new.group)
            .is_some_and(|member| member.partition != new.partition)
    }

    /// Removes a subscription, and elects another active member of its group if necessary. Returns
    /// `None` if the subscription does not exist.
    pub(super) fn unsubscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        number: u8,
    ) -> Option<()> {
        let client = self.clients.get_mut(&connection)?;
        let (stream, id) = client.subscriptions.remove(&number)?;
        client.forget_stream_if_unused(stream);
        let reader = self.remove_reader(stream, id);
        if let Some(reader) = &reader
            && let Some(subscription) = reader.subscription()
            && let Some(group) = &subscription.group
        {
            self.elect_active_consumer(cx, stream, group);
        }
        Some(())
    }

    /// Adds credit to a subscription. Returns whether it is active, or `None` if it does not exist.
    pub(super) fn add_chunk_credit(
        &mut self,
        queues: &mut Queues,
        connection: ConnectionId,
        number: u8,
        credit: u16,
    ) -> Option<bool> {
        let (stream, id) = *self.clients.get(&connection)?.subscriptions.get(&number)?;
        let subscription = self
            .get_and_schedule_reader(stream, id)?
            .subscription_mut()?;
        subscription.credit = subscription.credit.saturating_add(credit.into());
        queues.schedule_queue(stream);
        Some(subscription.active_state == ActiveConsumerState::Active)
    }

    /// If a new subscription joined a single active consumer group, chooses the group's active
    /// member. Returns `None` if no consumer update was sent.
    pub(super) fn elect_active_after_subscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        number: u8,
    ) -> Option<()> {
        let (stream, id) = *self.clients.get(&connection)?.subscriptions.get(&number)?;
        let group = self
            .get_and_schedule_reader(stream, id)?
            .subscription()?
            .group
            .clone()?;
        self.elect_active_consumer(cx, stream, &group)
    }

    /// Sends the next activation or deactivation needed to make the right member of a single active
    /// consumer group active. That is the oldest member, or the n-th oldest for the n-th partition
    /// of a super stream, so that the members share the partitions. Returns `None` if there is
    /// nothing to send.
    fn elect_active_consumer(
        &mut self,
        cx: &mut Context<'_>,
        stream: QueueId,
        group: &Name,
    ) -> Option<()> {
        let members: Vec<_> = self
            .readers_of(stream)
            .filter_map(|(id, reader)| Some((*id, reader.subscription()?)))
            .filter(|(_, member)| member.group.as_ref() == Some(group))
            .collect();
        let (_, oldest) = members.first()?;
        let position = oldest.partition.unwrap_or(0) % members.len();
        let (chosen, _) = *members.get(position)?;

        let current = members
            .iter()
            .find(|(_, member)| member.active_state != ActiveConsumerState::Inactive);
        let Some(&(current_id, current)) = current else {
            return self.send_consumer_update(cx, stream, chosen, ConsumerUpdate::Activate);
        };
        let awaits_reply = current.active_state != ActiveConsumerState::Active;
        if current_id == chosen || awaits_reply {
            return None;
        }
        self.send_consumer_update(cx, stream, current_id, ConsumerUpdate::Deactivate)
    }

    /// Sends an update to a member's client. Returns `None` if either no longer exists.
    fn send_consumer_update(
        &mut self,
        cx: &mut Context<'_>,
        stream: QueueId,
        id: ConsumerId,
        update: ConsumerUpdate,
    ) -> Option<()> {
        let member = self
            .readers
            .get_mut(&stream)?
            .get_mut(&id)?
            .subscription_mut()?;
        let client = self.clients.get_mut(&member.connection)?;
        client.last_correlation_id = client.last_correlation_id.wrapping_add(1);
        let subscription = member.number;
        let correlation = client.last_correlation_id;
        let is_active = matches!(update, ConsumerUpdate::Activate);
        member.active_state = if is_active {
            ActiveConsumerState::Activating(correlation)
        } else {
            ActiveConsumerState::Deactivating(correlation)
        };
        // The journal index 0 means that the update waits for no commit.
        cx.send_to_stream_client(
            member.connection,
            0,
            StreamOutput::Update {
                subscription,
                correlation,
                is_active,
            },
        );
        Some(())
    }

    /// Handles a client's response to a consumer update, which is the request that activates or
    /// deactivates a subscription. An unexpected response is ignored. Returns `Some` only if a
    /// further update was sent.
    pub(super) fn handle_consumer_update_reply(
        &mut self,
        queues: &mut Queues,
        settings: &ShardSettings,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        correlation: u32,
        start: Option<StartOffset>,
    ) -> Option<()> {
        let awaited = [
            ActiveConsumerState::Activating(correlation),
            ActiveConsumerState::Deactivating(correlation),
        ];
        let (stream, id, member) = self
            .clients
            .get(&connection)?
            .subscriptions
            .values()
            .find_map(|&(stream, id)| {
                let member = self.readers.get(&stream)?.get(&id)?.subscription()?;
                awaited
                    .contains(&member.active_state)
                    .then_some((stream, id, member))
            })?;
        let is_active = member.active_state == ActiveConsumerState::Activating(correlation);
        let group = member.group.clone()?;
        let cursor = queues.cursor_at_start_offset(settings, stream, start.unwrap_or(member.start));
        let reader = self.get_and_schedule_reader(stream, id)?;
        reader.cursor = cursor;
        reader.subscription_mut()?.active_state = if is_active {
            ActiveConsumerState::Active
        } else {
            ActiveConsumerState::Inactive
        };
        queues.schedule_queue(stream);
        // The group's members may have changed meanwhile, and a deactivation is followed by the
        // next activation.
        self.elect_active_consumer(cx, stream, &group)
    }
}

impl Shard {
    /// Builds the reader for a subscription from the properties of its request.
    pub(super) fn new_subscription(
        &self,
        connection: ConnectionId,
        number: u8,
        stream: QueueId,
        start: StartOffset,
        credit: u16,
        properties: &Pairs<'_>,
    ) -> Result<Reader, StreamError> {
        let property = |key: &[u8]| {
            properties
                .iter()
                .find(|(name, _)| *name == key)
                .map(|(_, value)| *value)
        };
        let name = parse_client_reference(property(b"name").unwrap_or_default())?;
        let is_single_active = property(b"single-active-consumer") == Some(b"true");
        let group = is_single_active.then_some(name);
        if group.as_ref().is_some_and(Name::is_empty) {
            return Err(StreamError::Invalid(
                "a single active consumer needs the property name",
            ));
        }

        let partitions = property(b"super-stream")
            .and_then(|name| self.queues.super_stream_partitions(&self.topology, name));
        let subscription = Subscription {
            connection,
            number,
            credit: credit.into(),
            start,
            active_state: if is_single_active {
                ActiveConsumerState::Inactive
            } else {
                ActiveConsumerState::Active
            },
            group,
            partition: partitions.and_then(|ids| ids.iter().position(|id| *id == stream)),
            properties: table_of(properties),
        };
        let filter_values = properties
            .iter()
            .filter(|(key, _)| key.starts_with(b"filter."))
            .map(|(_, value)| *value)
            .collect();
        Ok(Reader {
            cursor: self
                .queues
                .cursor_at_start_offset(&self.settings, stream, start),
            filter: StreamFilter::new(
                filter_values,
                property(b"match-unfiltered") == Some(b"true"),
            ),
            delivered: 0,
            is_scheduled: false,
            protocol: ReaderProtocol::Subscription(subscription),
        })
    }
}

impl Queues {
    /// Creates a cursor at `start`. The cursor also needs the stream's end, to which
    /// `StartOffset::Next` resolves.
    fn cursor_at_start_offset(
        &self,
        settings: &ShardSettings,
        stream: QueueId,
        start: StartOffset,
    ) -> Cursor {
        Cursor::new(
            self.resolve_start_offset(settings, stream, start),
            self.resolve_start_offset(settings, stream, StartOffset::Next),
        )
    }
}
