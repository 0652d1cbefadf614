//! The wait that lets a query see everything that was acknowledged before it.
//!
//! An acknowledged message first waits in an internal queue, the *backlog*. The *feeder* thread
//! then writes it to a *collection*, which is a table in the database (the *sink*). Queries read
//! only the sink.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use menzil_core::{BacklogView, Shard};
use menzil_model::CollectionName;
use menzil_node::driver::shard_driver::ShardDriver;

use crate::Ingest;
use crate::cluster::not_leader;

/// How far a sink is behind.
pub struct Lag {
    /// Messages that are not in the sink yet.
    pub messages: u64,
    /// Why the last write to the sink failed, if it did.
    pub error: Option<String>,
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let (0, Some(error)) = (self.messages, &self.error) {
            return f.write_str(error);
        }
        let plural = if self.messages == 1 { "" } else { "s" };
        write!(f, "the sink is {} message{plural} behind", self.messages)?;
        match &self.error {
            Some(error) => write!(f, ": {error}"),
            None => f.write_str(": try again, or raise ingest_wait_seconds"),
        }
    }
}

impl Ingest {
    /// Waits until the wanted collections exist and have every message that is in their backlogs
    /// now, for at most `ingest_wait_seconds`.
    pub async fn caught_up(
        &self,
        shard: &Arc<ShardDriver>,
        is_wanted: impl Fn(&CollectionName) -> bool,
    ) -> Result<(), Lag> {
        let mut targets = shard.inspect(Shard::backlogs);
        targets.retain(|backlog| is_wanted(&backlog.collection));
        let mut is_leader = self.node.cluster.is_none();
        let wait = async {
            // Confirm the leadership with a commit, because a former leader does not know what its
            // successor has acknowledged.
            if !is_leader {
                is_leader = self.node.log.sync(&shard.commit_progress).await.is_ok();
            }
            loop {
                // Subscribe before checking, so that no notification is missed.
                let progress = self.progress.notified();
                if self.lag(shard, &targets).is_none() || shard.commit_progress.has_ended() {
                    return;
                }
                if let Some(feeder) = self.feeder(shard) {
                    feeder.wake();
                }
                progress.await;
            }
        };

        let timeout = Duration::from_secs(self.node.settings.ingest_wait_seconds);
        let outcome = self
            .node
            .until_stopped(tokio::time::timeout(timeout, wait))
            .await;
        if !is_leader || shard.commit_progress.has_ended() {
            return Err(Lag {
                messages: 0,
                error: Some(not_leader().to_string()),
            });
        }
        match outcome {
            Some(Ok(())) => Ok(()),
            // The wait timed out, or the server is stopping.
            Some(Err(_)) | None => self.lag(shard, &targets).map_or(Ok(()), Err),
        }
    }

    /// Returns how far the sink is behind, or `None` if it has caught up. `targets` is the state of
    /// the backlogs when the wait began; later messages are not waited for.
    fn lag(&self, shard: &ShardDriver, targets: &[BacklogView]) -> Option<Lag> {
        let mut lag = Lag {
            messages: 0,
            error: None,
        };
        let mut is_behind = self.is_being_deleted(&shard.name);
        if let Err(error) = self.leader(shard) {
            is_behind = true;
            lag.error = Some(error.to_string());
        }

        let feeder = self.feeder(shard);
        for backlog in shard.inspect(Shard::backlogs) {
            let Some(target) = targets.iter().find(|target| target.id == backlog.id) else {
                continue;
            };
            let status = feeder.as_ref().and_then(|feeder| feeder.status(backlog.id));
            let last_write_succeeded = status == Some(Ok(()));
            let has_unstored_messages = backlog.head.is_some_and(|head| head <= target.last);
            if !last_write_succeeded || has_unstored_messages {
                is_behind = true;
                lag.messages += backlog.messages;
                if let Some(Err(error)) = status {
                    lag.error.get_or_insert(error);
                }
            }
        }

        let leader = feeder.as_ref().and_then(|feeder| feeder.leader.as_ref());
        if leader.is_some_and(|leader| leader.is_fetching()) {
            is_behind = true;
            if lag.error.is_none() {
                lag.error =
                    Some("the leader is fetching its documents from other nodes".to_owned());
            }
        }
        is_behind.then_some(lag)
    }
}
