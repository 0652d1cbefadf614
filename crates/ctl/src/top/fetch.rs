//! Fetches the data for one update of `menzil top`: the overview, one page of a list, and the
//! *findings*, which are the problems that `menzil doctor` reports.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::columns::{AGE_LOWER_BOUND_FIELD, CLIENT_ID_FIELD, Tab};
use super::view::PageQuery;
use crate::client::{Client, encode_path};
use crate::error::Error;
use crate::output::{array_items, field};

/// How often findings are fetched. They change slowly, and cost the server more than a page does.
const FINDINGS_INTERVAL: Duration = Duration::from_secs(10);

/// The responses of one update.
pub(super) struct Snapshot {
    /// The list and page that the rows belong to.
    pub(super) query: PageQuery,
    pub(super) overview: Value,
    /// The virtual hosts and nodes of a cluster that the totals and rows leave out.
    pub(super) missing: Option<String>,
    /// The findings, or `None` if their request failed, as it does on RabbitMQ.
    pub(super) findings: Option<Vec<Value>>,
    pub(super) rows: Vec<Value>,
    /// The number of rows on all pages.
    pub(super) total_rows: usize,
    pub(super) taken_at: Instant,
}

/// Fetches updates from the server, and caches the findings between them.
pub(super) struct SnapshotFetcher {
    client: Client,
    findings: Option<Vec<Value>>,
    findings_due: Instant,
}

impl SnapshotFetcher {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            findings: None,
            findings_due: Instant::now(),
        }
    }

    /// Requests one update. If the selected page no longer exists, the result has the first page.
    pub(super) fn fetch(&mut self, mut selection: PageQuery) -> Result<Snapshot, Error> {
        let (mut overview, missing) = self.client.get_partial("overview")?;
        subtract_streams(&mut overview);
        if self.findings_due <= Instant::now() {
            let (report, _) = self.client.get_partial("doctor").unwrap_or_default();
            self.findings = field(&report, "findings").as_array().cloned();
            self.findings_due = Instant::now() + FINDINGS_INTERVAL;
        }
        let (page, missing_rows) = match self.page(&selection) {
            Err(error) if error.status == Some(400) && selection.page > 0 => {
                selection.page = 0;
                self.page(&selection)?
            }
            other => other?,
        };
        let rows = array_items(page.get("items").unwrap_or(&page));
        let count = field(&page, "filtered_count").as_u64();
        Ok(Snapshot {
            overview,
            missing: missing.or(missing_rows),
            findings: self.findings.clone(),
            rows: rows.iter().take(selection.page_size).cloned().collect(),
            total_rows: count
                .and_then(|count| count.try_into().ok())
                .unwrap_or(rows.len()),
            query: selection,
            taken_at: Instant::now(),
        })
    }

    /// Requests the selected page. Returns it with a description of any missing cluster parts.
    fn page(&self, selection: &PageQuery) -> Result<(Value, Option<String>), Error> {
        let fields: Vec<_> = selection
            .tab
            .columns()
            .iter()
            .map(|column| column.field)
            .collect();
        // A server that has findings also has `search`, which matches a connection's application
        // and user as well as its name.
        let searches = self.findings.is_some() && selection.tab == Tab::Connections;
        let option = if searches { "search" } else { "name" };
        let streams = if selection.excludes_streams() {
            "&streams=exclude"
        } else {
            ""
        };
        let target = format!(
            "{}?page={}&page_size={}&sort={}&sort_reverse={}&{option}={}&use_regex=false&columns={},{CLIENT_ID_FIELD},{AGE_LOWER_BOUND_FIELD}{streams}",
            selection.tab.title().to_lowercase(),
            selection.page + 1,
            selection.page_size,
            selection.sort.field,
            selection.is_descending,
            encode_path(&[&selection.filter]),
            fields.join(","),
        );
        self.client.get_partial(&target)
    }
}

/// Takes the messages that streams retain out of the totals of queued messages.
fn subtract_streams(overview: &mut Value) {
    for (total, part) in [
        (
            "/queue_totals/messages_ready",
            "queue_totals.messages_in_streams",
        ),
        (
            "/queue_totals/messages_details/rate",
            "queue_totals.messages_in_streams_details.rate",
        ),
    ] {
        if let Some(part) = field(overview, part).as_f64()
            && let Some(total) = overview.pointer_mut(total)
            && let Some(whole) = total.as_f64()
        {
            // Rounding removes the error of adding up the rates of several nodes.
            *total = (((whole - part) * 1000.0).round() / 1000.0).into();
        }
    }
}
