//! Finds the cause of a queue's symptoms, and describes it.

use menzil_core::{BindingView, QueueView, Shard};
use menzil_model::fact::ExchangeKind;

use super::{Causes, Symptoms, is_sustained};
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::words::{count, duration, number, quoted};
use crate::doctor::{Host, paths};

/// A growing backlog is serious if it will reach its limit within this time.
const LIMIT_SOON_SECONDS: u64 = 300;
/// A queue with a lower limit is meant to keep only its latest messages.
const FULL_LENGTH_MIN: u64 = 100;

pub(super) struct Suspect<'a> {
    pub(super) host: &'a Host<'a>,
    pub(super) causes: &'a Causes<'a>,
    pub(super) queue: &'a QueueView,
    pub(super) symptoms: &'a Symptoms,
    /// Whether the examination has time to look at the topology around this queue.
    pub(super) is_inspected: bool,
}

impl Suspect<'_> {
    pub(super) fn backlog(&self) -> Option<Finding> {
        let (queue, trend) = (self.queue, self.symptoms.trend?);
        // Messages are meant to wait in a queue that only delays them.
        if queue.consumers == 0 && queue.has_message_ttl() && queue.dead_letter_route().is_some() {
            return None;
        }
        let per_minute = trend.per_minute();
        let rate = match per_minute {
            0..120 => format!("{} a minute", count(per_minute, "message")),
            _ => format!("{} a second", count((per_minute + 30) / 60, "message")),
        };
        let until_full = self.room().map(|room| room * 60 / per_minute.max(1));
        let limit = match until_full {
            Some(0) => ", its length limit".to_owned(),
            Some(seconds) => format!("; it will reach its length limit in {}", duration(seconds)),
            None => String::new(),
        };
        let (cause, remedy) = match queue.consumers {
            0 => ("It has no consumers", "Start a consumer"),
            _ if self.causes.stuck.contains(&queue.definition.name) => {
                ("A consumer is stuck", "Restart the stuck consumer")
            }
            _ => (
                "Its consumers do not keep up",
                "Add consumers or raise their prefetch count",
            ),
        };
        let text = format!(
            "Queue {} has been growing for {}, now by {rate}, and holds {}{limit}. {cause}",
            self.name(),
            duration(self.host.now.saturating_sub(trend.start.second)),
            number(queue.ready + queue.unsettled),
        );
        let bound = match until_full {
            Some(_) => "",
            None => {
                " Set `max-length` in a policy, so that the queue cannot fill the disk and \
                     block all publishers."
            }
        };
        let wide =
            self.inspect(|shard| paths::wide_binding(shard.topology(), &queue.definition.name));
        let finding = match wide {
            None => self.finding(
                Kind::GrowingBacklog,
                format!("{text}."),
                format!("{remedy}.{bound}"),
            ),
            Some(BindingView { source, key, .. }) => {
                let matching = if key.as_bytes().contains(&b'#') {
                    format!(" that matches {}", quoted(key))
                } else {
                    String::new()
                };
                let source = quoted(source);
                self.finding(
                    Kind::WideBindingBacklog,
                    format!("{text}, and it gets a copy of every message of exchange {source}{matching}."),
                    format!("{remedy}, or narrow or remove the binding to {source}.{bound}"),
                )
            }
        };
        Some(finding.serious_if(until_full.is_some_and(|seconds| seconds <= LIMIT_SOON_SECONDS)))
    }

    /// The messages that fit below the queue's limits, at the current average size.
    fn room(&self) -> Option<u64> {
        let queue = self.queue;
        let (length_max, bytes_max) = queue.length_limits();
        let average = (queue.ready_bytes / queue.ready.max(1)).max(1);
        let by_length = length_max.map(|max| max.saturating_sub(queue.ready));
        let by_bytes = bytes_max.map(|max| max.saturating_sub(queue.ready_bytes) / average);
        let room = by_length.into_iter().chain(by_bytes).min();
        room.map(|room| room.min(u64::MAX / 60))
    }

    pub(super) fn partial_routing(&self) -> Option<Finding> {
        let refused =
            Some(self.symptoms.refused_of_clients).filter(|refused| !refused.is_over())?;
        let source = self.inspect(|shard| {
            let topology = shard.topology();
            let bindings = paths::bindings_to(topology, &self.queue.definition.name);
            let is_shared = |binding: &BindingView| {
                let exchange = topology.exchange(binding.source.as_bytes());
                exchange.is_some_and(|exchange| {
                    self.causes.exchanges.routes_partially(exchange)
                        && (exchange.routes_as() != ExchangeKind::Direct
                            || paths::targets(topology, &binding.source, &binding.key)
                                .queues()
                                .len()
                                > 1)
                })
            };
            bindings.into_iter().find(is_shared).map(|one| one.source)
        })?;
        let (name, source) = (self.name(), quoted(source));
        let text = format!(
            "Queue {name} is full and refused {} {}, while other queues of exchange {source} \
             accepted them. Publishers get a nack, and each retry duplicates the message in those \
             queues.",
            count(refused.count, "message"),
            refused.period(self.host.now),
        );
        let fix = format!(
            "Drain {name}, or set its `overflow` to `drop-head` with a dead-letter exchange. To \
             store a message in all queues or none, delete {source} and declare it again with \
             `atomic-routing`; to ignore retries, use `x-deduplication` on the other queues."
        );
        Some(self.finding(Kind::PartialRouting, text, fix))
    }

    pub(super) fn full(&self) -> Option<Finding> {
        let (queue, symptoms) = (self.queue, self.symptoms);
        let is_short = queue
            .length_limits()
            .0
            .is_some_and(|max| max < FULL_LENGTH_MIN);
        let drops = !is_short && queue.dead_letter_route().is_none();
        let (verb, episode) = if is_sustained(&symptoms.refused) {
            ("refused", symptoms.refused)
        } else if drops && is_sustained(&symptoms.overflowed) {
            ("dropped", symptoms.overflowed)
        } else {
            return None;
        };
        let text = format!(
            "Queue {} reached its length limit and {verb} {} {}. It has {}.",
            self.name(),
            count(episode.count, "message"),
            episode.period(self.host.now),
            count(queue.consumers, "consumer"),
        );
        let fix = "Add consumers, or raise the queue's `max-length` or `max-length-bytes`.";
        Some(self.finding(Kind::QueueFull, text, fix.to_owned()))
    }

    pub(super) fn retry_loop(&self) -> Option<Finding> {
        let (name, now) = (self.name(), self.host.now);
        let Symptoms {
            requeued, rejected, ..
        } = self.symptoms;
        if is_sustained(requeued) {
            let text = format!(
                "Consumers of queue {name} requeued messages {} {}, and acknowledged few or none. \
                 They probably fail on the same messages each time.",
                count(requeued.count, "time"),
                requeued.period(now),
            );
            let fix = "Find the error in the consumer's log, and reject such messages with \
                       `requeue=false` to a dead-letter exchange. In a policy, \
                       `delayed-retry-type: all` with `delayed-retry-min` slows retries down, and \
                       `delivery-limit` ends those of `basic.reject`, but not of `basic.nack`.";
            return Some(self.finding(Kind::RetryLoop, text, fix.to_owned()));
        }
        if !is_sustained(rejected) {
            return None;
        }
        let own = &self.queue.definition.name;
        let last = self.inspect(|shard| paths::dead_letter_cycle(shard, own))?;
        let way = if last == *own {
            "Its dead-letter exchange routes them back to it".to_owned()
        } else {
            format!("They return to it through queue {}", quoted(last))
        };
        let text = format!(
            "Consumers of queue {name} rejected messages {} {}, and acknowledged few or none. {way}.",
            count(rejected.count, "time"),
            rejected.period(now),
        );
        let fix = "Find the error in the consumer's log. Make the consumer give up after a few \
                   attempts (`count` in the `x-death` header), or replace the cycle with \
                   `delayed-retry-type` and `delivery-limit` in a policy.";
        Some(self.finding(Kind::RetryLoop, text, fix.to_owned()))
    }

    fn inspect<T>(&self, look: impl FnOnce(&Shard) -> Option<T>) -> Option<T> {
        self.is_inspected.then(|| self.host.shard.look(look))?
    }

    fn name(&self) -> String {
        quoted(&self.queue.definition.name)
    }

    fn finding(&self, kind: Kind, text: String, fix: String) -> Finding {
        Finding::of_queue(kind, &self.queue.definition.name, text, fix)
    }
}
