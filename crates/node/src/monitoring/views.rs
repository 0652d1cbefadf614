//! Snapshots of queues, exchanges and other objects, for the API and metrics.
//!
//! Iterators copy objects out of a shard in small pages and release it in between. The order is
//! unspecified, and two objects may reflect different moments. They block, so async tasks must not
//! use them.

use menzil_core::explain::TopologyReader;
use menzil_core::{
    BindingView, Bindings, ChannelView, ConsumerProgress, ConsumerView, ExchangeView, QueueFlow,
    QueueView, RetainedView, RoutingCost, SessionSummary, Shard, Topology, VIEW_PAGE_SLOTS,
};

pub use crate::driver::connection_view::{connection, connections};

use crate::driver::shard_driver::ShardDriver;

impl TopologyReader for ShardDriver {
    fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        self.inspect(|shard| read(shard.topology()))
    }
}

pub fn queues(shard: &ShardDriver) -> impl Iterator<Item = QueueView> {
    read_pages(shard, Shard::view_queues)
}

/// Returns the first entry and the dead-letter settings of each queue.
pub(crate) fn queue_heads(shard: &ShardDriver) -> impl Iterator<Item = menzil_core::QueueHead> {
    read_pages(shard, Shard::view_heads)
}

pub fn queue_flows(shard: &ShardDriver) -> impl Iterator<Item = QueueFlow> {
    read_pages(shard, Shard::view_queue_flows)
}

pub fn exchanges(shard: &ShardDriver) -> impl Iterator<Item = ExchangeView> {
    read_pages(shard, |shard, from| shard.topology().view_exchanges(from))
}

/// Returns each exchange with the cost of its routing so far.
pub fn exchanges_with_routing_cost(
    shard: &ShardDriver,
) -> impl Iterator<Item = (ExchangeView, RoutingCost)> {
    read_pages(shard, |shard, from| {
        let with_costs = shard
            .topology()
            .view_exchanges(from)?
            .into_iter()
            .map(|view| {
                let cost = shard.routing_cost_of(view.definition.id);
                (view, cost)
            });
        Some(with_costs.collect())
    })
}

pub fn bindings(shard: &ShardDriver, selector: &Bindings) -> impl Iterator<Item = BindingView> {
    read_pages(shard, |shard, from| {
        shard.topology().view_bindings(selector, from)
    })
}

/// Lists bindings like [`bindings`], but never misses a binding that exists during the whole
/// iteration. It may repeat one instead. A removal moves other bindings only towards the start of
/// their list, so the pages are read from the end.
pub fn bindings_at_least_once(
    shard: &ShardDriver,
    selector: &Bindings,
) -> impl Iterator<Item = BindingView> {
    let end = shard.read(|topology| topology.bindings_end_position(selector));
    (0..end)
        .step_by(VIEW_PAGE_SLOTS)
        .rev()
        .filter_map(move |from| shard.read(|topology| topology.view_bindings(selector, from)))
        .flatten()
}

pub fn channels(shard: &ShardDriver) -> impl Iterator<Item = ChannelView> {
    read_pages(shard, Shard::view_channels)
}

pub fn consumers(shard: &ShardDriver) -> impl Iterator<Item = ConsumerView> {
    read_pages(shard, Shard::view_consumers)
}

pub fn consumers_with_progress(
    shard: &ShardDriver,
) -> impl Iterator<Item = (ConsumerView, ConsumerProgress)> {
    read_pages(shard, |shard, from| {
        Some(with_progress(shard, shard.view_consumers(from)?))
    })
}

pub fn consumers_of(
    shard: &ShardDriver,
    queue: &[u8],
) -> impl Iterator<Item = (ConsumerView, ConsumerProgress)> {
    read_pages(shard, |shard, from| {
        Some(with_progress(shard, shard.view_consumers_of(queue, from)?))
    })
}

fn with_progress(
    shard: &Shard,
    consumers: Vec<ConsumerView>,
) -> Vec<(ConsumerView, ConsumerProgress)> {
    let pair = |view| {
        shard
            .consumer_progress(&view)
            .map(|progress| (view, progress))
    };
    consumers.into_iter().filter_map(pair).collect()
}

pub fn sessions(shard: &ShardDriver) -> impl Iterator<Item = SessionSummary> {
    read_pages(shard, Shard::view_sessions)
}

/// The retained messages that match a filter, after a given topic. Unlike the other views, they
/// come in order.
pub fn retained(
    driver: &ShardDriver,
    filter: &[u8],
    after: &[u8],
) -> impl Iterator<Item = RetainedView> {
    let mut next = Some(after.to_vec());
    let pages = std::iter::from_fn(move || {
        let after = next.take()?;
        let page = driver.inspect(|shard| shard.view_retained(filter, Some(&after)));
        // `behind` is the topic after which the next page begins, or `None` at the end.
        next = page.behind;
        Some(page.found)
    });
    pages.flatten()
}

/// Reads one page after another until `read_page` returns `None`, and locks the shard for each.
fn read_pages<T>(
    driver: &ShardDriver,
    read_page: impl Fn(&Shard, usize) -> Option<Vec<T>>,
) -> impl Iterator<Item = T> {
    let page_starts = (0..).step_by(VIEW_PAGE_SLOTS);
    page_starts
        .map_while(move |from| driver.inspect(|shard| read_page(shard, from)))
        .flatten()
}
