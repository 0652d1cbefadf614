//! `menzil doctor`: the problems that a server has found, each with its fix. The API calls such a
//! problem a *finding*.

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use serde_json::Value;

use crate::client::{Target, encode_path};
use crate::error::{Error, Exit};
use crate::output::{array_items, escape_for_terminal, field, print, print_line, value_text};

/// The width at which text wraps on a terminal.
pub(super) const WIDTH: usize = 80;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct Arguments {
    /// Omit the findings of other virtual hosts
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Print the response of GET /api/doctor
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: Target,
}

impl Arguments {
    pub(super) fn run(self) -> Result<(), Error> {
        let client = self.server.client(TIMEOUT)?;
        let vhost = encode_path(self.vhost.as_deref().as_slice());
        let response = client.send(client.request("GET", &format!("doctor?vhost={vhost}")), &[]);
        let response = response.map_err(|error| match (error.status, &self.vhost) {
            (Some(404), Some(name)) => {
                Exit::Data.with_message(format!("there is no virtual host '{name}'"))
            }
            (Some(404), None) => Exit::Data.with_message("this server has no doctor; upgrade it"),
            _ => error,
        })?;
        let findings = array_items(field(&response, "findings"));
        if self.json {
            print_line(&response.to_string());
        } else if !findings.is_empty() {
            let is_terminal = std::io::stdout().is_terminal();
            let width = if is_terminal { WIDTH } else { usize::MAX };
            let paragraphs: Vec<_> = findings
                .iter()
                .map(|finding| format_finding(finding, width))
                .collect();
            print(&paragraphs.join("\n"));
        }
        let is_serious = |finding: &&Value| field(finding, "severity") == "serious";
        match findings.iter().filter(is_serious).count() {
            0 => {
                // The absence of findings proves nothing about a virtual host that no node of the
                // cluster leads, because no node examines it. The overview reports such virtual
                // hosts as missing.
                let (_, missing) = client.get_partial(&format!("overview?vhost={vhost}"))?;
                if let Some(missing) = missing {
                    return Err(Exit::Unavailable.with_message(format!(
                        "the state is unknown: no answer from the {}; see `menzil ctl cluster_status`",
                        escape_for_terminal(&missing)
                    )));
                }
                if findings.is_empty() && !self.json {
                    print_line("No problems found.");
                }
                Ok(())
            }
            1 => Err(Exit::Unavailable.with_message("1 serious finding")),
            count => Err(Exit::Unavailable.with_message(format!("{count} serious findings"))),
        }
    }
}

/// Formats a finding as a heading, followed by the problem and its fix.
fn format_finding(finding: &Value, width: usize) -> String {
    let [severity, kind, vhost, object, problem, fix] =
        ["severity", "kind", "vhost", "object", "text", "fix"]
            .map(|key| escape_for_terminal(&value_text(field(finding, key))));
    let mut lines = format!("{} {kind}: {object}", severity.to_uppercase());
    if !vhost.is_empty() {
        let _ = write!(lines, " (virtual host {vhost})");
    }
    format!(
        "{lines}\n{}{}",
        indent_and_wrap(&problem, width),
        indent_and_wrap(&format!("Fix: {fix}"), width)
    )
}

/// Indents and wraps text. A command in backticks stays on one line, so that it can be copied.
pub(super) fn indent_and_wrap(text: &str, width: usize) -> String {
    let mut is_code = false;
    let words = text.split(|character| {
        if character == '`' {
            is_code = !is_code;
        }
        character == ' ' && !is_code
    });
    // Each line starts with one space, and each word adds another, so the indent is two spaces.
    let mut lines = " ".to_owned();
    let mut column = 1;
    for word in words {
        let length = 1 + word.chars().count();
        if column > 1 && column + length > width {
            lines.push_str("\n ");
            column = 1;
        }
        let _ = write!(lines, " {word}");
        column += length;
    }
    lines + "\n"
}
