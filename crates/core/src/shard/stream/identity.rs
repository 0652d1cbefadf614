//! Stream identities, which let a reader check that its offsets belong to the same stream.
//!
//! Invariant: an identity or an end offset is revealed only after its commit, so a restart or a
//! change of leader neither changes the identity nor lowers the end.

use menzil_model::{Name, QueueId, Table};

use super::Shard;
use crate::api::{Context, Effects, Log, generated_name};
use crate::stream::StreamConsumerArguments;

/// With this consumer argument, a generated consumer tag states the consumer's position.
const STREAM_ID_ARGUMENT: &str = "x-menzil-stream-id";

impl Shard {
    /// Returns a number that distinguishes a stream from earlier and later ones with the same name.
    /// The caller must wait for the commit of the journal before it reveals the result. `entropy`
    /// supplies the random bits if the stream has no identity yet.
    #[doc(hidden)]
    pub fn stream_identity(
        &mut self,
        now: u64,
        name: &[u8],
        entropy: u128,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<u64> {
        let id = self.stream_id(name)?;
        Some(self.queue_identity(&mut Context { now, log, effects }, id, entropy))
    }

    /// Returns the tag `x-menzil-stream-id:IDENTITY:START:END:RANDOM` if a new consumer asks for
    /// it, with the journal index that must be committed before the tag is sent.
    pub(crate) fn stream_position_tag(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        arguments: &Table,
        stream_arguments: Option<&StreamConsumerArguments>,
        entropy: u128,
    ) -> Option<(Name, u64)> {
        arguments.find(STREAM_ID_ARGUMENT.as_bytes())?;
        let start = self
            .queues
            .consumer_start_offset(&self.settings, id, stream_arguments?);
        let identity = self.queue_identity(cx, id, entropy);
        let (queue, stream) = self.queues.stream(id)?;
        let start = start.max(stream.first_offset);
        let end = queue.stream_end_offset();
        let prefix = format!("{STREAM_ID_ARGUMENT}:{identity:016x}:{start}:{end}:");
        Some((generated_name(prefix, entropy), stream.last_change_index))
    }
}
