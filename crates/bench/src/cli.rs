//! Command-line parsing that all subcommands share: value formats, scenarios and common options.

use crate::BenchError;
use crate::scenario::Scenario;
use clap::builder::PossibleValuesParser;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, Parser};
use menzil_parse::duration;
use menzil_parse::size::{self, Kilobyte};
use std::path::PathBuf;
use std::time::Duration;

/// Option names of other load generators, and the option to suggest for each. The table serves both
/// `amqp` and `mqtt`, so an option is suggested only if the subcommand has it.
const SUGGESTIONS: &[(&str, &str)] = &[
    ("window", "confirm"),
    ("producers", "publishers"),
    ("qos", "prefetch"),
    ("auto-ack", "ack"),
    ("time", "seconds"),
    ("pmessages", "messages"),
    ("flag", "persistent"),
    ("uri", "connect"),
    ("host", "connect"),
    ("port", "connect"),
    ("consumers", "subscribers"),
    ("confirm", "window"),
    ("inflight", "window"),
    ("payload", "size"),
    ("protocol", "version"),
    ("groups", "shared"),
];

const NOTES: &str = "
Counts accept k and M (10k is 10,000). Sizes use 1024 (2k is 2,048 bytes).
An option that has no effect on the run is an error.

Columns:
  done, /s     Operations completed in the measured time, and per second
  s/M          Broker CPU seconds per million operations (needs --pid)
  p50 to max   Latency in µs to the acknowledgement; with --stamp, to delivery
  RSS, grew    Broker memory at the end, and its growth (needs --pid)
  KiB each     Memory growth per connection, queue, session or stored message
  B/B, B each  Bytes written to disk per body byte, and per operation
  folder, peak Size of the data directory (this and B/B need --data-dir)
  lost         MQTT: missing deliveries or acknowledgements, or refused clients
  own CPU, µs  The generator's share of a core, and its CPU time per operation
  no core      Share of the time that the generator waited for a core
  void         The generator limited the rate: it used 90 % of a core
               (saturated), or would have if a core had been free (starved)";

// These options are shared by `amqp` and `mqtt`. This is not a doc comment, because clap would use
// it as the summary of those commands.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Measurement")]
pub(crate) struct Common {
    /// Time to measure, in seconds
    #[arg(long = "seconds", value_name = "S", default_value = "3", value_parser = parse_run_seconds)]
    pub(crate) measured: Duration,
    /// Time to run before measuring, in seconds
    #[arg(long, value_name = "S", default_value = "0.5", value_parser = parse_run_seconds)]
    pub(crate) warmup: Duration,
    /// End after N messages instead of after a time
    #[arg(long = "messages", value_name = "N", value_parser = count_parser::<u64>(1, 1_000_000_000_000))]
    pub(crate) message_count: Option<u64>,
    /// Report the CPU time and memory of this broker process
    #[arg(long, value_parser = count_parser::<u32>(1, u32::MAX.into()))]
    pub(crate) pid: Option<u32>,
    /// Report this data directory's size, and all writes to its disk
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    /// Do not print progress
    #[arg(long)]
    pub(crate) quiet: bool,
}

impl Common {
    pub(crate) fn check(&self) -> Result<(), BenchError> {
        if self.measured.is_zero() {
            return usage_error("--seconds must be greater than 0, such as 3 or 0.5");
        }
        match self.data_dir.as_ref().filter(|dir| !dir.is_dir()) {
            Some(dir) => usage_error(format!("--data-dir {} is not a directory", dir.display())),
            None => Ok(()),
        }
    }
}

/// Builds the definition of a subcommand. The last occurrence of an option wins, so that the user
/// can override a scenario's defaults.
pub(crate) fn command<T: Parser>() -> Command {
    let command = T::command().args_override_self(true).next_line_help(true);
    let name = format!("menzil bench {}", command.get_name());
    command.bin_name(name).mut_args(|arg| {
        let takes_value = arg.get_action().takes_values();
        arg.allow_hyphen_values(takes_value)
    })
}

/// Parses the arguments that follow a subcommand's name.
pub(crate) fn parse<T: Parser>(args: &[String]) -> Result<(T, ArgMatches), BenchError> {
    let mut command = command::<T>().no_binary_name(true);
    let parsed = command
        .try_get_matches_from_mut(args)
        .and_then(|matches| Ok((T::from_arg_matches(&matches)?, matches)));
    parsed.or_else(|mut error| {
        if let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidArg)
            && let Some(option) = suggestion(&command, word.trim_start_matches('-'))
        {
            error.insert(ContextKind::SuggestedArg, ContextValue::String(option));
        }
        usage_error(error.to_string().trim_start_matches("error: ").trim_end())
    })
}

/// Suggests an option for an unknown word that names a scenario or another tool's option.
fn suggestion(command: &Command, word: &str) -> Option<String> {
    let option = |name| command.get_arguments().find(|a| a.get_long() == Some(name));
    let scenarios = option("scenario")?.get_possible_values();
    if scenarios.iter().any(|name| name.get_name() == word) {
        return Some(format!("--scenario {word}"));
    }
    let (_, suggested) = SUGGESTIONS.iter().find(|(other, _)| *other == word)?;
    option(suggested).map(|_| format!("--{suggested}"))
}

