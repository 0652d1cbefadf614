//! The reports of rabbitmq-diagnostics about a node.

use std::collections::BTreeMap;

use clap::{FromArgMatches as _, Subcommand};
use serde_json::{Value, json};

use super::Context;
use super::units::{Unit, parse_unit};
use crate::error::{Error, Exit};
use crate::output::{array_items, field, print_warning, value_text};

/// The commands that `report` runs once.
const GLOBAL_REPORT_COMMANDS: [&str; 7] = [
    "status",
    "cluster_status",
    "environment",
    "os_env",
    "list_connections --verbose",
    "list_channels --verbose",
    "list_global_parameters",
];
/// The commands that `report` runs for each virtual host.
const VHOST_REPORT_COMMANDS: [&str; 5] = [
    "list_queues name type durable auto_delete exclusive arguments policy messages_ready \
     messages_unacknowledged message_bytes consumers memory leader members online",
    "list_exchanges --verbose",
    "list_bindings",
    "list_permissions",
    "list_policies",
];

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Run `menzil top`
    Observer {
        /// Time between updates
        #[arg(long, value_name = "SECONDS", default_value_t = 5,
              value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
    },
    /// Show the status, settings and all objects
    Report,
    /// Show the settings; does not work with --url
    Environment,
    /// Show the server's environment variables
    OsEnv,
    /// List the nodes of `cluster_peers`
    #[command(hide = true)]
    DiscoverPeers,
    /// Show what uses the node's memory
    MemoryBreakdown {
        /// Unit of sizes: bytes, kb, mb or gb
        #[arg(long, default_value = "gb", value_parser = parse_unit)]
        unit: Unit,
    },
    /// Count published messages by size
    MessageSizeStats,
    /// List the node's TLS certificates
    Certificates,
    /// Tell whether the node is still starting
    #[command(hide = true)]
    IsBooting,
    /// Clear the history of rates
    ResetStatsDb {
        /// Clear the history on all nodes
        #[arg(long)]
        all: bool,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        match self {
            Self::Observer { interval } => crate::top::run_observer(client.clone(), interval)?,
            Self::Report => report(context)?,
            Self::Environment => print_environment(context, "settings", " = ", Value::to_string)?,
            Self::OsEnv => print_environment(context, "variables", "=", value_text)?,
            Self::DiscoverPeers => print_peers(context)?,
            Self::MemoryBreakdown { unit } => print_memory_breakdown(context, unit)?,
            Self::MessageSizeStats => print_message_sizes(context)?,
            Self::Certificates => print_certificates(context)?,
            Self::IsBooting => print_boot_state(context)?,
            Self::ResetStatsDb { all } => {
                output.print_banner("Resetting statistics");
                if all {
                    client.delete(&["reset"])?;
                } else {
                    client.delete(&["reset", &context.node_name()?])?;
                }
            }
        }
        Ok(())
    }
}

fn print_boot_state(context: &Context) -> Result<(), Error> {
    let output = &context.output;
    let is_booting = !super::cluster::passes_health_check(context, "metadata-store/initialized")?;
    let state = if is_booting {
        "booting"
    } else {
        "fully booted"
    };
    let message = format!("The server is {state}");
    output.print_result(
        &json!({"result": is_booting, "message": message}),
        &[message],
    );
    Ok(())
}

fn print_certificates(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let node = context.node_name()?;
    output.print_banner(&format!("Certificates of node {node}"));
    let node = client.get(&["nodes", &node])?;
    let certificates = array_items(field(&node, "certificates"));
    output.print_keyed_table(
        "certificates",
        &["subject", "issuer", "expires_at"],
        certificates,
    );
    Ok(())
}

fn print_peers(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner("Discovering peers");
    let environment = client.get(&["environment"])?;
    let peers = field(&environment, "settings.cluster_peers");
    let mut lines: Vec<_> = array_items(peers).iter().map(value_text).collect();
    if lines.is_empty() {
        lines.push("No peers discovered".to_owned());
    }
    output.print_result(peers, &lines);
    Ok(())
}

/// Runs the commands of a report, and continues if one fails. The parameters of virtual hosts are
/// omitted, because their URIs have passwords.
fn report(context: &Context) -> Result<(), Error> {
    let vhosts = context.client.get(&["vhosts"])?;
    for line in GLOBAL_REPORT_COMMANDS {
        run_report_command(context, line);
    }
    let mut context = context.clone();
    for vhost in array_items(&vhosts) {
        context.vhost = Some(value_text(field(vhost, "name")));
        for line in VHOST_REPORT_COMMANDS {
            run_report_command(&context, line);
        }
    }
    Ok(())
}

/// Runs one command of a report. A failure is printed as a warning.
fn run_report_command(context: &Context, line: &str) {
    let words = ["ctl"].into_iter().chain(line.split_whitespace());
    let matches = super::Verb::parser().try_get_matches_from(words);
    let verb = matches
        .and_then(|matches| super::Verb::from_arg_matches(&matches))
        .map_err(|error| Exit::SOFTWARE.with_message(error));
    if let Err(error) = verb.and_then(|verb| verb.run(context)) {
        let name = line.split(' ').next().unwrap_or_default();
        print_warning(&format!(
            "menzil: warning: the report lacks {name}: {error}"
        ));
    }
    context.output.print_info("");
}

