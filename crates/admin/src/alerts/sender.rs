//! Sends the waiting starts and ends to `alert_url`, one request at a time.
//!
//! Invariant: at most ten requests with alerts are made in any minute, including retries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use menzil_base::host::node_name;
use menzil_base::log;
use menzil_node::driver::Node;
use tokio::time::{Instant, sleep, timeout_at};

use super::alert::Alert;
use super::feeds::Feed;
use super::refusals::{Filter, Refusals};
use super::silences::Silences;
use super::webhook::{self, Failure};
use super::{Alerts, chat};
use crate::doctor::Doctor;
use crate::finding::{Finding, Kind};

/// The bytes of alerts after which a request takes no more.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The lowest value to which refusals reduce that limit.
const BATCH_BYTES_MIN: usize = 8 << 10;
/// The number of requests in a minute that follow each other after [`SHORT_PAUSE`].
const BURST_REQUESTS: usize = 5;
const SHORT_PAUSE: Duration = Duration::from_millis(500);
const LONG_PAUSE: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_mins(1);
/// The number of consecutive failures that the doctor reports.
const REPORTED_FAILURES: u32 = 3;

pub(super) async fn send_loop(alerts: &Alerts, node: &Arc<Node>, doctor: &Doctor) {
    if node.settings.alert_url.is_empty() {
        return;
    }
    let heartbeat = Duration::from_secs(node.settings.alert_heartbeat_seconds.into());
    let mut heartbeat_at = Instant::now();
    let mut pace = Pace::default();
    let mut bytes_max = BATCH_BYTES_MAX;
    let mut failures = 0_u32;
    let mut turn = 0_usize;
    let mut refusals = Refusals::default();
    let mut is_retry = false;
    loop {
        // Requests with refused alerts alternate with requests for the others.
        is_retry = !is_retry && !refusals.is_empty();
        let filter = refusals.filter(is_retry);
        let batch = Batch::collect(alerts, &Silences::read(node), &filter, bytes_max, turn);
        drop(filter);
        let body = if batch.alerts.is_empty() {
            if is_retry {
                refusals.record_empty_retry();
                continue;
            }
            bytes_max = BATCH_BYTES_MAX;
            if !refusals.is_empty() {
                continue;
            }
            let woken = alerts.sender_wakeup.notified();
            if heartbeat.is_zero() {
                woken.await;
                continue;
            }
            if timeout_at(heartbeat_at, woken).await.is_ok() {
                continue;
            }
            webhook::notice("heartbeat", &format!("Node {} is running.", node_name()))
        } else {
            chat::body(&batch.alerts)
        };

        let mut pause = Duration::ZERO;
        if let Err(failure) = webhook::post(node, &body).await {
            failures = failures.saturating_add(1);
            report(doctor, &failure, failures);
            pause = Duration::from_secs(failures.into()).min(LONG_PAUSE);
            if let Failure::Refused {
                status,
                retry_after,
            } = failure
            {
                pause = pause.max(retry_after);
                if may_concern_one_alert(status, is_retry || bytes_max == BATCH_BYTES_MIN) {
                    refusals.record_refusal(&batch.alerts, is_retry);
                }
                // Some receivers refuse a large body with 400.
                if !is_retry
                    && matches!(
                        status,
                        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::BAD_REQUEST
                    )
                {
                    bytes_max = (batch.bytes / 2).max(BATCH_BYTES_MIN);
                }
            }
        } else {
            failures = 0;
            if is_retry {
                refusals.record_accepted_retry(&batch.alerts);
            }
            doctor.set_delivery_finding(None);
            heartbeat_at = Instant::now() + heartbeat;
            batch.confirm(alerts);
        }
        turn = turn.wrapping_add((!is_retry).into());
        // A heartbeat must not delay an alert.
        if !batch.alerts.is_empty() || failures > 0 {
            sleep(pause.max(pace.pause_after(Instant::now()))).await;
        }
    }
}