/// The long names of the options that the user gave.
pub(crate) fn explicit_options<T: Parser>(matches: &ArgMatches) -> Vec<String> {
    T::command()
        .get_arguments()
        .filter(|arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine))
        .filter_map(|arg| arg.get_long().map(str::to_owned))
        .collect()
}

/// Whether a space-separated list of option names contains `name`.
pub(crate) fn contains_option(names: &str, name: &str) -> bool {
    names.split(' ').any(|listed_name| listed_name == name)
}

/// Returns a usage error with the message `text`.
pub(crate) fn usage_error<T>(text: impl Into<String>) -> Result<T, BenchError> {
    Err(BenchError::Usage(text.into()))
}

pub(crate) fn scenario_names<K>(scenarios: &[Scenario<K>]) -> PossibleValuesParser {
    scenarios.iter().map(|scenario| scenario.name).into()
}

/// Builds the end of `--help`: each scenario with its default options, wrapped at 80 characters,
/// and then an explanation of the report's columns.
pub(crate) fn after_help<K>(scenarios: &[Scenario<K>]) -> String {
    let mut lines = vec!["Scenarios:".to_owned()];
    for scenario in scenarios {
        lines.push(format!("  {:<18} {}", scenario.name, scenario.summary));
        push_wrapped_options(&mut lines, scenario.options);
    }
    lines.push(NOTES.to_owned());
    lines.join("\n")
}

/// Appends a scenario's options as indented lines, and never splits an option from its value.
fn push_wrapped_options(lines: &mut Vec<String>, options: &str) {
    const INDENT: usize = 20;
    const WIDTH: usize = 80;
    for (index, option) in options.split("--").skip(1).enumerate() {
        let option = format!(" --{}", option.trim_end());
        let is_first = index == 0;
        match lines.last_mut() {
            Some(line) if !is_first && line.len() + option.len() <= WIDTH => *line += &option,
            Some(_) | None => lines.push(format!("{:INDENT$}{option}", "")),
        }
    }
}

/// A parser for `1000`, `1_000`, `1k` and `1M`.
pub(crate) fn count_parser<T: TryFrom<u64>>(
    min: u64,
    max: u64,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| check_range(parse_count(text), min, max)
}

/// A parser for a size, such as `1024`, `2k` (2,048) or `1MB`.
pub(crate) fn size_parser(min: u64, max: u64) -> impl Fn(&str) -> Result<usize, String> + Clone {
    move |text| check_range(size::parse(text, Kilobyte::Decimal).ok(), min, max)
}

fn parse_count(text: &str) -> Option<u64> {
    let (digits, scale) = match (text.strip_suffix(['k', 'K']), text.strip_suffix(['m', 'M'])) {
        (Some(digits), _) => (digits, 1000),
        (_, Some(digits)) => (digits, 1_000_000),
        _ => (text, 1),
    };
    let number: u64 = digits.replace('_', "").parse().ok()?;
    number.checked_mul(scale)
}

fn check_range<T: TryFrom<u64>>(value: Option<u64>, min: u64, max: u64) -> Result<T, String> {
    value
        .filter(|value| (min..=max).contains(value))
        .and_then(|value| T::try_from(value).ok())
        .ok_or_else(|| format!("expected an integer from {min} to {max}"))
}

pub(crate) fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text, duration::Options::SECONDS)
        .map_err(|_| "expected a number of seconds, such as 3 or 0.5")
}

/// Parses the duration of a measurement or warm-up, which may be at most one day.
fn parse_run_seconds(text: &str) -> Result<Duration, &'static str> {
    let time = parse_seconds(text)?;
    if time > Duration::from_hours(24) {
        return Err("expected at most 86400 seconds");
    }
    Ok(time)
}

#[cfg(test)]
pub(crate) fn split_arguments(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_may_be_written_short() {
        assert_eq!(parse_count("10k"), Some(10_000));
        assert_eq!(size_parser(0, u64::MAX)("1M"), Ok(1 << 20));
        assert_eq!(parse_count("1_000"), Some(1000));
        assert_eq!(parse_count("99999999999999999999"), None);
        assert_eq!(parse_count("18446744073709551615k"), None);
        assert_eq!(parse_count("k"), None);
    }

    #[test]
    fn a_misspelled_or_foreign_option_gets_a_suggestion() {
        for (line, option) in [
            ("amqp --sise 5", "--size"),
            ("amqp --publisher 2", "--publishers"),
            ("amqp --window 5", "--confirm"),
            ("amqp transient", "--scenario transient"),
            ("amqp --scenario fan-out", "fanout"),
            ("mqtt qos1", "--scenario qos1"),
            ("mqtt --scenario fanot0", "fanout0"),
            ("mqtt --uri x", "--connect"),
            ("mqtt --windw 1", "--window"),
        ] {
            let text = crate::report(split_arguments(line))
                .unwrap_err()
                .to_string();
            assert!(text.contains(&format!("exists: '{option}'")), "{text}");
        }
    }
}
