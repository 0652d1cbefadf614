//! Tells the receiver of a restore or a promotion, because later alerts are not in the ledger.
//!
//! Invariant: the notice is removed only after it is accepted, and every firing alert follows it.

use std::sync::Arc;
use std::time::Duration;

use menzil_backup::{RestoreNotice, format_time};
use menzil_base::host::node_name;
use menzil_base::log;
use menzil_node::driver::Node;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Alerts, webhook};

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(1);

/// It has its own pauses, so a receiver that refuses it still gets the alerts.
pub(super) struct PendingNotice {
    body: Option<Value>,
    due_at: Instant,
    pause: Duration,
}

impl PendingNotice {
    pub(super) async fn read(node: &Node) -> Self {
        let data_dir = node.settings.data_dir.clone();
        let notice = spawn_blocking(move || RestoreNotice::read(&data_dir)).await;
        Self {
            body: notice.ok().flatten().map(body),
            due_at: Instant::now(),
            pause: PAUSE_MIN,
        }
    }

    pub(super) async fn send_if_due(&mut self, alerts: &Alerts, node: &Arc<Node>) {
        let Some(body) = &self.body else {
            return;
        };
        if Instant::now() < self.due_at {
            return;
        }
        if let Err(failure) = alerts.route.post(node, body).await {
            if self.pause == PAUSE_MIN {
                log::warn(
                    "cannot report the restore to alert_url; the request will be repeated",
                    &[("error", &failure.to_string())],
                );
            }
            self.due_at = Instant::now() + self.pause.max(failure.retry_after());
            self.pause = (2 * self.pause).min(PAUSE_MAX);
            return;
        }
        self.body = None;
        alerts.ledger.forget_accepted();
        let data_dir = node.settings.data_dir.clone();
        // If the file remains, the next start repeats the notice.
        spawn_blocking(move || RestoreNotice::remove(&data_dir));
    }
}

fn body(notice: RestoreNotice) -> Value {
    let time = notice
        .until_ms
        .map_or_else(|| "the time of its backup".to_owned(), format_time);
    let text = format!(
        "RESTORED ({}): The server was restored to its state at {time}. Alerts that the original \
         server sent after that time are void and may get no end, so close them. Every alert that \
         is firing now is sent again after this message, and `menzil alerts` lists them.",
        node_name()
    );
    let mut body = webhook::notice("restored", &text);
    if let Some(fields) = body.as_object_mut() {
        fields.insert("restored_until".to_owned(), json!(notice.until_ms));
    }
    body
}
