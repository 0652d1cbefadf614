//! `menzil migrate --messages`: empties the source's queues with shovels that run on the target.
//!
//! The source is the broker that is migrated, and the target is the Menzil server. In one *pass*, a
//! shovel runs once for each queue. Further passes move the messages that have arrived meanwhile.
//! The command keeps no local state, so it can be run again to continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use menzil_ctl::Client;

use super::address::Address;
use super::reconciliation::{Attempts, movable_queues};
use super::shovel::{Outcome, QueueMove, has_other_consumers, print_leftover_shovels};
use super::source::{Source, describe_queue, describe_queue_by_name, number_field};
use crate::lines::Signals;
use crate::{Failure, print};

const CONCURRENT_MOVES_MAX: usize = 16;
/// The maximum number of passes. Without a limit, active publishers would keep the command running.
const PASSES_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How outdated RabbitMQ's message counts can be. By default, a queue reports its counts every 5
/// seconds, and the management API collects the reports every 5 seconds. Menzil's counts are always
/// current.
const COUNTS_AGE_MAX: Duration = Duration::from_secs(11);

/// Moves the messages of all queues, and reports what remains.
pub(super) fn move_all(
    source_api: &Client,
    source: Source,
    address: &Address,
    target: &Client,
    allows_discard: bool,
) -> Result<(), Failure> {
    let is_interrupted = watch_signals()?;
    check_target(source_api, &source, target)?;

    let mut total = 0;
    for queue in movable_queues(&source) {
        total += number_field(queue.list_entry, "messages").unwrap_or(0);
        if number_field(queue.list_entry, "consumers") > Some(0)
            && has_other_consumers(queue.list_entry, source_api, target)
        {
            let name = describe_queue(queue.list_entry);
            print(&format!(
                "Clients use {name}, and may take some of its messages.\n"
            ));
        }
    }
    let bar = message_progress_bar(total);

    let mut migration = Migration {
        address,
        target,
        allows_discard,
        is_interrupted,
        bar,
        attempts: Attempts::default(),
        is_lower_bound: false,
    };
    let final_source = migration.run(source_api, source);
    // A restart of the target would have lost the messages in its non-durable queues.
    migration.attempts.check_transient_queues(target);

    let mut moved = HumanCount(migration.bar.position()).to_string();
    if migration.is_lower_bound {
        moved.insert_str(0, "at least ");
    }
    migration.bar.finish_and_clear();
    match final_source {
        Ok(source) => {
            print_leftover_shovels(&source, target);
            migration.attempts.reconcile(&source).report(&moved)
        }
        Err(failure) => {
            print(&format!("Messages moved: {moved}.\n"));
            Err(migration.attempts.add_failure_context(failure))
        }
    }
}

fn message_progress_bar(total: u64) -> ProgressBar {
    let bar = ProgressBar::new(total);
    if let Ok(style) =
        ProgressStyle::with_template("{wide_bar} {human_pos}/{human_len} messages, {eta} left")
    {
        bar.set_style(style);
    }
    bar
}

/// Refuses a target that is the source itself, or that needs an upgrade.
fn check_target(source_api: &Client, source: &Source, target: &Client) -> Result<(), Failure> {
    let overview = target.get(&["overview"]).map_err(Failure::new)?;
    let is_same_node = ["node", "listeners"]
        .iter()
        .all(|key| overview.get(key) == source.overview.get(key));
    if is_same_node || (source.is_menzil && is_same_cluster(source_api, target)) {
        return Err(Failure::usage(
            "the source is also the target: select the target with --url or --data-dir",
        ));
    }
    if target.needs_upgrade() {
        return Err(Failure::new(
            "--messages needs release 0.4.0 on the target, and feature level 3 in a cluster: \
             finish upgrading the target; no message was moved",
        ));
    }
    Ok(())
}

/// Whether both servers report the same cluster ID. A single node has none.
fn is_same_cluster(source_api: &Client, target: &Client) -> bool {
    let id_of = |client: &Client| {
        let status = client.get(&["cluster"]).ok()?;
        status.get("cluster_id")?.as_str().map(str::to_owned)
    };
    id_of(source_api).is_some_and(|id| id_of(target) == Some(id))
}

struct Migration<'a> {
    address: &'a Address,
    target: &'a Client,
    allows_discard: bool,
    is_interrupted: Arc<AtomicBool>,
    /// The progress bar. Its position is the number of messages moved so far.
    bar: ProgressBar,
    /// The result of each queue's move, for the final report.
    attempts: Attempts,
    /// Whether the count of moved messages may be too low, because a shovel restarted or was still
    /// running after its last poll.
    is_lower_bound: bool,
}

