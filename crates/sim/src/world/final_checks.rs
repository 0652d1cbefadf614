//! The checks at the end of a run. The oracle is the reference model that records any failure.

use menzil_journal::Space;

use super::World;
use crate::channel::Role;
use crate::client::Client;

/// The seconds within which all pending dead letters and delayed messages must be routed.
const DRAIN_SECONDS_MAX: usize = 100;

impl World {
    /// Ends the run: stops the faults, checks that all requests are answered, and drains the
    /// queues.
    pub(super) fn finish(&mut self) {
        self.disk.set_capacity(None);
        self.disk_full_until = None;
        if self.has_pending_io_fault {
            self.crash_and_restart(true);
        }
        if let Some(node) = &self.node
            && node
                .journal
                .prepare()
                .is_ok_and(|space| space == Space::Full)
        {
            self.oracle
                .fail("the disk has room and the journal does not see it".to_owned());
        }
        self.run_until_idle();
        self.check_replies();
        self.close_links();
        self.run_until_idle();
        if self.oracle.failure().is_none() {
            self.drain_queues();
        }
        if self.oracle.failure().is_none() {
            self.oracle.check_drained();
        }
        if let Some(node) = &self.node
            && node.shard.counters().damaged > 0
        {
            self.oracle.fail("a message was damaged".to_owned());
        }
    }

    /// Checks that every publish has received its confirm, and every request its reply.
    fn check_replies(&mut self) {
        if self.oracle.failure().is_some() {
            return;
        }
        for client in &self.clients {
            for channel in &client.channels {
                if !channel.pending.is_empty() || !channel.unconfirmed.is_empty() {
                    let what = format!("never answered to client {}: {channel:?}", client.number);
                    return self.oracle.fail(what);
                }
            }
        }
        self.oracle.check_answered();
    }

    /// Replaces all clients with one consumer that drains every queue.
    fn drain_queues(&mut self) {
        self.clients = vec![Client::new(1000, vec![Role::AutoAckConsumer])];
        self.connect(0);
        self.with_client(0, |client, workload| {
            if let Some(channel) = client.channels.first_mut() {
                channel.is_set_up = true;
                // The channel is still closed, so this call only opens it.
                workload.act(channel);
                workload.declare_topology(channel);
                workload.consume_all(channel);
            }
        });
        self.run_until_idle();
        // Advance the clock: dead letters refused by a queue or a full disk are retried each
        // second, and delayed messages become due.
        for _ in 0..DRAIN_SECONDS_MAX {
            if !self.has_pending_messages() || self.oracle.failure().is_some() {
                return;
            }
            self.now += 1000;
            self.oracle.set_time(self.now);
            self.run_until_idle();
        }
        self.oracle
            .fail("letters or delays wait, and nothing is in their way".to_owned());
    }

    /// Whether any message waits to be dead-lettered (`dying`) or waits for its delay to end.
    fn has_pending_messages(&self) -> bool {
        self.node.as_ref().is_some_and(|node| {
            let queues = node.shard.queues();
            queues.iter().any(|queue| queue.dying > 0) || node.shard.summary().delayed > 0
        })
    }
}
