//! Routes the messages that a queue captured through their original exchanges again.

use menzil_base::log;
use menzil_core::{
    Publish, ReplayError, ReplayOptions, ReplayRefusal, ReplayedMessage, Request,
    properties_with_bcc,
};
use menzil_model::{Message, Name};
use serde::Serialize;

use super::{Client, Failure, Settle};

/// The most reasons that one replay reports.
const REFUSALS_MAX: usize = 10;

/// The outcome counts of a replay.
#[derive(Default, Serialize)]
#[non_exhaustive]
pub struct Replayed {
    pub replayed: u64,
    pub unroutable: u64,
    pub refused: u64,
    /// The first different reasons for `refused`.
    #[serde(skip)]
    pub refusals: Vec<ReplayRefusal>,
    /// Messages that the user is not permitted to publish.
    pub denied: u64,
    /// Messages that were no longer ready when the replay reached their position.
    #[serde(skip)]
    pub missing: u64,
    /// Ready messages left in the queue.
    pub remaining: u64,
}

impl Replayed {
    /// Counts one attempt. A failure is a missing permission.
    pub(super) fn count(&mut self, outcome: &Result<Result<(), ReplayError>, Failure>) {
        match outcome {
            Ok(Ok(())) => self.replayed += 1,
            Ok(Err(ReplayError::Unroutable)) => self.unroutable += 1,
            Ok(Err(ReplayError::Refused(refusal))) => {
                self.refused += 1;
                if self.refusals.len() < REFUSALS_MAX && !self.refusals.contains(refusal) {
                    self.refusals.push(refusal.clone());
                }
            }
            Err(_) => self.denied += 1,
        }
    }
}

impl Client {
    /// Replays up to `count` messages from the head of the queue. Messages that cannot be replayed
    /// stay unacknowledged until the end, so that later ones can be reached.
    pub async fn replay(
        &mut self,
        queue: &Name,
        count: u64,
        options: ReplayOptions,
    ) -> Result<Replayed, Failure> {
        let mut done = Replayed::default();
        for tried in 0..count {
            if self.unsettled.len() >= STAYING_MAX {
                break;
            }
            self.take_turn().await?;
            let Some(got) = self.get(queue.clone()).await? else {
                done.missing = count - tried;
                break;
            };
            self.keep(got.message.total_bytes());
            let (delivery, message) = ((self.key, got.delivery_tag), &got.message);
            if !self.may_replay_to_exchange(message) {
                done.denied += 1;
                continue;
            }
            let replayed = ReplayedMessage { message, options };
            let moved = self.if_permitted(as_publish(message), |_, batch, touched| {
                batch.reroute(delivery, replayed, touched)
            });
            let outcome = moved.await;
            if matches!(outcome, Ok(Ok(()))) {
                self.unsettled.pop();
            }
            done.count(&outcome);
            if self.node.is_journal_behind() {
                // This only paces the work; its next reply reports a lost leadership.
                let _ = self.node.log.sync(&self.shard.marks).await;
            }
        }
        self.settle(Settle::Requeue);
        self.finish_replay(queue, &mut done);
        Ok(done)
    }

    pub(super) fn may_replay_to_exchange(&self, message: &Message) -> bool {
        self.shard
            .inspect(|shard| shard.permit_replay_to_exchange(message))
            .is_ok()
    }

    /// Fills in `remaining` and logs the result.
    pub(super) fn finish_replay(&self, queue: &Name, done: &mut Replayed) {
        done.remaining = self
            .shard
            .queue_stats(queue.as_bytes())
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
    }
}

/// A publish request with only the fields that permission checks need.
pub(super) fn as_publish(message: &Message) -> Request {
    Request::Publish(Publish {
        exchange: Name::cut(message.exchange()),
        routing_key: Name::cut(message.routing_key()),
        mandatory: false,
        properties: properties_with_bcc(message).into(),
        body: Vec::new(),
    })
}

/// A replay stops after this many messages that it did not move.
pub(super) const STAYING_MAX: usize = 100_000;
