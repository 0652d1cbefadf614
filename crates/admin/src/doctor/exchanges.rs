//! Finds expensive routing, hot queues behind hash exchanges, and captured messages.
//!
//! A *step* is a unit of work in matching a message against bindings. A *hot* queue gets far more
//! than its share of a hash exchange's messages. A message is *captured* if it was unroutable, and
//! waits in a queue behind an alternate exchange.

use menzil_core::{CAPTURE_PREFIX, ExchangeView, RoutingCost, Shard};
use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Map, Name, QueueId, Set, Value};
use menzil_node::monitoring::views;

use super::episode::{DecayingSum, EventBurst, update_counter};
use super::finding::{Finding, Kind};
use super::queues::QueueCheck;
use super::report::Report;
use super::words::{format_count, format_number, quoted, shell_quote, vhost_option};
use super::{Host, paths};

/// Routing is expensive from this many steps per message. Indexed routing takes about 5.
const STEPS_PER_MESSAGE: u64 = 100;
/// The routing cost is judged only after this many recent messages.
const RECENT_MESSAGES_MIN: u64 = 100;
/// How long an exchange is remembered to have routed a message to several queues. The finding about
/// partial routing needs this information for as long as it reports a full queue's refusals, so
/// this period is the longer of the two.
const FAN_OUT_SECONDS: u64 = 130;

/// The exchanges of one virtual host that have had messages.
#[derive(Default)]
pub(super) struct ExchangeCheck {
    traffic: Map<ExchangeId, Traffic>,
}

/// The recent traffic of one exchange, and the problems that the last examination reported.
#[derive(Default)]
struct Traffic {
    published: DecayingSum,
    copies: DecayingSum,
    steps: DecayingSum,
    /// The total number of copies routed to queues, not counting the first copy of each message.
    extra_copies: u64,
    fan_out: EventBurst,
    is_expensive: bool,
    has_hot_queue: bool,
}

/// A queue without consumers that receives the unroutable messages of an exchange.
struct CaptureQueue {
    id: QueueId,
    name: Name,
    ready: u64,
    /// Whether a TTL or a length limit applies.
    is_limited: bool,
}

/// The recent messages and the weight of one queue of a hash exchange.
struct Share {
    queue: Name,
    messages: u64,
    weight: u64,
}

impl ExchangeCheck {
    /// Adds the findings about exchanges, and returns the queues that hold captured messages.
    pub(super) fn examine(
        &mut self,
        host: &Host<'_>,
        queues: &QueueCheck,
        report: &mut Report,
    ) -> Set<QueueId> {
        let mut previous_traffic = std::mem::take(&mut self.traffic);
        let mut ids = Vec::new();
        for (exchange, cost) in views::exchanges_with_routing_cost(host.shard) {
            let definition = &exchange.definition;
            ids.push(definition.id);
            let is_hash = exchange.bindings > 1
                && matches!(
                    definition.routes_as(),
                    ExchangeKind::ConsistentHash | ExchangeKind::ModulusHash
                );
            if exchange.publishes.published == 0 && !is_hash {
                continue;
            }
            let mut traffic = previous_traffic.remove(&definition.id).unwrap_or_default();
            traffic.observe(&exchange, cost, host.now);
            if traffic.is_expensive {
                report.add(host.audience(), routing_cost_finding(&exchange, &traffic));
            }
            if is_hash {
                let shares = host
                    .shard
                    .inspect(|shard| queue_shares(shard, definition, queues));
                let hot = hot_share(&shares, traffic.has_hot_queue);
                traffic.has_hot_queue = hot.is_some();
                if let Some(hot) = hot {
                    report.add(host.audience(), hot_queue_finding(definition, hot, &shares));
                }
            }
            self.traffic.insert(definition.id, traffic);
        }
        report_capture_queues(host, &ids, report)
    }

    /// Returns whether one queue may refuse a message that others accept: the exchange has recently
    /// routed to several queues, and does not use `atomic-routing`.
    pub(super) fn routes_partially(&self, exchange: &ExchangeDefinition) -> bool {
        let atomic = exchange.arguments.find(b"atomic-routing");
        let traffic = self.traffic.get(&exchange.id);
        !matches!(atomic, Some(Value::Bool(true)))
            && traffic.is_some_and(|traffic| !traffic.fan_out.is_over())
    }
}

