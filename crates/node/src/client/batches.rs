//! Publishing and receiving in batches, with one lock of the shard for each.

use menzil_core::{Command, Output, Publish, Request};

use super::{Client, ClientError, MAINTENANCE, STOPPING, UNCONFIRMED_MAX};
use crate::resources::alarms::IgnoredAlarm;

const OUTPUTS_AT_ONCE: usize = 1024;

impl Client {
    /// Records the client's user as a reader of the queue, which [`Client::get`] does not do.
    pub fn record_reader(&self, queue: &menzil_model::Name) {
        self.in_batch(|batch, flush_list| batch.record_reader(self.key, queue, flush_list));
    }

    /// How many messages [`Client::publish_all`] may take now, or why publishers are blocked.
    pub fn publish_credit(&self, ignored: IgnoredAlarm) -> Result<u64, &'static str> {
        if self.node.refuses_in_process_clients() {
            return Err(MAINTENANCE);
        }
        match self.node.alarms.reason_except(ignored) {
            Some(reason) => Err(reason),
            None if self.node.is_journal_behind() || self.shard.is_detached_backlog_full() => Ok(0),
            None => Ok(UNCONFIRMED_MAX.saturating_sub(self.publish_count - self.confirmed)),
        }
    }

    /// Publishes all messages, or none if one is not permitted. It then waits until the commit log,
    /// which schedules publishers fairly, lets this client publish again.
    pub async fn publish_all(&mut self, messages: Vec<Publish>) -> Result<(), ClientError> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        let channel = self.key;
        let count = messages.len() as u64;
        let requests: Vec<_> = messages.into_iter().map(Request::Publish).collect();
        self.if_all_permitted(requests, |requests, batch, flush_list| {
            for request in requests {
                batch.execute(Command::Request { channel, request }, flush_list);
            }
        })
        .await?;
        self.publish_count += count;
        self.node
            .log
            .wait_for_quota(&self.shard.commit_progress, &self.commit_quota)
            .await;
        Ok(())
    }

    /// Waits for the next output like [`Client::next_output`], and passes it and the committed
    /// outputs that follow it to `on_output`. A refusal ends the batch with an error.
    pub async fn next_batch(
        &mut self,
        mut on_output: impl FnMut(Output),
    ) -> Result<(), ClientError> {
        on_output(self.next_output().await?);
        let committed = self.shard.commit_progress.committed();
        let mut bytes = 0;
        for _ in 0..OUTPUTS_AT_ONCE {
            self.pending_output = self.outputs.try_recv().ok();
            let Some((_, output)) = self
                .pending_output
                .take_if(|(commit_index, _)| *commit_index <= committed)
            else {
                break;
            };
            // Deliveries use flow-control credit, which is returned once for the whole batch.
            bytes += self.record_output(&output)?;
            on_output(output);
        }
        self.give_credit(bytes);
        Ok(())
    }
}
