//! Lays out the lines of `menzil top`, for a terminal or as plain text.
//!
//! From top to bottom, the screen has a status line, a summary, the tabs, a table and a help line.
//! The summary includes a *finding*, which is a problem that `menzil doctor` reports. A parameter
//! named `cells` is a width in terminal cells.

use std::cmp::Reverse;
use std::time::Duration;

use crossterm::style::Stylize as _;
use serde_json::Value;

use super::cell::{Format, display_width, truncate_to_width};
use super::columns::{Column, Tab};
use super::line::Line;
use super::view::View;
use crate::output::{escape_for_terminal, field, join, value_text};

/// The height of the summary. It is omitted if the terminal has under `SUMMARY_FROM_HEIGHT` lines.
const SUMMARY_LINES: usize = 4;
const SUMMARY_FROM_HEIGHT: usize = 12;
/// The status line, the tabs, the column titles and the help line.
const FIXED_LINES: usize = 4;
/// The time after which the status line reports that a request is still waiting.
const SLOW: Duration = Duration::from_secs(2);
const HELP: &str = "q quit  Tab list  first letter: sort  / filter  ↑↓ page  Space pause";

/// A label, the field's path in the overview, and its format.
type Figure = (&'static str, &'static str, Format);

#[rustfmt::skip]
const SUMMARY: [(&str, &[Figure]); 3] = [
    ("Messages", &[
        ("ready", "queue_totals.messages_ready", Format::Count),
        ("unacked", "queue_totals.messages_unacknowledged", Format::Count),
        ("growth/s", "queue_totals.messages_details.rate", Format::SignedRate),
    ]),
    ("Rates/s", &[
        ("publish", "message_stats.publish_details.rate", Format::Rate),
        ("deliver", "message_stats.deliver_get_details.rate", Format::Rate),
        ("ack", "message_stats.ack_details.rate", Format::Rate),
        ("dropped", "message_stats.drop_unroutable_details.rate", Format::Rate),
        ("redeliver", "message_stats.redeliver_details.rate", Format::Rate),
    ]),
    ("Objects", &[
        ("queues", "object_totals.queues", Format::Count),
        ("connections", "object_totals.connections", Format::Count),
        ("channels", "object_totals.channels", Format::Count),
        ("consumers", "object_totals.consumers", Format::Count),
    ]),
];

/// How many rows of the list fit into a terminal of that height.
pub(super) fn visible_row_count(height: usize) -> usize {
    let summary = if height < SUMMARY_FROM_HEIGHT {
        0
    } else {
        SUMMARY_LINES
    };
    height.saturating_sub(FIXED_LINES + summary)
}

/// Returns all lines of the screen. `waited` is the age of the request in flight.
pub(super) fn render_screen(
    view: &View,
    cells: usize,
    height: usize,
    waited: Duration,
) -> Vec<Line> {
    let mut lines = vec![status(view, waited)];
    if height >= SUMMARY_FROM_HEIGHT {
        lines.extend(summary(view));
        lines.push(findings(view, cells).unwrap_or_default());
    }
    lines.push(tabs(view));
    lines.extend(table(view, &fitting_columns(view, cells)));
    lines.resize(height.saturating_sub(1), Line::default());
    lines.push(help(view, cells));
    lines
}

/// Returns the lines for non-interactive output, which has all columns and truncates no text.
pub(super) fn render_snapshot(view: &View) -> Vec<Line> {
    let widest = |column: &'static Column| {
        let values = view
            .snapshot
            .rows
            .iter()
            .map(|row| display_width(&column.cell_text(row)));
        (column, values.fold(column.title.len() + 1, usize::max) + 1)
    };
    let columns: Vec<_> = view.query.tab.columns().iter().map(widest).collect();
    let mut lines = vec![status(view, Duration::ZERO)];
    lines.extend(summary(view));
    lines.extend(findings(view, usize::MAX));
    lines.push(Line::default());
    lines.push(format!("{} {}", view.query.tab.title(), range(view)).into());
    lines.extend(table(view, &columns));
    lines
}

fn status(view: &View, waited: Duration) -> Line {
    let age = view.snapshot.taken_at.elapsed().as_secs();
    if let Some(error) = &view.error {
        let error = escape_for_terminal(&error.to_string());
        return format!("No update for {age} s, retrying: {error}")
            .dark_red()
            .bold()
            .into();
    }
    if waited > SLOW {
        return format!("No update for {age} s: waiting for the server")
            .dark_yellow()
            .bold()
            .into();
    }
    if let Some(missing) = &view.snapshot.missing {
        let missing = escape_for_terminal(missing);
        return format!("Unknown: no answer from the {missing}; see `menzil ctl cluster_status`")
            .dark_red()
            .bold()
            .into();
    }
    let part = |name| escape_for_terminal(&value_text(field(&view.snapshot.overview, name)));
    let product = format!("{} {}", part("product_name"), part("product_version"));
    let paused = if view.is_paused { "Paused  " } else { "" };
    let node = format!("  {}", part("node")).stylize();
    Line(vec![
        paused.to_owned().dark_yellow().bold(),
        product.bold(),
        node,
    ])
}

fn summary(view: &View) -> [Line; 3] {
    SUMMARY.map(|(title, figures)| {
        let mut line = Line::from(format!("{title:<10}"));
        for (label, path, format) in figures {
            let value = field(&view.snapshot.overview, path);
            // A zero is unreliable if part of the cluster has not responded.
            let is_unknown = view.snapshot.missing.is_some()
                && value.as_f64().is_none_or(|number| number == 0.0);
            let value = if is_unknown {
                "?".to_owned()
            } else {
                format.format_value(value)
            };
            line.0
                .extend([value.bold(), format!(" {label}  ").stylize()]);
        }
        line
    })
}

