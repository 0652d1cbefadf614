//! Connections of the stream protocol: handling requests, checking permissions and closing.

use bytes::Bytes;
use menzil_model::{ConnectionId, Name, QueueId};

use super::Shard;
use crate::api::Right::{self, Configure, Read, Write};
use crate::api::forwarding::is_link_name;
use crate::api::{Context, Effects, Log, Subject};
use crate::shard::queues::Queues;
use crate::stream::{
    OFFSET_BEFORE_FIRST, StreamAction, StreamClient, StreamError, StreamOutput, StreamReply,
    Streams,
};
use crate::topology::Topology;

/// Says whether the user has a permission; `None` while that is being looked up.
type PermissionCheck<'a> = &'a mut dyn FnMut(Subject<'_>) -> Option<bool>;

/// The outcome of a stream protocol request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamOutcome {
    /// The request was carried out.
    Done,
    /// The request failed. The client is told if this type of request has a reply.
    Failed(StreamError),
    /// The request was not carried out, because a permission is still being looked up. The caller
    /// must submit the request again.
    Deferred,
}

impl Shard {
    /// Opens a stream protocol connection, whose delivered chunks are limited to `chunk_bytes`. It
    /// is closed like any other connection.
    pub fn open_stream_client(&mut self, connection: ConnectionId, user: Name, chunk_bytes: u64) {
        let cancel_notify = false;
        self.clients
            .open_connection(&self.settings, connection, user, cancel_notify);
        let client = StreamClient {
            chunk_bytes,
            ..StreamClient::default()
        };
        self.streams.clients.insert(connection, client);
    }

