//! Shard operations for STOMP connections.

use menzil_core::{ChannelKey, PublishRef};

use super::{Batch, FlushList};
use crate::monitoring::meters::histogram::BYTES;

impl Batch<'_> {
    /// As [`Batch::publish`], for a SEND frame.
    pub fn publish_stomp(
        &mut self,
        channel: ChannelKey,
        publish: &PublishRef<'_>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_in_place(effects.now_ms, channel, publish, log, &mut effects);
        drop(effects);
        let sizes = &mut self.state.meters.stomp_sizes;
        sizes.observe(&BYTES, publish.body_bytes(), 1);
    }

    /// Sets whether the channel's next publish is confirmed. If `number` is given, the confirm has
    /// the sequence `number + 1`. This uses the mechanism of AMQP 1.0 transfers.
    pub fn set_confirm(&mut self, channel: ChannelKey, number: Option<u32>) {
        self.state.shard.expect_transfer(channel, number);
    }

    /// Sets the prefetch limit of the consumers that the channel starts later. The value 0 means no
    /// limit.
    pub fn set_next_prefetch(&mut self, channel: ChannelKey, prefetch: u64) {
        self.state.shard.set_next_prefetch(channel, prefetch);
    }
}
