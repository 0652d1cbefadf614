//! Reports the queues that stay beyond the thresholds of their `alert-*` policy keys.

use std::cmp::Reverse;

use menzil_core::QueueView;
use menzil_model::{Map, Name, QueueId};
use menzil_node::monitoring::queue_totals::OldestEntry;

use super::controls;
use crate::doctor::Host;
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::report::Report;
use crate::doctor::words::{
    format_count, format_duration, format_number, quoted, shell_quote, vhost_option,
};

/// The default of `alert-after`, which gives consumers time to return after a restart.
const AFTER_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct ThresholdCheck {
    now_ms: u64,
    /// The breaches that this examination has seen.
    current: Map<(QueueId, Measure), Breach>,
    previous: Map<(QueueId, Measure), Breach>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Measure {
    Length,
    AgeMs,
    Consumers,
}

struct Breach {
    queue: Name,
    measure: Measure,
    value: u64,
    threshold: u64,
    /// The node's uptime when the breach was first seen, in seconds.
    since: u64,
    after_ms: u64,
}

impl ThresholdCheck {
    /// Starts an examination at `now_ms`, the current time of the virtual host.
    pub(super) fn begin(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.previous = std::mem::take(&mut self.current);
    }

    /// Returns whether the queue is beyond a threshold, or will be unless it changes.
    pub(super) fn observe(&mut self, queue: &QueueView, now: u64) -> bool {
        let Some(thresholds) = queue.alert_thresholds() else {
            return false;
        };
        let breach_count = self.current.len();
        let age_ms = OldestEntry::from_queue(queue)
            .map_or(0, |oldest| oldest.arrival.age_seconds(self.now_ms) * 1000);
        for (measure, value, threshold) in [
            (
                Measure::Length,
                queue.ready + queue.unsettled,
                thresholds.length_max,
            ),
            (Measure::AgeMs, age_ms, thresholds.age_ms_max),
            (
                Measure::Consumers,
                queue.consumers,
                thresholds.consumers_min,
            ),
        ] {
            if let Some(threshold) = threshold
                && measure.is_beyond(value, threshold)
            {
                let key = (queue.definition.id, measure);
                let breach = Breach {
                    queue: queue.definition.name.clone(),
                    measure,
                    value,
                    threshold,
                    since: self.previous.get(&key).map_or(now, |breach| breach.since),
                    after_ms: thresholds.after_ms.unwrap_or(AFTER_MS),
                };
                self.current.insert(key, breach);
            }
        }
        let is_aging = thresholds.age_ms_max.is_some() && queue.ready + queue.unsettled > 0;
        is_aging || self.current.len() > breach_count
    }

    pub(super) fn examine(&self, host: &Host<'_>, report: &mut Report) {
        let (mut due, recent): (Vec<_>, Vec<_>) = self.current.iter().partition(|(_, breach)| {
            host.now.saturating_sub(breach.since) * 1000 >= breach.after_ms
        });
        for (_, breach) in recent {
            report.add_unconfirmed(breach.measure.kind(), host.audience(), &breach.queue);
        }
        due.sort_unstable_by_key(|((id, _), breach)| {
            (Reverse(breach.value.abs_diff(breach.threshold)), *id)
        });
        for ((id, measure), breach) in due {
            report.add_lazily(
                measure.kind(),
                host.audience(),
                breach.queue.as_bytes(),
                || {
                    let queue = host.shard.inspect(|shard| shard.view_queue_by_id(*id))?;
                    Some(breach.finding(host, &queue))
                },
            );
        }
    }
}

impl Measure {
    fn is_beyond(self, value: u64, threshold: u64) -> bool {
        match self {
            Self::Length | Self::AgeMs => value > threshold,
            Self::Consumers => value < threshold,
        }
    }

    fn kind(self) -> Kind {
        match self {
            Self::Length => Kind::LengthThreshold,
            Self::AgeMs => Kind::AgeThreshold,
            Self::Consumers => Kind::ConsumerThreshold,
        }
    }
}

impl Breach {
    fn finding(&self, host: &Host<'_>, queue: &QueueView) -> Finding {
        let name = &self.queue;
        let state = match self.measure {
            Measure::Length => format!(
                "holds {}, and has been above its `alert-max-length` of {}",
                format_count(self.value, "message"),
                format_number(self.threshold),
            ),
            Measure::AgeMs => format!(
                "holds a message that is {} old, and has been above its `alert-max-age` of {}",
                format_duration(self.value / 1000),
                format_duration(self.threshold / 1000),
            ),
            Measure::Consumers => format!(
                "has {}, and has been below its `alert-min-consumers` of {}",
                format_count(self.value, "consumer"),
                format_number(self.threshold),
            ),
        };
        let duration = format_duration(host.now.saturating_sub(self.since));
        let text = format!("Queue {} {state} for {duration}.", quoted(name));
        let fix = format!(
            "{}. If this state is normal, change the threshold in the policy that \
             `menzil policy effective{} {}` names.",
            self.remedy(host, queue),
            vhost_option(&host.shard.name),
            shell_quote(name),
        );
        Finding::for_queue(self.measure.kind(), name, text, fix)
    }

    fn remedy(&self, host: &Host<'_>, queue: &QueueView) -> String {
        if self.measure == Measure::Consumers {
            format!(
                "Start {}",
                format_count(self.threshold - self.value, "more consumer")
            )
        } else if let Some(control) = controls::explain(host, queue) {
            format!("{}. {}", control.cause, control.remedy)
        } else if queue.consumers == 0 {
            "Start a consumer".to_owned()
        } else {
            "Check that the consumers acknowledge their messages, and add consumers if they are busy".to_owned()
        }
    }
}
