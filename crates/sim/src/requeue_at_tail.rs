//! A planted bug: a requeued message is published again at the tail of its queue.
//!
//! The simulation must detect this deliberate error as a violation of message order.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_core::{ChannelKey, Command, Effect, Log, Output, Publish, Request, Shard};
use menzil_model::{ChannelId, ConnectionId, Message, Name};

use bytes::Bytes;

/// Keeps delivered messages, so that they can be published again.
#[derive(Debug, Default)]
pub(crate) struct RequeueAtTail {
    /// The queue name and message of each delivery, by channel and delivery tag.
    delivered: BTreeMap<(ChannelKey, u64), (Name, Arc<Message>)>,
    /// Whether the internal connection that republishes messages has been opened.
    is_open: bool,
}

impl RequeueAtTail {
    pub(crate) fn execute(
        &mut self,
        shard: &mut Shard,
        now: u64,
        command: Command,
        log: &mut dyn Log,
        effects: &mut Vec<Effect>,
    ) {
        let republish = self.publish_for_requeue(&command);
        shard.execute(
            now,
            replace_with_ack(command, republish.is_some()),
            log,
            effects,
        );
        if let Some(publish) = republish {
            self.publish(shard, now, publish, log, effects);
        }
        for effect in effects {
            if let Effect::Channel {
                to,
                output:
                    Output::Deliver {
                        consumer_tag,
                        delivery_tag,
                        message,
                        ..
                    },
                ..
            } = effect
            {
                // The consumer tags of simulated clients begin with the queue name.
                let queue = consumer_tag.as_bytes().split(|byte| *byte == b'|').next();
                let queue = Name::truncated_from(queue.unwrap_or_default());
                self.delivered
                    .insert((*to, delivery_tag.0), (queue, Arc::clone(message)));
            }
        }
    }

    fn publish_for_requeue(&mut self, command: &Command) -> Option<Publish> {
        let Command::Request {
            channel,
            request:
                Request::Reject {
                    delivery_tag,
                    multiple: false,
                    requeue: true,
                    ..
                },
        } = command
        else {
            return None;
        };
        let (queue, message) = self.delivered.remove(&(*channel, delivery_tag.0))?;
        Some(Publish {
            exchange: Name::empty(),
            routing_key: queue,
            mandatory: false,
            properties: Bytes::copy_from_slice(message.properties()),
            body: message.body_parts().collect(),
        })
    }

    fn publish(
        &mut self,
        shard: &mut Shard,
        now: u64,
        publish: Publish,
        log: &mut dyn Log,
        effects: &mut Vec<Effect>,
    ) {
        let connection = ConnectionId(0);
        let channel = ChannelKey {
            connection,
            channel: ChannelId::new(1).expect("1 is not 0"),
        };
        if !self.is_open {
            self.is_open = true;
            let open = Command::ConnectionOpened {
                connection,
                user: Name::from("guest"),
                cancel_notify: false,
            };
            shard.execute(now, open, log, &mut Vec::new());
            shard.execute(now, Command::ChannelOpened(channel), log, &mut Vec::new());
        }
        let request = Request::Publish(publish);
        shard.execute(now, Command::Request { channel, request }, log, effects);
    }
}

fn replace_with_ack(command: Command, is_republished: bool) -> Command {
    match command {
        Command::Request {
            channel,
            request: Request::Reject { delivery_tag, .. },
        } if is_republished => Command::Request {
            channel,
            request: Request::Ack {
                delivery_tag,
                multiple: false,
            },
        },
        other => other,
    }
}
