//! The options of `menzil bench amqp`.

mod checks;

use crate::BenchError;
use crate::cli::{self, Common, count_parser, size_parser};
use crate::scenario::{Kind, SCENARIOS, Scenario};
use crate::uri::Target;
use clap::{Parser, ValueEnum};
use std::path::PathBuf;

/// The maximum number of publishers, and also of consumers.
const LINKS_MAX: u64 = 2000;
/// The maximum number of queues, and also of bindings.
const DECLARED_MAX: u64 = 2_000_000;
/// The longest delay in milliseconds, because the `x-delay` header is a signed 32-bit integer.
const DELAY_MILLISECONDS_MAX: u64 = (1 << 31) - 1;

/// The type of the exchange to which publishers send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExchangeKind {
    Default,
    Direct,
    Fanout,
    Topic,
    Headers,
}

impl ExchangeKind {
    /// The exchange type as the protocol names it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
        }
    }

    /// Whether each message goes to all queues, instead of one queue in rotation.
    pub(crate) fn routes_to_all_queues(self) -> bool {
        match self {
            Self::Default | Self::Direct => false,
            Self::Fanout | Self::Topic | Self::Headers => true,
        }
    }

    /// Whether the exchange's bindings are patterns, so that different bindings can match one
    /// message.
    pub(crate) fn has_patterns(self) -> bool {
        matches!(self, Self::Topic | Self::Headers)
    }

    /// Whether there may be bindings that match no message.
    pub(crate) fn allows_non_matching(self) -> bool {
        self.has_patterns() || self == Self::Direct
    }
}

/// How a consumer acknowledges its deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckMode {
    /// The broker settles on delivery.
    Auto,
    /// One `basic.ack` for this number of deliveries, with `multiple` set if it is more than one.
    Every(u64),
}

