//! Sends the waiting starts and ends to `alert_url`, one request at a time.
//!
//! Retries alternate with first attempts, and each kind has its own pause and size limit. An alert
//! on which the receiver fails therefore does not keep the others from being sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use menzil_backup::{Monitor, Relation};
use menzil_base::host::node_name;
use menzil_base::log;
use menzil_core::Shard;
use menzil_node::driver::Node;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::alert::{Alert, Status, calendar_ms, json_name};
use super::batch::Batch;
use super::key::{Key, Scope};
use super::pace::{LONG_PAUSE, Pace, Priority, SHORT_PAUSE};
use super::refusals::Refusals;
use super::restore::PendingNotice;
use super::silences::Silences;
use super::webhook::{self, Failure};
use super::{Alerts, chat};
use crate::doctor::Doctor;
use crate::finding::{Finding, Kind};

/// The bytes of alerts after which a request takes no more.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The lowest value to which refusals reduce that limit.
const BATCH_BYTES_MIN: usize = 8 << 10;
/// The number of consecutive failures that the doctor reports.
const REPORTED_FAILURES: u32 = 3;
/// How long a starting server waits to learn from its backup store whether it was replaced.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stopping server waits for the receiver.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often firing alerts are repeated while another server may be ending them.
const CONFLICT_REPEAT_INTERVAL: Duration = Duration::from_mins(5);

struct Sender<'a> {
    alerts: &'a Alerts,
    node: &'a Arc<Node>,
    doctor: &'a Doctor,
    backup: &'a Monitor,
    started_at: Instant,
    /// Whether a client has published to this process. The counters end with their shards.
    has_publishes: bool,
    /// When a conflict of backups last caused the firing alerts to be repeated.
    repeated_at: Option<Instant>,
    pace: Pace,
    refusals: Refusals,
    first_attempts: Limits,
    retries: Limits,
    /// Whether a first attempt has failed since the last accepted request.
    has_first_failure: bool,
    /// The number of consecutive requests that have failed.
    failures: u32,
    heartbeat_at: Instant,
}

/// The limits of the next request of one kind.
struct Limits {
    not_before: Instant,
    bytes_max: usize,
    /// The number of earlier requests.
    turn: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Requested,
    Postponed,
    NothingWaits,
}

pub(super) async fn send_loop(
    alerts: &Alerts,
    node: &Arc<Node>,
    doctor: &Doctor,
    backup: &Monitor,
) {
    let limits = || Limits {
        not_before: Instant::now(),
        bytes_max: BATCH_BYTES_MAX,
        turn: 0,
    };
    let mut sender = Sender {
        alerts,
        node,
        doctor,
        backup,
        started_at: Instant::now(),
        has_publishes: false,
        repeated_at: None,
        pace: Pace::default(),
        refusals: Refusals::default(),
        first_attempts: limits(),
        retries: limits(),
        has_first_failure: false,
        failures: 0,
        heartbeat_at: Instant::now(),
    };
    let mut prefers_retry = false;
    let mut notice = PendingNotice::read(node).await;
    loop {
        if !alerts.route.has_receiver(node) {
            doctor.set_delivery_finding(None);
            alerts.sender_wakeup.notified().await;
            continue;
        }
        notice.send_if_due(alerts, node).await;
        sender.detect_publishes();
        sender.repeat_during_conflict();
        // Both kinds are judged at the same time, so that the preferred one gets the next request.
        let now = Instant::now();
        let mut is_idle = true;
        for is_retry in [prefers_retry, !prefers_retry] {
            let step = if is_retry {
                sender.retry(now).await
            } else {
                sender.send_new(now).await
            };
            is_idle &= step == Step::NothingWaits;
            if step == Step::Requested {
                prefers_retry = !is_retry;
                break;
            }
        }
        if is_idle {
            sender.wait_or_send_heartbeat().await;
        } else {
            sleep(SHORT_PAUSE).await;
        }
    }
}

/// Sends the end of `backup_replaced`, because stopping the server is its fix, and no other server
/// knows of it. The end is not recorded, so a server that runs again repeats the start.
pub(super) async fn end_replacement(alerts: &Alerts, node: &Arc<Node>) {
    let kind = json_name(Kind::BackupReplaced);
    let silences = Silences::read(node);
    let ends: Vec<_> = alerts
        .tracker
        .lock()
        .firing()
        .filter(|alert| alert.kind == kind)
        .map(|alert| Alert {
            status: Status::Resolved,
            ended: Some(calendar_ms(node)),
            ..alert.clone()
        })
        .filter(|end| !silences.mutes(end))
        .collect();
    if ends.is_empty() {
        return;
    }
    let result = timeout(STOP_TIMEOUT, alerts.route.post(node, &chat::body(&ends))).await;
    if !matches!(result, Ok(Ok(()))) {
        log::warn("cannot send the end of backup_replaced to alert_url", &[]);
    }
}

