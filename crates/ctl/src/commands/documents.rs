//! `menzil documents`: queries and exports collections. A *collection* is a database table in which
//! the broker stores messages as JSON documents.
//!
//! Queries and documents pass through as text, because parsing them would reorder the keys of
//! `sort` and round large numbers.
//!
//! An *ingest rule* selects the messages of a collection. The collection's *backlog* consists of
//! the messages that still wait to be written to the database.

mod cells;
mod chart;
mod clock;
mod corrections;
mod export;
mod preview;
mod request;
mod series;
pub(super) mod show;

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::Target;
use crate::error::Error;
use request::{CollectionClient, Json, Selection, parse_json_array, parse_json_object};

/// The read timeout. It is long because an export may search a long time for its next document.
const TIMEOUT: Duration = Duration::from_hours(1);

#[derive(Debug, Args)]
#[command(subcommand_required = true, arg_required_else_help = true, after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    /// Virtual host
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        default_value = "/",
        help_heading = "Server"
    )]
    vhost: String,
    #[command(flatten)]
    server: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List collections with their sizes, backlogs and indexes
    List {
        /// Print one line of JSON per collection
        #[arg(long)]
        json: bool,
    },
    /// Show the documents that match a filter
    ///
    /// They are in arrival order unless sorted, and limited to 1000 by default.
    Find {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        output: show::Output,
    },
    /// Count the documents that match a filter
    Count {
        /// Collection name
        collection: String,
        /// MongoDB filter, such as '{"temp": {"$gt": 8}}'
        #[arg(value_parser = parse_json_object)]
        filter: Option<Json>,
        /// Print {"count": N}
        #[arg(long)]
        json: bool,
    },
    /// Run an aggregation pipeline
    Aggregate {
        /// Collection name
        collection: String,
        /// MongoDB pipeline, such as '[{"$group": {"_id": "$_topic"}}]'
        #[arg(value_parser = parse_json_array)]
        pipeline: Json,
        #[command(flatten)]
        output: show::Output,
    },
    /// Chart a numeric field over time
    ///
    /// The collection's rule needs `series = true`. A terminal gets a chart, with one
    /// row for each group of --by. A pipe or a file gets a table. Without --step, one
    /// is chosen that fits the chart, or gives a table up to 500 buckets per group.
    #[command(verbatim_doc_comment)]
    Series(series::Series),
    /// Show the latest value of a numeric field for each topic
    ///
    /// The collection's rule needs `series = true`.
    Latest(series::Latest),
    /// Show what an ingest rule makes of a sample message
    ///
    /// It prints the documents, their readings and what is skipped. Nothing is stored.
    Preview(preview::Preview),
    /// Run a read-only SQL query (SQLite only)
    ///
    /// Each collection is a table with `id`, `topic`, `received_at` and `doc`.
    Sql {
        /// One SELECT statement
        query: String,
        /// Print {"columns": [...], "rows": [...]}
        #[arg(long)]
        json: bool,
    },
    /// Write the documents that match a filter as NDJSON or CSV
    ///
    /// CSV has one column per dotted path. Without --fields, the documents are first
    /// saved in a temporary file to find all paths. Text that a spreadsheet would run
    /// as a formula gets a leading apostrophe. The exit code is 1 if the export is
    /// incomplete.
    #[command(verbatim_doc_comment)]
    Export(export::Arguments),
    /// Delete documents, and remove their readings from the series
    ///
    /// All conditions must hold. Times are those of the devices.
    DeleteReadings(corrections::DeleteReadings),
    /// Delete series, or a range of time from them
    ///
    /// The documents are kept. Times must be whole quarter hours.
    DeleteSeries(corrections::DeleteSeries),
    /// Compute the series again under the current rule
    ///
    /// Rollups that are older than the documents are kept.
    RebuildSeries(corrections::Correction),
    /// Become the owner of the virtual host's PostgreSQL schema
    ///
    /// Run it on a restored or moved broker, after the original one has stopped. Check its ingest
    /// rules first: documents that exceed their limits are then deleted.
    TakeOver,
}

impl Arguments {
    pub(super) fn run(self) -> Result<(), Error> {
        let server = CollectionClient {
            client: self.server.client(TIMEOUT)?,
            vhost: self.vhost,
        };
        match self.action {
            Action::List { json } => show::print_collections(&server.collections()?, json),
            Action::Find { selection, output } => selection.find(&server, &output)?,
            Action::Count {
                collection,
                filter,
                json,
            } => show::print_count(server.count(&collection, filter.as_ref())?, json),
            Action::Aggregate {
                collection,
                pipeline,
                output,
            } => {
                let body = format!(r#"{{"pipeline":{pipeline}}}"#);
                output.print_documents(&server.query(&collection, "aggregate", &body)?)?;
            }
            Action::Series(series) => series.run(&server)?,
            Action::Latest(latest) => latest.run(&server)?,
            Action::Preview(preview) => preview.run(&server)?,
            Action::Sql { query, json } => {
                let route = ["sql", &server.vhost];
                let result = server.client.post(&route, &json!({ "query": query }));
                show::print_rows(&result.map_err(|error| server.explain_error(error))?, json);
            }
            Action::Export(arguments) => arguments.run(&server)?,
            Action::DeleteReadings(deletion) => deletion.run(&server)?,
            Action::DeleteSeries(deletion) => deletion.run(&server)?,
            Action::RebuildSeries(correction) => correction.rebuild(&server)?,
            Action::TakeOver => {
                server
                    .client
                    .put(&["collections", &server.vhost, "_owner"], &json!({}))?;
            }
        }
        Ok(())
    }
}

const EXAMPLES: &str = r#"Examples:
  menzil documents find readings '{"temp": {"$gt": 8}}' --sort '{"temp": -1}'
  menzil documents series readings temp --from now-24h --by topic
  menzil documents latest readings temp --silent 10m
  menzil documents sql 'SELECT topic, count(*) FROM readings GROUP BY topic'
  menzil documents export readings --format csv --output readings.csv"#;