impl Traffic {
    fn observe(&mut self, exchange: &ExchangeView, cost: RoutingCost, now: u64) {
        let counts = exchange.publishes;
        let routed = counts
            .published
            .saturating_sub(counts.dropped + counts.returned);
        let extra = update_counter(&mut self.extra_copies, counts.copies.saturating_sub(routed));
        self.fan_out.observe(extra, now, FAN_OUT_SECONDS);
        self.published.observe(counts.published);
        self.copies.observe(counts.copies);
        self.steps.observe(cost.visits);
        // Two steps are allowed for each queue that was reached. The thresholds are halved while
        // the exchange is reported, so that the finding does not come and go.
        let excess_steps = self.steps.sum.saturating_sub(2 * self.copies.sum);
        let scale = if self.is_expensive { 2 } else { 1 };
        self.is_expensive = self.published.sum * scale >= RECENT_MESSAGES_MIN
            && excess_steps * scale >= STEPS_PER_MESSAGE * self.published.sum;
    }
}

fn routing_cost_finding(exchange: &ExchangeView, traffic: &Traffic) -> Finding {
    let definition = &exchange.definition;
    let (cause, fix) = if definition.routes_as() == ExchangeKind::Headers {
        (
            "many of them share headers with each message",
            "Route by key on a topic or direct exchange, or split the bindings over several \
             exchanges.",
        )
    } else {
        (
            "patterns with several wildcards are the likely cause",
            "Replace the binding keys that contain `#` more than once with simpler ones.",
        )
    };
    let text = format!(
        "Exchange {} takes {} matching steps per message, where about 5 are usual, which slows \
         down its virtual host. It has {}; {cause}.",
        quoted(&definition.name),
        format_number(traffic.steps.sum / traffic.published.sum.max(1)),
        format_count(exchange.bindings, "binding"),
    );
    let fix = format!(
        "{fix} Add the new bindings before you remove the old ones, because a message that matches \
         none is dropped."
    );
    Finding::for_exchange(Kind::RoutingCost, &definition.name, text, fix)
}

/// The queues whose messages can be attributed to the exchange, because they have no other binding.
fn queue_shares(shard: &Shard, exchange: &ExchangeDefinition, queues: &QueueCheck) -> Vec<Share> {
    let topology = shard.topology();
    let bound = paths::bound_queues(topology, &exchange.name).into_iter();
    let shares = bound.filter_map(|(queue, key)| {
        let id = topology.queue(queue.as_bytes())?;
        let mut bindings = topology.bindings_to(menzil_model::fact::Destination::Queue(id));
        let weight = if exchange.routes_as() == ExchangeKind::ConsistentHash {
            // The binding key of a consistent-hash exchange is the queue's weight.
            key.to_string().parse().unwrap_or(1)
        } else {
            1
        };
        if weight == 0 {
            return None;
        }
        let has_one_binding = bindings.nth(1).is_none();
        has_one_binding.then(|| Share {
            queue,
            messages: queues.recent_arrivals(id),
            weight,
        })
    });
    shares.collect()
}

/// Returns the hot queue, if there is one. A queue's load is its messages divided by its weight.
/// The busiest queue is hot if its load is at least three times the median load of the other
/// queues. The thresholds are lower while the queue is reported, so that the finding is stable.
fn hot_share(shares: &[Share], is_reported: bool) -> Option<&Share> {
    let (messages_min, factor) = if is_reported { (50, 2) } else { (200, 3) };
    // The factor 1000 preserves precision in the integer division.
    let load = |share: &Share| share.messages * 1000 / share.weight;
    let mut ranked: Vec<_> = shares.iter().collect();
    ranked.sort_by_key(|share| load(share));
    let (hottest, others) = ranked.split_last()?;
    let median = others.get(others.len() / 2)?;
    (hottest.messages >= messages_min && load(hottest) >= factor * load(median)).then_some(*hottest)
}

