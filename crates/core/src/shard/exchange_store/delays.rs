//! Delayed messages, which wait in an exchange until they are due.
//!
//! They are entries of the exchange's delay store, an internal queue whose sequence numbers encode
//! the due time. The `delay_routing` module routes them when that time comes.
//!
//! A due message that a full queue has refused is *overdue*. It stays in the store as an
//! unacknowledged entry until a retry succeeds; all other entries are ready.

use std::sync::Arc;

use menzil_model::fact::{Entries, ExchangeDefinition, Origin, RemovalReason};
use menzil_model::{Message, Name, QueueId, Sequence, StorePurpose};

use super::delay_routing::build_settlement_fact;
use crate::api::{Context, Effects, Log};
use crate::queue::{Queue, QueueItem, QueueRole, time_of_sequence};
use crate::shard::{Queues, Shard, ShardSettings};
use crate::topology::Topology;

/// The maximum number of refused or unroutable delayed messages kept for reporting.
const UNROUTABLE_DELAYED_MAX: usize = 128;

/// A delayed message that waits in an exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The message's sequence number among the exchange's delayed messages.
    pub id: Sequence,
    /// The due time, in milliseconds since 1970.
    pub due_at: u64,
    /// The body size in bytes.
    pub body_bytes: u64,
    /// Whether the message is due but was refused by a queue and will be retried.
    pub refused: bool,
    /// The message's journal record; the index is 0 if it is not in the journal.
    pub origin: Origin,
}

/// Statistics of the delayed messages in one exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelaySummary {
    /// The exchange.
    pub exchange: Name,
    /// The number of delayed messages.
    pub count: u64,
    /// How many of the messages are due and wait for a queue that refused them.
    pub refused: u64,
    /// The total size of the message bodies.
    pub body_bytes: u64,
    /// The earliest due time, in milliseconds since 1970.
    pub next_due_at: Option<u64>,
}

/// A delayed message that was unroutable or refused when it became due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnroutableDelayed {
    /// The exchange that delayed the message.
    pub exchange: Name,
    /// The message's routing key.
    pub routing_key: Name,
    /// The due time, in milliseconds since 1970.
    pub due_at: u64,
    /// The body size in bytes.
    pub body_bytes: u64,
    /// True if a queue refused the message, false if it was unroutable.
    pub refused: bool,
}

impl Queue {
    /// Whether this is the internal queue that holds an exchange's delayed messages.
    #[inline]
    pub(crate) fn holds_delayed_messages(&self) -> bool {
        matches!(self.role, QueueRole::DelayStore)
    }
}

/// The state of delayed delivery. The messages themselves are in a queue of each exchange.
#[derive(Debug, Default)]
pub(crate) struct DelayedMessageState {
    /// Unroutable or refused delayed messages, kept for reporting.
    unroutable: Vec<UnroutableDelayed>,
}

impl DelayedMessageState {
    /// Keeps an unroutable or refused delayed message for a later report, up to a limit.
    pub(crate) fn sample_undeliverable_message(
        &mut self,
        queues: &Queues,
        store: QueueId,
        item: QueueItem,
        message: &Message,
        refused: bool,
    ) {
        if self.unroutable.len() < UNROUTABLE_DELAYED_MAX {
            self.unroutable.push(UnroutableDelayed {
                exchange: queues.exchange_of_delay_queue(store),
                routing_key: Name::truncated_from(message.routing_key()),
                due_at: time_of_sequence(item.sequence),
                body_bytes: item.extent.body_bytes,
                refused,
            });
        }
    }

    /// Checks the invariants of delayed delivery; for tests.
    pub(crate) fn check_invariants(&self, queues: &Queues, topology: &Topology) {
        assert!(
            self.unroutable.len() <= UNROUTABLE_DELAYED_MAX,
            "the sample of unroutable delayed messages exceeds its limit"
        );
        for exchange in topology.exchanges().filter(|exchange| exchange.delays()) {
            let store = queues
                .by_id
                .get(&QueueId::store_of(exchange.id, StorePurpose::Delay));
            assert!(
                store.is_some_and(Queue::holds_delayed_messages),
                "exchange {} has no delay store",
                exchange.name
            );
        }

        for queue in queues.by_id.values() {
            if queue.holds_delayed_messages() {
                check_delay_store(queue);
            } else {
                let name = &queue.definition.name;
                assert!(
                    queue.refused_messages.is_none(),
                    "queue {name} has overdue messages but is not a delay store"
                );
            }
        }
    }
}

fn check_delay_store(queue: &Queue) {
    let name = &queue.definition.name;
    assert!(
        queue.consumers.has_no_consumers() && queue.pending_dead_letters.is_none(),
        "the delay store of {name} has consumers or dead letters"
    );

    // Among an exchange's delayed messages, only due ones that a queue refused are
    // unacknowledged.
    assert!(
        queue.index.unsettled_count() == 0 || queue.delayed_message_retry_at().is_some(),
        "the overdue messages of {name} have no retry time"
    );
    // With the time `u64::MAX`, every retry counts as due.
    if let Some((_, next)) = queue
        .refused_messages
        .as_deref()
        .and_then(|overdue| overdue.next_due_retry(u64::MAX))
    {
        assert!(
            queue.index.is_unacked(next) || !queue.index.has_ready_or_unacked(next),
            "an overdue message of {name} is also ready"
        );
    }
}

