//! Commands for a *standby*, a process that continuously restores another server's backup and can
//! be promoted to replace that server. It is reachable only through its control socket.

use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use super::{Context, poll_every};
use crate::client::client_for_data_dir;
use crate::error::{Error, Exit};
use crate::output::{array_items, field, print_warning, value_text};

/// The timeout of a promotion. It is long because the standby responds only after it has applied
/// the rest of the backup.
const PROMOTION_TIMEOUT: Duration = Duration::from_hours(24);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show how far a standby has followed its backup
    StandbyStatus,
    /// Turn a standby into a normal server
    ///
    /// Stop the original server first. Does not work with --url.
    ///
    /// Exits when the new server responds; --timeout limits only that last wait.
    Promote {
        /// Proceed if the standby may be behind its backup
        #[arg(long = "allow-lag")]
        allows_lag: bool,
        /// Proceed if virtual hosts are missing or the copy is damaged
        #[arg(long)]
        partial: bool,
        /// Use the copy with this ID, and give up all other backups
        #[arg(long, value_name = "ID")]
        from: Option<String>,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::StandbyStatus => {
                let status = context.client.get(&["standby"])?;
                context.output.print_result(&status, &status_lines(&status));
                Ok(())
            }
            Self::Promote {
                allows_lag,
                partial,
                from,
            } => {
                // Unused options are left out, because a standby of release 0.3.0 accepts none.
                let options = [
                    allows_lag.then_some(("allow_lag", json!(true))),
                    partial.then_some(("partial", json!(true))),
                    from.map(|id| ("from", json!(id))),
                ];
                promote(context, &options.into_iter().flatten().collect())
            }
        }
    }
}

fn status_lines(status: &Value) -> Vec<String> {
    let non_empty_field =
        |name| Some(value_text(field(status, name))).filter(|text| !text.is_empty());
    let is_ready = field(status, "is_ready") == true;
    let ready = if is_ready { "yes" } else { "no" };
    let lag = field(status, "lag_seconds").as_f64();
    let rows = [
        ("Standby of", non_empty_field("url")),
        ("Backup", non_empty_field("backup")),
        ("Ready for promotion", Some(ready.to_owned())),
        ("Lag", lag.map(|seconds| format!("{seconds:.1} s"))),
        ("Restored until", non_empty_field("restored_until")),
        ("Error", non_empty_field("error")),
    ];
    let line = |(label, value): (&str, Option<String>)| Some(format!("{label}: {}", value?));
    let mut lines: Vec<_> = rows.into_iter().filter_map(line).collect();
    for warning in array_items(field(status, "warnings")) {
        lines.push(format!("Warning: {}", value_text(warning)));
    }
    lines
        .iter()
        .flat_map(|text| text.lines())
        .map(str::to_owned)
        .collect()
}

fn promote(context: &Context, options: &Value) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner("Promoting the standby");
    let promotion_client = client
        .folder()
        .map(|dir| client_for_data_dir(dir, PROMOTION_TIMEOUT));
    let response = promotion_client
        .as_ref()
        .unwrap_or(client)
        .post(&["standby", "promote"], options)?;
    let until = value_text(field(&response, "restored_until"));
    output.print_result(&response, &[format!("Restored until: {until}")]);
    for message in array_items(field(&response, "warnings")) {
        print_warning(&format!("menzil: warning: {}", value_text(message)));
    }
    wait_for_promoted_server(context)
}

fn wait_for_promoted_server(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let is_up = || match client.get(&["whoami"]) {
        Err(error) if matches!(error.exit, Exit::Unavailable | Exit::Timeout) => Ok(false),
        other => other.map(|_| true),
    };
    if !poll_every(STARTUP_POLL_INTERVAL, context.timeout, is_up)? {
        return Err(Exit::Timeout.with_message(
            "the standby was promoted, but the server has not started yet; see its log, or wait \
             with `menzil ctl await_startup`",
        ));
    }
    let status = client.get(&["backup", "status"]).unwrap_or_default();
    for link in array_items(field(&status, "restored_links")) {
        output.print_info(&format!("Starting {}", value_text(link)));
    }
    output.print_info("The server is running");
    Ok(())
}
