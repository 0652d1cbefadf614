//! Publishes queued events and traces to their exchanges.

pub(super) mod log;
mod relay;

use std::sync::Arc;
use std::time::Duration;

use menzil_core::{Notice, NoticeKind};
use menzil_model::Name;

use crate::driver::Node;
use crate::driver::shard_driver::FlushList;

/// Publishes queued events and traces until the server stops.
pub(super) async fn publish_loop(node: Arc<Node>) {
    let mut relay = relay::EventForwarder::start(&node, publish_locally);
    let publishing = async {
        loop {
            match node.events.take_ready() {
                None => node.events.event_queued.notified().await,
                // Notices are queued, but none may be published yet.
                Some((_, ready)) if ready.is_empty() => tokio::time::sleep(POLL_INTERVAL).await,
                Some((vhost, ready)) => {
                    // Events go to the leader. If that is this node, `admission` delays a change of
                    // leader until they are published.
                    let (local, admission) = relay.forward(&node, &vhost, ready).await;
                    publish_locally(&node, &vhost, local);
                    drop(admission);
                    tokio::task::yield_now().await;
                }
            }
        }
    };
    node.until_stopped(publishing).await;
}

/// Publishes the notices in a local virtual host, and counts those that are dropped.
fn publish_locally(node: &Node, virtual_host: &Name, notices: Vec<Notice>) {
    let shard = node.shards.get(virtual_host.as_bytes());
    if let Some(shard) = &shard {
        let mut recent = shard.recent_events.lock();
        for event in notices
            .iter()
            .filter(|notice| notice.kind == NoticeKind::Event)
        {
            recent.push(node.clock.now_ms(), event);
        }
    }

    let mut batch = shard.as_ref().map(|shard| shard.batch(node));
    let mut flush_list = FlushList::new();
    for notice in notices {
        let kind = notice.kind;
        // Drop traces during an alarm: consumers could not clear it if each delivery added a copy.
        let may_publish = kind == NoticeKind::Event || !node.alarms.is_past_watermark();
        let is_published = match &mut batch {
            Some(batch) if may_publish => batch.publish_notice(notice, &mut flush_list),
            _ => false,
        };
        if !is_published {
            node.events.count_dropped(kind);
        }
    }
    drop(batch);
    node.flush(&mut flush_list);
}

const POLL_INTERVAL: Duration = Duration::from_millis(2);