/// Formats the first serious finding, or else the first finding. Returns `None` if the server does
/// not provide findings.
fn findings(view: &View, cells: usize) -> Option<Line> {
    const TITLE: &str = "Findings  ";
    let findings = view.snapshot.findings.as_ref()?;
    let is_serious = |finding: &Value| field(finding, "severity") == "serious";
    let Some(first) = findings.iter().min_by_key(|finding| !is_serious(finding)) else {
        let state = match view.snapshot.missing {
            None => "none".to_owned().dark_green(),
            Some(_) => "unknown".to_owned().dark_yellow(),
        };
        return Some(Line(vec![TITLE.to_owned().stylize(), state]));
    };
    let count = findings.len();
    let severity = value_text(field(first, "severity"));
    let message = format!(
        "1 of {count}, {severity}: {}",
        value_text(field(first, "text"))
    );
    let message = truncate_to_width(
        &escape_for_terminal(&message),
        cells.saturating_sub(TITLE.len()),
    );
    let message = if is_serious(first) {
        message.dark_red()
    } else {
        message.dark_yellow()
    };
    Some(Line(vec![TITLE.to_owned().stylize(), message]))
}

fn tabs(view: &View) -> Line {
    let tab = |(number, tab): (u8, Tab)| {
        if tab == view.query.tab {
            format!("[{number} {}]", tab.title()).dark_cyan().bold()
        } else {
            format!(" {number} {} ", tab.title()).stylize()
        }
    };
    let tabs = (1..).zip(Tab::ALL).map(tab);
    Line(
        tabs.chain([format!("  {}", range(view)).stylize()])
            .collect(),
    )
}

/// Describes which rows are shown, as in `21-40 of 135`.
fn range(view: &View) -> String {
    let snapshot = &view.snapshot;
    let shown = &view.snapshot.query;
    let before = shown.page * shown.page_size;
    let count = |number: usize| Format::Count.format_value(&number.into());
    let range = match snapshot.rows.len() {
        _ if shown.tab != view.query.tab => return "loading".to_owned(),
        0 if snapshot.missing.is_some() => "unknown".to_owned(),
        0 => "none".to_owned(),
        rows => {
            let [first, last, total] = [before + 1, before + rows, snapshot.total_rows].map(count);
            format!("{first}-{last} of {total}")
        }
    };
    let in_streams = field(&snapshot.overview, "queue_totals.messages_in_streams");
    let hides_streams = shown.excludes_streams() && in_streams.as_u64() > Some(0);
    match shown.filter.as_str() {
        "" if hides_streams => format!("{range}, without streams"),
        "" => range,
        filter => format!("{range} matching \"{}\"", escape_for_terminal(filter)),
    }
}

/// Returns the columns that fit, with their widths. Columns are dropped from the highest rank down,
/// except for the name and the sort column. The name takes the remaining width.
fn fitting_columns(view: &View, cells: usize) -> Vec<(&'static Column, usize)> {
    let columns = view.query.tab.columns();
    let mut kept: Vec<_> = columns
        .iter()
        .map(|column| (column, column.width))
        .collect();
    let other_columns_width = |kept: &[(&Column, usize)]| -> usize {
        kept.iter().skip(1).map(|(_, width)| width + 1).sum()
    };
    let is_optional = |column: &&Column| column.drop_priority > 0 && *column != view.query.sort;
    let mut optional: Vec<_> = columns.iter().rev().filter(is_optional).collect();
    optional.sort_by_key(|column| Reverse(column.drop_priority));

    let name_min = columns.first().map_or(0, |name| name.width);
    for column in optional {
        if name_min + other_columns_width(&kept) > cells {
            kept.retain(|(other, _)| *other != column);
        }
    }
    let left = cells.saturating_sub(other_columns_width(&kept));
    if let Some((_, name_width)) = kept.first_mut() {
        *name_width = left.max(1);
    }
    kept
}

/// The column titles and the rows.
fn table(view: &View, columns: &[(&'static Column, usize)]) -> Vec<Line> {
    let selection = &view.query;
    let snapshot = &view.snapshot;
    let line = |value: &dyn Fn(&Column) -> String| {
        let padded = |(column, cells): &(&Column, usize)| {
            let value = truncate_to_width(&value(column), *cells);
            let padding = " ".repeat(cells.saturating_sub(display_width(&value)));
            if column.format.is_number() {
                padding + &value
            } else {
                value + &padding
            }
        };
        join(columns.iter().map(padded), " ").stylize()
    };
    let titles = line(
        &|column| match (column == selection.sort, selection.is_descending) {
            (false, _) => column.title.to_owned(),
            (true, true) => format!("{}↓", column.title),
            (true, false) => format!("{}↑", column.title),
        },
    );
    let mut lines = vec![titles.reverse()];
    // After a change of tab, the rows belong to the previous tab until the server responds.
    if snapshot.query.tab == selection.tab {
        let rows = snapshot
            .rows
            .iter()
            .map(|row| line(&|column| column.cell_text(row)));
        lines.extend(rows.map(|row| if view.error.is_some() { row.dim() } else { row }));
    }
    lines.into_iter().map(Line::from).collect()
}

fn help(view: &View, cells: usize) -> Line {
    if !view.is_editing_filter {
        return truncate_to_width(HELP, cells).dim().into();
    }
    Line(vec![
        "Filter: ".to_owned().bold(),
        escape_for_terminal(&view.query.filter).stylize(),
        " ".to_owned().reverse(),
        "  Enter keep  Esc clear".to_owned().dim(),
    ])
}
