//! What the node counts, in the text format of Prometheus (ADR 0022).
//!
//! There is no registry: counts lie with what they count, and a scrape goes and reads them.

mod clients;
mod exchanges;
mod hosts;
mod journal;
mod page;
mod process;
mod queues;
mod sums;
mod totals;

use std::sync::Arc;

use menzil_node::driver::Node;

pub(crate) use page::{Detail, Scope};

use page::Page;
use sums::Sums;
use totals::Ledger;

/// What one scrape remembers for the next. It is held for a whole scrape, so that any number of
/// scrapers take one thread.
pub(crate) type Remembered = tokio::sync::Mutex<(Ledger, Sums)>;

/// The families of that scope, as of now.
pub(crate) async fn scrape(
    node: Arc<Node>,
    remembered: Arc<Remembered>,
    scope: Scope,
) -> Result<String, tokio::task::JoinError> {
    let mut remembered = remembered.lock_owned().await;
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
