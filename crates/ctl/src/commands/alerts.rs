//! `menzil alerts`: lists and silences alerts, and tests their delivery.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use menzil_parse::duration::{self, Calendar, Options};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::doctor::{WIDTH, indent_and_wrap};
use crate::client::{Client, Target, encode_path};
use crate::error::{Error, Exit};
use crate::output::{
    array_items, escape_for_terminal, field, print, print_line, print_warning, value_text,
};

#[derive(Debug, Args)]
pub struct Arguments {
    #[command(subcommand)]
    action: Option<Action>,
    /// Omit the alerts of other virtual hosts
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Print the response of GET /api/alerts
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Stop sending some alerts to the receiver for a time
    Silence {
        /// Key of an alert, or its first parts to cover all below them
        key: String,
        /// Duration, such as 30m, 2h or 7d
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
        duration: Duration,
        /// Note for other users
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// End a silence
    Unsilence {
        /// Key of the silence
        key: String,
    },
    /// Send a test to the receiver of alerts
    Test,
}

impl Arguments {
    pub(super) fn run(self) -> Result<(), Error> {
        if self.action.is_some() && (self.json || self.vhost.is_some()) {
            return Err(Exit::Usage.with_message("--vhost and --json apply only to the list"));
        }
        let client = self.server.named_or_local()?;
        match self.action {
            None => list(&client, self.vhost.as_deref(), self.json),
            Some(Action::Silence {
                key,
                duration,
                reason,
            }) => {
                let body =
                    json!({"seconds": duration.as_secs(), "reason": reason.unwrap_or_default()});
                silence(&client, &key, &body)
            }
            Some(Action::Unsilence { key }) => {
                client
                    .delete(&["alerts", "silences", &key])
                    .map_err(|error| {
                        explain_not_found(
                            error,
                            "no silence has this key; `menzil alerts` lists them",
                        )
                    })?;
                print_line("The silence has ended.");
                Ok(())
            }
            Some(Action::Test) => {
                client.post(&["alerts", "test"], &json!({}))?;
                print_line("The receiver has accepted the test.");
                Ok(())
            }
        }
    }
}

fn list(client: &Client, vhost: Option<&str>, is_json: bool) -> Result<(), Error> {
    let route = format!("alerts?vhost={}", encode_path(vhost.as_slice()));
    let (response, missing) = client.get_partial(&route).map_err(|error| match vhost {
        Some(name) => explain_not_found(error, &format!("there is no virtual host '{name}'")),
        None => explain_not_found(error, "this server has no alerts; upgrade it"),
    })?;
    let mut errors: Vec<_> = array_items(field(&response, "errors"))
        .iter()
        .map(value_text)
        .collect();
    errors.extend(missing.map(|missing| format!("There is no answer from the {missing}.")));
    if is_json {
        print_line(&response.to_string());
    } else {
        print(&format_list(&response, errors.is_empty()));
        if field(&response, "has_url").as_bool() == Some(false) {
            print_warning("A node without the setting alert_url sends no notifications.");
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let errors = escape_for_terminal(&errors.join(" "));
    Err(Exit::Unavailable.with_message(format!("the list is incomplete. {errors}")))
}

fn silence(client: &Client, key: &str, body: &Value) -> Result<(), Error> {
    client
        .put(&["alerts", "silences", key], body)
        .map_err(|error| explain_not_found(error, "the virtual host of this key does not exist"))?;
    print_line("The silence is stored.");
    // The silence is valid either way, but a mistyped key would otherwise go unnoticed.
    if let Ok(response) = client.get(&["alerts"]) {
        let prefix = key_parts(key);
        let is_covered = |alert: &Value| key_parts(&text(alert, "key")).starts_with(&prefix);
        if !array_items(field(&response, "alerts"))
            .iter()
            .any(is_covered)
        {
            print_warning("It covers none of the alerts that are listed now.");
            if key.ends_with(':') {
                print_warning("To cover all alerts below this key, omit its last colon.");
            }
        }
    }
    Ok(())
}

fn key_parts(key: &str) -> Vec<Vec<u8>> {
    key.split(':')
        .map(|part| percent_decode_str(part).collect())
        .collect()
}

fn format_list(response: &Value, is_complete: bool) -> String {
    let width = if std::io::stdout().is_terminal() {
        WIDTH
    } else {
        usize::MAX
    };
    let mut paragraphs: Vec<_> = array_items(field(response, "alerts"))
        .iter()
        .map(|alert| format_alert(alert, width))
        .collect();
    if paragraphs.is_empty() && is_complete {
        paragraphs.push("No alerts are firing.\n".to_owned());
    }
    if let Some(omitted @ 1..) = field(response, "omitted").as_u64() {
        paragraphs.push(format!("Not listed: {omitted} more.\n"));
    }
    for silence in array_items(field(response, "silences")) {
        let until = time(silence, "until").unwrap_or_default();
        let details = format!(
            "Set by {}, until {until}. {}",
            text(silence, "user"),
            text(silence, "reason")
        );
        paragraphs.push(format!(
            "SILENCE {}\n{}",
            text(silence, "key"),
            indent_and_wrap(details.trim_end(), width)
        ));
    }
    paragraphs.join("\n")
}

fn format_alert(alert: &Value, width: usize) -> String {
    let mut lines = vec![text(alert, "text")];
    // The text of an alert on readings has its start, and such an alert has no fix.
    if field(alert, "fix").is_string() {
        lines.push(format!("Fix: {}", text(alert, "fix")));
        lines.extend(time(alert, "since").map(|since| format!("Firing since {since}.")));
    }
    lines.extend(time(alert, "silenced_until").map(|until| format!("Silenced until {until}.")));
    let lines: String = lines
        .iter()
        .map(|line| indent_and_wrap(line, width))
        .collect();
    format!(
        "{} {}\n{lines}",
        text(alert, "severity").to_uppercase(),
        text(alert, "key")
    )
}

fn text(object: &Value, name: &str) -> String {
    escape_for_terminal(&value_text(field(object, name)))
}

fn time(object: &Value, name: &str) -> Option<String> {
    let time = Timestamp::from_millisecond(field(object, name).as_i64()?).ok()?;
    Some(time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

fn explain_not_found(error: Error, explanation: &str) -> Error {
    if error.status == Some(404) {
        return Exit::Data.with_message(explanation);
    }
    error
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text, Options::unit_required(Calendar::JULIAN))
        .map_err(|_| "expected a duration such as 30m, 2h or 7d")
}
