//! What the node counts, in the text format of Prometheus (ADR 0022).
//!
//! There is no registry: counts lie with what they count, and a scrape goes and reads them.

mod clients;
mod exchanges;
pub(crate) mod histogram;
mod hosts;
mod journal;
pub(crate) mod meters;
mod page;
mod process;
mod queues;
mod sums;
mod totals;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use menzil_mqtt::Reasons;
use parking_lot::Mutex;

pub(crate) use page::{Detail, Scope};

use crate::driver::Node;
use page::Page;
use sums::Sums;
use totals::Ledger;

/// What belongs to no virtual host.
#[derive(Default)]
pub(crate) struct Metrics {
    /// Connections that were let in.
    pub(crate) opened: AtomicU64,
    /// Of these, those that have ended.
    pub(crate) closed: AtomicU64,
    /// Of these, those that an alarm blocked then.
    pub(crate) ended_blocked: AtomicU64,
    mqtt_reasons: Mutex<Reasons>,
    /// Held for a whole scrape: however many ask, they take one thread.
    remembered: Arc<tokio::sync::Mutex<(Ledger, Sums)>>,
}

impl Metrics {
    /// Takes over what one connection has counted.
    pub(crate) fn count_reasons(&self, reasons: &mut Reasons) {
        if !reasons.counts().is_empty() {
            self.mqtt_reasons.lock().absorb(reasons);
        }
    }
}

/// The families of that scope, as of now.
pub(crate) async fn scrape(
    node: Arc<Node>,
    scope: Scope,
) -> Result<String, tokio::task::JoinError> {
    let mut remembered = Arc::clone(&node.metrics.remembered).lock_owned().await;
    let write = move || {
        let shards = node
            .shards
            .all()
            .filter(|shard| scope.has_host(&shard.name));
        let shards: Vec<_> = shards.collect();
        let (ledger, sums) = &mut *remembered;
        let mut page = Page::new(&scope, sums);
        process::write(&mut page, &node);
        hosts::write(&mut page, &node, &mut ledger.totals(&node));
        journal::write(&mut page, &node);
        queues::write(&mut page, &shards, node.clock.now_ms());
        exchanges::write(&mut page, &shards);
        clients::write(&mut page, &node, &shards);
        page.finish()
    };
    tokio::task::spawn_blocking(write).await
}
