//! The node's background tasks. Each runs until the server stops.

mod drain;
mod events;
mod idle;
mod object_counts;
mod rehash;
mod sys_topics;
mod timer;
mod tunnels;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use tokio::task::{JoinHandle, JoinSet};

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::monitoring::system_events::presence_loop;
use crate::resources::monitor;
use crate::storage::stored_clock;

/// Starts all background tasks.
pub fn spawn_tasks(node: &Arc<Node>) -> Vec<JoinHandle<()>> {
    vec![
        tokio::spawn(supervise_vhost_tasks(Arc::clone(node))),
        tokio::spawn(rehash::rehash_loop(Arc::clone(node))),
        tokio::spawn(monitor::journal::watch(Arc::clone(node))),
        tokio::spawn(monitor::watermarks::watch(Arc::clone(node))),
        tokio::spawn(monitor::replica_pressure::watch(Arc::clone(node))),
        tokio::spawn(monitor::member_disks::watch(Arc::clone(node))),
        tokio::spawn(monitor::stored_blocks::watch(Arc::clone(node))),
        tokio::spawn(stored_clock::renew_loop(Arc::clone(node))),
        tokio::spawn(events::publish_loop(Arc::clone(node))),
        tokio::spawn(events::log::publish_loop(Arc::clone(node))),
        tokio::spawn(crate::audit::collector::collect_loop(Arc::clone(node))),
        tokio::spawn(object_counts::watch(Arc::clone(node))),
        tokio::spawn(idle::compact_loop(Arc::clone(node))),
        tokio::spawn(log_discards(Arc::clone(node))),
        tokio::spawn(watch_tls(Arc::clone(node))),
        tokio::spawn(tunnels::watch(Arc::clone(node))),
        tokio::spawn(drain::run(Arc::clone(node))),
        tokio::spawn(crate::monitoring::traces::maintain(Arc::clone(node))),
    ]
}

async fn log_discards(node: Arc<Node>) {
    node.until_stopped(node.discards.write_loop(&node.clock))
        .await;
}

/// Starts and stops the tasks of virtual hosts as they are added and removed, until the server
/// stops.
async fn supervise_vhost_tasks(node: Arc<Node>) {
    let mut running = BTreeMap::new();
    loop {
        let mut previous = std::mem::take(&mut running);
        for shard in node.shards.all() {
            let instance = shard.instance_id();
            let tasks = previous
                .remove(&instance)
                .unwrap_or_else(|| spawn_vhost_tasks(&node, shard));
            running.insert(instance, tasks);
        }
        // The remaining tasks belong to removed virtual hosts, and dropping them aborts them.
        drop(previous);
        tokio::select! {
            () = node.shards.changed.notified() => {}
            () = node.stopped() => break,
        }
    }
    for mut tasks in running.into_values() {
        while tasks.join_next().await.is_some() {}
    }
}

/// Starts the tasks of one virtual host. They end when the set is dropped.
fn spawn_vhost_tasks(node: &Arc<Node>, shard: Arc<ShardDriver>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(timer::timer_loop(Arc::clone(node), Arc::clone(&shard)));
    if node.settings.mqtt_presence {
        tasks.spawn(presence_loop(Arc::clone(node), Arc::clone(&shard)));
    }
    // The log covers all virtual hosts, so only the one of the main MQTT listener gets it.
    let mqtt_vhost = match node.settings.mqtt_virtual_host.as_str() {
        "" => node.settings.virtual_hosts.first().map(String::as_str),
        name => Some(name),
    };
    if node.settings.log_mqtt_topics && mqtt_vhost.map(str::as_bytes) == Some(shard.name.as_bytes())
    {
        tasks.spawn(events::log::publish_topics_loop(
            Arc::clone(node),
            Arc::clone(&shard),
        ));
    }
    // A reload may have missed a virtual host that was starting.
    shard.update_session_limits(node);
    tasks.spawn(sys_topics::publish_loop(Arc::clone(node), shard));
    tasks
}

/// Checks the TLS files every `tls_watch_seconds`, because certificate renewal tools seldom send a
/// signal.
async fn watch_tls(node: Arc<Node>) {
    let interval = Duration::from_secs(node.settings.tls_watch_seconds);
    if interval.is_zero() {
        return;
    }
    let mut last_failure = None;
    while let Some(_timer_guard) = node.wait_for_next_run(interval).await {
        let node = Arc::clone(&node);
        let refreshed = tokio::task::spawn_blocking(move || node.tls.refresh()).await;
        let failure = refreshed.ok().and_then(Result::err);
        if failure != last_failure
            && let Some(error) = &failure
        {
            log::error(
                "TLS reload failed; keeping the previous certificates",
                &[("why", error)],
            );
        }
        last_failure = failure;
    }
}
