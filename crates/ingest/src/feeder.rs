//! The *feeder* is the thread that stores one virtual host's messages in its collections of
//! documents. It reads them from each collection's *backlog*, an internal queue, and writes them to
//! the *sink*, which is the database.
//!
//! It works in rounds. In a round, each collection gets one turn, in which its `Writer` does a
//! bounded amount of work. The thread polls, so a publish never has to wake it. A query that waits
//! for documents does wake it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use menzil_base::config::IngestRule;
use menzil_base::fatal::stop_node;
use menzil_base::log;
use menzil_core::{BacklogView, Shard};
use menzil_documents::Error;
use menzil_model::{Map, Name, QueueId, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::{changes, ingest_rules};
use parking_lot::{Condvar, Mutex};

use crate::Ingest;
use crate::alerts::AlertStatuses;
use crate::applied_rules::RulesInUse;
use crate::cluster::Leader;
use crate::flaws::Flaws;
use crate::rules::Rules;
use crate::writer::{Target, Writer};

/// The time between two rounds while no backlog has a full batch.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Whether a collection could be written, or why not.
type Outcome = Result<(), String>;

/// The state that a feeder shares with other threads.
#[derive(Default)]
pub(crate) struct Feeder {
    /// The state of the period of leadership that this feeder serves, or `None` on a single node.
    pub(crate) leader: Option<Arc<Leader>>,
    /// The writer of each backlog. The lock is held while a collection is written, so that the
    /// collection cannot be deleted meanwhile.
    pub(crate) writers: Mutex<Map<QueueId, Writer>>,
    /// The outcome of each collection's last turn, and when it ended.
    outcomes: Mutex<Map<QueueId, (Outcome, Instant)>>,
    /// For each collection, the number of refused publishes that have been logged, and when that
    /// last happened.
    logged_refusals: Mutex<Map<QueueId, (u64, Instant)>>,
    /// The counts of problems found in each collection's payloads.
    pub(crate) flaws: Mutex<Map<QueueId, Flaws>>,
    pub(crate) rules_in_use: RulesInUse,
    pub(crate) alerts: AlertStatuses,
    is_woken: Mutex<bool>,
    wakeup: Condvar,
    is_finishing: AtomicBool,
}

impl Feeder {
    pub(crate) fn start(
        ingest: &Arc<Ingest>,
        vhost: Name,
        leader: Option<Arc<Leader>>,
    ) -> Arc<Self> {
        let feeder = Arc::new(Self {
            leader,
            ..Self::default()
        });
        let thread_feeder = Arc::clone(&feeder);
        let ingest = Arc::clone(ingest);
        spawn("ingest", move || match &thread_feeder.leader {
            Some(leader) => thread_feeder.run_as_leader(&ingest, leader),
            None => thread_feeder.run_single_node(&ingest, &vhost),
        });
        feeder
    }

    /// Whether this feeder serves the same period of leadership as `shard`. This is always true on
    /// a single node.
    pub(crate) fn belongs_to(&self, shard: &ShardDriver) -> bool {
        self.leader
            .as_ref()
            .is_none_or(|leader| std::ptr::eq(&raw const *leader.shard, shard))
    }

    /// The outcome of a collection's last turn; `None` before the first.
    pub(crate) fn status(&self, backlog: QueueId) -> Option<Outcome> {
        let outcomes = self.outcomes.lock();
        outcomes.get(&backlog).map(|(outcome, _)| outcome.clone())
    }

    pub(crate) fn wake(&self) {
        *self.is_woken.lock() = true;
        self.wakeup.notify_one();
    }

    /// Makes the thread end once it has stored what it can.
    pub(crate) fn finish(&self) {
        self.is_finishing.store(true, Ordering::Release);
        self.wake();
    }

    /// Feeds the collections on a single node, until the server stops or the virtual host has no
    /// collections.
    fn run_single_node(&self, ingest: &Ingest, vhost: &Name) {
        let mut is_deletion_failing = false;
        loop {
            let is_finishing = self.is_finishing.load(Ordering::Acquire);
            // The shard is looked up before the check for a deletion. In the opposite order, the
            // virtual host could be deleted and created again between the two steps, and the new
            // shard would write to the old tables.
            let shard = ingest.node.shards.get(vhost.as_bytes());
            if ingest.is_being_deleted(vhost) {
                let result = self.delete_collections(ingest, vhost);
                if let Err(error) = &result {
                    if !is_deletion_failing {
                        log_deletion_failure(vhost, error);
                    }
                    std::thread::sleep(RETRY_AFTER);
                }
                is_deletion_failing = result.is_err();
            } else if let Some(shard) = shard {
                let has_more = self.run_round(ingest, &shard);
                if has_more {
                    continue;
                }
            }

            let mut feeders = ingest.feeders.lock();
            if is_finishing || !ingest.needs_feeder(vhost) {
                feeders.remove(vhost);
                return;
            }
            drop(feeders);
            self.pause();
        }
    }

    /// Feeds the collections for one period of leadership in a cluster. The next leader stores what
    /// is left.
    fn run_as_leader(&self, ingest: &Ingest, leader: &Arc<Leader>) {
        let shard = &leader.shard;
        let mut last_attempt = None;
        while !leader.has_ended() && ingest.has_collections(shard) {
            // A collection that is still recorded as open takes nothing from the other members. So a
            // new, empty file must be noticed before any collection is opened in it.
            let same_file = leader.prevent_replacement();
            // A fetch attempt exists while a lost file is being refilled from other nodes.
            let attempt = leader.fetch_attempt();
            if attempt.is_some() && attempt != last_attempt {
                // The file has been replaced, so every collection must be opened again.
                self.writers
                    .lock()
                    .values_mut()
                    .for_each(Writer::invalidate_cursor);
                leader.clear_open_collections();
            } else if attempt.is_some() && leader.finish_fetch() {
                ingest.progress.notify_waiters();
            }
            last_attempt = attempt;

            let may_write = !ingest.is_being_deleted(&shard.name) && leader.prepare(ingest);
            let has_more = may_write && self.run_round(ingest, shard);
            drop(same_file);
            if !has_more {
                self.pause();
            }
        }

        leader.close();
        let mut feeders = ingest.feeders.lock();
        if feeders
            .get(&shard.name)
            .is_some_and(|feeder| feeder.belongs_to(shard))
        {
            feeders.remove(&shard.name);
        }
        drop(feeders);
        // A rule may have been added since the last check.
        ingest.node.ingest_changed.notify_one();
        ingest.progress.notify_waiters();
    }

    fn pause(&self) {
        let mut is_woken = self.is_woken.lock();
        self.wakeup
            .wait_while_for(&mut is_woken, |is_woken| !*is_woken, POLL_INTERVAL);
        *is_woken = false;
    }

    /// Gives each collection a turn. Returns whether any collection has more to do at once.
    fn run_round(&self, ingest: &Ingest, shard: &ShardDriver) -> bool {
        let leader = self.leader.as_deref();
        let sink = match leader {
            Some(leader) => Arc::clone(&leader.sink),
            None => ingest.store.sink(&text_of(shard.name.as_bytes())),
        };
        let node = &ingest.node;
        let catalog = node.catalog.read();
        let mut rules = ingest_rules::applicable(&node.settings, &catalog, &shard.name);
        rules.sort_by(|a, b| a.collection.cmp(&b.collection));

        let mut has_more = false;
        for backlog in shard.inspect(Shard::backlogs) {
            self.report_refusals(shard, &backlog);
            let last = self.outcomes.lock().get(&backlog.id).cloned();
            let has_failed_recently =
                matches!(&last, Some((Err(_), time)) if time.elapsed() < RETRY_AFTER);
            if has_failed_recently {
                continue;
            }
            let mut writers = self.writers.lock();
            // Skip a backlog that was deleted before the lock was taken.
            if shard
                .inspect(|shard| shard.next_arrival(backlog.id))
                .is_none()
            {
                continue;
            }

            let target = Target {
                ingest,
                shard,
                leader,
                sink: sink.as_ref(),
                backlog: &backlog,
                rules: &collection_rules(&rules, backlog.collection.as_str()),
                catalog: &catalog,
                flaws: &self.flaws,
                rules_in_use: &self.rules_in_use,
                alerts: &self.alerts,
            };
            let result = writers
                .entry(backlog.id)
                .or_default()
                .write_batches(&target);
            if leader.is_some_and(Leader::has_ended) {
                return false;
            }
            has_more |= result == Ok(true);
            let outcome = result.map(drop).map_err(|error| error.to_string());
            self.record_outcome(
                &target,
                outcome,
                last.as_ref().map(|(previous, _)| previous),
            );
        }
        has_more
    }

    /// Stores the outcome of a turn. If it differs from the previous one, logs it and wakes the
    /// waiting queries.
    fn record_outcome(&self, target: &Target<'_>, outcome: Outcome, previous: Option<&Outcome>) {
        let backlog = target.backlog;
        let is_change = previous != Some(&outcome);
        if is_change {
            let has_previous_outcome = self.status(backlog.id).is_some();
            log_outcome(target.shard, backlog, &outcome, has_previous_outcome);
        }
        self.outcomes
            .lock()
            .insert(backlog.id, (outcome, Instant::now()));
        if is_change {
            target.ingest.progress.notify_waiters();
        }
    }

    /// Logs how many publishes the backlog has refused, at most once in `REPORT_INTERVAL`.
    fn report_refusals(&self, shard: &ShardDriver, backlog: &BacklogView) {
        let mut logged_refusals = self.logged_refusals.lock();
        let last = logged_refusals.get(&backlog.id);
        let logged_count = last.map_or(0, |(count, _)| *count);
        let count = backlog.refused.saturating_sub(logged_count);
        if count > 0 && last.is_none_or(|(_, time)| time.elapsed() >= REPORT_INTERVAL) {
            logged_refusals.insert(backlog.id, (backlog.refused, Instant::now()));
            log::warn(
                "publishes are refused: a collection's backlog has reached backlog_max, or the disk is full",
                &[
                    ("virtual_host", &shard.name),
                    ("collection", &backlog.collection.as_str()),
                    ("count", &count),
                ],
            );
        }
    }

    /// Removes the collections of a deleted virtual host.
    fn delete_collections(&self, ingest: &Ingest, vhost: &Name) -> Result<(), Error> {
        self.writers.lock().clear();
        self.outcomes.lock().clear();
        self.logged_refusals.lock().clear();
        self.flaws.lock().clear();
        self.alerts.lock().clear();
        self.rules_in_use.lock().clear();

        let remove_catalog_entry = || {
            changes::change_catalog(&ingest.node, &Name::from("menzil"), |draft| {
                Ok(draft.catalog.deleted_collections.remove([vhost]))
            })
        };
        ingest.store.drop_vhost(&text_of(vhost.as_bytes()))?;
        ingest
            .with_journal(remove_catalog_entry)?
            .map_err(|error| Error::Unavailable(error.to_string()))?;
        ingest.progress.notify_waiters();
        Ok(())
    }
}

fn log_deletion_failure(vhost: &Name, error: &Error) {
    log::warn(
        "cannot remove the collections of a deleted virtual host; retrying",
        &[("virtual_host", vhost), ("why", &error.to_string())],
    );
}

/// Selects the ingest rules of one collection. `rules` must be sorted by collection.
fn collection_rules(rules: &[IngestRule], name: &str) -> Rules {
    let first = rules.partition_point(|rule| *rule.collection < *name);
    let end = rules.partition_point(|rule| *rule.collection <= *name);
    Rules::new(rules.get(first..end).unwrap_or_default(), name)
}

/// Starts a thread whose failure stops the node.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    let run = move || {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).is_err() {
            stop_node("an ingest thread failed: this is a bug, please report it");
        }
    };
    if let Err(error) = std::thread::Builder::new().name(name.into()).spawn(run) {
        stop_node(&format!("cannot start an ingest thread: {error}"));
    }
}

fn log_outcome(
    shard: &ShardDriver,
    backlog: &BacklogView,
    outcome: &Outcome,
    has_previous_outcome: bool,
) {
    let vhost = &shard.name;
    let collection = &backlog.collection.as_str();
    match outcome {
        Err(reason) => log::warn(
            "cannot write to a collection; its messages wait in the journal",
            &[
                ("virtual_host", vhost),
                ("collection", collection),
                ("why", reason),
            ],
        ),
        Ok(()) if has_previous_outcome => log::info(
            "writing to a collection again",
            &[("virtual_host", vhost), ("collection", collection)],
        ),
        Ok(()) => {}
    }
}
