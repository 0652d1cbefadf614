//! Reads the *archive*, a queue that keeps a copy of each fanned-out message until the run ends.
//!
//! The archive reveals messages that were stored twice. In a queue that is consumed during the run,
//! a second copy could be mistaken for a redelivery.

use menzil_core::{ChannelKey, Command, Effect, Output, Reply, Request};
use menzil_model::{ChannelId, DeliveryTag};

use super::requests::{self, ARCHIVE, AckMode, WITH_REPLY};
use crate::body::MessageNumber;
use crate::cluster::CheckResult;
use crate::cluster::client::{ClientContext, Role};
use crate::cluster::driver::Input;
use crate::cluster::resume::ledger::message_number;

/// The consumer of the archive. It acknowledges nothing until it has received the whole queue from
/// one leader.
#[derive(Default)]
pub(in crate::cluster) struct ArchiveReader {
    has_started: bool,
    queue_length: Option<usize>,
    received: Vec<MessageNumber>,
    is_done: bool,
}

impl Role for ArchiveReader {
    fn connect(&mut self, _: &mut ClientContext<'_>) {
        *self = Self::default();
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        let Effect::Channel { output, .. } = effect else {
            return Ok(());
        };
        match output {
            Output::Reply(Reply::QueueDeclareOk { message_count, .. }) => {
                self.queue_length = Some(message_count as usize);
            }
            Output::Deliver { message, .. } => self.received.push(message_number(&message)?),
            Output::Refused { .. } => context.should_close = true,
            _ => {}
        }
        if self.queue_length == Some(self.received.len()) && !self.is_done {
            self.is_done = true;
            let ledger = &mut context.env.ledger;
            let group = context.group;
            if !ledger.has_checked_archive(group) {
                ledger.check_archive(group, &self.received)?;
            }
            let ack_all = Request::Ack {
                delivery_tag: DeliveryTag(0),
                multiple: true,
            };
            send(context, ack_all);
        }
        Ok(())
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        if context.env.ledger.has_publishing_ended && !self.has_started {
            self.has_started = true;
            let opened = Command::ChannelOpened(channel_of(context));
            context.inputs.push(Input::Command(opened));
            let consume = requests::consume(ARCHIVE, b"archive", AckMode::Manual, WITH_REPLY);
            for method in [requests::declare(ARCHIVE, b"", WITH_REPLY), consume] {
                // The callback supplies randomness for generated names, which are not used here.
                let request = menzil_amqp::to_shard_request(method, &mut || 0);
                send(context, request.expect("a request"));
            }
        }
    }

    fn is_done(&self) -> bool {
        self.is_done
    }
}

fn send(context: &mut ClientContext<'_>, request: Request) {
    let channel = channel_of(context);
    context
        .inputs
        .push(Input::Command(Command::Request { channel, request }));
}

fn channel_of(context: &ClientContext<'_>) -> ChannelKey {
    ChannelKey {
        connection: context.connection,
        channel: ChannelId::new(1).expect("not 0"),
    }
}
