//! A load generator for any broker that speaks AMQP 0-9-1, AMQP 1.0, MQTT, STOMP or RabbitMQ's
//! stream protocol.
//!
//! It writes pre-encoded frames and only scans the frames it reads, so one thread can saturate a
//! broker core. A result row says so if the generator was the limit. Besides rates it reports the
//! broker's CPU time, resident memory and disk writes, read from `/proc` for the `--pid` process.
//!
//! It uses no async runtime and no protocol library, and does not reconnect.
//! Everything it declares has a random name and is deleted at the end.
//!
//! [`demo`] uses the same clients for the traffic of `menzil demo`.

// `mqtt` and `loopback` need epoll. On other systems, the code that supports them is unused.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod amqp1_load;
mod backlog;
mod blocking;
mod bulk;
mod churn;
mod cli;
mod connection;
mod consumer;
mod deletion;
pub mod demo;
mod disk;
mod engine;
mod error;
mod flow;
mod histogram;
mod idle;
mod link;
#[cfg(target_os = "linux")]
mod loopback;
mod meter;
mod mqtt;
mod numbers;
mod options;
mod process;
mod progress;
mod publisher;
mod real;
mod report;
mod scenario;
mod stomp_load;
mod stream;
mod stream_load;
mod topology;
mod unconfirmed;
mod uri;
mod wire;

pub use error::BenchError;

use options::Options;
use scenario::Kind;
use std::io::Write;

/// What `menzil bench --help` prints.
pub const USAGE: &str = "\
Generate load on a message broker and measure it.

  menzil bench amqp [options]      Load an AMQP 0-9-1 broker
  menzil bench amqp1 [options]     Load an AMQP 1.0 broker
  menzil bench mqtt [options]      Load an MQTT 3.1.1 or 5.0 broker
  menzil bench stomp [options]     Load a STOMP broker
  menzil bench stream [options]    Load a RabbitMQ stream protocol broker
  menzil bench disk [options]      Measure the disk's sync rate and bandwidth
  menzil bench loopback [options]  Measure loopback latency without a broker

Each command has its own --help. With a broker on this machine, try:

  menzil bench amqp
  menzil bench amqp --scenario confirm --pid $(pidof menzil)
";

/// The definition of `menzil bench`, for shell completions and the manual page.
pub fn command() -> clap::Command {
    // `--url` is declared here only for the help. The `menzil` program translates it into the
    // subcommand's own connection options before they are parsed.
    let url = |help: &'static str| {
        clap::Arg::new("url")
            .long("url")
            .value_name("URL")
            .help(help)
            .help_heading("Server")
    };
    let any_url = url(
        "The broker's management API or AMQP URL, unless the options above name\n\
         the broker (default: MENZIL_AMQP_URL or MENZIL_URL)",
    );
    let api_url = url("The broker's management API, unless --connect is given\n\
         (default: MENZIL_URL)");

    let command = clap::Command::new("bench")
        .about("Generate load on a message broker and measure it")
        .subcommand(cli::command::<Options>().arg(any_url.clone()))
        .subcommand(cli::command::<amqp1_load::Options>().arg(any_url))
        .subcommand(cli::command::<mqtt::Options>().arg(api_url.clone()))
        .subcommand(cli::command::<stomp_load::Options>().arg(api_url.clone()))
        .subcommand(cli::command::<stream_load::Options>().arg(api_url))
        .subcommand(cli::command::<disk::Options>());
    #[cfg(target_os = "linux")]
    let command = command.subcommand(cli::command::<loopback::Options>());
    command
}

/// Runs one load and writes its table (or, with `--json`, one JSON array) to standard output.
///
/// `args` are the arguments after `bench`: `amqp --scenario transient --size 100 …`.
pub fn run(args: impl IntoIterator<Item = String>) -> Result<(), BenchError> {
    let text = report(args)?;
    std::io::stdout().lock().write_all(text.as_bytes())?;
    Ok(())
}

