//! Publishes the `$SYS` tree with mosquitto's topic names. Each virtual host has its own tree,
//! which covers only its MQTT clients.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use crate::driver::Node;
use crate::driver::shard_driver::{FlushList, ShardDriver};

/// Publishes the tree at the configured interval until the server stops.
pub(crate) async fn publish_loop(node: Arc<Node>, shard: Arc<ShardDriver>) {
    let mut settings = node.vhost_settings.subscribe();
    let mut tree = Tree::default();
    loop {
        let interval = settings.borrow_and_update().sys_interval;
        let publishing = async {
            if interval.is_zero() {
                return node.stopped().await;
            }
            tree.publish(&node, &shard);
            while let Some(_timer_guard) = node.wait_for_next_run(interval).await {
                tree.publish(&node, &shard);
            }
        };
        tokio::select! {
            () = publishing => return,
            _ = settings.wait_for(|new| new.sys_interval != interval) => {}
        }
    }
}

/// State kept between updates of the tree.
#[derive(Default)]
struct Tree {
    uptime: Duration,
    connected_max: u64,
    /// The moving averages of each `load/` topic.
    loads: BTreeMap<&'static str, Load>,
}

impl Tree {
    fn publish(&mut self, node: &Node, shard: &ShardDriver) {
        let topics = self.update(node, shard);
        let mut flush_list = FlushList::new();
        for (topic, value) in &topics {
            shard
                .batch(node)
                .publish_sys_topic(topic, value, &mut flush_list);
        }
        node.flush(&mut flush_list);
    }

    /// Updates the maximum and the averages, and returns each topic name with its value.
    fn update(&mut self, node: &Node, shard: &ShardDriver) -> Vec<(String, String)> {
        let (stats, counters, retained) = shard.session_stats();
        let received = *shard.mqtt_received.lock();
        let sent = *shard.mqtt_sent.lock();
        let uptime = Duration::from_millis(node.clock.uptime_ms());
        let elapsed = uptime.saturating_sub(self.uptime);
        self.uptime = uptime;
        self.connected_max = self.connected_max.max(stats.connected);
        let offline = stats.sessions - stats.connected;
        let dropped = counters.session_limit_dropped + sent.oversized;

        let mut topics = Vec::new();
        let mut add_topic = |name: &str, value: &dyn Display| {
            topics.push((format!("$SYS/broker/{name}"), value.to_string()));
        };
        add_topic(
            "version",
            &concat!("menzil version ", env!("CARGO_PKG_VERSION")),
        );
        add_topic("uptime", &format_args!("{} seconds", uptime.as_secs()));
        for (name, count) in [
            ("clients/total", stats.sessions),
            ("clients/connected", stats.connected),
            ("clients/active", stats.connected),
            ("clients/disconnected", offline),
            ("clients/inactive", offline),
            ("clients/maximum", self.connected_max),
            ("clients/expired", counters.sessions_expired),
            ("subscriptions/count", stats.subscriptions),
            ("shared_subscriptions/count", stats.shared_subscriptions),
            ("retained messages/count", retained),
            ("messages/stored", stats.messages + retained),
            ("store/messages/count", stats.messages + retained),
            ("store/messages/bytes", stats.payload_bytes),
            ("messages/received", received.packets),
            ("messages/sent", sent.packets),
            ("bytes/received", received.bytes),
            ("bytes/sent", sent.bytes),
            ("publish/messages/received", received.publishes),
            ("publish/messages/sent", sent.publishes),
            ("publish/messages/dropped", dropped),
            ("publish/bytes/received", received.payload_bytes),
            ("publish/bytes/sent", sent.payload_bytes),
        ] {
            add_topic(name, &count);
        }

        for (name, count) in [
            ("connections", received.connects),
            ("messages/received", received.packets),
            ("messages/sent", sent.packets),
            ("bytes/received", received.bytes),
            ("bytes/sent", sent.bytes),
            ("publish/received", received.publishes),
            ("publish/sent", sent.publishes),
            ("publish/dropped", dropped),
        ] {
            let load = self.loads.entry(name).or_default();
            load.advance(count, elapsed);
            for (minutes, rate) in AVERAGE_PERIODS_MINUTES.iter().zip(load.per_minute) {
                add_topic(
                    &format!("load/{name}/{minutes}min"),
                    &format_args!("{rate:.2}"),
                );
            }
        }
        topics
    }
}

/// How fast a count grows: moving averages over [`AVERAGE_PERIODS_MINUTES`].
#[derive(Default)]
struct Load {
    count: u64,
    per_minute: [f64; 3],
}

impl Load {
    fn advance(&mut self, count: u64, elapsed: Duration) {
        if elapsed.is_zero() {
            return;
        }
        let elapsed_minutes = elapsed.as_secs_f64() / 60.0;
        #[expect(clippy::cast_precision_loss, reason = "an average")]
        let rate = count.saturating_sub(self.count) as f64 / elapsed_minutes;
        self.count = count;
        for (minutes, average) in AVERAGE_PERIODS_MINUTES.iter().zip(&mut self.per_minute) {
            // This is an exponential moving average with a time constant of `minutes`.
            *average = rate + (*average - rate) * (-elapsed_minutes / minutes).exp();
        }
    }
}

const AVERAGE_PERIODS_MINUTES: [f64; 3] = [1.0, 5.0, 15.0];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_average_has_two_thirds_of_a_new_rate_after_its_minutes() {
        let mut load = Load::default();
        for step in 1..=30 {
            load.advance(step * 100, Duration::from_secs(10));
        }
        assert_eq!(
            load.per_minute.map(|rate| format!("{rate:.0}")),
            ["596", "379", "170"]
        );
    }
}
