//! The node's metrics in the Prometheus text format (ADR 0022).
//!
//! There is no registry. Each object holds its own counters and adds them to its parent's when it
//! is deleted, so a scrape only reads.

mod ages;
mod backup;
mod clients;
mod cluster;
mod collections;
mod exchanges;
mod journal;
mod links;
mod page;
mod process;
mod queues;
mod stored;
mod streams;
mod traffic;
mod vhosts;

use std::sync::Arc;

use menzil_backup::Monitor;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_node::driver::Node;

pub(crate) use page::{DetailFilter, Labels, Scope};

use page::MetricsWriter;

/// Renders the metrics that `scope` selects. `lock` makes concurrent scrapes run one at a time.
pub(crate) async fn scrape(
    node: Arc<Node>,
    ingest: Arc<Ingest>,
    links: Arc<Links>,
    monitor: Arc<Monitor>,
    lock: Arc<tokio::sync::Mutex<()>>,
    scope: Scope,
) -> Result<String, tokio::task::JoinError> {
    let guard = lock.lock_owned().await;
    let write = move || {
        let shards: Vec<_> = node
            .shards
            .all()
            .filter(|shard| scope.includes_vhost(&shard.name))
            .collect();
        let totals = node.shards.totals();
        let mut writer = MetricsWriter::new(&scope);
        process::write(&mut writer, &node);
        vhosts::write(&mut writer, &node, &totals);
        journal::write(&mut writer, &node);
        backup::write(&mut writer, &monitor);
        cluster::write(&mut writer, &node);
        queues::write(&mut writer, &shards, &totals.traffic, &node);
        exchanges::write(&mut writer, &shards, &totals.traffic);
        clients::write(&mut writer, &node, &shards, &totals.traffic);
        collections::write(&mut writer, &ingest, &shards);
        links::write(&mut writer, &links);
        drop(guard);
        writer.finish()
    };
    tokio::task::spawn_blocking(write).await
}