impl Sender<'_> {
    async fn send_new(&mut self, now: Instant) -> Step {
        if now < self.first_attempts.not_before {
            return Step::Postponed;
        }
        let Limits {
            bytes_max, turn, ..
        } = self.first_attempts;
        let refused = self.refusals.keys();
        let batch = self.collect(&|key| !refused.contains(key), bytes_max, turn);
        if batch.alerts.is_empty() {
            self.first_attempts.bytes_max = BATCH_BYTES_MAX;
            return Step::NothingWaits;
        }
        let priority = if batch.has_only_storms() {
            Priority::Storm
        } else {
            Priority::New
        };
        if !self.pace.allows(priority, now) {
            return Step::Postponed;
        }
        self.first_attempts.turn += 1;
        if let Err(failure) = self.send(&batch).await {
            let is_reduced = self.first_attempts.reduce_size(&batch, &failure);
            if !is_reduced || failure.status() != Some(StatusCode::PAYLOAD_TOO_LARGE) {
                self.refusals.record_first_failure(&batch.alerts);
            }
            // If different alerts fail in a row, the fault is probably the receiver's.
            if std::mem::replace(&mut self.has_first_failure, true) {
                self.first_attempts.not_before = self.end_of_pause(&failure);
            }
        }
        Step::Requested
    }

    async fn retry(&mut self, now: Instant) -> Step {
        if self.refusals.is_empty() {
            self.retries.bytes_max = BATCH_BYTES_MAX;
            return Step::NothingWaits;
        }
        if now < self.retries.not_before || !self.pace.allows(Priority::Retry, now) {
            return Step::Postponed;
        }
        let keys = self.refusals.next_retry();
        // The many changes of one alert cannot be split by key.
        let bytes_max = if keys.len() == 1 && self.failures > 1 {
            BATCH_BYTES_MIN
        } else {
            self.retries.bytes_max
        };
        let batch = self.collect(&|key| keys.contains(key), bytes_max, self.retries.turn);
        if batch.alerts.is_empty() {
            self.refusals.record_empty_retry();
            return Step::Postponed;
        }
        self.retries.turn += 1;
        match self.send(&batch).await {
            Ok(()) => self.refusals.record_accepted_retry(&batch.alerts),
            Err(failure) => {
                if !self.retries.reduce_size(&batch, &failure) {
                    self.retries.bytes_max = BATCH_BYTES_MAX;
                }
                self.refusals.record_failed_retry();
            }
        }
        Step::Requested
    }

    /// A replaced server has outdated data. Until a client publishes to it, it sends only the
    /// problems of its node and cluster that this process has found.
    fn collect(&self, is_wanted: &dyn Fn(&Key) -> bool, bytes_max: usize, turn: usize) -> Batch {
        if self.has_publishes || !self.may_be_replaced() {
            return Batch::collect(self.alerts, self.node, is_wanted, bytes_max, turn);
        }
        let own: BTreeSet<_> = self
            .alerts
            .tracker
            .lock()
            .entries
            .iter()
            .filter(|(key, entry)| entry.is_observed && !matches!(key.scope(), Scope::Vhost(_)))
            .map(|(key, _)| key.clone())
            .collect();
        let is_sent = |key: &Key| is_wanted(key) && own.contains(key);
        Batch::collect(self.alerts, self.node, &is_sent, bytes_max, turn)
    }

    fn detect_publishes(&mut self) {
        if !self.has_publishes && !self.node.settings.backup_url.is_empty() {
            self.has_publishes = self.node.shards.all().any(|shard| {
                let counters = shard.inspect(Shard::counters);
                counters.published > counters.wills
            });
        }
    }

    fn relation(&self) -> Option<Relation> {
        self.backup.histories.rival().map(|rival| rival.relation)
    }

    /// Two copies of one server use the same keys, so each can end an alert that the other has. The
    /// last repetition follows the end of the conflict.
    fn repeat_during_conflict(&mut self) {
        let has_conflict = self.relation() == Some(Relation::Diverged);
        let is_due = self.repeated_at.map_or(has_conflict, |time| {
            !has_conflict || time.elapsed() >= CONFLICT_REPEAT_INTERVAL
        });
        if is_due {
            self.alerts.ledger.forget_accepted();
            self.repeated_at = has_conflict.then(Instant::now);
        }
    }

    fn body(&self, batch: &Batch) -> Value {
        if !matches!(
            self.relation(),
            Some(Relation::Diverged | Relation::Replaced)
        ) {
            return chat::body(&batch.alerts);
        }
        let mut alerts = batch.alerts.clone();
        for end in alerts.iter_mut().filter(|alert| !alert.is_firing()) {
            end.text.push_str(
                " Another server has a copy of this data, and may still have the problem.",
            );
        }
        chat::body(&alerts)
    }

    fn may_be_replaced(&self) -> bool {
        if self.backup.histories.is_surveyed() {
            self.relation() == Some(Relation::Replaced)
        } else {
            !self.node.settings.backup_url.is_empty() && self.started_at.elapsed() < SURVEY_TIMEOUT
        }
    }

    async fn send(&mut self, batch: &Batch) -> Result<(), Failure> {
        self.alerts
            .ledger
            .record_request(self.node, &batch.alerts)
            .await;
        let result = self.post(&self.body(batch)).await;
        self.pace.record(Instant::now());
        self.alerts
            .ledger
            .record_completion(self.node, &batch.alerts);
        match &result {
            Ok(()) => batch.confirm(self.alerts, self.node),
            Err(failure) => {
                self.retries.not_before = self.retries.not_before.max(self.end_of_pause(failure));
                // If these alerts cease to wait, a heartbeat shows whether the receiver works.
                self.heartbeat_at = self.retries.not_before;
            }
        }
        result
    }

    async fn wait_or_send_heartbeat(&mut self) {
        let alerts = self.alerts;
        let woken = alerts.sender_wakeup.notified();
        if self.node.settings.alert_heartbeat_seconds == 0 {
            // A silence or another leader may have taken over the alerts that failed.
            self.doctor.set_delivery_finding(None);
            woken.await;
        } else if timeout_at(self.heartbeat_at, woken).await.is_err() {
            let text = format!("Node {} is running.", node_name());
            if let Err(failure) = self.post(&webhook::notice("heartbeat", &text)).await {
                self.heartbeat_at = self.end_of_pause(&failure);
            }
        }
    }

    async fn post(&mut self, body: &Value) -> Result<(), Failure> {
        let result = self.alerts.route.post(self.node, body).await;
        if let Err(failure) = &result {
            self.failures = self.failures.saturating_add(1);
            report(self.doctor, failure, self.failures);
        } else {
            self.failures = 0;
            self.has_first_failure = false;
            self.doctor.set_delivery_finding(None);
            let seconds = self.node.settings.alert_heartbeat_seconds;
            self.heartbeat_at = Instant::now() + Duration::from_secs(seconds.into());
        }
        result
    }

    fn end_of_pause(&self, failure: &Failure) -> Instant {
        let pause = Duration::from_secs(self.failures.into()).min(LONG_PAUSE);
        Instant::now() + pause.max(failure.retry_after())
    }
}

