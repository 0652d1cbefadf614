//! `menzil documents series` and `menzil documents latest`, which query the time series of a
//! collection. A *collection* is a database table of messages that are stored as JSON documents.
//!
//! A *reading* is one value of a numeric field. `series` shows *buckets*, each of which summarizes
//! the readings of one time interval. `latest` shows the last reading of each topic.

use std::io::{self, IsTerminal as _};

use clap::Args;
use jiff::Timestamp;
use serde_json::Value;

use super::cells::{self, Cells};
use super::chart::{self, Bucket, Chart};
use super::clock::{self, DisplayZone};
use super::request::{CollectionClient, Json, read_all, unexpected_response};
use super::show::{print_table, terminal_safe_json};
use crate::client::encode_path;
use crate::error::Error;
use crate::output::{
    array_items, escape_for_terminal, field, join, print_line, print_warning, value_text,
};

/// The width of a chart if neither `COLUMNS` nor a terminal gives one.
const WIDTH_DEFAULT: usize = 80;

/// The options of both commands.
#[derive(Debug, Args)]
struct Selection {
    /// Collection name
    collection: String,
    /// Numeric field; without it, the fields are listed
    field: Option<String>,
    /// Same as FIELD
    #[arg(long = "field", value_name = "FIELD", conflicts_with = "field")]
    field_option: Option<String>,
    /// MQTT topic filter, such as 'cold/+/van-7'
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Time zone name or offset [default: UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, value_parser = DisplayZone::parse)]
    timezone: Option<DisplayZone>,
    /// Print one line of JSON per result
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Series {
    #[command(flatten)]
    selection: Selection,
    /// Start time: ISO 8601, milliseconds, or now-24h
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// End time, which is not included
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Length of a bucket, such as 15m, 1h, 1d or 1mo
    #[arg(long, value_name = "TIME")]
    step: Option<String>,
    /// Group by topic, or by a named topic level
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Print a table, also on a terminal
    #[arg(long, conflicts_with = "json")]
    table: bool,
    /// Draw a chart, also into a pipe or a file
    #[arg(long, conflicts_with_all = ["json", "table"])]
    chart: bool,
}

#[derive(Debug, Args)]
pub(super) struct Latest {
    #[command(flatten)]
    selection: Selection,
    /// Only topics silent for this long, such as 10m
    #[arg(long, value_name = "TIME")]
    silent: Option<String>,
}

struct Response {
    body: String,
    /// The length of a bucket, which the server chooses if `--step` is absent.
    step: String,
    /// Whether retention has deleted readings that the result needs.
    is_truncated: bool,
}

impl Series {
    pub(super) fn run(&self, server: &CollectionClient) -> Result<(), Error> {
        let selection = &self.selection;
        let Some(name) = selection.field() else {
            return selection.list_fields(server);
        };
        let width = self.chart_width();
        let buckets_max =
            width.map(|width| chart::buckets_max(width, self.by.is_some()).to_string());
        let zone = selection.zone();
        let parameters = [
            ("field", Some(name)),
            ("from", self.from.as_deref()),
            ("to", self.to.as_deref()),
            ("step", self.step.as_deref()),
            ("buckets", buckets_max.as_deref()),
            ("by", self.by.as_deref()),
            ("timezone", Some(zone.name())),
        ];
        let response = selection.get(server, "", &parameters)?;
        let results = response.results()?;
        if selection.json {
            print_json(&results);
        } else {
            let buckets = results
                .iter()
                .map(|result| self.parse_bucket(result))
                .collect::<Result<Vec<_>, _>>()?;
            match width {
                Some(width) if !buckets.is_empty() => {
                    let chart = Chart {
                        field: name,
                        group_by: self.by.as_deref(),
                        step: &response.step,
                        zone: &zone,
                        buckets: &buckets,
                        width,
                    };
                    print_line(&chart.render().join("\n"));
                }
                _ => self.print_table(&buckets, &zone),
            }
        }
        warn_if_approximate(&results, &zone)?;
        if response.is_truncated {
            // No rollups are coarser than a day.
            let advice = if ["d", "w", "mo", "y"]
                .iter()
                .any(|unit| response.step.ends_with(unit))
            {
                "a later --from"
            } else {
                "a longer --step or a later --from"
            };
            print_warning(&format!(
                "menzil: note: retention has deleted readings that this step needs; use {advice}"
            ));
        }
        if results.is_empty() {
            selection.warn_if_field_unknown(server, name);
        }
        Ok(())
    }

