//! The options of `menzil bench mqtt`.

use super::names::TOPICS_MAX;
use super::scenario::{Kind, SCENARIOS};
use super::wire::Version;
use crate::BenchError;
use crate::cli::{self, Common, contains_option, count_parser, size_parser, usage_error};
use crate::publisher::TIMESTAMP_BYTES;
use crate::scenario::Scenario;
use crate::stream::Tls;
use clap::parser::ValueSource;
use clap::{ArgMatches, Parser};
use menzil_parse::amqp_url::split_address;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

/// The maximum number of publishers, and also of subscribers.
const LINKS_MAX: u64 = 2000;
const CONNECTIONS_MAX: u64 = 500_000;
const TLS_PORT: u16 = 8883;
const NAME_BYTES_MAX: usize = 1000;

/// Load an MQTT 3.1.1 or 5.0 broker and measure it
#[derive(Debug, Clone, Parser)]
#[command(name = "mqtt", after_help = cli::after_help(SCENARIOS))]
pub(crate) struct Options {
    /// A set of default options, listed below. Without one: one publisher
    /// and one subscriber on one topic, QoS 0, at full speed
    #[arg(long = "scenario", value_name = "NAME", value_parser = cli::scenario_names(SCENARIOS))]
    #[arg(hide_possible_values = true, verbatim_doc_comment)]
    pub(crate) scenario_name: Option<String>,
    /// The broker
    #[arg(long = "connect", value_name = "HOST:PORT", value_parser = parse_address)]
    #[arg(default_value = "127.0.0.1:1883")]
    pub(crate) address: SocketAddr,
    /// Connect with TLS; the default port is then 8883
    #[arg(long = "tls")]
    pub(crate) secure: bool,
    /// PEM file with the CAs to trust for TLS (default: the system's)
    #[arg(long, value_name = "FILE", requires = "secure")]
    pub(crate) ca_file: Option<PathBuf>,
    /// User name
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Password
    #[arg(long, value_name = "TEXT")]
    pub(crate) password: Option<String>,
    /// Protocol version: 3.1.1 or 5
    #[arg(long, default_value = "3.1.1", value_parser = parse_version)]
    pub(crate) version: Version,
    /// Number of publishers
    #[arg(long = "publishers", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, LINKS_MAX))]
    pub(crate) publisher_count: u64,
    /// Number of subscribers; each gets every message
    #[arg(long = "subscribers", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(0, LINKS_MAX))]
    pub(crate) subscriber_count: u64,
    /// Topics used in turn; the filter for several is bench/NAME/#
    #[arg(
        long = "topics",
        value_name = "N",
        default_value = "1",
        hide_default_value = true
    )]
    #[arg(value_parser = count_parser::<u64>(1, TOPICS_MAX))]
    pub(crate) topic_count: u64,
    /// Divide the topics among the subscribers, who subscribe by name
    #[arg(long)]
    pub(crate) apart: bool,
    /// Divide the subscribers into N shared subscriptions
    #[arg(long = "shared", value_name = "N", default_value = "0")]
    #[arg(value_parser = count_parser::<u64>(0, LINKS_MAX))]
    pub(crate) group_count: u64,
    /// Extra non-matching filters per client
    #[arg(long = "filters", value_name = "N", default_value = "0")]
    #[arg(value_parser = count_parser::<u64>(0, 1_000_000))]
    pub(crate) filter_count: u64,
    /// QoS of publishes and subscriptions (default: 0)
    #[arg(long, value_name = "0|1|2", value_parser = count_parser::<u8>(0, 2))]
    pub(crate) qos: Option<u8>,
    /// QoS of publishes only
    #[arg(long, value_name = "0|1|2", value_parser = count_parser::<u8>(0, 2))]
    pub(crate) pub_qos: Option<u8>,
    /// QoS of subscriptions only
    #[arg(long, value_name = "0|1|2", value_parser = count_parser::<u8>(0, 2))]
    pub(crate) sub_qos: Option<u8>,
    /// Payload size
    #[arg(long = "size", value_name = "BYTES", default_value = "100")]
    #[arg(value_parser = size_parser(0, 128 << 20))]
    pub(crate) payload_bytes: usize,
    /// QoS 1 and 2: unacknowledged publishes per publisher
    #[arg(long, value_name = "N", default_value = "100", value_parser = count_parser::<u16>(0, 65_535))]
    pub(crate) window: u16,
    /// Messages per second over all publishers (default: 0, no limit)
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(0, 1_000_000_000))]
    pub(crate) rate: Option<u64>,
    /// Pause publishers at N missing deliveries
    #[arg(long = "backlog", value_name = "N", default_value = "10000")]
    #[arg(value_parser = count_parser::<u64>(1, 1_000_000_000))]
    pub(crate) backlog_max: u64,
    /// Measure latency to delivery, with a timestamp in each payload
    #[arg(long = "stamp")]
    pub(crate) stamped: bool,
    /// Subscribers are offline while messages are published, then reconnect
    #[arg(long)]
    pub(crate) offline: bool,
    /// Number of retained messages to store
    #[arg(long = "retained", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, TOPICS_MAX))]
    pub(crate) retained_count: u64,
    /// Number of connections to open
    #[arg(long = "connections", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, CONNECTIONS_MAX))]
    pub(crate) connection_count: u64,
    /// Number of persistent sessions to create
    #[arg(long = "sessions", value_name = "N", default_value = "1")]
    #[arg(value_parser = count_parser::<u64>(1, CONNECTIONS_MAX))]
    pub(crate) session_count: u64,
    /// New connections per second (default: 0, no limit)
    #[arg(long, value_name = "N", value_parser = count_parser::<u64>(0, 1_000_000))]
    pub(crate) ramp: Option<u64>,
    /// Part of all topics and client identifiers (default: random)
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Do not delete sessions and retained messages at the end
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) common: Common,

    // The remaining fields are not options. `from_args` computes them from the options above.
    #[arg(skip = Scenario::unnamed(Kind::Flow))]
    pub(crate) scenario: Scenario<Kind>,
    #[arg(skip)]
    pub(crate) publish_qos: u8,
    #[arg(skip)]
    pub(crate) subscribe_qos: u8,
    #[arg(skip)]
    pub(crate) tls: Option<Tls>,
}

