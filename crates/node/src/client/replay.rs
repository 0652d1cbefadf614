//! Routes the messages that a queue captured through their original exchanges again.

use bytes::Bytes;
use menzil_base::log;
use menzil_core::{Publish, Request, Stays};
use menzil_model::{Message, Name};
use serde::Serialize;

use super::{Client, Failure, Settle};

/// What became of the messages.
#[derive(Default, Serialize)]
pub struct Replayed {
    replayed: u64,
    unroutable: u64,
    refused: u64,
    /// The user may not publish them.
    denied: u64,
    /// Ready in the queue afterwards.
    remaining: u64,
}

impl Client {
    /// Of so many messages from the head. Those that stay are held until the end, so that those
    /// behind them can be reached.
    pub async fn replay(&mut self, queue: &Name, count: u64) -> Result<Replayed, Failure> {
        let mut done = Replayed::default();
        for _ in 0..count {
            if self.unsettled.len() >= HELD_MAX {
                break;
            }
            let Some(got) = self.get(queue.clone()).await? else {
                break;
            };
            let (delivery, message) = ((self.key, got.delivery_tag), &got.message);
            let moved = self.if_permitted(as_publish(message), |_, batch, touched| {
                batch.reroute(delivery, message, touched)
            });
            match moved.await {
                Ok(Ok(())) => {
                    self.unsettled.pop();
                    done.replayed += 1;
                }
                Ok(Err(Stays::Unroutable)) => done.unroutable += 1,
                Ok(Err(Stays::Refused)) => done.refused += 1,
                Err(_) => done.denied += 1,
            }
            if self.node.is_journal_behind() {
                self.node.log.sync(self.shard.id).await;
            }
        }
        self.settle(Settle::Requeue);
        done.remaining = self
            .shard
            .numbers_of(queue.as_bytes())
            .map_or(0, |left| left.ready);
        log::info(
            "messages replayed",
            &[
                ("virtual_host", &self.shard.name),
                ("queue", queue),
                ("replayed", &done.replayed),
                ("remaining", &done.remaining),
            ],
        );
        Ok(done)
    }
}

/// As much of it as permissions look at.
fn as_publish(message: &Message) -> Request {
    Request::Publish(Publish {
        exchange: Name::cut(message.exchange()),
        routing_key: Name::cut(message.routing_key()),
        mandatory: false,
        properties: Bytes::copy_from_slice(message.properties()),
        body: Vec::new(),
    })
}

const HELD_MAX: usize = 100_000;
