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

const SKIPPED_ID_ERROR: &str =
    "this publishing ID was refused, and later ones are stored: use a new ID";

/// The common result of consecutive publishes.
struct BatchOutcome {
    /// The number of publishes that the result applies to.
    count: usize,
    /// The journal index that their confirm waits for, or the reason for their refusal.
    result: Result<u64, StreamError>,
}

impl BatchOutcome {
    fn refused(count: usize, error: StreamError) -> Self {
        Self {
            count,
            result: Err(error),
        }
    }
}

impl Shard {
    /// Appends a publisher's entries to its stream, and confirms or refuses each. Returns the last
    /// error, for logging.
    pub fn publish_to_stream(
        &mut self,
        now: u64,
        (connection, publisher_id): (ConnectionId, u8),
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
            .and_then(|client| client.publishers.remove(&publisher_id));
        let mut last_error = None;
        while !publishes.is_empty() {
            let last_id = publisher
                .as_ref()
                .and_then(|publisher| self.queues.last_publishing_id(publisher));
            let BatchOutcome { count, result } =
                self.append_and_monitor_batch(&mut cx, connection, publisher.as_mut(), publishes);
            let (answered, rest) = publishes.split_at(count);
            publishes = rest;

            let ids = ids_to_confirm(publisher.as_ref(), answered, last_id);
            // A confirm waits for the commit of this journal index. An error, with index 0, is sent
            // at once.
            let commit_index = *result.as_ref().unwrap_or(&0);
            let error = result.err();
            if error.is_some() {
                last_error.clone_from(&error);
            }
            cx.send_to_stream_client(
                connection,
                commit_index,
                StreamOutput::Confirm {
                    publisher: publisher_id,
                    ids,
                    error,
                },
            );
        }

        if let Some(publisher) = publisher
            && let Some(client) = self.streams.clients.get_mut(&connection)
        {
            client.publishers.insert(publisher_id, publisher);
        }
        self.process_pending_work(&mut cx);
        last_error
    }