/// Resolves an address such as `localhost`, `localhost:1884` or `[::1]:1883`. The default port is
/// 1883.
fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    const EXPECTED: &str = "expected HOST or HOST:PORT, without a scheme, and a host that resolves";
    if text.contains("://") {
        return Err(EXPECTED);
    }
    let with_port = || format!("{text}:1883").to_socket_addrs();
    let addresses = text
        .to_socket_addrs()
        .or_else(|_| with_port())
        .map_err(|_| EXPECTED)?;
    // `localhost` is both 127.0.0.1 and ::1, and brokers listen on the former more often.
    addresses.min_by_key(SocketAddr::is_ipv6).ok_or(EXPECTED)
}

fn parse_version(text: &str) -> Result<Version, &'static str> {
    match text {
        "3.1.1" | "311" | "4" => Ok(Version::V311),
        "5" | "5.0" => Ok(Version::V5),
        _ => Err("expected 3.1.1 or 5"),
    }
}

/// Whether `name` can be one level of a topic name.
fn is_valid_run_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(['/', '+', '#', '\0'])
}

impl Options {
    /// Parses and checks the arguments, on top of their scenario's defaults.
    pub(crate) fn from_args(args: &[String]) -> Result<Self, BenchError> {
        let (mut options, mut matches) = cli::parse::<Self>(args)?;
        let explicit = cli::explicit_options::<Self>(&matches);
        // The first parse found the scenario. Parse again with its defaults in front, so that the
        // user's options override them.
        if let Some(scenario) = Scenario::find(SCENARIOS, options.scenario_name.as_deref()) {
            (options, matches) = cli::parse::<Self>(&scenario.prepend_options(args))?;
            options.scenario = scenario;
        }
        options.compute_derived_fields(&matches);
        options.common.check()?;
        options.check_combination()?;
        options.check_unused(&explicit)?;
        if options.secure {
            options.load_tls(&matches)?;
        }
        Ok(options)
    }