/// Prints the server's `settings` or `variables`, as selected by `part`. Each line has a name, the
/// separator and the formatted value.
fn print_environment(
    context: &Context,
    part: &str,
    separator: &str,
    format: fn(&Value) -> String,
) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("Listing the server's {part}"));
    let environment = context.client.get(&["environment"])?;
    let entries = field(&environment, part);
    let lines = entries
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| format!("{name}{separator}{}", format(value)));
    let value = json!({"result": "ok", part: entries});
    context
        .output
        .print_result(&value, &lines.collect::<Vec<_>>());
    Ok(())
}

fn print_memory_breakdown(context: &Context, unit: Unit) -> Result<(), Error> {
    let node = context.node_name()?;
    let banner = format!("Reporting memory breakdown on node {node}");
    context.output.print_banner(&banner);
    let memory = context.client.get(&["nodes", &node, "memory"])?;
    // The API uses RabbitMQ's names: `binary` for cached messages, and `msg_index` for queue
    // indexes.
    let [total, binary, index] = ["memory.total.rss", "memory.binary", "memory.msg_index"]
        .map(|path| field(&memory, path).as_u64().unwrap_or(0));
    let other = total.saturating_sub(binary + index);
    let parts = [
        ("binary", binary),
        ("msg_index", index),
        ("other_system", other),
    ];
    // The known parts can exceed the resident size, but no share may exceed 100%.
    let share = |bytes| percentage(bytes, total.max(binary + index));
    let value =
        parts.map(|(name, bytes)| (name, json!({"bytes": bytes, "percentage": share(bytes)})));
    let lines =
        parts.map(|(name, bytes)| format!("{name}: {} ({}%)", unit.format(bytes), share(bytes)));
    context
        .output
        .print_result(&value.into_iter().collect(), &lines);
    Ok(())
}

/// Prints the number of messages in each size range. The source is a Prometheus histogram, whose
/// buckets are cumulative and are reported separately for each protocol.
fn print_message_sizes(context: &Context) -> Result<(), Error> {
    context
        .output
        .print_banner("Gathering message size statistics");
    let buckets = fetch_size_histogram(context)?;
    let total = buckets.values().max().copied().unwrap_or(0);
    let mut lower_bound = 0;
    let mut previous_cumulative = 0;
    let mut rows = Vec::new();
    for (bound, cumulative) in buckets {
        let range = match bound {
            u64::MAX => format!("{lower_bound} B or more"),
            _ => format!("{lower_bound} B - {bound} B"),
        };
        let count = cumulative.saturating_sub(previous_cumulative);
        rows.push(vec![
            json!(range),
            json!(count),
            json!(percentage(count, total)),
        ]);
        lower_bound = bound.saturating_add(1);
        previous_cumulative = cumulative;
    }
    let columns = ["Message Size", "Count", "Percentage"];
    context.output.print_table(&columns, &rows);
    Ok(())
}

/// Returns the cumulative message count for each upper bound in bytes, summed over all protocols.
/// The bound `u64::MAX` stands for infinity.
fn fetch_size_histogram(context: &Context) -> Result<BTreeMap<u64, u64>, Error> {
    let mut buckets = BTreeMap::<u64, u64>::new();
    for line in context.client.metrics()?.lines() {
        if let Some(series) = line.strip_prefix("rabbitmq_message_size_bytes_bucket{")
            && let Some((_, rest)) = series.rsplit_once("le=\"")
            && let Some((bound, count)) = rest.split_once("\"} ")
        {
            let bound = parse_bound(bound).unwrap_or(u64::MAX);
            *buckets.entry(bound).or_default() += count.parse().unwrap_or(0);
        }
    }
    Ok(buckets)
}

/// Parses the bound of a bucket, such as `100.0` or `1e+06`. Returns `None` for `+Inf`.
fn parse_bound(text: &str) -> Option<u64> {
    // Convert to an integer through text: a whole `f64` prints without a fraction or an exponent.
    text.parse::<f64>().ok()?.to_string().parse().ok()
}

/// Returns a percentage with two decimals, or 0 if `whole` is 0.
fn percentage(part: u64, whole: u64) -> f64 {
    let hundredths = (u128::from(part) * 10_000).checked_div(whole.into());
    let hundredths = hundredths
        .and_then(|hundredths| u32::try_from(hundredths).ok())
        .unwrap_or(0);
    f64::from(hundredths) / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_read_with_and_without_an_exponent() {
        assert_eq!(parse_bound("100.0"), Some(100));
        assert_eq!(parse_bound("1e+06"), Some(1_000_000));
        assert_eq!(parse_bound("5e+07"), Some(50_000_000));
        assert_eq!(parse_bound("+Inf"), None);
    }
}