fn hot_queue_finding(exchange: &ExchangeDefinition, hot: &Share, shares: &[Share]) -> Finding {
    let percent =
        |field: fn(&Share) -> u64| 100 * field(hot) / shares.iter().map(field).sum::<u64>().max(1);
    let text = format!(
        "Queue {} gets {} % of the recent messages of hash exchange {}, where its share among {} \
         would be {} %. A few keys carry most of the traffic, and more queues will not help.",
        quoted(&hot.queue),
        percent(|share| share.messages),
        quoted(&exchange.name),
        format_count(shares.len() as u64, "queue"),
        percent(|share| share.weight).max(1),
    );
    let fix = "Hash on a key with more distinct values, such as the order instead of the tenant, \
               or add a suffix to the busiest key if its messages need no common order.";
    Finding::for_queue(Kind::HotQueue, &hot.queue, text, fix.to_owned())
}

/// Reports the capture queues that hold messages, and returns them.
fn report_capture_queues(
    host: &Host<'_>,
    exchanges: &[ExchangeId],
    report: &mut Report,
) -> Set<QueueId> {
    let mut alternates = Vec::new();
    // The shard is locked for one chunk at a time, so that clients are not delayed.
    for chunk in exchanges.chunks(menzil_core::VIEW_PAGE_SLOTS) {
        host.shard.inspect(|shard| {
            let found = chunk.iter().map(|id| shard.topology().alternate_of(*id));
            alternates.extend(found.flatten().cloned());
        });
    }
    alternates.sort_unstable();
    alternates.dedup();
    let mut captures = Vec::new();
    for alternate in &alternates {
        captures.extend(
            host.shard
                .inspect(|shard| find_capture_queues(shard, alternate)),
        );
    }
    captures.sort_by(|a, b| a.name.cmp(&b.name));
    captures.dedup_by_key(|capture| capture.id);
    for capture in &captures {
        report.add(host.audience(), capture_finding(host, capture));
    }
    captures.iter().map(|capture| capture.id).collect()
}

fn find_capture_queues(shard: &Shard, alternate: &Name) -> Vec<CaptureQueue> {
    let bound = paths::bound_queues(shard.topology(), alternate);
    let waiting = bound
        .iter()
        .filter_map(|(name, _)| shard.view_queue(name.as_bytes()))
        .filter(|queue| queue.ready > 0 && queue.consumers == 0);
    let captures = waiting.map(|queue| CaptureQueue {
        is_limited: queue.has_message_ttl() || queue.length_limits() != (None, None),
        id: queue.definition.id,
        name: queue.definition.name,
        ready: queue.ready,
    });
    captures.collect()
}

fn capture_finding(host: &Host<'_>, capture: &CaptureQueue) -> Finding {
    let name = &capture.name;
    let origin = match name.as_bytes().strip_prefix(CAPTURE_PREFIX.as_bytes()) {
        Some(exchange) => format!("of exchange {}", quoted(exchange)),
        None => "from an alternate exchange".to_owned(),
    };
    let limits = if capture.is_limited {
        " It loses those that exceed its TTL or length limit."
    } else {
        ""
    };
    let text = format!(
        "Queue {} holds {} {origin}, waiting for replay.{limits}",
        quoted(name),
        format_count(capture.ready, "unroutable message"),
    );
    let fix = format!(
        "Bind every queue that needs these messages, then replay them: `menzil ctl replay_queue{} \
         {}`. Each is replayed once, so a queue that you bind later does not get it.",
        vhost_option(&host.shard.name),
        shell_quote(name),
    );
    Finding::for_queue(Kind::CapturedMessages, name, text, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_hot(queues: &[(u64, u64)], is_reported: bool) -> bool {
        let shares = queues.iter().map(|&(messages, weight)| Share {
            queue: Name::empty(),
            messages,
            weight,
        });
        hot_share(&shares.collect::<Vec<_>>(), is_reported).is_some()
    }

    #[test]
    fn a_hot_queue_is_measured_against_weights_and_the_median() {
        assert!(is_hot(&[(900, 1), (200, 1), (250, 1), (210, 1)], false));
        assert!(!is_hot(&[(900, 4), (200, 1), (250, 1), (210, 1)], false));
        assert!(!is_hot(&[(900, 1), (800, 1), (0, 1)], false));
        assert!(!is_hot(&[(20, 1), (0, 1)], false));
        assert!(!is_hot(&[(900, 1)], false));
    }

    #[test]
    fn a_hot_queue_near_the_threshold_does_not_flicker() {
        assert!(!is_hot(&[(290, 1), (100, 1)], false));
        assert!(is_hot(&[(290, 1), (100, 1)], true));
    }
}
