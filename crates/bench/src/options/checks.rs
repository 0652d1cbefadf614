//! Checks combinations of options. An option that would have no effect is an error, because the
//! user would assume that the results reflect it. A scenario's defaults are exempt from that check.

use super::{AckMode, ExchangeKind, LINKS_MAX, Options};
use crate::BenchError;
use crate::cli::{contains_option, usage_error};
use crate::consumer::ORDER_PREFIX_BYTES;
use crate::publisher::TIMESTAMP_BYTES;
use crate::scenario::{AfterStore, ChurnResource, Kind};

impl Options {
    /// Validates the options. `explicit_options` names the options that the user gave on the
    /// command line.
    pub(super) fn check(&self, explicit_options: &[String]) -> Result<(), BenchError> {
        self.common.check()?;
        for name in explicit_options {
            if let Some(reason) = self.unused_reason(name, explicit_options) {
                return usage_error(format!("--{name} has no effect: {reason}"));
            }
        }
        self.check_consumers()?;
        self.check_topology()?;
        self.check_scenario()
    }

    fn check_consumers(&self) -> Result<(), BenchError> {
        let consumers = self.consumer_count;
        let queues = self.queue_count;
        if consumers > LINKS_MAX {
            return usage_error(format!(
                "too many queues for one consumer each; set --consumers to {LINKS_MAX} or less"
            ));
        }
        // A consumer could never complete a batch that exceeds its prefetch count.
        let has_prefetch_limit = self.prefetch_count > 0;
        if let AckMode::Every(batch) = self.acks
            && has_prefetch_limit
            && batch > u64::from(self.prefetch_count)
        {
            return usage_error(format!(
                "--ack-batch {batch} needs --prefetch {batch} or more"
            ));
        }
        if (self.stamped || self.order_checked) && consumers == 0 {
            return usage_error("--stamp and --check-order need --consumers 1 or more");
        }
        if self.order_checked && consumers < queues {
            return usage_error(format!("--check-order needs --consumers {queues} or more"));
        }
        if self.order_checked && self.body_bytes < ORDER_PREFIX_BYTES {
            return usage_error(format!(
                "--check-order needs --size {ORDER_PREFIX_BYTES} or more"
            ));
        }
        if self.stamped && self.body_bytes < TIMESTAMP_BYTES {
            return usage_error(format!("--stamp needs --size {TIMESTAMP_BYTES} or more"));
        }
        Ok(())
    }

    fn check_topology(&self) -> Result<(), BenchError> {
        let queues = self.queue_count;
        if self.binding_count != queues && !self.exchange.allows_non_matching() {
            return usage_error("--bindings needs --exchange topic, headers or direct");
        }
        if self.apart && self.exchange != ExchangeKind::Topic {
            return usage_error("--apart needs --exchange topic");
        }
        if self.reach != 1 && self.exchange != ExchangeKind::Direct {
            return usage_error("--reach needs --exchange direct");
        }
        if self.reach > queues {
            return usage_error(format!("--reach must be 1 to {queues}, the queue count"));
        }
        if self.binding_count < queues {
            return usage_error(format!("{queues} queues need --bindings {queues} or more"));
        }
        if self.exchange.routes_to_all_queues() && queues > 10_000 {
            return usage_error("a message can go to at most 10000 queues; lower --queues");
        }
        // With `--expiration`, a publisher repeats 256 distinct messages, each addressed to one
        // queue. Further queues would get no messages.
        if self.expiration.is_some() && queues > 256 {
            return usage_error("--expiration needs --queues 256 or fewer");
        }
        if self.delay.is_some() && self.exchange == ExchangeKind::Default {
            return usage_error("the default exchange cannot --delay; use --exchange direct");
        }
        if self.dead_queue_count > 0 && !self.exchange.routes_to_all_queues() {
            return usage_error("--dead-queues needs --exchange fanout, topic or headers");
        }
        if self.existing && self.name.is_none() {
            return usage_error("--existing needs the --name that a run with --keep used");
        }
        if self.name.as_ref().is_some_and(|name| name.len() > 100) {
            return usage_error("--name must be at most 100 bytes");
        }
        Ok(())
    }