    /// Returns the width of the chart, or `None` if the output is a table or JSON.
    fn chart_width(&self) -> Option<usize> {
        let wants_text = self.table || self.selection.json;
        let is_chart = self.chart || (!wants_text && io::stdout().is_terminal());
        is_chart.then(terminal_width)
    }

    fn parse_bucket(&self, result: &Json) -> Result<Bucket, Error> {
        let cells = Cells::from_document(result.get(), &[])?;
        let group = self
            .by
            .as_ref()
            .and_then(|by| cells.get(by))
            .filter(|group| group.get() != "null");
        Ok(Bucket {
            time: parse_number(&cells, "time")?,
            group: group.map_or_else(
                || "-".to_owned(),
                |group| cells::cell_text(group).into_owned(),
            ),
            count: parse_number(&cells, "count")?,
            min: parse_number(&cells, "min")?,
            max: parse_number(&cells, "max")?,
            avg: parse_number(&cells, "avg")?,
            last: parse_number(&cells, "last")?,
        })
    }

    fn print_table(&self, buckets: &[Bucket], zone: &DisplayZone) {
        let mut titles = vec!["time".to_owned()];
        titles.extend(self.by.clone());
        titles.extend(["count", "min", "max", "avg", "last"].map(str::to_owned));
        let row = |bucket: &Bucket| {
            let mut row = vec![zone.format_iso(bucket.time)];
            if self.by.is_some() {
                row.push(bucket.group.clone());
            }
            row.extend([
                bucket.count.to_string(),
                chart::format_exact(bucket.min),
                chart::format_exact(bucket.max),
                chart::format_rounded(bucket.avg),
                chart::format_exact(bucket.last),
            ]);
            row
        };
        let rows: Vec<_> = buckets.iter().map(row).collect();
        print_table(&titles, &rows, "bucket");
    }
}

impl Latest {
    pub(super) fn run(&self, server: &CollectionClient) -> Result<(), Error> {
        let selection = &self.selection;
        let Some(name) = selection.field() else {
            return selection.list_fields(server);
        };
        let parameters = [("field", Some(name)), ("silent", self.silent.as_deref())];
        let results = selection.get(server, "/latest", &parameters)?.results()?;
        if selection.json {
            print_json(&results);
        } else {
            let zone = selection.zone();
            let now = Timestamp::now().as_millisecond();
            let row = |result: &Json| {
                let cells = Cells::from_document(result.get(), &[])?;
                let time = parse_number(&cells, "time")?;
                // Release 0.3.0 reports no arrival time.
                let received_at = parse_number(&cells, "received_at").unwrap_or(time);
                Ok(vec![
                    cells::cell_text(cells.get("topic").ok_or_else(unexpected_response)?)
                        .into_owned(),
                    chart::format_exact(parse_number(&cells, "value")?),
                    zone.format_iso(time),
                    clock::format_age(now.saturating_sub(received_at)),
                ])
            };
            let rows = results.iter().map(row).collect::<Result<Vec<_>, Error>>()?;
            let titles = ["topic", "value", "time", "age"].map(str::to_owned);
            print_table(&titles, &rows, "topic");
        }
        if results.is_empty() {
            selection.warn_if_field_unknown(server, name);
        }
        Ok(())
    }
}

impl Selection {
    fn field(&self) -> Option<&str> {
        self.field.as_deref().or(self.field_option.as_deref())
    }

    fn zone(&self) -> DisplayZone {
        self.timezone.clone().unwrap_or_default()
    }

