//! Publishers of the stream protocol. A *named* publisher has its messages deduplicated: a message
//! whose publishing ID is not above the last stored ID is confirmed without being stored again.
//!
//! Invariant: a named publisher's last publishing ID is in the same journal record as its messages,
//! so a message that is sent again after a crash is stored exactly once.

use menzil_model::fact::{Chunks, Entry, LastPublish, Published, StreamChange};
use menzil_model::{ConnectionId, Fact, Name, QueueId, Sequence};

use super::Shard;
use crate::api::{Context, Effects, Log};
use crate::publish_rules as rules;
use crate::shard::monitoring::Monitoring;
use crate::shard::publish::write_or_reuse_body_chunks;
use crate::shard::queues::Queues;
use crate::stream::{
    BatchBuilder, NAMES_MAX, RefusedIds, StreamError, StreamOutput, StreamPublish, StreamPublisher,
    Streams,
};

const SKIPPED: &str = "this publishing ID was refused, and later ones are stored: use a new ID";

impl Shard {
    /// Appends a publisher's entries to its stream, and confirms or refuses each. Returns the last
    /// error, for logging.
    pub fn publish_to_stream(
        &mut self,
        now: u64,
        (connection, number): (ConnectionId, u8),
        mut publishes: &[StreamPublish<'_>],
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<StreamError> {
        let mut cx = Context { now, log, effects };
        // The publisher is taken out of its map, because appending borrows the whole shard.
        let mut publisher = self
            .streams
            .clients
            .get_mut(&connection)
            .and_then(|client| client.publishers.remove(&number));
        let mut last_error = None;
        while !publishes.is_empty() {
            let last_id = publisher
                .as_ref()
                .and_then(|publisher| self.queues.last_publishing_id(publisher));
            // Message tracing needs the stream's end offset from before the append.
            let traced = if self.monitoring.has_recorder()
                && let Some(publisher) = &publisher
                && let Some(queue) = self.queues.by_id.get(&publisher.stream)
            {
                Some((publisher.stream, queue.stream_end_offset()))
            } else {
                None
            };
            let (count, result) = match &mut publisher {
                Some(publisher) => self.append_batch(&mut cx, publisher, publishes),
                None => (publishes.len(), Err(StreamError::NoPublisher)),
            };
            let (answered, rest) = publishes.split_at(count);
            publishes = rest;
            if let Some((stream, end)) = traced {
                self.record_stream_publishes(connection, stream, answered, end, result.is_ok());
            }
            self.queues
                .count_stream_publishes(publisher.as_mut(), answered, result.is_ok());
            let mut ids: Vec<_> = answered.iter().map(|publish| publish.id).collect();
            // The Rust stream client stops reading a confirm at a publishing ID that was already
            // confirmed. So each ID is listed once, and those of duplicates last, as in RabbitMQ.
            if publisher
                .as_ref()
                .is_some_and(|publisher| !publisher.name.is_empty())
            {
                ids.sort_unstable_by_key(|id| (Some(*id) <= last_id, *id));
                ids.dedup();
            }
            // A confirm waits for the commit of this journal index. An error, with index 0, is sent
            // at once.
            let after = *result.as_ref().unwrap_or(&0);
            let error = result.err();
            if error.is_some() {
                last_error.clone_from(&error);
            }
            cx.send_to_stream_client(
                connection,
                after,
                StreamOutput::Confirm {
                    publisher: number,
                    ids,
                    error,
                },
            );
        }

        if let Some(publisher) = publisher
            && let Some(client) = self.streams.clients.get_mut(&connection)
        {
            client.publishers.insert(number, publisher);
        }
        self.process_pending_work(&mut cx);
        last_error
    }

    /// Stores or refuses one batch from the start of `publishes`. Returns how many it handled, and
    /// either the journal index that their confirm waits for or the error.
    fn append_batch(
        &mut self,
        cx: &mut Context<'_>,
        publisher: &mut StreamPublisher,
        publishes: &[StreamPublish<'_>],
    ) -> (usize, Result<u64, StreamError>) {
        let Some(stream) = self.queues.stream_state(publisher.stream) else {
            return (publishes.len(), Err(StreamError::NoPublisher));
        };
        let is_named = !publisher.name.is_empty();
        let mut last_id = self.queues.last_publishing_id(publisher);
        let mut batch = BatchBuilder::default();
        let mut count = 0;
        let mut first_id = None;
        let mut duplicates = 0;
        let bytes_max = self.settings.rules.batch_bytes_max;
        for publish in publishes {
            let is_duplicate = is_named && last_id.is_some_and(|last| publish.id <= last);
            let error = if let Err(reason) = publish.entry.validate(bytes_max) {
                Some(StreamError::Invalid(reason))
            } else if !is_duplicate
                && publisher
                    .disk_refused_id
                    .is_some_and(|gap| publish.id > gap)
            {
                // An earlier message was refused for lack of room, and must be stored first.
                Some(StreamError::NoRoom)
            } else if is_duplicate && publisher.refused_ids.was_skipped(publish.id) {
                Some(StreamError::Invalid(SKIPPED))
            } else {
                None
            };
            match error {
                // Storing the later entries would make this one a duplicate when it is sent again.
                Some(error @ StreamError::Invalid(_))
                    if count == 0 && is_named && !is_duplicate =>
                {
                    let ids = publishes.iter().map(|publish| publish.id);
                    for id in ids.filter(|id| Some(*id) > last_id) {
                        publisher.refused_ids.record_refused(id);
                    }
                    return (publishes.len(), Err(error));
                }
                // A batch has one result, so a refused entry either is answered alone or ends the
                // batch before it.
                Some(error) if count == 0 => return (1, Err(error)),
                Some(_) => break,
                None if is_duplicate => duplicates += 1,
                None => {
                    batch.add(publish);
                    first_id.get_or_insert(publish.id);
                    publisher.refused_ids.record_stored(publish.id);
                    last_id = Some(publish.id);
                    publisher.disk_refused_id = None;
                }
            }
            count += 1;
            if batch.is_full() {
                break;
            }
        }

        let result = match last_id {
            Some(last_id) if first_id.is_some() => {
                self.write_batch_to_journal(cx, publisher, &batch, last_id)
            }
            // All were duplicates, whose originals may not be committed yet.
            Some(_) | None => Ok(rules::confirm_commit_index(0, stream.last_change_index)),
        };
        if let Some(queue) = self.queues.by_id.get_mut(&publisher.stream) {
            if result.is_ok() {
                queue.counters.deduplicated += duplicates;
                self.queues.counters.deduplicated += duplicates;
            } else {
                queue.counters.refused += batch.messages;
                queue.counters.refused_for_disk += batch.messages;
                // The publisher must send this ID again before any later ID is accepted.
                publisher.disk_refused_id = if is_named { first_id } else { None };
            }
        }
        (count, result)
    }

    /// Stores a batch as one stream entry. Returns the journal index that its confirm waits for.
    fn write_batch_to_journal(
        &mut self,
        cx: &mut Context<'_>,
        publisher: &StreamPublisher,
        batch: &BatchBuilder<'_>,
        last_id: u64,
    ) -> Result<u64, StreamError> {
        let id = publisher.stream;
        let message = batch.build(self.settings.chunk_bytes);
        if !rules::fits_on_disk(cx.log, true, message.total_bytes()) {
            return Err(StreamError::NoRoom);
        }
        let queue = self.queues.by_id.get(&id).ok_or(StreamError::NoStream)?;
        let end = queue.stream_end_offset() + batch.messages;
        let last = LastPublish {
            id: last_id,
            offset: end - 1,
        };
        let changes =
            self.queues
                .publishing_id_updates(&mut self.monitoring, cx, publisher, last)?;
        // A stream entry's sequence is the offset after its last message, and `expires_at` holds
        // the time of the append.
        let entry = Entry {
            queue: id,
            sequence: Sequence(end),
            expires_at: Some(cx.now),
            durable: true,
        };
        let published = Fact::Published(Published {
            extent: write_or_reuse_body_chunks(cx, &message, Chunks::default(), 1),
            message: Some(message),
            entries: [entry].into_iter().collect(),
            keys: None,
        });
        let fact = if changes.is_empty() {
            published
        } else {
            let changes = changes
                .into_iter()
                .map(|change| Fact::Stream { queue: id, change });
            Fact::Group([published].into_iter().chain(changes).collect())
        };
        self.queues.schedule_queue(id);
        let write_to_journal = true;
        let index = self.journal_and_apply(cx, fact, write_to_journal);
        Ok(rules::confirm_commit_index(index, 0))
    }
}

impl Streams {
    pub(super) fn declare_publisher(
        &mut self,
        queues: &Queues,
        connection: ConnectionId,
        number: u8,
        name: Name,
        stream: QueueId,
    ) -> Result<(), StreamError> {
        let client = self.register_client_on_stream(queues, connection, stream)?;
        let has_name = |other: &StreamPublisher| other.stream == stream && other.name == name;
        if client.publishers.contains_key(&number) {
            client.forget_stream_if_unused(stream);
            return Err(StreamError::Invalid(
                "the publisher ID is in use on this connection",
            ));
        }

        if !name.is_empty() && client.publishers.values().any(has_name) {
            return Err(StreamError::Invalid(
                "this connection has a publisher of that name for the stream",
            ));
        }
        let publisher = StreamPublisher {
            stream,
            name,
            disk_refused_id: None,
            refused_ids: RefusedIds::default(),
            confirmed: 0,
            errored: 0,
        };
        client.publishers.insert(number, publisher);
        Ok(())
    }

    /// Removes a publisher. Returns `None` if the connection has no publisher with that ID.
    pub(super) fn delete_publisher(&mut self, connection: ConnectionId, number: u8) -> Option<()> {
        let client = self.clients.get_mut(&connection)?;
        let publisher = client.publishers.remove(&number)?;
        client.forget_stream_if_unused(publisher.stream);
        Some(())
    }
}

impl Queues {
    fn last_publishing_id(&self, publisher: &StreamPublisher) -> Option<u64> {
        let stream = self.stream_state(publisher.stream)?;
        stream.publishers.get(&publisher.name).map(|last| last.id)
    }

    /// Returns the changes that record a named publisher's last publishing ID. If the stream is at
    /// its limit of publisher names, the publisher that has been idle longest is forgotten.
    fn publishing_id_updates(
        &self,
        monitoring: &mut Monitoring,
        cx: &Context<'_>,
        publisher: &StreamPublisher,
        last: LastPublish,
    ) -> Result<Vec<StreamChange>, StreamError> {
        if publisher.name.is_empty() {
            return Ok(Vec::new());
        }
        let Some(stream) = self.stream_state(publisher.stream) else {
            return Ok(Vec::new());
        };

        let name = publisher.name.clone();
        let is_new = !stream.publishers.contains_key(&name);
        if is_new && !cx.log.may_grow(name.as_bytes().len() as u64) {
            return Err(StreamError::NoRoom);
        }
        let mut changes = vec![StreamChange::Publisher {
            name,
            last: Some(last),
        }];
        if is_new && stream.publishers.len() >= NAMES_MAX {
            let oldest = stream.publishers.iter().min_by_key(|(_, last)| last.offset);
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                monitoring.warn_offset_evicted(self, publisher.stream, &name);
                changes.push(StreamChange::Publisher { name, last: None });
            }
        }
        Ok(changes)
    }

    fn count_stream_publishes(
        &mut self,
        publisher: Option<&mut StreamPublisher>,
        publishes: &[StreamPublish<'_>],
        is_stored: bool,
    ) {
        let messages: u64 = publishes
            .iter()
            .map(|publish| u64::from(publish.entry.messages))
            .sum();
        self.counters.published += messages;
        if is_stored {
            self.counters.routed += messages;
            self.counters.confirmed += messages;
        } else {
            self.counters.refused += messages;
            self.counters.nacked += messages;
        }
        if let Some(publisher) = publisher {
            let counter = if is_stored {
                &mut publisher.confirmed
            } else {
                &mut publisher.errored
            };
            *counter += publishes.len() as u64;
        }
    }
}
