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
    Promote,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::StandbyStatus => {
                let status = context.client.get(&["standby"])?;
                context.output.print_result(&status, &status_lines(&status));
                Ok(())
            }
            Self::Promote => promote(context),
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
    rows.into_iter().filter_map(line).collect()
}

fn promote(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner("Promoting the standby");
    let promotion_client = client
        .folder()
        .map(|dir| client_for_data_dir(dir, PROMOTION_TIMEOUT));
    let response = promotion_client
        .as_ref()
        .unwrap_or(client)
        .post(&["standby", "promote"], &json!({}))?;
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
    output.print_info("The server is running");
    Ok(())
}