impl Limits {
    /// Halves the size limit if a batch may have been too large. Returns whether it did.
    fn reduce_size(&mut self, batch: &Batch, failure: &Failure) -> bool {
        let bytes = batch.bytes.min(self.bytes_max);
        // Some receivers refuse a large body with 400.
        let may_be_too_large = bytes > BATCH_BYTES_MIN
            && matches!(
                failure.status(),
                Some(StatusCode::PAYLOAD_TOO_LARGE | StatusCode::BAD_REQUEST)
            );
        if may_be_too_large {
            self.bytes_max = (bytes / 2).max(BATCH_BYTES_MIN);
        }
        may_be_too_large
    }
}

fn report(doctor: &Doctor, failure: &Failure, failures: u32) {
    if failures == 1 {
        log::warn(
            "cannot send to alert_url; the request will be repeated",
            &[("error", &failure.to_string())],
        );
    }
    if failures < REPORTED_FAILURES {
        return;
    }
    let text = format!(
        "Alerts are not being delivered. The last {failures} requests to `alert_url` have failed: \
         {failure}."
    );
    let fix = "Repair the receiver, or correct `alert_url` and restart the server. Then run \
               `menzil alerts test`. The waiting alerts are sent when the receiver answers.";
    let finding = Finding::new(Kind::AlertDelivery, "alert_url", text, fix.to_owned());
    doctor.set_delivery_finding(Some(finding));
}
