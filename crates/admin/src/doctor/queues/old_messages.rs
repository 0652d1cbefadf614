//! Finds queues in which a message has waited for a long time.
//!
//! An *examination* is one periodic run of the checks. A *finding* describes a problem and suggests
//! a fix. [`Host`] is the virtual host that is being checked.

use menzil_core::{QueueView, Targets};
use menzil_model::{Name, QueueId, Set};
use menzil_node::monitoring::queue_totals::OldestEntry;

use super::{KnownCauses, controls, dead_letters};
use crate::doctor::Host;
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::report::Report;
use crate::doctor::words::{format_count, format_duration, quoted, shell_quote, vhost_option};

/// A message of this age is reported.
const OLD_SECONDS: u64 = 3600;
/// The maximum number of distinct dead-letter routes that one examination follows.
const ROUTES_MAX: usize = 1000;

/// What one examination of a virtual host has seen.
#[derive(Default)]
pub(super) struct OldMessageCheck {
    now_ms: u64,
    queues: Vec<OldQueue>,
    /// The dead-letter exchanges and routing keys in use, which identify the dead-letter queues.
    dead_letter_routes: Set<(Name, Option<Name>)>,
}

struct OldQueue {
    id: QueueId,
    name: Name,
    oldest: OldestEntry,
    length: u64,
    consumers: u64,
}

impl OldMessageCheck {
    /// Starts an examination at `now_ms`, the current time of the virtual host.
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            now_ms,
            ..Self::default()
        }
    }

    /// Records a queue's dead-letter route, and the queue itself if it has an old message. Delay
    /// queues, in which messages are meant to wait for their TTL, are left out, as are paused ones
    /// and those with their own `alert-max-age`.
    /// Returns the time from which the queue is reported, unless it changes.
    pub(super) fn observe(&mut self, queue: &QueueView) -> u64 {
        if let Some((exchange, key)) = queue.dead_letter_route()
            && self.dead_letter_routes.len() < ROUTES_MAX
        {
            self.dead_letter_routes
                .insert((exchange.clone(), key.cloned()));
        }
        if let Some(oldest) = OldestEntry::from_queue(queue)
            && !dead_letters::is_delay_queue(queue)
            && !queue.is_paused
            && queue
                .alert_thresholds()
                .is_none_or(|own| own.age_ms_max.is_none())
        {
            let due_ms = oldest.arrival.at + OLD_SECONDS * 1000;
            if due_ms <= self.now_ms {
                self.queues.push(OldQueue {
                    id: queue.definition.id,
                    name: queue.definition.name.clone(),
                    oldest,
                    length: queue.ready + queue.unsettled,
                    consumers: queue.consumers,
                });
            }
            return due_ms;
        }
        u64::MAX
    }

    /// Reports the queues with old messages, except those that another finding explains, and
    /// dead-letter queues without consumers, which exist to keep messages.
    pub(super) fn examine(
        mut self,
        host: &Host<'_>,
        causes: &KnownCauses<'_>,
        report: &mut Report,
    ) {
        self.queues.retain(|queue| {
            !causes.capture_queues.contains(&queue.id) && !causes.stuck_queues.contains(&queue.name)
        });
        if self.queues.iter().any(|queue| queue.consumers == 0) {
            let targets = self.dead_letter_targets(host);
            self.queues
                .retain(|queue| queue.consumers > 0 || !targets.contains(&queue.id));
        }
        self.queues.sort_unstable_by_key(|queue| queue.oldest);
        for queue in &self.queues {
            report.add_lazily(
                Kind::OldMessages,
                host.audience(),
                queue.name.as_bytes(),
                || Some(queue.finding(host, self.now_ms)),
            );
        }
    }

    fn dead_letter_targets(&self, host: &Host<'_>) -> Set<QueueId> {
        let mut scratch = Targets::new();
        self.dead_letter_routes
            .iter()
            .flat_map(|(exchange, key)| {
                host.shard.inspect(|shard| {
                    shard.dead_letter_targets(exchange, key.as_ref(), &mut scratch)
                })
            })
            .collect()
    }
}

impl OldQueue {
    fn finding(&self, host: &Host<'_>, now_ms: u64) -> Finding {
        let queue = host.shard.inspect(|shard| shard.view_queue_by_id(self.id));
        let control = queue.and_then(|queue| controls::explain(host, &queue));
        let (cause, fix) = if !self.oldest.is_ready {
            (
                "That message is unacknowledged or waits for a retry",
                "Find the consumer that holds it, among the unacknowledged messages on the queue's \
                 page in the console. Make it acknowledge the message, or close its connection, \
                 which requeues all that it holds."
                    .to_owned(),
            )
        } else if let Some(control) = &control {
            (control.cause.as_str(), format!("{}.", control.remedy))
        } else if self.consumers == 0 {
            let fix = format!(
                "Start a consumer. If nobody needs the messages, `menzil ctl purge_queue{} {}` \
                 deletes all of them for good.",
                vhost_option(&host.shard.name),
                shell_quote(&self.name),
            );
            ("It has no consumers", fix)
        } else {
            (
                "Its consumers have not reached that message",
                "Add consumers or raise their prefetch count. A message also waits for all of a \
                 higher priority, and for the earlier ones of its message group."
                    .to_owned(),
            )
        };
        let arrival = self.oldest.arrival;
        let bound = if arrival.is_exact { "" } else { "at least " };
        let text = format!(
            "Queue {} holds {}, and the oldest arrived {bound}{} ago. {cause}.",
            quoted(&self.name),
            format_count(self.length, "message"),
            format_duration(arrival.age_seconds(now_ms)),
        );
        Finding::for_queue(Kind::OldMessages, &self.name, text, fix)
    }
}