    /// Stores or refuses one batch, and reports it to message tracing and the statistics.
    fn append_and_monitor_batch(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        mut publisher: Option<&mut StreamPublisher>,
        publishes: &[StreamPublish<'_>],
    ) -> BatchOutcome {
        // Message tracing needs the stream's end offset from before the append.
        let traced_stream_end = if self.monitoring.has_recorder()
            && let Some(publisher) = &publisher
            && let Some(queue) = self.queues.by_id.get(&publisher.stream)
        {
            Some((publisher.stream, queue.stream_end_offset()))
        } else {
            None
        };
        let outcome = match &mut publisher {
            Some(publisher) => self.append_batch(cx, publisher, publishes),
            None => BatchOutcome::refused(publishes.len(), StreamError::NoPublisher),
        };

        let (answered, _) = publishes.split_at(outcome.count);
        let is_stored = outcome.result.is_ok();
        if let Some((stream, end)) = traced_stream_end {
            self.record_stream_publishes(connection, stream, answered, end, is_stored);
        }
        self.queues
            .count_stream_publishes(publisher, answered, is_stored);
        outcome
    }

    /// Stores or refuses one batch from the start of `publishes`.
    fn append_batch(
        &mut self,
        cx: &mut Context<'_>,
        publisher: &mut StreamPublisher,
        publishes: &[StreamPublish<'_>],
    ) -> BatchOutcome {
        let Some(stream) = self.queues.stream_state(publisher.stream) else {
            return BatchOutcome::refused(publishes.len(), StreamError::NoPublisher);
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
            let error = match publish.entry.validate(bytes_max) {
                Ok(()) => publishing_id_error(publisher, publish.id, is_duplicate),
                Err(reason) => Some(StreamError::Invalid(reason)),
            };
            match error {
                // A batch has one result, so a refused entry is left for the next batch.
                Some(_) if count > 0 => break,
                // The later entries are refused too. Storing them would raise the last publishing
                // ID, so this entry would count as a duplicate when it is sent again.
                Some(error @ StreamError::Invalid(_)) if is_named && !is_duplicate => {
                    record_refused_ids(publisher, publishes, last_id);
                    return BatchOutcome::refused(publishes.len(), error);
                }
                Some(error) => return BatchOutcome::refused(1, error),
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
            // All publishes were duplicates, so nothing is written (index 0). The confirm waits for
            // the originals, which may not be committed yet.
            Some(_) | None => Ok(rules::confirm_commit_index(0, stream.last_change_index)),
        };
        if result.is_ok() {
            self.queues
                .count_stream_duplicates(publisher.stream, duplicates);
        } else {
            self.queues
                .record_disk_refusal(publisher, batch.messages, first_id);
        }
        BatchOutcome { count, result }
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
        let write_to_journal = true;
        if !rules::fits_on_disk(cx.log, write_to_journal, message.total_bytes()) {
            return Err(StreamError::NoRoom);
        }
        self.monitoring.count_queue_growth(
            &self.queues,
            std::iter::once(id),
            message.total_bytes(),
        );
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
        // The message has no stored body chunks to reuse, and one entry refers to it.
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
        let index = self.journal_and_apply(cx, fact, write_to_journal);
        Ok(rules::confirm_commit_index(index, 0))
    }
}

impl Streams {
    pub(super) fn declare_publisher(
        &mut self,
        queues: &Queues,
        connection: ConnectionId,
        publisher_id: u8,
        name: Name,
        stream: QueueId,
    ) -> Result<(), StreamError> {
        let client = self.register_client_on_stream(queues, connection, stream)?;
        let has_name = |other: &StreamPublisher| other.stream == stream && other.name == name;
        if client.publishers.contains_key(&publisher_id) {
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
        client.publishers.insert(publisher_id, publisher);
        Ok(())
    }

    pub(super) fn delete_publisher(
        &mut self,
        connection: ConnectionId,
        publisher_id: u8,
    ) -> Result<(), StreamError> {
        let client = self
            .clients
            .get_mut(&connection)
            .ok_or(StreamError::NoPublisher)?;
        let publisher = client
            .publishers
            .remove(&publisher_id)
            .ok_or(StreamError::NoPublisher)?;
        client.forget_stream_if_unused(publisher.stream);
        Ok(())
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

    fn count_stream_duplicates(&mut self, stream: QueueId, count: u64) {
        if let Some(queue) = self.by_id.get_mut(&stream) {
            queue.counters.deduplicated += count;
            self.counters.deduplicated += count;
        }
    }

    /// Counts the messages of a batch that did not fit on the disk. A named publisher must send
    /// `first_id` again before any later ID is accepted.
    fn record_disk_refusal(
        &mut self,
        publisher: &mut StreamPublisher,
        messages: u64,
        first_id: Option<u64>,
    ) {
        if let Some(queue) = self.by_id.get_mut(&publisher.stream) {
            queue.counters.refused += messages;
            queue.counters.refused_for_disk += messages;
            let is_named = !publisher.name.is_empty();
            publisher.disk_refused_id = if is_named { first_id } else { None };
        }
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

/// Returns the publishing IDs for a confirm. `last_id` is the last ID stored before `publishes`.
fn ids_to_confirm(
    publisher: Option<&StreamPublisher>,
    publishes: &[StreamPublish<'_>],
    last_id: Option<u64>,
) -> Vec<u64> {
    let mut ids: Vec<_> = publishes.iter().map(|publish| publish.id).collect();
    // The Rust stream client stops reading a confirm at a publishing ID that was already confirmed.
    // So each ID is listed once, and the IDs of duplicates come last, as in RabbitMQ.
    if publisher.is_some_and(|publisher| !publisher.name.is_empty()) {
        let is_duplicate = |id| last_id.is_some_and(|last| id <= last);
        ids.sort_unstable_by_key(|id| (is_duplicate(*id), *id));
        ids.dedup();
    }
    ids
}

/// Returns the error for a publishing ID that cannot be accepted because of an earlier refusal.
fn publishing_id_error(
    publisher: &StreamPublisher,
    id: u64,
    is_duplicate: bool,
) -> Option<StreamError> {
    if !is_duplicate
        && publisher
            .disk_refused_id
            .is_some_and(|refused| id > refused)
    {
        // An earlier message was refused for lack of disk space, and must be stored first.
        Some(StreamError::NoRoom)
    } else if is_duplicate && publisher.refused_ids.was_skipped(id) {
        Some(StreamError::Invalid(SKIPPED_ID_ERROR))
    } else {
        None
    }
}

/// Records that the publishing IDs above `last_id` were refused.
fn record_refused_ids(
    publisher: &mut StreamPublisher,
    publishes: &[StreamPublish<'_>],
    last_id: Option<u64>,
) {
    for publish in publishes {
        if last_id.is_none_or(|last| publish.id > last) {
            publisher.refused_ids.record_refused(publish.id);
        }
    }
}
