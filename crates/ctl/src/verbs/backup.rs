//! Commands for a server's continuous backup.

use clap::Subcommand;
use serde_json::{Value, json};

use super::Context;
use crate::error::Error;
use crate::output::{field, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show how far this node's backup can be restored
    BackupStatus,
    /// Upload all of this node's data to its backup again
    ///
    /// Exits at once; `backup_status` shows whether the upload is still in progress.
    StartFullBackup,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        match self {
            Self::BackupStatus => {
                let status = client.get(&["backup", "status"])?;
                output.print_result(&status, &status_lines(&status));
            }
            Self::StartFullBackup => {
                client.post(&["backup", "base"], &json!({}))?;
                let message = "A full base was requested; see `menzil ctl backup_status`";
                output.print_result(&json!({"result": "ok"}), &[message.to_owned()]);
            }
        }
        Ok(())
    }
}

fn status_lines(status: &Value) -> Vec<String> {
    let text = |name| Some(value_text(field(status, name))).filter(|text| !text.is_empty());
    let is_enabled = field(status, "enabled") == true;
    let time = |name| is_enabled.then(|| time_text(field(status, name)));
    let lag = field(status, "lag_seconds").as_f64();
    let is_full = field(status, "full_base_pending") == true;
    let rows = [
        ("State", text("state")),
        ("Store", text("url")),
        ("Backup", text("id")),
        ("Lag", lag.map(|seconds| format!("{seconds:.1} s"))),
        ("Restorable until", time("restorable_until")),
        ("Verified at", time("verified_at")),
        ("Read back until", time("read_back_until")),
        ("Oldest read-back", time("read_back_since")),
        ("Full base", is_full.then(|| "in progress".to_owned())),
        ("Error", text("error")),
        ("Damage to earlier points", text("older_damage")),
        ("Error in another backup", text("history_error")),
    ];
    let line = |(label, value): (&str, Option<String>)| Some(format!("{label}: {}", value?));
    rows.into_iter().filter_map(line).collect()
}

fn time_text(time_ms: &Value) -> String {
    time_ms
        .as_i64()
        .and_then(|time_ms| jiff::Timestamp::from_second(time_ms / 1000).ok())
        .map_or_else(|| "unknown".to_owned(), |time| time.to_string())
}