    /// Carries out a stream protocol request. Its reply, if it has one, carries the same `tag`.
    pub fn stream_request(
        &mut self,
        now: u64,
        (connection, tag, action): (ConnectionId, u64, &StreamAction<'_>),
        permits: PermissionCheck<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> StreamOutcome {
        let mut cx = Context { now, log, effects };
        let result = match self
            .queues
            .check_stream_permissions(&self.topology, action, permits)
        {
            None => return StreamOutcome::Deferred,
            Some(false) => Err(StreamError::AccessRefused),
            Some(true) => {
                self.register_offset_client(connection, action);
                self.execute_stream_action(&mut cx, connection, action, permits)
            }
        };
        let outcome = match &result {
            Ok(_) => StreamOutcome::Done,
            Err(error) => StreamOutcome::Failed(error.clone()),
        };
        if needs_reply(action, &outcome) {
            let stream_index = self
                .queues
                .commit_index_before_reply(&self.topology, action);
            // The reply also waits until the last declaration or deletion is committed.
            let commit_index = self.topology_index.max(stream_index);
            cx.send_to_stream_client(
                connection,
                commit_index,
                StreamOutput::Reply { tag, result },
            );
        }

        if let StreamAction::Subscribe { subscription, .. } = action
            && outcome == StreamOutcome::Done
        {
            // A single active consumer is elected after the reply, so that the client knows its
            // subscription before it is activated.
            self.streams
                .elect_active_after_subscribe(&mut cx, connection, *subscription);
        }
        self.process_pending_work(&mut cx);
        outcome
    }

    /// Registers a connection that stores or queries an offset, so that it is told when the stream
    /// is deleted.
    fn register_offset_client(&mut self, connection: ConnectionId, action: &StreamAction<'_>) {
        if let StreamAction::StoreOffset { stream, .. } | StreamAction::QueryOffset { stream, .. } =
            action
            && let Some(id) = self.stream_id(stream)
        {
            // A failure means that the connection or the stream is gone, so there is nothing to
            // register.
            let _client = self
                .streams
                .register_client_on_stream(&self.queues, connection, id);
        }
    }

    fn execute_stream_action(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        action: &StreamAction<'_>,
        permits: PermissionCheck<'_>,
    ) -> Result<StreamReply, StreamError> {
        let find_id = |name: &[u8]| {
            self.queues
                .stream_id(&self.topology, name)
                .ok_or(StreamError::NoStream)
        };
        let find_stream = |name: &[u8]| {
            self.queues
                .stream(find_id(name)?)
                .ok_or(StreamError::NoStream)
        };
        match *action {
            StreamAction::DeclarePublisher {
                publisher,
                name,
                stream,
            } => {
                self.streams.declare_publisher(
                    &self.queues,
                    connection,
                    publisher,
                    parse_client_reference(name)?,
                    find_id(stream)?,
                )?;
            }
            StreamAction::DeletePublisher { publisher } => {
                self.streams.delete_publisher(connection, publisher)?;
            }
            StreamAction::QuerySequence { name, stream } => {
                let (_, stream) = find_stream(stream)?;
                let last = stream.publishers.get(&parse_client_reference(name)?);
                return Ok(StreamReply::Number(last.map_or(0, |last| last.id)));
            }
            StreamAction::Subscribe {
                subscription,
                stream,
                start,
                credit,
                ref properties,
            } => {
                let stream = find_id(stream)?;
                let reader = self.new_subscription(
                    connection,
                    subscription,
                    stream,
                    start,
                    credit,
                    properties,
                )?;
                self.streams.subscribe(
                    &mut self.queues,
                    &mut self.clients,
                    connection,
                    subscription,
                    stream,
                    reader,
                )?;
            }
            StreamAction::Unsubscribe { subscription } => {
                self.streams
                    .unsubscribe(cx, connection, subscription)
                    .ok_or(StreamError::NoSubscription)?;
            }
            StreamAction::Credit {
                subscription,
                credit,
            } => {
                let is_active = self
                    .streams
                    .add_chunk_credit(&mut self.queues, connection, subscription, credit)
                    .ok_or(StreamError::NoSubscription)?;
                // As in RabbitMQ, the credit is kept for the next activation despite the error.
                if !is_active {
                    return Err(StreamError::Invalid("the subscription is not active"));
                }
            }
            StreamAction::Updated { correlation, start } => {
                // This is the client's answer to an activation or deactivation of a single active
                // consumer.
                self.streams.handle_consumer_update_reply(
                    &mut self.queues,
                    &self.settings,
                    cx,
                    connection,
                    correlation,
                    start,
                );
            }
            StreamAction::StoreOffset { name, .. } if is_link_name(name) => {
                return Err(StreamError::Invalid(
                    "the name is reserved for a shovel or a federation link: use another",
                ));
            }
            StreamAction::StoreOffset {
                name,
                stream,
                offset,
            } => {
                self.store_offset(
                    find_id(stream)?,
                    parse_client_reference(name)?,
                    Some(offset),
                    cx.log,
                );
            }
            StreamAction::QueryOffset { name, stream } => {
                let (_, stream) = find_stream(stream)?;
                let offset = stream
                    .consumer_offsets
                    .get(&parse_client_reference(name)?)
                    .filter(|offset| **offset != OFFSET_BEFORE_FIRST);
                return Ok(StreamReply::Number(*offset.ok_or(StreamError::NoOffset)?));
            }
            StreamAction::ResolveOffset { stream, start } => {
                let (queue, _) = find_stream(stream)?;
                let offset =
                    self.queues
                        .resolve_start_offset(&self.settings, find_id(stream)?, start);
                return Ok(StreamReply::Number(offset.min(queue.stream_end_offset())));
            }
            StreamAction::Stats { stream } => {
                let (queue, stream) = find_stream(stream)?;
                let first = stream.first_offset;
                let end = queue.stream_end_offset();
                // The reply has the first offset, the start of the newest entry, and the last
                // offset.
                let offsets =
                    (first < end).then(|| [first, stream.last_entry_offset.max(first), end - 1]);
                return Ok(StreamReply::Stats(offsets));
            }
            StreamAction::Metadata { ref streams } => {
                let results = streams.iter().map(|name| {
                    let error = if may_read_or_write_stream(name, permits) == Some(true) {
                        find_id(name).err()
                    } else {
                        Some(StreamError::AccessRefused)
                    };
                    (Bytes::copy_from_slice(name), error)
                });
                return Ok(StreamReply::Metadata(results.collect()));
            }
            StreamAction::Create {
                stream,
                ref arguments,
            } => self.create_stream(cx, stream, arguments)?,
            StreamAction::Delete { stream } => self.delete_stream(cx, connection, find_id(stream)?),
            StreamAction::Route {
                routing_key,
                super_stream,
            } => {
                let streams =
                    self.queues
                        .route_to_streams(&self.topology, super_stream, routing_key);
                return self.queues.stream_names_reply(streams);
            }
            StreamAction::Partitions { super_stream } => {
                let streams = self
                    .queues
                    .super_stream_partitions(&self.topology, super_stream);
                return self.queues.stream_names_reply(streams);
            }
            StreamAction::CreateSuper {
                name,
                ref partitions,
                ref binding_keys,
                ref arguments,
            } => {
                self.create_super_stream(cx, name, partitions, binding_keys, arguments)?;
            }
            StreamAction::DeleteSuper { name } => self.delete_super_stream(cx, connection, name)?,
        }
        Ok(StreamReply::Done)
    }
}

impl Streams {
    /// Ends a connection's publishers and subscriptions on the streams for which it has lost a
    /// permission that it needs.
    pub(crate) fn recheck_stream_permissions(
        &mut self,
        topology_index: u64,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        permits: &mut dyn FnMut(Subject<'_>) -> bool,
    ) {
        let Some(client) = self.clients.get(&connection) else {
            return;
        };
        let writes = client
            .publishers
            .values()
            .map(|publisher| (publisher.stream, Write));
        let reads = client
            .subscriptions
            .values()
            .map(|(stream, _)| (*stream, Read));
        let refused = writes.chain(reads).filter(|(stream, right)| {
            let name = client.streams.get(stream);
            name.is_some_and(|name| !permits(Subject::Queue(name.as_bytes(), *right)))
        });
        for (stream, _) in refused.collect::<Vec<_>>() {
            self.detach_client_from_stream(topology_index, cx, connection, stream);
        }
    }

    /// Tells the clients of a stream that it is deleted.
    pub(crate) fn notify_stream_deleted(
        &mut self,
        topology_index: u64,
        cx: &mut Context<'_>,
        stream: QueueId,
    ) {
        self.remove_stream_readers(stream);
        let clients = self
            .clients
            .iter()
            .filter(|(_, client)| client.streams.contains_key(&stream));
        for connection in clients.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.detach_client_from_stream(topology_index, cx, connection, stream);
        }
    }

    pub(crate) fn close_stream_client(&mut self, cx: &mut Context<'_>, connection: ConnectionId) {
        while let Some(client) = self.clients.get(&connection)
            && let Some(number) = client.subscriptions.keys().next()
        {
            self.unsubscribe(cx, connection, *number);
        }
        self.clients.remove(&connection);
    }

    /// Records that a connection uses a stream, and returns the connection's stream protocol state.
    pub(super) fn register_client_on_stream(
        &mut self,
        queues: &Queues,
        connection: ConnectionId,
        stream: QueueId,
    ) -> Result<&mut StreamClient, StreamError> {
        let client = self
            .clients
            .get_mut(&connection)
            .ok_or(StreamError::NoStream)?;
        let queue = queues.by_id.get(&stream).ok_or(StreamError::NoStream)?;
        client
            .streams
            .entry(stream)
            .or_insert_with(|| queue.definition.name.clone());
        Ok(client)
    }

    /// Ends a connection's publishers and subscriptions on one stream, and tells its client. The
    /// notification waits for the commit of the journal index `topology_index`.
    fn detach_client_from_stream(
        &mut self,
        topology_index: u64,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        stream: QueueId,
    ) {
        let Some(client) = self.clients.get_mut(&connection) else {
            return;
        };
        let Some(name) = client.streams.remove(&stream) else {
            return;
        };

        client
            .publishers
            .retain(|_, publisher| publisher.stream != stream);
        let subscriptions = client
            .subscriptions
            .iter()
            .filter(|(_, (other, _))| *other == stream);
        for number in subscriptions.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.unsubscribe(cx, connection, number);
        }
        cx.send_to_stream_client(connection, topology_index, StreamOutput::Unavailable(name));
    }
}

impl Queues {
    /// Returns the journal index that must be committed before the reply to a request is sent, so
    /// that the reply reveals no offset that a crash could undo; 0 if it reveals none.
    fn commit_index_before_reply(&self, topology: &Topology, action: &StreamAction<'_>) -> u64 {
        let (StreamAction::QuerySequence { stream, .. }
        | StreamAction::QueryOffset { stream, .. }
        | StreamAction::ResolveOffset { stream, .. }
        | StreamAction::Stats { stream }) = action
        else {
            return 0;
        };
        let found = self
            .stream_id(topology, stream)
            .and_then(|id| self.stream(id));
        found.map_or(0, |(_, stream)| stream.last_change_index)
    }

