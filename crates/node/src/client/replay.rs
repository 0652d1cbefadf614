//! Sends captured messages and dead letters back to where they came from.
//!
//! The queue is read as a [`Selection`], so messages that are not moved stay untouched.
//!
//! A *captured* message is an unroutable one that an exchange has kept in a queue. A *run* is the
//! group of messages that one read of the selection returns. A *target* is a destination of a
//! replayed message. It is *busy* if it is full but its consumers may soon free space.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_core::{
    FullTargets, LastDeath, Publish, ReplayError, ReplayOptions, ReplayRefusal, ReplayTarget,
    ReplayedEntry, ReplayedMessage, Request, TargetName, properties_with_bcc,
};
use menzil_model::{Message, Name, Sequence};

use super::transfer::WAITS_MAX;
use super::{Client, ClientError, MessageOrigin, STOPPING};
use crate::auth::access::Identity;
use crate::inspection::reader::spawn_blocking;
use crate::inspection::selection::{ScanBatch, SelectedMessage, Selection};

/// A replay stops after this many messages that it did not move.
const UNMOVED_MAX: u64 = 100_000;

/// The most reasons that one replay reports.
const REFUSALS_MAX: usize = 10;

/// The most missed targets that one request names.
const MISSED_TARGETS_MAX: usize = 100;

/// How long a replay uses permissions that it has checked.
const RUN_TIME_MAX: Duration = Duration::from_millis(500);

/// The work of one call of [`Client::replay`].
pub struct ReplayTask {
    pub selection: Selection,
    pub kind: ReplayKind,
    pub target: ReplayTarget,
    pub options: ReplayOptions,
    /// The most messages to try.
    pub count_max: u64,
    /// The targets that the previous call found to be full.
    pub full_targets: FullTargets,
    /// Whether the user has the `administrator` tag. If the tag is removed, `current_identity`
    /// returns `None`.
    pub is_administrator: bool,
    /// Returns the user for as long as the login is valid.
    pub current_identity: Box<dyn Fn() -> Option<Identity> + Send + Sync>,
}