impl Shard {
    /// Takes a bounded sample of the delayed messages that were unroutable or refused since the
    /// last call.
    pub fn take_unroutable_delayed(&mut self) -> Vec<UnroutableDelayed> {
        std::mem::take(&mut self.delays.unroutable)
    }

    /// Returns the statistics of each exchange that delays messages, sorted by exchange name.
    pub fn delays(&self) -> Vec<DelaySummary> {
        let ids = self
            .topology
            .exchanges()
            .filter(|exchange| exchange.delays())
            .map(|exchange| QueueId::store_of(exchange.id, StorePurpose::Delay));
        let mut summaries: Vec<_> = ids
            .filter_map(|id| self.queues.by_id.get(&id))
            .map(|queue| DelaySummary {
                exchange: queue.definition.name.clone(),
                count: queue.index.len(),
                refused: queue.index.unsettled_count(),
                body_bytes: queue.index.ready_bytes() + overdue_bytes(queue),
                next_due_at: next_due_at(queue),
            })
            .collect();
        summaries.sort_unstable_by(|a, b| a.exchange.cmp(&b.exchange));
        summaries
    }

    pub(crate) fn exchange_has_delayed_messages(&self, exchange: &[u8]) -> bool {
        self.queues
            .find_delay_queue(&self.topology, exchange)
            .is_some_and(|(_, queue)| queue.index.len() > 0)
    }

    /// Lists up to `count` delayed messages with a sequence above `after`, in order of due time.
    /// Returns `None` if the exchange does not delay messages.
    pub fn list_delays(
        &self,
        exchange: &[u8],
        after: Sequence,
        count: usize,
    ) -> Option<Vec<Delay>> {
        let (_, queue) = self.queues.find_delay_queue(&self.topology, exchange)?;
        // A paged-out message was moved to disk to free memory. It is not in the journal, so it has
        // no origin to report.
        let to_delay = |item: &QueueItem| Delay {
            id: item.sequence,
            due_at: time_of_sequence(item.sequence),
            body_bytes: item.extent.body_bytes,
            refused: false,
            origin: if item.is_paged_out() {
                Origin::default()
            } else {
                item.origin
            },
        };
        let mut delays: Vec<Delay> = queue
            .index
            .unacked_items()
            .filter(|item| item.sequence > after)
            .map(|item| Delay {
                refused: true,
                ..to_delay(item)
            })
            .collect();
        let ready = queue.index.ready_items_after(after).take(count);
        delays.extend(ready.map(|item| to_delay(&item)));
        delays.sort_unstable_by_key(|delay| delay.id);
        delays.truncate(count);
        Some(delays)
    }

    /// Cancels the delayed message whose [`Delay::id`] is `sequence`. Returns false if the exchange
    /// has no such message.
    pub fn cancel_delay(
        &mut self,
        now: u64,
        exchange: &[u8],
        sequence: Sequence,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> bool {
        let mut cx = Context { now, log, effects };
        let Some((id, queue)) = self.queues.find_delay_queue(&self.topology, exchange) else {
            return false;
        };
        if !queue.index.has_ready_or_unacked(sequence) {
            return false;
        }

        let durable = queue.is_durable();
        self.queues.counters.delays_cancelled += 1;
        self.journal_without_fsync(
            cx.log,
            build_settlement_fact(id, sequence, RemovalReason::Purged),
            durable,
        );
        self.queues.schedule_queue(id);
        self.process_pending_work(&mut cx);
        self.finish(cx.log);
        true
    }
}

impl Queues {
    /// Counts the entries that are added to exchanges' queues of delayed messages.
    pub(crate) fn count_delayed_messages(&mut self, entries: &Entries) {
        for entry in entries.iter().filter(|entry| entry.queue.is_store()) {
            let is_delayed = self
                .by_id
                .get(&entry.queue)
                .is_some_and(Queue::holds_delayed_messages);
            if is_delayed {
                self.counters.delayed += 1;
            }
        }
    }

    /// Returns the name of the exchange that owns a delay store. The store has the same name.
    pub(crate) fn exchange_of_delay_queue(&self, id: QueueId) -> Name {
        let queue = self.by_id.get(&id);
        queue.map_or_else(Name::empty, |queue| queue.definition.name.clone())
    }

    /// Creates the internal queue in which a delayed-message exchange holds its messages.
    pub(crate) fn create_delay_queue(
        &mut self,
        settings: &ShardSettings,
        exchange: &ExchangeDefinition,
    ) {
        let id = QueueId::store_of(exchange.id, StorePurpose::Delay);
        if exchange.delays() && !self.by_id.contains_key(&id) {
            let page_entries = settings.index_page_entries;
            let page_budget = Arc::clone(&self.page_budget);
            let queue = Queue::for_delayed_messages(exchange, page_entries, page_budget);
            self.add_queue(queue);
        }
    }

    fn find_delay_queue(&self, topology: &Topology, exchange: &[u8]) -> Option<(QueueId, &Queue)> {
        let exchange = topology.exchange(exchange)?;
        let id = QueueId::store_of(exchange.id, StorePurpose::Delay);
        Some((id, self.by_id.get(&id)?))
    }
}

/// Returns the total body size of the overdue messages in a delay store.
fn overdue_bytes(queue: &Queue) -> u64 {
    let overdue = queue.index.unacked_items();
    overdue.map(|item| item.extent.body_bytes).sum()
}

fn next_due_at(queue: &Queue) -> Option<u64> {
    let overdue = queue.index.unacked_items().map(|item| item.sequence);
    let head = queue.index.head().map(|item| item.sequence);
    overdue.chain(head).min().map(time_of_sequence)
}
