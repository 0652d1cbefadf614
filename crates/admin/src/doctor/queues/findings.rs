//! Builds the doctor's findings about one queue: a growing backlog, a reached length limit or a
//! retry loop. A *finding* describes a problem and suggests a fix.

use menzil_core::{BindingView, QueueView, Shard, Targets, Topology};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Table, Value};

use super::controls::{self, Explanation};
use super::{KnownCauses, Symptoms, dead_letters, is_sustained};
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::words::{
    format_count, format_duration, format_number, quoted, shell_quote, vhost_option,
};
use crate::doctor::{Host, paths, remedies};

/// A growing backlog is serious if it will reach its limit within this time.
const LIMIT_SOON_SECONDS: u64 = 300;
/// The lowest length limit at which dropped messages are reported. A queue with a lower limit is
/// assumed to keep only its latest messages on purpose.
const FULL_LENGTH_MIN: u64 = 100;

/// A queue whose counters show a problem, with the context that is needed to explain it.
pub(super) struct ProblemQueue<'a> {
    pub(super) host: &'a Host<'a>,
    pub(super) causes: &'a KnownCauses<'a>,
    pub(super) queue: &'a QueueView,
    pub(super) symptoms: &'a Symptoms,
    /// The queues that have dead-lettered messages to it.
    pub(super) dead_letter_sources: &'a [&'a QueueView],
    /// Whether the bindings around this queue may be inspected. That locks the virtual host, so
    /// each run of the checks does it for a limited number of queues.
    pub(super) inspects_topology: bool,
}

/// Returns a clause with the growth rate. A rate per second is rounded to the nearest integer.
fn describe_rate(per_minute: u64) -> String {
    match per_minute {
        0 => String::new(),
        1..120 => format!(", now by {} a minute,", format_count(per_minute, "message")),
        _ => format!(
            ", now by {} a second,",
            format_count((per_minute + 30) / 60, "message")
        ),
    }
}

