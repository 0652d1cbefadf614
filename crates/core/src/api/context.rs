//! The context of one call into a shard: the current time, the log for its journal records, and the
//! sink for its effects (replies, deliveries and read requests).
//!
//! Each `send_` method takes `after`, the journal index that must be committed before the output is
//! sent. With 0, the output waits for no commit.

use menzil_model::ConnectionId;

use super::command::ChannelKey;
use super::effect::{ConnectionOutput, Effect, Effects, Output, Reply};
use super::link::LinkOutput;
use super::log::Log;
use super::mqtt::SessionOutput;
use super::stream::StreamOutput;

/// The current time, the journal and the receiver of output, for one call into a shard.
pub(crate) struct Context<'a> {
    /// The current time in milliseconds since 1970. It never decreases.
    pub(crate) now: u64,
    pub(crate) log: &'a mut dyn Log,
    pub(crate) effects: &'a mut dyn Effects,
}

impl Context<'_> {
    pub(crate) fn send_to_channel(&mut self, to: ChannelKey, after: u64, output: Output) {
        self.effects.effect(Effect::Channel { to, after, output });
    }

    /// Replies to a request, unless `nowait` is set.
    pub(crate) fn send_reply(&mut self, to: ChannelKey, nowait: bool, after: u64, reply: Reply) {
        if !nowait {
            self.send_to_channel(to, after, Output::Reply(reply));
        }
    }

    pub(crate) fn send_to_amqp1_link(&mut self, to: ChannelKey, after: u64, output: LinkOutput) {
        self.send_to_channel(to, after, Output::Link(Box::new(output)));
    }

    pub(crate) fn send_to_mqtt_client(
        &mut self,
        to: ConnectionId,
        after: u64,
        output: SessionOutput,
    ) {
        self.effects.effect(Effect::Session { to, after, output });
    }

    pub(crate) fn send_to_stream_client(
        &mut self,
        to: ConnectionId,
        after: u64,
        output: StreamOutput,
    ) {
        self.effects.effect(Effect::Stream { to, after, output });
    }

    pub(crate) fn send_to_connection(
        &mut self,
        to: ConnectionId,
        after: u64,
        output: ConnectionOutput,
    ) {
        self.effects
            .effect(Effect::Connection { to, after, output });
    }
}
