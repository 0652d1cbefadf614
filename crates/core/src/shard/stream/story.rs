//! Message tracing for messages that are published with the stream protocol.

use menzil_amqp1_codec::from_stream;
use menzil_model::fact::Entry;
use menzil_model::{ConnectionId, QueueId, Sequence};

use super::Shard;
use crate::api::story::Detail;
use crate::api::stream::StreamPublish;
use crate::shard::monitoring::{RECORDING_COST_STEPS, TraceCandidate};

impl Shard {
    /// Records the publishes of one batch, which were stored at the stream's end or else refused.
    /// Sub-entry batches are not traced, and neither is a batch with duplicates, whose offsets are
    /// unknown here. `end_before` is the stream's end offset before the batch.
    #[inline(never)]
    pub(super) fn record_stream_publishes(
        &mut self,
        connection: ConnectionId,
        stream: QueueId,
        publishes: &[StreamPublish<'_>],
        end_before: u64,
        is_stored: bool,
    ) {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        let Some(queue) = self.queues.by_id.get(&stream) else {
            return;
        };

        let count: u64 = publishes
            .iter()
            .map(|publish| u64::from(publish.entry.messages))
            .sum();
        let has_duplicates = is_stored && end_before + count != queue.stream_end_offset();
        if has_duplicates {
            return;
        }

        let publisher = self
            .clients
            .connections
            .get(&connection)
            .map(|client| (connection, &client.user));
        let mut end = end_before;
        for publish in publishes {
            end += u64::from(publish.entry.messages);
            // The message has neither an exchange nor a topic, so a trace selects it by its stream.
            if publish.entry.sub_batch.is_some()
                || !recorder.select_for_tracing(&self.topology, None, None, |id| id == stream)
            {
                continue;
            }
            self.budget.spend(RECORDING_COST_STEPS);
            let message = from_stream(publish.entry.data, queue.definition.name.as_bytes());
            recorder.begin_publish(
                TraceCandidate::from_message(&message),
                publisher,
                Detail::None,
            );
            let entry = Entry {
                queue: stream,
                sequence: Sequence(end),
                expires_at: None,
                durable: true,
            };
            recorder.record_stream_append(&self.queues, &entry, is_stored);
        }
    }
}