/// Whether the receiver might accept the request without one of its alerts. A request that is too
/// large is first reduced in size.
fn may_concern_one_alert(status: StatusCode, is_reduced: bool) -> bool {
    match status.as_u16() {
        401 | 404 | 408 | 429 => false,
        413 => is_reduced,
        code => (400..=500).contains(&code),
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

/// The starts and ends of one request.
#[derive(Default)]
struct Batch {
    alerts: Vec<Alert>,
    bytes: usize,
    /// The feeds, each with the ascending indexes in its queue of the changes that the batch has.
    feeds: Vec<(Arc<Feed>, Vec<usize>)>,
}

impl Batch {
    /// Takes from the findings and from each feed in turn, so that a storm in one of them does not
    /// delay the others. `turn` selects the first feed.
    fn collect(
        alerts: &Alerts,
        silences: &Silences,
        filter: &Filter<'_>,
        bytes_max: usize,
        turn: usize,
    ) -> Self {
        let mut findings = alerts.tracker.lock().pending(silences).into_iter();
        let all_feeds = alerts.feeds.lock().clone();
        let mut feeds = Vec::new();
        for feed in &all_feeds {
            let mut state = feed.state.lock();
            state.remove_silenced(silences);
            // A change that is queued after this check could be silenced, so it is not taken.
            if !state.queue.is_empty() {
                feeds.push((feed, 0..state.queue.len(), Vec::new()));
            }
        }
        let first = turn.checked_rem(feeds.len()).unwrap_or(0);
        feeds.rotate_left(first);

        let mut batch = Self::default();
        let has_room =
            |batch: &Self| batch.bytes < bytes_max && batch.alerts.len() < filter.count_max;
        while has_room(&batch) {
            let count_before = batch.alerts.len();
            if let Some(alert) = findings.find(|alert| filter.accepts(alert)) {
                batch.push(alert);
            }
            for (feed, remaining, taken) in &mut feeds {
                let state = feed.state.lock();
                while has_room(&batch)
                    && let Some(index) = remaining.next()
                    && let Some((_, alert)) = state.queue.get(index)
                {
                    if filter.accepts(alert) {
                        batch.push(alert.clone());
                        taken.push(index);
                        break;
                    }
                }
            }
            if batch.alerts.len() == count_before {
                break;
            }
        }
        let feeds = feeds
            .into_iter()
            .map(|(feed, _, taken)| (Arc::clone(feed), taken))
            .collect();
        Self { feeds, ..batch }
    }

    fn push(&mut self, alert: Alert) {
        self.bytes += serde_json::to_vec(&alert).map_or(0, |json| json.len());
        self.alerts.push(alert);
    }

    fn confirm(&self, alerts: &Alerts) {
        for (feed, taken) in &self.feeds {
            let mut state = feed.state.lock();
            for index in taken.iter().rev() {
                state.queue.remove(*index);
            }
        }
        let mut tracker = alerts.tracker.lock();
        for alert in &self.alerts {
            tracker.confirm(alert);
        }
        alerts.store_wakeup.notify_one();
    }
}

/// The times at which the requests of the last minute ended.
#[derive(Default)]
struct Pace {
    requests: VecDeque<Instant>,
}

impl Pace {
    /// Records a request, and returns the shortest pause before the next one.
    fn pause_after(&mut self, now: Instant) -> Duration {
        self.requests.retain(|request| now - *request <= MINUTE);
        self.requests.push_back(now);
        if self.requests.len() < BURST_REQUESTS {
            SHORT_PAUSE
        } else {
            LONG_PAUSE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_minute_has_more_than_ten_requests() {
        for idle_seconds in 0..70 {
            for storm_requests in 1..15 {
                let mut pace = Pace::default();
                let mut now = Instant::now();
                let mut times = Vec::new();
                for number in 0..100 {
                    times.push(now);
                    now += pace.pause_after(now);
                    if number % storm_requests == 0 {
                        now += Duration::from_secs(idle_seconds);
                    }
                }
                assert!(times.windows(11).all(|run| run[10] - run[0] > MINUTE));
            }
        }
    }
}
