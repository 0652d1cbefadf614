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
        touched: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(touched);
        shard.publish_in_place(effects.now_ms, channel, publish, log, &mut effects);
        drop(effects);
        let sizes = &mut self.state.meters.stomp_sizes;
        sizes.observe(&BYTES, publish.body_bytes(), 1);
    }

    /// See [`menzil_core::Shard::expect_transfer`], which works on any channel.
    pub fn set_confirm(&mut self, channel: ChannelKey, number: Option<u32>) {
        self.state.shard.expect_transfer(channel, number);
    }

    /// See [`menzil_core::Shard::set_next_prefetch`].
    pub fn set_next_prefetch(&mut self, channel: ChannelKey, prefetch: u64) {
        self.state.shard.set_next_prefetch(channel, prefetch);
    }
}