    fn load_tls(&mut self, matches: &ArgMatches) -> Result<(), BenchError> {
        if let Kind::IdleConnections | Kind::IdleSessions | Kind::Storm = self.scenario.kind {
            let scenario = self.scenario.name;
            return usage_error(format!("scenario {scenario} does not support --tls"));
        }
        // The certificate must name the host as the user wrote it, not its resolved address.
        let explicit = if matches.value_source("address") == Some(ValueSource::CommandLine) {
            matches
                .get_raw("address")
                .and_then(|mut values| values.next_back()?.to_str())
        } else {
            None
        };
        let Ok((host, port)) = split_address(explicit.unwrap_or("127.0.0.1"), TLS_PORT) else {
            return usage_error("--connect needs brackets around an IPv6 address");
        };
        self.address.set_port(port);
        self.tls = Some(Tls::new(host, self.ca_file.as_deref())?);
        Ok(())
    }

    /// Computes the effective QoS levels, and turns a rate of 0 into no limit.
    fn compute_derived_fields(&mut self, matches: &ArgMatches) {
        // `--pub-qos` and `--sub-qos` override `--qos` only if they follow it on the command line.
        let effective_qos = |id, specific: Option<u8>| match specific {
            Some(qos) if matches.index_of(id) > matches.index_of("qos") => qos,
            Some(_) | None => self.qos.unwrap_or(0),
        };
        self.publish_qos = effective_qos("pub_qos", self.pub_qos);
        self.subscribe_qos = effective_qos("sub_qos", self.sub_qos);
        if self.publish_qos == 0 {
            self.window = 0;
        }
        self.rate = self.rate.filter(|rate| *rate > 0);
        self.ramp = self.ramp.filter(|ramp| *ramp > 0);
    }

    /// Returns the number of deliveries for each publish, or 0 without subscribers.
    pub(crate) fn deliveries_per_publish(&self) -> u64 {
        match (self.subscriber_count, self.group_count) {
            (0, _) => 0,
            (_, 0) if self.apart => 1,
            (subscribers, 0) => subscribers,
            (_, groups) => groups,
        }
    }

    fn check_combination(&self) -> Result<(), BenchError> {
        let subscribers = self.subscriber_count;
        let groups = self.group_count;
        if let Some(name) = &self.name
            && !is_valid_run_name(name)
        {
            return usage_error("--name is part of topic names; use 1 to 1000 letters and digits");
        }
        if self.password.is_some() && self.user.is_none() && self.version == Version::V311 {
            return usage_error("--password needs --user in MQTT 3.1.1");
        }
        if self.publish_qos > 0 && self.window == 0 {
            return usage_error("--window must be 1 or more");
        }
        if self.stamped && self.payload_bytes < TIMESTAMP_BYTES {
            return usage_error(format!("--stamp needs --size {TIMESTAMP_BYTES} or more"));
        }
        if self.stamped && (subscribers == 0 || self.offline) {
            return usage_error("--stamp needs a connected subscriber");
        }
        if self.apart && self.topic_count < subscribers {
            return usage_error(format!("--apart needs --topics {subscribers} or more"));
        }
        if self.apart && groups > 0 {
            return usage_error("--apart and --shared cannot be used together");
        }
        if groups > subscribers {
            return usage_error(format!("--shared needs --subscribers {groups} or more"));
        }
        if self.offline && subscribers == 0 {
            return usage_error("--offline needs --subscribers 1 or more");
        }
        self.check_qos()
    }

    /// Refuses QoS 0 where the run depends on acknowledgements or stored messages.
    fn check_qos(&self) -> Result<(), BenchError> {
        if self.offline && self.publish_qos.min(self.subscribe_qos) == 0 {
            return usage_error("--offline needs --qos 1 or 2");
        }
        let kind = self.scenario.kind;
        let is_subscribe_qos_too_low =
            matches!(kind, Kind::Storm | Kind::Puback) && self.subscribe_qos == 0;
        let is_publish_qos_too_low = kind == Kind::Puback && self.publish_qos == 0;
        if is_subscribe_qos_too_low || is_publish_qos_too_low {
            return usage_error("this scenario needs --qos 1 or 2");
        }
        Ok(())
    }