/// What the queue's messages are.
pub enum ReplayKind {
    /// Captured messages, which still name their exchange.
    Captured,
    /// Dead letters. The function selects them by their most recent dead-lettering.
    DeadLetters(Box<dyn Fn(&LastDeath<'_>) -> bool + Send + Sync>),
}

/// The outcome counts of a replay.
#[derive(Default)]
#[non_exhaustive]
pub struct ReplayReport {
    pub replayed: u64,
    pub missed: MissedTargets,
    /// Whether a wait for busy consumers has timed out. After that, `allows_discard` and
    /// `allows_full` apply without another wait.
    has_wait_timed_out: bool,
    pub unroutable: u64,
    pub refused: u64,
    /// The first different reasons for `refused`.
    pub refusals: Vec<ReplayRefusal>,
    /// Messages that the user is not permitted to publish.
    pub denied: u64,
    /// Messages that the filter rejected, or that are not dead letters, no longer ready or
    /// unreadable.
    pub skipped: u64,
    /// The skipped messages that the filter rejected, or that are not dead letters.
    pub filtered_out: u64,
    pub full_targets: FullTargets,
    /// Whether the replay stopped because the user lost the login or the read permission.
    pub is_revoked: bool,
    /// Why the replay could not continue.
    pub interruption: Option<Arc<str>>,
    /// Where to continue; `None` at the end of the selection.
    pub next_position: Option<Sequence>,
    /// Ready messages left in the queue.
    pub remaining: u64,
}

/// Counts the messages that were stored, but that did not reach one of their targets or may have
/// made it discard another message.
#[derive(Default)]
pub struct MissedTargets {
    pub messages: u64,
    /// The first such targets, each with its number of messages.
    pub targets: BTreeMap<TargetName, u64>,
}

impl MissedTargets {
    pub(super) fn record(&mut self, targets: &[TargetName]) {
        if !targets.is_empty() {
            self.messages += 1;
        }
        for target in targets {
            if self.targets.len() < MISSED_TARGETS_MAX || self.targets.contains_key(target) {
                *self.targets.entry(target.clone()).or_default() += 1;
            }
        }
    }
}

impl ReplayReport {
    pub fn attempted(&self) -> u64 {
        self.replayed + self.unroutable + self.refused + self.denied
    }

    pub fn scanned(&self) -> u64 {
        self.attempted() + self.skipped
    }

    /// Counts one attempt. The outer error is a failed permission check, and the inner one is a
    /// refusal by the shard. A success lists the targets that the message missed.
    fn record_attempt(
        &mut self,
        outcome: &Result<Result<Vec<TargetName>, ReplayError>, ClientError>,
    ) {
        match outcome {
            Ok(Ok(missed_targets)) => {
                self.replayed += 1;
                self.missed.record(missed_targets);
            }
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
    /// Replays the selected messages, each in one journal record. The caller must sync the log
    /// before it reports the result.
    pub async fn replay(&mut self, mut task: ReplayTask) -> Result<ReplayReport, ClientError> {
        let mut report = ReplayReport {
            next_position: Some(task.selection.cursor.after),
            full_targets: std::mem::take(&mut task.full_targets),
            ..ReplayReport::default()
        };
        while let Some(after) = report.next_position {
            task.selection.cursor.after = after;
            if !self.reload_login(&task) {
                report.is_revoked = true;
                break;
            }
            // After some progress, a failure is reported with the counts instead of as an error.
            let run = match self.read_for_replay(task.selection.clone()).await {
                Err(ClientError::Refused(_)) if report.scanned() > 0 => {
                    report.is_revoked = true;
                    break;
                }
                Err(ClientError::Unavailable(reason)) if report.replayed > 0 => {
                    report.interruption = Some(reason.into());
                    break;
                }
                run => run?,
            };
            if self.replay_run(&task, &run, &mut report).await.is_break() {
                break;
            }
        }
        self.finish_replay(&task.selection.name, &mut report);
        Ok(report)
    }

    /// Replays the messages of one run. Returns `Break` if the whole replay must stop.
    async fn replay_run(
        &mut self,
        task: &ReplayTask,
        run: &ScanBatch,
        report: &mut ReplayReport,
    ) -> ControlFlow<()> {
        let read_at = Instant::now();
        // `selected.skipped` is a running total within the run. This is the part already
        // counted.
        let mut skipped_counted = 0;
        for selected in &run.selected {
            let unmoved = report.scanned() - report.replayed;
            if report.attempted() >= task.count_max || unmoved >= UNMOVED_MAX {
                return ControlFlow::Break(());
            }
            // A memory alarm does not stop a replay, because consumed messages free memory.
            if self.node.alarms.is_low_on_disk() {
                report.interruption = Some("low on disk".into());
                return ControlFlow::Break(());
            }
            report.skipped += selected.skipped - skipped_counted;
            skipped_counted = selected.skipped;
            report.next_position = Some(selected.position);
            self.replay_message(task, selected, report).await;
            if report.interruption.is_some() {
                return ControlFlow::Break(());
            }
            if read_at.elapsed() >= RUN_TIME_MAX {
                // Begin a new run, so that the permissions are checked again.
                return ControlFlow::Continue(());
            }
        }
        if run.skipped > skipped_counted && report.attempted() >= task.count_max {
            return ControlFlow::Break(());
        }
        report.skipped += run.skipped - skipped_counted;
        report.next_position = run.next_position;
        ControlFlow::Continue(())
    }

    /// Reloads the user's permissions. Returns false if the login has ended.
    fn reload_login(&mut self, task: &ReplayTask) -> bool {
        let Some(identity) = (task.current_identity)() else {
            return false;
        };
        self.reload_permissions(&identity);
        true
    }

    /// Reads the next run on a blocking thread, within the memory budget of readers. A deleted
    /// queue yields an empty run.
    async fn read_for_replay(&mut self, selection: Selection) -> Result<ScanBatch, ClientError> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        self.acquire_read_permit().await?;
        let get = Request::Get {
            queue: selection.name.clone(),
            no_ack: false,
        };
        self.check_permission(get).await?;
        let run = spawn_blocking(self.reader.clone(), move || selection.read_batch())
            .await
            .map_err(|_| STOPPING)?
            .unwrap_or_default();
        self.finish_read(run.memory_bytes());
        Ok(run)
    }

    async fn replay_message(
        &mut self,
        task: &ReplayTask,
        selected: &SelectedMessage,
        report: &mut ReplayReport,
    ) {
        // `origin` is the queue that dead-lettered the message. `is_verified` says whether the
        // broker, rather than a client, recorded that.
        let (message, origin, is_verified) = match &task.kind {
            // Any queue can be replayed, so nothing proves that the message had no route.
            ReplayKind::Captured => (Arc::clone(&selected.message), Name::empty(), false),
            ReplayKind::DeadLetters(is_wanted) => {
                let Some(death) = LastDeath::of(&selected.message).filter(is_wanted) else {
                    report.filtered_out += 1;
                    report.skipped += 1;
                    return;
                };
                let message = Arc::new(death.restore(&selected.message));
                (
                    message,
                    Name::truncated_from(death.queue),
                    !death.is_from_client,
                )
            }
        };
        if !self.may_replay(task, &message, is_verified).await {
            report.denied += 1;
            return;
        }
        self.move_to_origin(task, selected.position, message, origin, report)
            .await;
    }

    /// Moves one message and counts the outcome. It retries while the target's consumers are busy.
    async fn move_to_origin(
        &mut self,
        task: &ReplayTask,
        position: Sequence,
        message: Arc<Message>,
        origin: Name,
        report: &mut ReplayReport,
    ) {
        // This request is only for the permission check. A replay to one queue needs the permission
        // to publish to the default exchange, whose name is empty.
        let publish = match task.target {
            ReplayTarget::Queue => as_publish(&Message::copied(b"", origin.as_bytes(), b"", b"")),
            ReplayTarget::Exchange => as_publish(&message),
        };
        if let Request::Publish(publish) = &publish
            && !self.is_blocked_backlog(task.selection.cursor.queue)
            && let Err(ClientError::Blocked(reason)) = self
                .count_unblocked(&[publish], &MessageOrigin::SameVirtualHost)
                .await
        {
            report.interruption = Some(reason);
            return;
        }
        if self.shard.needs_backlog_review()
            && let Some(queue) = self
                .shard
                .inspect(|shard| shard.topology().queue(origin.as_bytes()))
            && let Err(reason) = self
                .wait_for_space(task.selection.cursor.queue, queue)
                .await
        {
            report.interruption = Some(reason);
            return;
        }

        let entry = ReplayedEntry {
            queue: task.selection.cursor.queue,
            sequence: position,
            target: task.target,
            origin_queue: &origin,
        };
        let mut wait_count = 0;
        let outcome = loop {
            let replayed = ReplayedMessage {
                message: &message,
                options: task.options,
                // `u64::MAX` is the upper bound on the bytes that this replay has sent. The amount
                // is not tracked, so after a restart any message of a target stream may be from
                // this replay.
                step: Some(
                    task.selection
                        .start_version
                        .action_step(&self.shard, u64::MAX),
                ),
                full_targets: &report.full_targets,
                has_waited_for_consumers: report.has_wait_timed_out,
                is_captured: matches!(task.kind, ReplayKind::Captured),
            };
            let outcome = self
                .if_permitted(publish.clone(), |_, batch, flush_list| {
                    batch.replay_ready_entry(entry, replayed, flush_list)
                })
                .await;
            let Ok(Some(Err(ReplayError::Refused(refusal)))) = &outcome else {
                break outcome;
            };
            if self
                .wait_before_retry(task, refusal, &mut wait_count, report)
                .await
            {
                continue;
            }
            report.full_targets.record_refusal(refusal);
            break outcome;
        };

        match outcome.transpose() {
            Some(outcome) => report.record_attempt(&outcome),
            // The message is no longer ready in the source queue.
            None => report.skipped += 1,
        }
        if self.node.is_journal_behind() {
            // This sync only slows the replay down. A lost leadership is reported by the caller's
            // final sync.
            let _ = self.node.log.sync(&self.shard.commit_progress).await;
        }
    }

    /// Waits if the target that refused a message is busy. Returns whether to try again.
    async fn wait_before_retry(
        &self,
        task: &ReplayTask,
        refusal: &ReplayRefusal,
        wait_count: &mut u32,
        report: &mut ReplayReport,
    ) -> bool {
        let is_known_full = refusal
            .queue
            .is_some_and(|id| report.full_targets.queues.contains_key(&id));
        if is_known_full || !refusal.error.is_busy() {
            return false;
        }
        if self.wait_for_consumers(refusal.error, wait_count).await {
            return true;
        }

        // The options that override a full target apply only after the first timeout.
        let has_override = task.options.allows_discard || task.options.allows_full;
        let is_first_timeout = *wait_count >= WAITS_MAX && !report.has_wait_timed_out;
        if has_override && is_first_timeout {
            report.has_wait_timed_out = true;
            return true;
        }
        false
    }

    /// Whether the user may replay the message. `is_verified` says whether the message is a dead
    /// letter whose history the broker wrote.
    async fn may_replay(
        &mut self,
        task: &ReplayTask,
        message: &Message,
        is_verified: bool,
    ) -> bool {
        if task.target == ReplayTarget::Exchange && !self.may_replay_to_exchange(message) {
            return false;
        }
        // Returning a verified dead letter to its queue needs no check of its publisher's rights.
        // An exchange also routes to other queues, so there only an administrator is exempt.
        let is_exempt =
            is_verified && (task.target == ReplayTarget::Queue || task.is_administrator);
        is_exempt || self.check_provenance_of_copy(message).await.is_ok()
    }

    fn may_replay_to_exchange(&self, message: &Message) -> bool {
        self.shard
            .inspect(|shard| shard.permit_replay_to_exchange(message))
            .is_ok()
    }

    /// Fills in `remaining` and logs the result.
    fn finish_replay(&self, queue: &Name, report: &mut ReplayReport) {
        report.remaining = self
            .shard
            .queue_stats(queue.as_bytes())
            .map_or(0, |stats| stats.ready);
        log::info(
            "messages replayed",
            &[
                ("virtual_host", &self.shard.name),
                ("queue", queue),
                ("replayed", &report.replayed),
                ("remaining", &report.remaining),
            ],
        );
    }
}

/// A publish request with only the fields that permission checks need.
pub(super) fn as_publish(message: &Message) -> Request {
    Request::Publish(Publish {
        exchange: Name::truncated_from(message.exchange()),
        routing_key: Name::truncated_from(message.routing_key()),
        mandatory: false,
        properties: properties_with_bcc(message).into(),
        body: Vec::new(),
    })
}