    fn stream_names_reply(
        &self,
        streams: Option<Vec<QueueId>>,
    ) -> Result<StreamReply, StreamError> {
        let names = self.stream_names(streams.ok_or(StreamError::NoStream)?);
        Ok(StreamReply::Streams(names.cloned().collect()))
    }

    fn stream_names(&self, streams: Vec<QueueId>) -> impl Iterator<Item = &Name> {
        streams
            .into_iter()
            .filter_map(|id| Some(&self.by_id.get(&id)?.definition.name))
    }

    /// Whether the user has the permissions that RabbitMQ requires for a request. Returns `None`
    /// while one of them is being looked up.
    fn check_stream_permissions(
        &self,
        topology: &Topology,
        action: &StreamAction<'_>,
        permits: PermissionCheck<'_>,
    ) -> Option<bool> {
        let names = |found: Option<_>| {
            self.stream_names(found.unwrap_or_default())
                .map(Name::as_bytes)
        };
        match *action {
            StreamAction::DeclarePublisher { stream, .. } => permits(Subject::Queue(stream, Write)),
            StreamAction::QuerySequence { stream, .. }
            | StreamAction::Subscribe { stream, .. }
            | StreamAction::StoreOffset { stream, .. }
            | StreamAction::QueryOffset { stream, .. }
            | StreamAction::ResolveOffset { stream, .. }
            | StreamAction::Stats { stream } => permits(Subject::Queue(stream, Read)),
            StreamAction::Create { stream, .. } | StreamAction::Delete { stream } => {
                permits(Subject::Queue(stream, Configure))
            }
            // The reply has a result for each stream, so wait until every permission is known. A
            // denied stream does not fail the request.
            StreamAction::Metadata { ref streams } => all_permitted(
                streams
                    .iter()
                    .map(|name| may_read_or_write_stream(name, permits)),
            )
            .map(|_| true),
            StreamAction::Route {
                routing_key,
                super_stream,
            } => {
                let exchange_result = permits(Subject::exchange(super_stream, Write));
                let streams = names(self.route_to_streams(topology, super_stream, routing_key));
                all_permitted(
                    streams
                        .map(|name| permits(Subject::Queue(name, Write)))
                        .chain([exchange_result]),
                )
            }
            StreamAction::Partitions { super_stream } => {
                let exchange_result =
                    may_read_or_write(|right| permits(Subject::exchange(super_stream, right)));
                let streams = names(self.super_stream_partitions(topology, super_stream));
                all_permitted(
                    streams
                        .map(|name| may_read_or_write_stream(name, permits))
                        .chain([exchange_result]),
                )
            }
            StreamAction::CreateSuper {
                name,
                ref partitions,
                ..
            } => may_manage_super_stream(name, partitions.iter().copied(), permits),
            StreamAction::DeleteSuper { name } => may_manage_super_stream(
                name,
                names(self.super_stream_partitions(topology, name)),
                permits,
            ),
            StreamAction::DeletePublisher { .. }
            | StreamAction::Unsubscribe { .. }
            | StreamAction::Credit { .. }
            | StreamAction::Updated { .. } => Some(true),
        }
    }
}

/// The protocol answers `Credit` only on failure, and never answers `StoreOffset` or `Updated`.
fn needs_reply(action: &StreamAction<'_>, outcome: &StreamOutcome) -> bool {
    if let StreamAction::Credit { .. } = action {
        return matches!(outcome, StreamOutcome::Failed(_));
    }
    !matches!(
        action,
        StreamAction::StoreOffset { .. } | StreamAction::Updated { .. }
    )
}

/// Parses the name of a publisher or consumer, which the stream protocol calls a reference.
pub(super) fn parse_client_reference(name: &[u8]) -> Result<Name, StreamError> {
    Name::new(name).ok_or(StreamError::Invalid(
        "the name of a publisher or consumer exceeds 255 bytes",
    ))
}

/// Whether all permissions are granted; `None` if any is not yet known. Evaluates every check, so
/// that the unknown ones are looked up together.
fn all_permitted(results: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let results: Vec<_> = results.collect();
    if results.contains(&None) {
        return None;
    }
    Some(!results.contains(&Some(false)))
}

fn may_read_or_write(mut permits: impl FnMut(Right) -> Option<bool>) -> Option<bool> {
    Some(permits(Read)? || permits(Write)?)
}

fn may_read_or_write_stream(stream: &[u8], permits: PermissionCheck<'_>) -> Option<bool> {
    may_read_or_write(|right| permits(Subject::Queue(stream, right)))
}

/// Whether the user may declare and bind all parts of a super stream.
fn may_manage_super_stream<'a>(
    exchange: &[u8],
    partitions: impl Iterator<Item = &'a [u8]>,
    permits: PermissionCheck<'_>,
) -> Option<bool> {
    let exchange_results =
        [Configure, Read].map(|right| permits(Subject::exchange(exchange, right)));
    let stream_results = partitions
        .flat_map(|name| [Configure, Write].map(|right| permits(Subject::Queue(name, right))));
    all_permitted(stream_results.chain(exchange_results))
}