    /// Refuses an option that the user gave and that has no effect on this run.
    fn check_unused(&self, explicit: &[String]) -> Result<(), BenchError> {
        const COMMON_OPTIONS: &str =
            "scenario connect tls ca-file user password version name pid data-dir json quiet";
        let scenario_options = match self.scenario.kind {
            Kind::Flow if self.offline => {
                "publishers subscribers topics filters apart shared qos pub-qos sub-qos size \
                 window rate offline messages seconds keep"
            }
            Kind::Flow => {
                "publishers subscribers topics filters apart shared qos pub-qos sub-qos size \
                 window rate backlog offline stamp messages seconds warmup"
            }
            Kind::Retained(_) => "publishers retained qos pub-qos sub-qos size window rate keep",
            Kind::IdleConnections => "connections ramp filters qos sub-qos",
            Kind::IdleSessions => "sessions ramp filters qos sub-qos keep",
            Kind::Storm => "connections ramp filters qos sub-qos keep",
            Kind::Puback => "qos pub-qos sub-qos size messages",
        };
        for name in explicit {
            if name == "window" && self.publish_qos == 0 {
                return usage_error("--window has no effect with QoS 0; add --qos 1 or --qos 2");
            }
            if !contains_option(COMMON_OPTIONS, name) && !contains_option(scenario_options, name) {
                let scenario = self.scenario.name;
                return usage_error(format!("--{name} has no effect in scenario {scenario}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, BenchError> {
        Options::from_args(&cli::split_arguments(line))
    }

    #[test]
    fn an_address_may_lack_its_port() {
        for (text, expected) in [
            ("127.0.0.1", "127.0.0.1:1883"),
            ("127.0.0.1:1", "127.0.0.1:1"),
            ("localhost", "127.0.0.1:1883"),
            ("[::1]", "[::1]:1883"),
            ("[::1]:7", "[::1]:7"),
        ] {
            assert_eq!(parse_address(text).unwrap().to_string(), expected);
        }
        for text in ["mqtt://127.0.0.1", "127.0.0.1:", "127.0.0.1:99999", ""] {
            assert!(parse_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn user_options_override_a_scenarios_defaults() {
        let options = parse("--window=7 --scenario qos1 --json").unwrap();
        assert_eq!((options.window, options.common.json), (7, true));
        assert_eq!((options.publish_qos, options.subscribe_qos), (1, 1));
        let options = parse("--scenario qos2 --sub-qos 0 --version 5").unwrap();
        assert_eq!((options.publish_qos, options.subscribe_qos), (2, 0));
        assert_eq!((options.version, options.window), (Version::V5, 20));
        let options = parse("--pub-qos 0 --qos 1 --qos 2").unwrap();
        assert_eq!((options.publish_qos, options.subscribe_qos), (2, 2));
        for scenario in SCENARIOS {
            let line = format!("--scenario {}", scenario.name);
            assert!(parse(&line).is_ok(), "{line}");
        }
    }

    #[test]
    fn a_publish_leads_to_as_many_deliveries_as_are_asked_for() {
        for (line, deliveries) in [
            ("", 1),
            ("--subscribers 0", 0),
            ("--scenario fanout0", 100),
            ("--scenario fanin", 1),
            ("--scenario shared --shared 2", 2),
            ("--subscribers 5 --topics 10 --apart", 1),
        ] {
            let options = parse(line).unwrap();
            assert_eq!(options.deliveries_per_publish(), deliveries, "{line}");
        }
    }

    #[test]
    fn invalid_options_are_refused_with_a_hint() {
        for (line, hint) in [
            ("--scenario nothing", "values: qos0"),
            ("--qos 3", "0 to 2"),
            ("--qos", "--qos <0|1|2>"),
            ("--json=yes", "unexpected value"),
            ("--version 3", "3.1.1 or 5"),
            ("--connect mqtt://x", "HOST:PORT"),
            ("--window 5", "--qos 1"),
            ("--qos 1 --window 0", "1 or more"),
            ("--qos 1 --window 70000", "0 to 65535"),
            ("--stamp --size 4", "--size 8"),
            ("--stamp --subscribers 0", "connected subscriber"),
            ("--subscribers 3 --apart", "--topics 3"),
            ("--shared 2", "--subscribers 2"),
            ("--offline", "--qos 1"),
            ("--scenario offline --warmup 3", "has no effect"),
            ("--scenario storm --size 3", "has no effect"),
            ("--name a/b", "letters"),
            ("--password x", "--user"),
            ("--pid 0", "1 to"),
            ("--seconds 0", "0.5"),
            ("--data-dir /nowhere/at/all", "not a directory"),
        ] {
            let text = parse(line).unwrap_err().to_string();
            assert!(text.contains(hint), "{line}: {text}");
        }
    }
}
