//! The wait that lets a query see everything that was acknowledged before it.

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
    /// Why its last write failed, if it did.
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
        wanted: impl Fn(&CollectionName) -> bool,
    ) -> Result<(), Lag> {
        let mut targets = shard.inspect(Shard::backlogs);
        targets.retain(|one| wanted(&one.collection));
        let mut is_confirmed = self.node.cluster.is_none();
        let wait = async {
            // A former leader does not know what its successor has acknowledged.
            is_confirmed = is_confirmed || self.node.log.sync(&shard.marks).await.is_ok();
            loop {
                let progress = self.progress.notified();
                if self.lag(shard, &targets).is_none() || shard.marks.is_over() {
                    return;
                }
                if let Some(feeder) = self.feeder(shard) {
                    feeder.wake();
                }
                progress.await;
            }
        };
        let patience = Duration::from_secs(self.node.settings.ingest_wait_seconds);
        let outcome = self
            .node
            .until_stopped(tokio::time::timeout(patience, wait))
            .await;
        if !is_confirmed || shard.marks.is_over() {
            let error = Some(not_leader().to_string());
            return Err(Lag { messages: 0, error });
        }
        match outcome {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) | None => self.lag(shard, &targets).map_or(Ok(()), Err),
        }
    }

    /// `None` once the sink has what the backlogs had when `targets` was taken.
    fn lag(&self, shard: &ShardDriver, targets: &[BacklogView]) -> Option<Lag> {
        let blank = || Lag {
            messages: 0,
            error: None,
        };
        let mut lag = self.is_being_deleted(&shard.name).then(blank);
        if let Err(error) = self.leader(shard) {
            lag.get_or_insert_with(blank).error = Some(error.to_string());
        }
        let feeder = self.feeder(shard);
        for now in shard.inspect(Shard::backlogs) {
            let Some(target) = targets.iter().find(|target| target.id == now.id) else {
                continue;
            };
            let status = feeder.as_ref().and_then(|feeder| feeder.status(now.id));
            if status != Some(Ok(())) || now.head.is_some_and(|head| head <= target.last) {
                let lag = lag.get_or_insert_with(blank);
                lag.messages += now.messages;
                lag.error = lag.error.take().or_else(|| status?.err());
            }
        }
        let leader = feeder.as_ref().and_then(|feeder| feeder.leader.as_ref());
        if leader.is_some_and(|leader| leader.is_fetching()) {
            let why = || "the leader is fetching its documents from other nodes".to_owned();
            lag.get_or_insert_with(blank).error.get_or_insert_with(why);
        }
        lag
    }
}
