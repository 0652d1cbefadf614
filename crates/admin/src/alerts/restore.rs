//! Tells the receiver of a restore, promotion, recovery or repair, which can lose part of the ledger.
//!
//! Invariant: the notice is removed only after it is accepted, and every firing alert follows it.

use std::sync::Arc;
use std::time::Duration;

use menzil_backup::{RestoreNotice, format_time};
use menzil_base::host::node_name;
use menzil_base::log;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::{Alerts, webhook};

const REPEAT_SERVICE: &str = "alerts-repeat";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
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
        let node = Arc::clone(node);
        tokio::spawn(async move {
            // If the file remains, the next start repeats the notice.
            if node.until_stopped(request_repeats(&node)).await.is_some() {
                let data_dir = node.settings.data_dir.clone();
                spawn_blocking(move || RestoreNotice::remove(&data_dir));
            }
        });
    }
}

/// Asks each other member to repeat its firing alerts, until it has answered or left the cluster.
async fn request_repeats(node: &Node) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let mut answered = vec![cluster.local_id()];
    while node.has_feature_level(feature_level::RELEASE_0_4) {
        let members = cluster.peers.members();
        let waiting: Vec<_> = members
            .iter()
            .map(|member| member.id)
            .filter(|id| !answered.contains(id))
            .collect();
        if waiting.is_empty() {
            return;
        }
        let answers = cluster
            .query_nodes::<()>(&waiting, REPEAT_SERVICE, &(), ANSWER_TIMEOUT)
            .await;
        answered.extend(answers.into_keys());
        sleep(PAUSE_MIN).await;
    }
}

pub(super) fn register_service(alerts: &Arc<Alerts>, node: &Node) {
    if let Some(cluster) = &node.cluster {
        let alerts = Arc::clone(alerts);
        cluster.peers.answer(REPEAT_SERVICE, move |_, (): ()| {
            alerts.ledger.forget_accepted();
            std::future::ready(())
        });
    }
}

fn body(notice: RestoreNotice) -> Value {
    let loss = match notice.until_ms {
        Some(time) => format!(
            "The server was restored to its state at {}. Alerts that the original server sent \
             after that time are void and may get no end",
            format_time(time)
        ),
        None => {
            "The server's data was restored, recovered or repaired. Earlier alerts may get no end"
                .to_owned()
        }
    };
    let text = format!(
        "RESTORED ({}): {loss}, so close them. Every alert that is firing now is sent again after \
         this message, and `menzil alerts` lists them.",
        node_name()
    );
    let mut body = webhook::notice("restored", &text);
    if let Some(fields) = body.as_object_mut() {
        fields.insert("restored_until".to_owned(), json!(notice.until_ms));
    }
    body
}
