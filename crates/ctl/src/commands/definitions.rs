//! `menzil definitions`, and the import that `menzil ctl` shares with it.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::Value;

use crate::client::{Client, encode_path};
use crate::error::{Error, Exit};
use crate::output::{array_items, escape_controls, field, print_line, value_text};
use crate::verbs::read_file;

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Import a definitions file; on an error, import nothing
    ///
    /// Users (with their passwords), permissions and policies are replaced. Existing
    /// exchanges and queues are kept, and must match the file. Entries that are
    /// ignored are listed.
    #[command(verbatim_doc_comment)]
    Import {
        /// Definitions in RabbitMQ's JSON format; - for standard input
        file: PathBuf,
        /// Virtual host for objects that name none, as in
        /// an export of a single virtual host
        #[arg(long, value_name = "NAME", verbatim_doc_comment)]
        vhost: Option<String>,
    },
}

impl Action {
    pub(super) fn run(self, client: &Client) -> Result<(), Error> {
        let Self::Import { file, vhost } = self;
        let options = format!(
            "&default_vhost={}",
            encode_path(vhost.as_deref().as_slice())
        );
        let summary =
            import(client, "definitions", &options, &read_file(&file)?).map_err(|error| {
                error
                    .exit
                    .with_message(format!("{}: {error}", file.display()))
            })?;
        let [new, kept] = ["new", "kept"].map(|key| field(&summary, key));
        if !summary.is_null() {
            print_line(&format!("{new} new, {kept} kept"));
        }
        describe_ignored_entries(&summary).for_each(|entry| print_line(&escape_controls(&entry)));
        Ok(())
    }
}

/// Posts definitions to `route`, and returns the server's summary, which is null for RabbitMQ.
/// `options` holds further query parameters, each of which starts with `&`.
pub fn import(client: &Client, route: &str, options: &str, content: &[u8]) -> Result<Value, Error> {
    let request = client.request("POST", &format!("{route}?progress=true{options}"));
    let summary = client.send(request, content)?;
    // The server sends the HTTP status before its progress reports. A later failure therefore shows
    // only in the last value, which then lacks the count `new`.
    if !summary.is_null() && field(&summary, "new").is_null() {
        let reason = field(&summary, "reason")
            .as_str()
            .unwrap_or("the import was interrupted");
        return Err(Exit::Unavailable.with_message(escape_controls(reason)));
    }
    Ok(summary)
}

/// One line for each kind of entry that an import ignored.
pub(crate) fn describe_ignored_entries(summary: &Value) -> impl Iterator<Item = String> {
    array_items(field(summary, "passed_over"))
        .iter()
        .map(|entry| {
            let [what, count, why] =
                ["what", "count", "why"].map(|key| value_text(field(entry, key)));
            format!("ignored: {what} ({count}): {why}")
        })
}