/// Load an AMQP 0-9-1 broker and measure it
#[derive(Debug, Clone, Parser)]
#[command(name = "amqp", after_help = cli::after_help(SCENARIOS))]
pub(crate) struct Options {
    /// A set of default options, listed below. Without one: one publisher
    /// and one consumer on one queue, at full speed
    #[arg(long = "scenario", value_name = "NAME", value_parser = cli::scenario_names(SCENARIOS))]
    #[arg(hide_possible_values = true, verbatim_doc_comment)]
    pub(crate) scenario_name: Option<String>,
    /// The broker
    #[arg(long = "uri", value_name = "URI", value_parser = Target::parse)]
    #[arg(default_value = "amqp://guest:guest@127.0.0.1:5672/%2f")]
    pub(crate) target: Target,
    /// PEM file with the CAs to trust for amqps:// (default: the system's)
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Number of publishers
    #[arg(long = "publishers", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, LINKS_MAX))]
    pub(crate) publisher_count: u64,
    /// Number of consumers (default: one per queue; one for a backlog)
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(0, LINKS_MAX))]
    pub(crate) consumers: Option<u64>,
    /// Connections shared by publishers and consumers (default: one each)
    #[arg(long = "connections", value_name = "N", value_parser = count_parser::<u64>(1, 60_000))]
    pub(crate) connection_count: Option<u64>,
    /// Number of durable queues
    #[arg(long = "queues", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, DECLARED_MAX))]
    pub(crate) queue_count: u64,
    /// Same as --queues, for topic and headers exchanges
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(1, DECLARED_MAX))]
    #[arg(overrides_with = "queue_count")]
    pub(crate) matches: Option<u64>,
    /// The x-queue-type argument, such as classic or quorum
    #[arg(long, value_name = "TYPE")]
    pub(crate) queue_type: Option<String>,
    /// Give queues a length limit with reject-publish, a TTL of a day
    /// and a dead-letter exchange. The limit is 100 million messages
    #[arg(long, verbatim_doc_comment)]
    pub(crate) real_queues: bool,
    /// default (the default) or direct: each message goes to one queue,
    /// in turn. fanout, topic or headers: it goes to all queues
    #[arg(
        long,
        value_name = "TYPE",
        default_value = "default",
        verbatim_doc_comment
    )]
    #[arg(default_value_if("delay", clap::builder::ArgPredicate::IsPresent, "direct"))]
    #[arg(hide_possible_values = true, hide_default_value = true)]
    pub(crate) exchange: ExchangeKind,
    /// Total number of bindings; those beyond one per queue never match
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(0, DECLARED_MAX))]
    pub(crate) bindings: Option<u64>,
    /// Topic: non-matching bindings share no word with the routing key
    #[arg(long)]
    pub(crate) apart: bool,
    /// Direct: each message goes to N queues on average
    #[arg(long, value_name = "N", default_value = "1", value_parser = count_parser::<u64>(1, DECLARED_MAX))]
    pub(crate) reach: u64,
    /// Extra queues that get every message and have no consumer
    #[arg(long = "dead-queues", value_name = "N", default_value = "0")]
    #[arg(value_parser = count_parser::<u64>(0, 1000))]
    pub(crate) dead_queue_count: u64,
    /// Messages left unacknowledged in a separate queue
    #[arg(long = "hold", value_name = "N", default_value = "0")]
    #[arg(value_parser = count_parser::<u64>(0, 60_000))]
    pub(crate) held_count: u64,
    /// Body size
    #[arg(long = "size", value_name = "BYTES", default_value = "100")]
    #[arg(value_parser = size_parser(0, 128 << 20))]
    pub(crate) body_bytes: usize,
    /// Publish mandatory messages with 250 bytes of properties: their own
    /// IDs, a timestamp, a content type and three headers
    #[arg(long, verbatim_doc_comment)]
    pub(crate) real_messages: bool,
    /// Publish persistent messages
    #[arg(long)]
    pub(crate) persistent: bool,
    /// Publish transient messages (the default)
    #[arg(long, overrides_with = "persistent")]
    pub(crate) transient: bool,
    /// Give messages a TTL in this range of milliseconds
    #[arg(long, value_name = "MS-MS", value_parser = parse_expiration)]
    pub(crate) expiration: Option<(u64, u64)>,
    /// Delay messages in an x-delayed-message exchange, which routes like
    /// --exchange (default: direct). --stamp then reports lateness
    #[arg(long, value_name = "MS-MS", value_parser = parse_delay, verbatim_doc_comment)]
    pub(crate) delay: Option<(u64, u64)>,
    /// Use confirms, with at most N unconfirmed per publisher (0: off)
    #[arg(long = "confirm", value_name = "N", value_parser = count_parser::<u64>(0, 10_000_000))]
    pub(crate) window: Option<u64>,
    /// Acknowledgement mode (default: auto)
    #[arg(long, value_name = "MODE", value_parser = ["auto", "manual"])]
    pub(crate) ack: Option<String>,
    /// Acknowledge manually, once per N deliveries (default: 1)
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(1, u64::MAX))]
    pub(crate) ack_batch: Option<u64>,
    /// Unacknowledged deliveries per consumer (default: 200; 0: no limit)
    #[arg(long, value_name = "N", value_parser = count_parser::<u16>(0, 65_535))]
    pub(crate) prefetch: Option<u16>,
    /// Messages per second over all publishers (default: 0, no limit)
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(0, 1_000_000_000))]
    pub(crate) rate: Option<u64>,
    /// Pause publishers at N undelivered messages
    #[arg(long = "backlog", value_name = "N", default_value = "10000")]
    #[arg(value_parser = count_parser::<u64>(1, 1_000_000_000))]
    pub(crate) backlog_max: u64,
    /// Measure latency to delivery, with a timestamp in each body
    #[arg(long = "stamp")]
    pub(crate) stamped: bool,
    /// Number the messages, and fail on reordering or duplicates
    #[arg(long = "check-order")]
    pub(crate) order_checked: bool,
    /// Prefix of all declared names (default: bench.RANDOM)
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Delete nothing at the end
    #[arg(long)]
    pub(crate) keep: bool,
    /// Use the queues and messages that a run with --keep left
    #[arg(long)]
    pub(crate) existing: bool,
    #[command(flatten)]
    pub(crate) common: Common,

    // The remaining fields are not options. `from_args` computes them from the options above.
    #[arg(skip = Scenario::unnamed(Kind::Flow))]
    pub(crate) scenario: Scenario<Kind>,
    #[arg(skip)]
    pub(crate) consumer_count: u64,
    #[arg(skip)]
    pub(crate) binding_count: u64,
    #[arg(skip)]
    pub(crate) prefetch_count: u16,
    #[arg(skip = AckMode::Auto)]
    pub(crate) acks: AckMode,
}

/// Parses a number or a range, such as `5000` or `1000-5000`.
fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (min.parse(), max.parse()) {
        (Ok(min), Ok(max)) if min <= max => Ok((min, max)),
        _ => Err("expected milliseconds or an ascending range, such as 1000-5000".to_owned()),
    }
}

/// Parses `--expiration`. Both ends need the same number of digits, so that all messages have the
/// same length.
fn parse_expiration(text: &str) -> Result<(u64, u64), String> {
    let range = parse_range(text)?;
    match text.split_once('-') {
        Some((min, max)) if min.len() != max.len() => {
            Err("both ends need the same number of digits".to_owned())
        }
        Some(_) | None => Ok(range),
    }
}