/// Like [`run`], but returns the text. `help` and `--help` return the help text.
pub fn report(args: impl IntoIterator<Item = String>) -> Result<String, BenchError> {
    let args: Vec<String> = args.into_iter().collect();
    let is_help = |word: &String| matches!(word.as_str(), "help" | "--help" | "-h");
    let Some((name, rest)) = args.split_first().filter(|(name, _)| !is_help(name)) else {
        return Ok(USAGE.to_owned());
    };
    if rest.iter().any(is_help)
        && let Some(subcommand) = command().find_subcommand_mut(name)
    {
        return Ok(subcommand.render_help().to_string());
    }

    match name.as_str() {
        "amqp" => report_amqp(rest),
        #[cfg(target_os = "linux")]
        "mqtt" => mqtt::report(rest),
        "amqp1" => amqp1_load::report(rest),
        "stomp" => stomp_load::report(rest),
        "stream" => stream_load::report(rest),
        "disk" => disk::report(rest),
        #[cfg(target_os = "linux")]
        "loopback" => loopback::report(rest),
        #[cfg(not(target_os = "linux"))]
        "mqtt" | "loopback" => cli::usage_error(format!("menzil bench {name} runs only on Linux")),
        "" => Ok(USAGE.to_owned()),
        _ => cli::usage_error(unknown_subcommand(name, &args.join(" "))),
    }
}

fn report_amqp(args: &[String]) -> Result<String, BenchError> {
    let options = Options::from_args(args)?;
    let rows = match options.scenario.kind {
        Kind::Flow => flow::measure(&options)?,
        Kind::BesideBulk => bulk::measure(&options)?,
        Kind::Backlog(after_store) => backlog::measure(&options, after_store)?,
        Kind::IdleConnections => idle::measure_connections(&options)?,
        Kind::Declare(resource) => idle::measure_declarations(&options, resource)?,
        Kind::Deletion => deletion::measure(&options)?,
        Kind::Churn(resource) => churn::measure(&options, resource)?,
    };
    report::render(&rows, options.common.json)
}

/// Builds the error message for an unknown subcommand. If `line` seems only to lack the subcommand,
/// the message shows the corrected command.
fn unknown_subcommand(name: &str, line: &str) -> String {
    if let Some((before, after)) = line.split_once("--scenario disk") {
        format!(
            "missing command; use: menzil bench disk {}",
            format!("{before}{after}").trim()
        )
    } else if name.starts_with("--") {
        format!("missing command; use: menzil bench amqp {line}")
    } else {
        format!(
            "unknown command {name:?}; expected amqp, amqp1, mqtt, stomp, stream, disk or loopback"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_for(line: &str) -> Result<String, BenchError> {
        report(cli::split_arguments(line))
    }

    #[test]
    fn help_is_at_every_level() {
        assert_eq!(report_for("").unwrap(), USAGE);
        assert_eq!(report_for("--help").unwrap(), USAGE);
        assert!(report_for("amqp --help").unwrap().contains("--publishers"));
        assert!(report_for("mqtt --help").unwrap().contains("--subscribers"));
        assert!(report_for("disk -h").unwrap().contains("--dir"));
        assert!(report_for("loopback help").unwrap().contains("--pin"));
    }

    fn check_help<K>(name: &str, scenarios: &[scenario::Scenario<K>]) {
        let text = report_for(&format!("{name} --help")).unwrap();
        for scenario in scenarios {
            assert!(text.contains(&format!("\n  {} ", scenario.name)));
        }
        for line in text.lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }

    #[test]
    fn the_amqp_help_names_every_scenario_and_fits_a_terminal() {
        check_help("amqp", scenario::SCENARIOS);
        for other in ["", "amqp1", "stomp", "stream", "disk", "loopback"] {
            check_help::<Kind>(other, &[]);
        }
    }

    #[test]
    fn the_mqtt_help_names_every_scenario_and_fits_a_terminal() {
        check_help("mqtt", mqtt::scenario::SCENARIOS);
    }

    #[test]
    fn a_missing_subcommand_gets_a_suggestion() {
        for (line, text) in [
            (
                "--scenario fanout --size 5",
                "menzil bench amqp --scenario fanout --size 5",
            ),
            ("--scenario disk --dir x", "menzil bench disk --dir x"),
            (
                "kafka",
                "expected amqp, amqp1, mqtt, stomp, stream, disk or loopback",
            ),
        ] {
            assert!(
                report_for(line).unwrap_err().to_string().contains(text),
                "{line}"
            );
        }
    }
}
