//! Checks combinations of options. An option that would have no effect is an error, because the
//! user would assume that the results reflect it. A scenario's defaults are exempt from that check.

use super::{AckMode, ExchangeKind, LINKS_MAX, Options};
use crate::BenchError;
use crate::cli::{contains_option, usage_error};
use crate::consumer::ORDER_PREFIX_BYTES;
use crate::publisher::TIMESTAMP_BYTES;
use crate::scenario::{AfterStore, ChurnResource, Kind};

impl Options {
    /// Validates the options. `given` names those on the user's command line.
    pub(super) fn check(&self, given: &[String]) -> Result<(), BenchError> {
        self.common.check()?;
        for name in given {
            if let Some(reason) = self.unused_reason(name, given) {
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
        // A consumer could never complete a batch that exceeds its prefetch count. A prefetch count
        // of 0 means no limit.
        if let AckMode::Every(batch) = self.acks
            && (1..batch).contains(&u64::from(self.prefetch_count))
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
        // A publisher cycles through 256 expirations with one queue each, so further queues would
        // get no messages.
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
    fn unused_reason(&self, name: &str, given: &[String]) -> Option<String> {
        let has_message_count = given.iter().any(|option| option == "messages");
        let is_one_of = |names: &str| contains_option(names, name);
        let kind = self.scenario.kind;
        let scenario = self.scenario.name;
        let stores_only = matches!(kind, Kind::Backlog(AfterStore::Delete | AfterStore::Purge));
        let reason = if is_one_of("scenario uri ca-file pid data-dir json quiet") {
            return None;
        } else if is_one_of("seconds warmup") && has_message_count {
            "--messages ends the run; remove one of them"
        } else if is_one_of("matches") && !self.exchange.has_patterns() {
            "it is for --exchange topic or headers; use --queues N"
        } else if let Some(used) = only_options(kind) {
            if is_one_of(used) {
                return None;
            }
            let options = used.replace(' ', ", --");
            return Some(format!(
                "scenario {scenario} uses only --{options}, and those for the broker and the output"
            ));
        } else if (matches!(kind, Kind::Backlog(_))
            && is_one_of("seconds warmup hold backlog reach"))
            || (stores_only && is_one_of("consumers ack ack-batch prefetch stamp check-order"))
        {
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

/// Returns the space-separated names of the options that a kind of scenario uses, or `None` if it
/// uses nearly all of them.
fn only_options(kind: Kind) -> Option<&'static str> {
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