    fn check_scenario(&self) -> Result<(), BenchError> {
        let consumes = self.consumer_count > 0;
        let confirms = self.window.is_some();
        let problem = match self.scenario.kind {
            Kind::Deletion | Kind::Backlog(_) if !confirms => "needs --confirm 1 or more",
            Kind::Deletion if consumes => "does not consume; remove --consumers",
            Kind::Deletion if !self.exchange.allows_non_matching() => {
                "needs --exchange topic, headers or direct"
            }
            Kind::Backlog(AfterStore::Drain) if !consumes => "needs --consumers 1 or more",
            Kind::IdleConnections | Kind::Declare(_) | Kind::Churn(_)
                if consumes || self.publisher_count > 1 =>
            {
                "sends no messages; remove --publishers and --consumers"
            }
            Kind::Flow
            | Kind::BesideBulk
            | Kind::Backlog(_)
            | Kind::IdleConnections
            | Kind::Declare(_)
            | Kind::Deletion
            | Kind::Churn(_) => return Ok(()),
        };
        usage_error(format!("scenario {} {problem}", self.scenario.name))
    }

    /// Returns the reason that the option `name` has no effect, or `None` if it has one.
    fn unused_reason(&self, name: &str, explicit_options: &[String]) -> Option<String> {
        let has_message_count = explicit_options.iter().any(|option| option == "messages");
        let is_one_of = |names: &str| contains_option(names, name);
        let kind = self.scenario.kind;
        let scenario = self.scenario.name;

        let reason = if is_one_of("scenario uri ca-file pid data-dir json quiet") {
            return None;
        } else if is_one_of("seconds warmup") && has_message_count {
            "--messages ends the run; remove one of them"
        } else if is_one_of("matches") && !self.exchange.has_patterns() {
            "it is for --exchange topic or headers; use --queues N"
        } else if let Some(used) = supported_options(kind) {
            if is_one_of(used) {
                return None;
            }
            let options = used.replace(' ', ", --");
            return Some(format!(
                "scenario {scenario} uses only --{options}, and those for the broker and the output"
            ));
        } else if is_unused_by_backlog_scenario(kind, name) {
            "this scenario does not use it"
        } else if self.consumer_count == 0 && is_one_of("ack ack-batch prefetch backlog") {
            "there are no consumers; add --consumers N"
        } else if self.expiration.is_some() && is_one_of("backlog") {
            "expired messages are never delivered, so --expiration turns this limit off"
        } else if self.acks == AckMode::Auto && is_one_of("ack-batch prefetch") {
            "--ack auto sends no acknowledgements; use --ack manual"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }
}

/// Whether `kind` is a scenario that stores a backlog and does not use the option `name`.
fn is_unused_by_backlog_scenario(kind: Kind, name: &str) -> bool {
    let Kind::Backlog(after_store) = kind else {
        return false;
    };
    if contains_option("seconds warmup hold backlog reach", name) {
        return true;
    }
    let consumes = after_store == AfterStore::Drain;
    !consumes && contains_option("consumers ack ack-batch prefetch stamp check-order", name)
}

/// Returns the space-separated names of the options that a kind of scenario uses, or `None` if it
/// uses nearly all of them.
fn supported_options(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Flow | Kind::Backlog(_) => return None,
        Kind::Deletion => {
            "publishers size persistent transient confirm rate seconds warmup exchange bindings \
             queue-type"
        }
        Kind::BesideBulk => {
            "publishers consumers queues queue-type real-queues size real-messages persistent \
             transient confirm ack ack-batch prefetch rate seconds warmup"
        }
        Kind::IdleConnections => "connections",
        Kind::Declare(_) => {
            "queues matches bindings exchange queue-type real-queues dead-queues name keep"
        }
        Kind::Churn(ChurnResource::Connections | ChurnResource::Channels) => "seconds messages",
        Kind::Churn(ChurnResource::Queues) => "seconds messages queue-type name",
        Kind::Churn(ChurnResource::Bindings) => {
            "seconds messages queue-type name exchange bindings queues matches"
        }
    })
}
