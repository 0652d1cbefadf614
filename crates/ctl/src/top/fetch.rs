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
    pub(super) fn fetch(&mut self, mut query: PageQuery) -> Result<Snapshot, Error> {
        let (mut overview, missing) = self.client.get_partial("overview")?;
        subtract_streams(&mut overview);
        if self.findings_due <= Instant::now() {
            let (report, _) = self.client.get_partial("doctor").unwrap_or_default();
            self.findings = field(&report, "findings").as_array().cloned();
            self.findings_due = Instant::now() + FINDINGS_INTERVAL;
        }
        let (page, missing_rows) = match self.fetch_page(&query) {
            // The API responds with 400 to a page beyond the end of the list.
            Err(error) if error.status == Some(400) && query.page > 0 => {
                query.page = 0;
                self.fetch_page(&query)?
            }
            other => other?,
        };

        // A response without pagination is a plain array.
        let rows = array_items(page.get("items").unwrap_or(&page));
        let count = field(&page, "filtered_count").as_u64();
        Ok(Snapshot {
            overview,
            missing: missing.or(missing_rows),
            findings: self.findings.clone(),
            rows: rows.iter().take(query.page_size).cloned().collect(),
            total_rows: count
                .and_then(|count| count.try_into().ok())
                .unwrap_or(rows.len()),
            query,
            taken_at: Instant::now(),
        })
    }

    /// Requests the selected page. Returns it with a description of any virtual hosts and nodes
    /// that did not respond.
    fn fetch_page(&self, query: &PageQuery) -> Result<(Value, Option<String>), Error> {
        let fields: Vec<_> = query
            .tab
            .columns()
            .iter()
            .map(|column| column.field)
            .collect();
        // A server that reports findings is Menzil, and so supports the option `search`, which
        // matches a connection's application and user as well as its name.
        let uses_search = self.findings.is_some() && query.tab == Tab::Connections;
        let filter_parameter = if uses_search { "search" } else { "name" };
        let streams = if query.excludes_streams() {
            "&streams=exclude"
        } else {
            ""
        };
        let target = format!(
            "{}?page={}&page_size={}&sort={}&sort_reverse={}&{filter_parameter}={}&use_regex=false&columns={},{CLIENT_ID_FIELD},{AGE_LOWER_BOUND_FIELD}{streams}",
            query.tab.title().to_lowercase(),
            query.page + 1,
            query.page_size,
            query.sort.field,
            query.is_descending,
            encode_path(&[&query.filter]),
            fields.join(","),
        );
        self.client.get_partial(&target)
    }
}

/// Takes the messages that streams retain out of the totals of queued messages.
fn subtract_streams(overview: &mut Value) {
    for (total_pointer, streams_path) in [
        (
            "/queue_totals/messages_ready",
            "queue_totals.messages_in_streams",
        ),
        (
            "/queue_totals/messages_details/rate",
            "queue_totals.messages_in_streams_details.rate",
        ),
    ] {
        if let Some(in_streams) = field(overview, streams_path).as_f64()
            && let Some(total) = overview.pointer_mut(total_pointer)
            && let Some(with_streams) = total.as_f64()
        {
            // Round to three decimals, to remove the floating-point error of summed rates.
            *total = (((with_streams - in_streams) * 1000.0).round() / 1000.0).into();
        }
    }
}
