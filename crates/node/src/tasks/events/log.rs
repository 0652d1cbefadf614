//! Publishes the node's log to `amq.rabbitmq.log`, through the leader of its virtual host, and to
//! mosquitto's topics under `$SYS/broker/log/`.
//!
//! Invariant: a line is published at most once, and one that may be lost counts as a dropped trace.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::config::{LogFormat, LogLevel};
use menzil_base::{host, log};
use menzil_core::{Notice, NoticeKind};
use menzil_model::Name;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use crate::driver::Node;
use crate::driver::shard_driver::{FlushList, ShardDriver};
use crate::feature_level;

const SERVICE: &str = "log-lines";
const BATCH_LINES_MAX: usize = 64;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two batches. Publishing can cause further log lines, and the pause limits that
/// feedback.
const BATCH_PAUSE: Duration = Duration::from_millis(10);

#[derive(Deserialize, Serialize)]
struct Lines {
    node: String,
    is_json: bool,
    lines: Vec<(LogLevel, String)>,
}

/// Publishes log lines until the server stops.
pub(in crate::tasks) async fn publish_loop(node: Arc<Node>) {
    let Some(vhost) = &node.shards.settings.rules.log_virtual_host else {
        return;
    };
    let mut receiver = log::subscribe();
    if let Some(cluster) = &node.cluster {
        let node = Arc::clone(&node);
        let vhost = vhost.clone();
        cluster.peers.answer(SERVICE, move |_, lines: Lines| {
            publish(&node, &vhost, lines);
            std::future::ready(())
        });
    }
    let publishing = async {
        while let Some(lines) = next_lines(&node, &mut receiver).await {
            if node.shards.get(vhost.as_bytes()).is_some() {
                publish(&node, vhost, lines);
            } else if !try_forward(&node, vhost, &lines).await {
                count_dropped(&node, lines.lines.len() as u64);
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    };
    node.until_stopped(publishing).await;
}

/// Publishes this node's log lines to the `$SYS` tree of a virtual host that it leads.
pub(in crate::tasks) async fn publish_topics_loop(node: Arc<Node>, shard: Arc<ShardDriver>) {
    let mut receiver = log::subscribe();
    let publishing = async {
        while let Some(batch) = next_lines(&node, &mut receiver).await {
            let mut flush_list = FlushList::new();
            for (level, line) in &batch.lines {
                // Connections are logged at the debug level, and are notices in mosquitto.
                let topic = match level {
                    LogLevel::Error => "$SYS/broker/log/E",
                    LogLevel::Warn => "$SYS/broker/log/W",
                    LogLevel::Info | LogLevel::Debug => "$SYS/broker/log/N",
                };
                let mut batch = shard.batch(&node);
                batch.publish_sys_message(topic, line.trim_end(), &mut flush_list);
            }
            node.flush(&mut flush_list);
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    };
    node.until_stopped(publishing).await;
}

/// Waits for a line, and returns it with others that are already queued. Returns `None` if the
/// log's channel is closed.
async fn next_lines(node: &Node, receiver: &mut Receiver<(LogLevel, String)>) -> Option<Lines> {
    let mut lines = Vec::new();
    while lines.is_empty() || (lines.len() < BATCH_LINES_MAX && !receiver.is_empty()) {
        match receiver.recv().await {
            Ok(line) => lines.push(line),
            Err(RecvError::Lagged(count)) => count_dropped(node, count),
            Err(RecvError::Closed) => return None,
        }
    }
    Some(Lines {
        node: host::node_name().to_owned(),
        is_json: node.settings.log_format == LogFormat::Json,
        lines,
    })
}

/// Sends the lines to the leader of the virtual host. Returns whether it has confirmed them.
async fn try_forward(node: &Node, vhost: &Name, lines: &Lines) -> bool {
    let Some(cluster) = &node.cluster else {
        return false;
    };
    if !node.has_feature_level(feature_level::RELEASE_0_3) {
        return false;
    }
    let Ok(leader) = cluster.leader_of(vhost.as_bytes()) else {
        return false;
    };
    let answers = cluster
        .query_nodes::<()>(&[leader], SERVICE, lines, ANSWER_TIMEOUT)
        .await;
    answers.contains_key(&leader)
}

fn publish(node: &Node, vhost: &Name, batch: Lines) {
    let content_type = if batch.is_json {
        "application/json"
    } else {
        "text/plain"
    };
    let notices = batch.lines.into_iter().map(|(level, line)| {
        let routing_key = if level == LogLevel::Warn {
            "warning"
        } else {
            log::level_name(level)
        };
        Notice {
            kind: NoticeKind::Trace,
            body: vec![line.into()],
            log_type: Some(content_type),
            ..Notice::event(routing_key).text("node", batch.node.as_bytes())
        }
    });
    super::publish_locally(node, vhost, notices.collect());
}

fn count_dropped(node: &Node, count: u64) {
    node.events
        .traces_dropped
        .fetch_add(count, Ordering::Relaxed);
}