impl ProblemQueue<'_> {
    /// Describes a growing backlog. Returns `None` for a delay queue, which is meant to fill.
    pub(super) fn backlog_finding(&self) -> Option<Finding> {
        let queue = self.queue;
        let trend = self.symptoms.trend?;
        if dead_letters::is_delay_queue(queue) {
            return None;
        }
        let growth = (self.causes.growth_per_minute)(queue.definition.id);
        let per_minute = growth.unwrap_or_else(|| trend.growth_per_minute());
        let rate = describe_rate(per_minute);
        let seconds_until_full = self
            .remaining_capacity()
            .map(|remaining_capacity| remaining_capacity * 60 / per_minute.max(1));
        let limit = match seconds_until_full {
            Some(0) => ", its length limit".to_owned(),
            Some(seconds) => format!(
                "; it will reach its length limit in {}",
                format_duration(seconds)
            ),
            None => String::new(),
        };
        let Explanation { cause, remedy } = self.explain_backlog();
        let text = format!(
            "Queue {} has been growing for {}{rate} and holds {}{limit}. {cause}",
            self.quoted_name(),
            format_duration(self.host.now.saturating_sub(trend.start.uptime_seconds)),
            format_number(queue.ready + queue.unsettled),
        );
        let finding = if self.is_dead_letter_backlog() {
            let text = format!("{text}.{}", self.dead_letter_origin());
            self.finding(Kind::DeadLetterBacklog, text, self.replay_advice())
        } else {
            let limit_advice = if seconds_until_full.is_some() {
                String::new()
            } else {
                self.length_limit_advice()
            };
            self.growth_finding(&text, &remedy, &limit_advice)
        };
        let is_full_soon = seconds_until_full.is_some_and(|seconds| seconds <= LIMIT_SOON_SECONDS);
        Some(finding.serious_if(is_full_soon))
    }

    fn explain_backlog(&self) -> Explanation {
        let queue = self.queue;
        let (cause, remedy) = if self.causes.stuck_queues.contains(&queue.definition.name) {
            (
                "A consumer is stuck",
                "Follow the finding about the stuck consumer",
            )
        } else if let Some(explanation) = controls::explain(self.host, queue) {
            return explanation;
        } else if queue.waiting_dead_letters > queue.ready
            && let Some(explanation) = dead_letters::explain_wait(queue)
        {
            return explanation;
        } else if queue.consumers == 0
            && queue.definition.name.as_bytes().starts_with(b"mqtt.share/")
        {
            (
                "The members of its shared subscription are offline, do not acknowledge or do not keep up",
                "Check them with `menzil ctl list_mqtt_sessions`, or add members",
            )
        } else if queue.consumers == 0 {
            ("It has no consumers", "Start a consumer")
        } else {
            (
                "Its consumers do not keep up",
                "Add consumers or raise their prefetch count",
            )
        };
        Explanation {
            cause: cause.to_owned(),
            remedy: remedy.to_owned(),
        }
    }

    /// Completes the finding about a growing queue. If the queue has a *wide* binding, the finding
    /// names it as a likely cause. A binding is wide if its exchange is a fanout or its key has
    /// `#`.
    fn growth_finding(&self, text: &str, remedy: &str, limit_advice: &str) -> Finding {
        let origin = self.dead_letter_origin();
        let wide_binding = self.inspect(|shard| {
            let topology = shard.topology();
            let binding = paths::catch_all_binding(topology, &self.queue.definition.name)?;
            let source = topology.exchange(binding.source.as_bytes())?;
            Some((binding, topology.count_from(source.id)))
        });
        let Some((BindingView { source, key, .. }, bindings)) = wide_binding else {
            let text = format!("{text}.{origin}");
            let fix = format!("{remedy}.{limit_advice}");
            return self.finding(Kind::GrowingBacklog, text, fix);
        };
        let matching = if key.as_bytes().contains(&b'#') {
            format!(" that matches {}", quoted(key))
        } else {
            String::new()
        };
        let source = quoted(source);
        // Narrowing the binding is not suggested if it is the exchange's only one, or if the queue
        // receives dead letters, because those messages would then be dropped.
        let narrowing_advice = if bindings == 1 || !self.dead_letter_sources.is_empty() {
            String::new()
        } else {
            format!(
                " If the queue does not need all these messages, narrow its binding to {source}; \
                 those that then match no binding are dropped."
            )
        };
        self.finding(
            Kind::WideBindingBacklog,
            format!("{text}, and it gets a copy of every message of exchange {source}{matching}.{origin}"),
            format!("{remedy}.{narrowing_advice}{limit_advice}"),
        )
    }

    /// Whether nobody consumes the queue, and most of its messages have failed in other queues.
    fn is_dead_letter_backlog(&self) -> bool {
        let mut sources = self.dead_letter_sources.iter();
        let dead_letter_count: u64 = sources
            .clone()
            .map(|source| source.counters.dead_lettered)
            .sum();
        self.queue.consumers == 0
            && 2 * dead_letter_count >= self.queue.counters.entered
            && sources.any(|source| !dead_letters::is_delay_queue(source))
    }

    /// Returns a sentence on the sources of dead letters, with a leading space; empty without any.
    fn dead_letter_origin(&self) -> String {
        if self.dead_letter_sources.is_empty() {
            return String::new();
        }
        let sources = dead_letters::describe(self.dead_letter_sources);
        format!(" It gets the dead letters of {sources}.")
    }

    fn replay_advice(&self) -> String {
        format!(
            "Correct what makes the messages fail; the console's Dead letters page shows them by \
             cause. Then move them back: `menzil ctl replay_queue{} {} --to queue`. Keep the \
             queue's bindings, because a dead letter without a route is dropped.",
            vhost_option(&self.host.shard.name),
            shell_quote(&self.queue.definition.name),
        )
    }

    /// Returns advice to set a length limit, with a leading space. It is empty if a limit would
    /// drop the queue's oldest messages, or the dead letters of other queues.
    fn length_limit_advice(&self) -> String {
        let is_drop_head = |table: &Table, key: &[u8]| {
            matches!(table.find(key), Some(Value::LongString(b"drop-head")))
        };
        let has_dropping_operator_policy = self.host.shard.inspect(|shard| {
            let mut policies = shard.policies();
            policies
                .any(|policy| policy.is_operator && is_drop_head(&policy.definition, b"overflow"))
        });
        let definition = &self.queue.definition;
        if has_dropping_operator_policy
            || is_drop_head(&definition.arguments, b"x-overflow")
            || !self.dead_letter_sources.is_empty()
        {
            return String::new();
        }
        let keys = r#""max-length":N,"overflow":"reject-publish""#;
        format!(
            " So that it cannot use up the space that other queues need, limit it to N messages: \
             {}. It then refuses further ones, which are lost unless their publishers use confirms \
             and retry.",
            remedies::policy_command(self.host.shard, &definition.name, "limit", keys)
        )
    }

    /// How to make room in a full queue.
    fn full_queue_advice(&self) -> String {
        if let Some(Explanation { cause, remedy }) = controls::explain(self.host, self.queue) {
            return format!("{cause}. {remedy}.");
        }
        if self.is_dead_letter_backlog() {
            return self.replay_advice();
        }
        let definition = &self.queue.definition;
        let name = self.quoted_name();
        let has_argument = |key: &[u8]| definition.arguments.find(key).is_some();
        if has_argument(b"x-max-length") || has_argument(b"x-max-length-bytes") {
            return format!(
                "Add consumers to {name}. Its limit is an argument, which no policy can raise, and \
                 deleting the queue to declare it again loses its messages."
            );
        }
        format!(
            "Add consumers to {name}, or raise `max-length` or `max-length-bytes` in the policy \
             that `menzil policy effective{} {}` names.",
            vhost_option(&self.host.shard.name),
            shell_quote(&definition.name),
        )
    }

    /// Returns advice to set up dead-lettering before consumers reject messages, with a leading
    /// space. It is empty if the queue's dead letters already reach a queue.
    fn dead_letter_advice(&self) -> String {
        let Some((exchange, key)) = self.queue.dead_letter_route() else {
            return format!(
                " The queue drops what is rejected or reaches a delivery limit, so first give it \
                 a dead-letter queue: {}.",
                remedies::dead_letter_queue_commands(self.host.shard, &self.queue.definition.name)
            );
        };
        let targets = |shard: &Shard| shard.dead_letter_targets(exchange, key, &mut Targets::new());
        if self.host.shard.inspect(targets).is_empty() {
            return " First make sure that the queue's dead-letter exchange leads to a queue, \
                    because other dead letters are dropped."
                .to_owned();
        }
        String::new()
    }

    /// The messages that fit below the queue's limits, at the current average size.
    fn remaining_capacity(&self) -> Option<u64> {
        let queue = self.queue;
        let (length_max, bytes_max) = queue.length_limits();
        let average_bytes = (queue.ready_bytes / queue.ready.max(1)).max(1);
        let by_length = length_max.map(|max| max.saturating_sub(queue.ready));
        let by_bytes = bytes_max.map(|max| max.saturating_sub(queue.ready_bytes) / average_bytes);
        let remaining_capacity = by_length.into_iter().chain(by_bytes).min();
        // The caller multiplies the result by 60, which must not overflow.
        remaining_capacity.map(|remaining_capacity| remaining_capacity.min(u64::MAX / 60))
    }

    /// Returns a finding if this queue refuses messages that other queues of the same exchange
    /// accept, so that a publisher's retries create duplicates.
    pub(super) fn partial_routing_finding(&self) -> Option<Finding> {
        let refused = self.symptoms.client_refusals;
        if refused.is_over() {
            return None;
        }
        let source = self.inspect(|shard| {
            let topology = shard.topology();
            let bindings = paths::bindings_to(topology, &self.queue.definition.name);

            bindings
                .into_iter()
                .find(|binding| self.routes_partially(topology, binding))
                .map(|binding| binding.source)
        })?;
        let name = self.quoted_name();
        let source = quoted(source);
        let collections = if self.inspect(|shard| Some(shard.backlogs().is_empty()))? {
            ""
        } else {
            " No collection stores a refused message, so alerts on readings do not see it."
        };
        let text = format!(
            "Queue {name} is full and refused {} {}, while any other queues of exchange {source} \
             accepted them. Publishers get a nack, and each retry duplicates the message in those \
             queues.{collections}",
            format_count(refused.count, "message"),
            refused.describe_period(self.host.now),
        );
        let fix = format!(
            "{} To store a message in all queues or none, declare a new exchange with \
             `atomic-routing` and the bindings of {source}, and move the publishers to it.",
            self.full_queue_advice()
        );
        Some(self.finding(Kind::PartialRouting, text, fix))
    }

    /// Whether other queues may accept a message that this queue refuses through `binding`.
    fn routes_partially(&self, topology: &Topology, binding: &BindingView) -> bool {
        let Some(exchange) = topology.exchange(binding.source.as_bytes()) else {
            return false;
        };
        if !self.causes.exchanges.routes_partially(exchange) {
            return false;
        }
        // Only for a direct exchange is the binding key also the routing key, from which the other
        // queues can be determined. Other exchanges are assumed to reach several queues.
        if exchange.routes_as() != ExchangeKind::Direct {
            return true;
        }
        let targets = paths::routing_targets(topology, &binding.source, &binding.key);
        targets.queues().len() > 1
    }

    /// Returns a finding if the queue keeps refusing or dropping messages at its length limit.
    pub(super) fn length_limit_finding(&self) -> Option<Finding> {
        let queue = self.queue;
        let symptoms = self.symptoms;
        let (length_max, _) = queue.length_limits();
        let is_short = length_max.is_some_and(|max| max < FULL_LENGTH_MIN);
        let reports_drops = !is_short && queue.dead_letter_route().is_none();
        let (verb, burst) = if is_sustained(&symptoms.refused) {
            ("refused", symptoms.refused)
        } else if reports_drops && is_sustained(&symptoms.overflowed) {
            ("dropped", symptoms.overflowed)
        } else {
            return None;
        };
        let text = format!(
            "Queue {} reached its length limit and {verb} {} {}. It has {}.{}",
            self.quoted_name(),
            format_count(burst.count, "message"),
            burst.describe_period(self.host.now),
            format_count(queue.consumers, "consumer"),
            self.dead_letter_origin(),
        );
        Some(self.finding(Kind::QueueFull, text, self.full_queue_advice()))
    }

    pub(super) fn retry_loop_finding(&self) -> Option<Finding> {
        let name = self.quoted_name();
        let now = self.host.now;
        let Symptoms {
            requeued, rejected, ..
        } = self.symptoms;
        if is_sustained(requeued) {
            let text = format!(
                "Consumers of queue {name} requeued messages {} {}, and acknowledged few or none. \
                 They probably fail on the same messages each time.",
                format_count(requeued.count, "time"),
                requeued.describe_period(now),
            );
            let fix = format!(
                "Find the error in the consumer's log.{} Make the consumer reject such messages \
                 with `requeue=false`. In a layered policy, `delayed-retry-type: all` with \
                 `delayed-retry-min` slows retries down, and `delivery-limit` ends those of \
                 `basic.reject`, but not of `basic.nack`.",
                self.dead_letter_advice()
            );
            return Some(self.finding(Kind::RetryLoop, text, fix));
        }
        if !is_sustained(rejected) {
            return None;
        }
        let queue = &self.queue.definition.name;
        let last_in_cycle = self.inspect(|shard| paths::dead_letter_cycle(shard, queue))?;
        let route = if last_in_cycle == *queue {
            "Its dead-letter exchange routes them back to it".to_owned()
        } else {
            format!("They return to it through queue {}", quoted(last_in_cycle))
        };
        let text = format!(
            "Consumers of queue {name} rejected messages {} {}, and acknowledged few or none. {route}.",
            format_count(rejected.count, "time"),
            rejected.describe_period(now),
        );
        let fix = "Find the error in the consumer's log. After a few attempts (`count` in the \
                   `x-death` header), make the consumer publish the message to another queue, and \
                   acknowledge it once that is confirmed.";
        Some(self.finding(Kind::RetryLoop, text, fix.to_owned()))
    }

    /// Runs `inspect` with the shard locked. Returns `None` without running it if this examination
    /// has reached its limit of inspected queues.
    fn inspect<T>(&self, inspect: impl FnOnce(&Shard) -> Option<T>) -> Option<T> {
        if !self.inspects_topology {
            return None;
        }
        self.host.shard.inspect(inspect)
    }

    fn quoted_name(&self) -> String {
        quoted(&self.queue.definition.name)
    }

    fn finding(&self, kind: Kind, text: String, fix: String) -> Finding {
        Finding::for_queue(kind, &self.queue.definition.name, text, fix)
    }
}