fn parse_delay(text: &str) -> Result<(u64, u64), String> {
    let (min, max) = parse_range(text)?;
    if min < 1 || max > DELAY_MILLISECONDS_MAX {
        return Err(format!(
            "expected 1 to {DELAY_MILLISECONDS_MAX} milliseconds"
        ));
    }
    Ok((min, max))
}

impl Options {
    /// Parses and checks the arguments, on top of their scenario's defaults.
    pub(crate) fn from_args(args: &[String]) -> Result<Self, BenchError> {
        let (mut options, matches) = cli::parse::<Self>(args)?;
        // The first parse found the scenario. Parse again with its defaults in front, so that the
        // user's options override them.
        if let Some(scenario) = Scenario::find(SCENARIOS, options.scenario_name.as_deref()) {
            (options, _) = cli::parse::<Self>(&scenario.prepend_options(args))?;
            options.scenario = scenario;
        }
        options.compute_derived_fields();
        options.check(&cli::explicit_options::<Self>(&matches))?;
        options.target.load_tls(options.ca_file.as_deref())?;
        Ok(options)
    }

    /// Computes the fields whose defaults depend on other options, and turns `--confirm 0` and
    /// `--rate 0` into `None`.
    fn compute_derived_fields(&mut self) {
        self.queue_count = self.matches.unwrap_or(self.queue_count);
        self.binding_count = self.bindings.unwrap_or(self.queue_count);
        self.consumer_count = self.consumers.unwrap_or(match self.scenario.kind {
            Kind::Flow | Kind::BesideBulk => self.queue_count,
            Kind::Backlog(_) => 1,
            Kind::IdleConnections | Kind::Declare(_) | Kind::Churn(_) | Kind::Deletion => 0,
        });
        self.acks = match (self.ack.as_deref(), self.ack_batch) {
            (Some("auto"), _) | (None, None) => AckMode::Auto,
            (_, batch) => AckMode::Every(batch.unwrap_or(1)),
        };
        let prefetch_default = if self.acks == AckMode::Auto { 0 } else { 200 };
        self.prefetch_count = self.prefetch.unwrap_or(prefetch_default);
        if self.expiration.is_some() {
            // Turn the backlog limit off, because expired messages are never delivered. The engine
            // adds its delivery count to the limit, so `u64::MAX` itself would overflow.
            self.backlog_max = u64::MAX / 2;
        }
        self.window = self.window.filter(|window| *window > 0);
        self.rate = self.rate.filter(|rate| *rate > 0);
    }