impl Migration<'_> {
    /// Repeats passes until one moves nothing, up to `PASSES_MAX`. Returns the state of the source
    /// after the last pass.
    fn run(&mut self, source_api: &Client, mut source: Source) -> Result<Source, Failure> {
        for pass in 1..=PASSES_MAX {
            let moved_before = self.bar.position();
            self.run_pass(source_api, &source)?;
            let may_be_last = self.bar.position() == moved_before || pass == PASSES_MAX;
            // The final report needs current counts, so wait for RabbitMQ to refresh them.
            if may_be_last && !source.is_menzil {
                self.wait_for_counts()?;
            }
            source = Source::read(source_api).map_err(Failure::new)?;
            self.attempts.record_limits(&source);
            if may_be_last && !self.attempts.has_more_to_move(&source) {
                break;
            }
        }
        self.attempts.rule_out_losses(&source);
        Ok(source)
    }

    /// Runs a shovel for each movable queue. That includes queues that are listed as empty, because
    /// only a shovel sees the current length.
    fn run_pass(&mut self, source_api: &Client, source: &Source) -> Result<(), Failure> {
        let mut waiting = movable_queues(source).into_iter();
        let mut active_moves = Vec::new();
        loop {
            if let Err(failure) = self.check_interruption() {
                self.is_lower_bound |= !active_moves.is_empty();
                for queue_move in &active_moves {
                    self.finish(queue_move, Outcome::Failed("it is unfinished".to_owned()));
                }
                return Err(failure);
            }

            if active_moves.len() < CONCURRENT_MOVES_MAX
                && let Some(queue) =
                    waiting.find(|queue| self.attempts.should_attempt(queue.list_entry))
            {
                let is_unused = !has_other_consumers(queue.list_entry, source_api, self.target);
                match QueueMove::start(
                    queue,
                    self.address,
                    self.target,
                    self.allows_discard,
                    is_unused,
                ) {
                    Ok(queue_move) => active_moves.push(queue_move),
                    Err(outcome) => self.attempts.record_refusal(queue.list_entry, outcome),
                }
                continue;
            }

            if active_moves.is_empty() {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
            active_moves.retain_mut(|queue_move| {
                let Some(outcome) = queue_move.poll(self.target, &self.bar) else {
                    return true;
                };
                self.finish(queue_move, outcome);
                false
            });
        }
    }

    /// Records the outcome and deletes the shovel. Possible losses are printed first, because the
    /// shovel's counters are the only evidence of a loss, and the command may be killed before its
    /// report.
    fn finish(&mut self, queue_move: &QueueMove<'_>, outcome: Outcome) {
        // The shovel of a quorum queue is kept if deleting it could requeue messages.
        let must_keep_shovel = queue_move.must_keep_shovel(&outcome, self.target);
        let stayed_connected = queue_move.has_stayed_connected(must_keep_shovel, self.target);
        self.is_lower_bound |=
            queue_move.progress.has_restarted || !stayed_connected || outcome == Outcome::Busy;

        // A lost connection requeues the unacknowledged messages on the source, where a quorum
        // queue discards those that exceed its delivery limit.
        if queue_move.is_quorum && !stayed_connected {
            self.attempts.record_possible_loss(queue_move);
            let condition = if queue_move.had_delivery_limit {
                ""
            } else {
                " if it has a delivery limit by now"
            };
            let notice = format!(
                "Messages of {} may be missing{condition}.\n",
                describe_queue_by_name(queue_move.vhost, queue_move.queue)
            );
            self.bar.suspend(|| print(&notice));
        }

        let was_empty =
            outcome == Outcome::Drained && stayed_connected && queue_move.progress.moved == 0;
        if queue_move.is_transient && !was_empty {
            self.attempts.record_transient_queue(queue_move);
            let notice = format!(
                "The {} was not durable when its move began. While the target's queue is not \
                 durable, a restart or failover loses the moved messages.\n",
                describe_queue_by_name(queue_move.vhost, queue_move.queue)
            );
            self.bar.suspend(|| print(&notice));
        }

        let shovel_notice = queue_move.finish(must_keep_shovel, self.target);
        self.attempts.record(queue_move, outcome, shovel_notice);
    }

    fn wait_for_counts(&self) -> Result<(), Failure> {
        self.bar
            .suspend(|| print("Waiting for the source to update its message counts.\n"));
        let started = Instant::now();
        while started.elapsed() < COUNTS_AGE_MAX {
            self.check_interruption()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn check_interruption(&self) -> Result<(), Failure> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(Failure::interrupted("interrupted"));
        }
        Ok(())
    }
}

/// Returns a flag that is set when SIGINT or SIGTERM arrives.
fn watch_signals() -> Result<Arc<AtomicBool>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(Failure::new)?;
    let mut signals = runtime.block_on(async { Signals::new() })?;
    let flag = Arc::new(AtomicBool::new(false));
    let shared_flag = Arc::clone(&flag);
    std::thread::spawn(move || {
        runtime.block_on(signals.next());
        shared_flag.store(true, Ordering::Relaxed);
    });
    Ok(flag)
}