    /// Queries the collection's series. `route` is appended to the path, and is empty for the
    /// buckets themselves. Parameters without a value are omitted.
    fn get(
        &self,
        server: &CollectionClient,
        route: &str,
        parameters: &[(&str, Option<&str>)],
    ) -> Result<Response, Error> {
        let topic = [("topic", self.topic.as_deref())];
        let pairs = parameters
            .iter()
            .chain(&topic)
            .filter_map(|(name, value)| Some(format!("{name}={}", encode_path(&[(*value)?]))));
        let collection = encode_path(&["series", &server.vhost, &self.collection]);
        let target = format!("{collection}{route}?{}", join(pairs, "&"));
        let (headers, body) = server
            .client
            .get_with_headers(&target)
            .map_err(|error| server.explain_missing(error, "series"))?;
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        Ok(Response {
            body: read_all(body)?,
            step: header("menzil-step").unwrap_or_default().to_owned(),
            is_truncated: header("menzil-truncated") == Some("true"),
        })
    }

    fn fetch_fields(&self, server: &CollectionClient) -> Result<Value, Error> {
        serde_json::from_str(&self.get(server, "/fields", &[])?.body)
            .map_err(|_| unexpected_response())
    }

    fn list_fields(&self, server: &CollectionClient) -> Result<(), Error> {
        let response = self.fetch_fields(server)?;
        if self.json {
            print_line(&terminal_safe_json(&response.to_string()));
            return Ok(());
        }
        let row = |entry: &Value| {
            vec![
                value_text(field(entry, "name")),
                value_text(field(entry, "topics")),
            ]
        };
        let rows: Vec<_> = array_items(field(&response, "fields"))
            .iter()
            .map(row)
            .collect();
        print_table(&["field", "topics"].map(str::to_owned), &rows, "field");
        let levels = join(
            array_items(field(&response, "levels"))
                .iter()
                .map(value_text),
            ", ",
        );
        if !levels.is_empty() {
            print_line(&format!("Topic levels: {}", escape_for_terminal(&levels)));
        }
        let time = |name| Some(self.zone().format_iso(field(&response, name).as_i64()?));
        if let (Some(first), Some(last)) = (time("first_time"), time("last_time")) {
            print_line(&format!("Readings from {first} to {last}"));
        }
        Ok(())
    }

    /// Warns of an unknown field or topic, which would look like a period without readings.
    fn warn_if_field_unknown(&self, server: &CollectionClient, name: &str) {
        let Ok(response) = self.fetch_fields(server) else {
            return;
        };
        let fields = array_items(field(&response, "fields"));
        if fields.is_empty() && self.topic.is_some() {
            print_warning("menzil: note: no series matches --topic");
        } else if !fields.iter().any(|entry| field(entry, "name") == name) {
            print_warning(&format!(
                "menzil: note: no series has the field '{}'; omit it to list the fields",
                escape_for_terminal(name)
            ));
        }
    }
}

impl Response {
    fn results(&self) -> Result<Vec<Json>, Error> {
        serde_json::from_str(&self.body).map_err(|_| unexpected_response())
    }
}

/// Names the last approximate bucket. All earlier ones are approximate too.
fn warn_if_approximate(results: &[Json], zone: &DisplayZone) -> Result<(), Error> {
    let mut last_time = None;
    for result in results {
        let cells = Cells::from_document(result.get(), &[])?;
        if cells
            .get("approximate")
            .is_none_or(|flag| flag.get() != "true")
        {
            break;
        }
        last_time = Some(parse_number(&cells, "time")?);
    }
    if let Some(time) = last_time {
        print_warning(&format!(
            "menzil: note: the buckets up to {} are approximate, because retention has left only \
             rollups that do not align with them",
            zone.format_iso(time)
        ));
    }
    Ok(())
}

fn parse_number<T: std::str::FromStr>(cells: &Cells<'_>, name: &str) -> Result<T, Error> {
    cells
        .get(name)
        .and_then(|value| value.get().parse().ok())
        .ok_or_else(unexpected_response)
}

fn print_json(results: &[Json]) {
    for result in results {
        print_line(&terminal_safe_json(result.get()));
    }
}

fn terminal_width() -> usize {
    let variable = std::env::var("COLUMNS").ok();
    let columns = variable.and_then(|text| text.parse().ok()).or_else(|| {
        if !io::stdout().is_terminal() {
            return None;
        }
        Some(crossterm::terminal::window_size().ok()?.columns)
    });
    let width = columns
        .filter(|&columns| columns > 0)
        .map_or(WIDTH_DEFAULT, usize::from);
    width.clamp(chart::WIDTH_MIN, chart::WIDTH_MAX)
}