    /// Returns the number of deliveries for each publish, or 0 without consumers.
    pub(crate) fn deliveries_per_publish(&self) -> u64 {
        match (self.consumer_count, self.exchange.routes_to_all_queues()) {
            (0, _) => 0,
            (_, true) => self.queue_count,
            (_, false) => self.reach,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, BenchError> {
        Options::from_args(&cli::split_arguments(line))
    }

    fn refusal(line: &str) -> String {
        match parse(line) {
            Err(BenchError::Usage(text)) => text,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn user_options_override_a_scenarios_defaults() {
        let options = parse("--confirm=7 --scenario confirm --json").unwrap();
        assert_eq!(
            (options.window, options.consumer_count, options.common.json),
            (Some(7), 0, true)
        );
        assert!(options.persistent);
        assert!(!parse("--scenario confirm --transient").unwrap().persistent);
        assert_eq!(parse("--scenario latency").unwrap().rate, Some(1000));
        assert_eq!(parse("--scenario=fanout").unwrap().consumer_count, 10);
        assert_eq!(
            parse("--scenario drain --ack auto").unwrap().acks,
            AckMode::Auto
        );
        assert_eq!(
            parse("--seconds 0.25").unwrap().common.measured,
            std::time::Duration::from_millis(250)
        );
    }

    #[test]
    fn without_a_scenario_any_load_can_be_put_together() {
        let options = parse(
            "--publishers 3 --consumers 2 --connections 2 --queues 4 --exchange topic \
             --bindings 1_000 --size 2k --ack-batch 5 --rate 10k --messages 1M",
        )
        .unwrap();
        assert_eq!(options.deliveries_per_publish(), 4);
        assert_eq!(
            (options.body_bytes, options.acks),
            (2048, AckMode::Every(5))
        );
        assert_eq!((options.prefetch_count, options.binding_count), (200, 1000));
        assert_eq!(
            (options.rate, options.common.message_count),
            (Some(10_000), Some(1_000_000))
        );
        assert_eq!(parse("--queues 4").unwrap().deliveries_per_publish(), 1);
        assert_eq!(parse("--consumers 0").unwrap().deliveries_per_publish(), 0);
        assert_eq!(parse("--confirm 0").unwrap().window, None);
    }

    #[test]
    fn invalid_options_are_refused_with_a_hint() {
        for (line, hint) in [
            ("--colour red", "--help"),
            ("--size", "--size <BYTES>"),
            ("--size many", "expected an integer"),
            ("--size 1.5", "expected an integer"),
            ("--seconds -1", "seconds"),
            ("--scenario chaos", "transient"),
            ("--scenario", "transient"),
            ("--exchange round", "fanout"),
            ("--ack sometimes", "manual"),
            ("--json=yes", "unexpected value"),
            ("--publishers 0", "1 to"),
            ("--prefetch 10 --ack-batch 11", "--prefetch"),
            ("--stamp --size 4", "--size 8"),
            ("--check-order --size 8", "--size 20"),
            ("--stamp --consumers 0", "--consumers"),
            ("--bindings 10", "--exchange topic"),
            ("--reach 6", "--exchange direct"),
            ("--exchange direct --queues 4 --reach 6", "1 to 4"),
            ("--exchange direct --apart", "--exchange topic"),
            ("--expiration soon", "such as 1000-5000"),
            ("--expiration 500-1000", "number of digits"),
            ("--delay soon", "such as 1000-5000"),
            ("--delay 9-5", "ascending"),
            ("--delay 0", "1 to"),
            ("--delay 5 --exchange default", "--exchange direct"),
            ("--existing", "--name"),
            ("--uri http://x", "amqp://"),
            ("--uri localhost:5672", "use --uri amqp://localhost:5672"),
            ("--uri me:secret@host", "use --uri amqp://me:secret@host"),
            ("--scenario drain --consumers 0", "--consumers"),
            ("--pid 0", "1 to"),
            ("--queues 5000", "--consumers"),
            ("--scenario churn-channels --publishers 4", "--publishers"),
        ] {
            let text = refusal(line);
            assert!(text.contains(hint), "{line}: {text}");
        }
    }

    #[test]
    fn what_would_do_nothing_is_refused_with_the_reason() {
        for (line, reason) in [
            ("--matches 3", "--exchange topic"),
            ("--scenario fanout --matches 3", "--queues N"),
            (
                "--ack auto --ack-batch 50",
                "--ack auto sends no acknowledgements",
            ),
            (
                "--ack-batch 50 --ack auto",
                "--ack auto sends no acknowledgements",
            ),
            ("--prefetch 10", "--ack manual"),
            ("--ack auto --prefetch 10", "--ack manual"),
            ("--scenario confirm --ack-batch 5", "--consumers N"),
            ("--consumers 0 --backlog 5", "--consumers N"),
            ("--expiration 100 --backlog 5", "turns this limit off"),
            ("--scenario beside-bulk --stamp", "--stamp has no effect"),
            ("--messages 10 --seconds 5", "--messages ends the run"),
            ("--scenario backlog --seconds 5", "has no effect"),
            ("--scenario purge --ack-batch 5", "has no effect"),
            ("--scenario drain --hold 5", "has no effect"),
            ("--scenario beside-bulk --messages 5", "has no effect"),
            ("--scenario idle-queues --real-messages", "has no effect"),
            (
                "--scenario idle-connections --queues 5",
                "uses only --connections",
            ),
            (
                "--scenario idle-queues --messages 5",
                "--messages has no effect",
            ),
            ("--scenario bindings --size 5", "--size has no effect"),
            (
                "--scenario churn-channels --exchange topic",
                "--exchange has no effect",
            ),
        ] {
            let text = refusal(line);
            assert!(text.contains(reason), "{line}: {text}");
        }
        for line in [
            "--scenario topic --matches 3",
            "--scenario drain --ack auto",
            "--scenario drain --real-messages --real-queues",
            "--scenario beside-bulk --size 100 --consumers 1 --ack-batch 1",
            "--scenario drain --ack-batch 5 --prefetch 10",
            "--scenario manual-ack --prefetch 10",
            "--scenario confirm --consumers 1 --ack-batch 5",
            "--scenario idle-queues --exchange direct --name x --keep",
            "--scenario churn-bindings --exchange headers --messages 5",
            "--exchange direct --bindings 1k",
            "--exchange direct --queues 25 --reach 6",
            "--scenario topic --apart",
            "--scenario backlog --expiration 100000-999999",
            "--scenario delays --exchange topic --bindings 10",
            "--delay 900-30000 --consumers 0 --confirm 10",
            "--scenario delete-exchange --bindings 10 --exchange direct --seconds 1",
        ] {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line));
        }
    }

    #[test]
    fn every_scenario_is_a_valid_command_line() {
        for scenario in SCENARIOS {
            let options = parse(&format!("--scenario {}", scenario.name)).unwrap();
            assert_eq!(options.scenario.kind, scenario.kind);
        }
    }
}
