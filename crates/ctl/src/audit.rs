//! `menzil audit`: searches the audit trail.

use clap::Args;
use csv::QuoteStyle;
use serde_json::Value;

use crate::client::{Client, Target, encode_path};
use crate::error::Error;
use crate::output::{
    array_items, escape_for_terminal, field, format_indented_table, join, print, print_json_lines,
    print_warning, value_text,
};
use crate::spreadsheet::{Cell, CsvWriter};

const COLUMNS: [&str; 8] = [
    "time", "user", "action", "vhost", "object", "protocol", "address", "details",
];

/// The arguments of `menzil audit`.
#[derive(Debug, Args)]
pub struct Audit {
    /// Text to find in any field but the time, ignoring case
    #[arg(value_name = "TEXT")]
    search: Option<String>,
    /// User who performed the action
    #[arg(long, value_name = "USER")]
    by: Option<String>,
    /// Action (queue.purged) or kind of object (queue)
    #[arg(long, value_name = "NAME")]
    action: Option<String>,
    /// Name of the queue, user or other object
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Virtual host [default: all]
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Start time: ISO 8601 (UTC), or an age such as 7d
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show only actions before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Records per page [default: 100; all with --csv]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=500))]
    limit: Option<u64>,
    /// Page to print, from 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    page: Option<u64>,
    /// Print all matching records
    #[arg(long, conflicts_with_all = ["limit", "page"])]
    all: bool,
    /// Print one line of JSON per record
    #[arg(long, conflicts_with = "csv")]
    json: bool,
    /// Print CSV
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    server: Target,
}

impl Audit {
    /// Prints the matching records. Notes on what is missing go to standard error.
    pub fn run(self) -> Result<(), Error> {
        let route = self.route();
        let client = self.server.named_or_local()?;
        let response = client.send(client.request("GET", &route), &[])?;
        // A paged response has the records in `items`. Any other response is a plain array.
        let records = array_items(response.get("items").unwrap_or(&response));
        if self.json {
            print_json_lines(records);
        } else if self.csv {
            // A closed pipe is not an error.
            let _ = print_csv(records);
        } else if records.is_empty() {
            print_warning("No audit records match.");
        } else {
            let header = COLUMNS.map(str::to_owned).to_vec();
            let rows: Vec<_> = [header]
                .into_iter()
                .chain(records.iter().map(format_row))
                .collect();
            let left_aligned: Vec<_> = (0..COLUMNS.len()).collect();
            print(&format_indented_table(&rows, &left_aligned));
        }
        let [page, pages] = ["page", "page_count"].map(|name| field(&response, name).as_u64());
        if let Some(page) = page
            && let Some(pages) = pages
            && page < pages
        {
            let next = page + 1;
            print_warning(&format!(
                "Page {page} of {pages}; use --page {next} or --all for more."
            ));
        }
        warn_of_missing_records(&client)
    }

    /// Builds the path and query of the request. `--all` and `--csv` fetch all records at once,
    /// unless the user asks for a page or a limit.
    fn route(&self) -> String {
        let is_paged = self.limit.is_some() || self.page.is_some() || !(self.all || self.csv);
        let page = is_paged.then(|| self.page.unwrap_or(1).to_string());
        let size = self.limit.map(|limit| limit.to_string());
        let parameters = [
            ("search", &self.search),
            ("user", &self.by),
            ("action", &self.action),
            ("object", &self.object),
            ("vhost", &self.vhost),
            ("since", &self.since),
            ("until", &self.until),
            ("page", &page),
            ("page_size", &size),
        ];
        let pairs = parameters.into_iter().filter_map(|(name, value)| {
            Some(format!("{name}={}", encode_path(&[value.as_deref()?])))
        });
        format!("audit?{}", join(pairs, "&"))
    }
}

fn format_row(record: &Value) -> Vec<String> {
    COLUMNS
        .iter()
        .map(|name| cell(field(record, name)))
        .collect()
}

/// Formats a value for a table. An object becomes a list of `NAME=VALUE`.
fn cell(value: &Value) -> String {
    let Some(details) = value.as_object() else {
        return escape_for_terminal(&value_text(value));
    };
    let pairs = details
        .iter()
        .map(|(name, value)| format!("{name}={}", value_text(value)));
    escape_for_terminal(&join(pairs, " "))
}

/// Prints the records as CSV.
fn print_csv(records: &[Value]) -> csv::Result<()> {
    let mut writer = CsvWriter::new(std::io::stdout().lock(), QuoteStyle::Necessary);
    writer.write_row(COLUMNS.iter().map(|name| Cell::text(name)))?;
    for record in records {
        writer.write_row(format_row(record).iter().map(|cell| Cell::text(cell)))?;
    }
    Ok(writer.flush()?)
}

/// Warns if the server records nothing, or has evicted old records to stay within its limit.
fn warn_of_missing_records(client: &Client) -> Result<(), Error> {
    let status = client.get(&["audit", "status"])?;
    if field(&status, "enabled").as_bool() == Some(false) {
        print_warning(
            "Nothing is being recorded: audit_records_max is 0, or a cluster member runs an \
             older release.",
        );
    }
    for category in array_items(field(&status, "categories")) {
        let [name, count, time] =
            ["name", "evicted", "evicted_through"].map(|name| value_text(field(category, name)));
        if !time.is_empty() {
            print_warning(&format!(
                "Evicted {name} records: {count}, up to {time}. To keep more, raise \
                 audit_records_max."
            ));
        }
    }
    Ok(())
}
