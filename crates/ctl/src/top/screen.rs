//! Lays out the lines of `menzil top`, for a terminal or as plain text.
//!
//! From top to bottom, the screen has a status line, a summary, the tabs, a table and a help line.
//! The summary includes a *finding*, which is a problem that `menzil doctor` reports. Widths are
//! measured in terminal cells.

use std::cmp::Reverse;
use std::time::Duration;

use crossterm::style::Stylize as _;
use serde_json::Value;

use super::cell::{Format, display_width, truncate_to_width};
use super::columns::{Column, Tab};
use super::line::{Line, Span};
use super::view::{PageQuery, View};
use crate::output::{escape_for_terminal, field, join, value_text};

const SUMMARY_LINES: usize = 4;
/// A terminal with fewer lines than this does not show the summary.
const SUMMARY_FROM_HEIGHT: usize = 12;
/// The status line, the tabs, the column titles and the help line.
const FIXED_LINES: usize = 4;
/// The time after which the status line reports that a request is still waiting.
const SLOW_REQUEST_AGE: Duration = Duration::from_secs(2);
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

/// Returns all lines of the screen.
pub(super) fn render_screen(
    view: &View,
    width: usize,
    height: usize,
    pending_request_age: Duration,
) -> Vec<Line> {
    let mut lines = vec![status_line(view, pending_request_age)];
    if height >= SUMMARY_FROM_HEIGHT {
        lines.extend(summary_lines(view));
        lines.push(findings_line(view, width).unwrap_or_default());
    }
    lines.push(tabs_line(view));
    lines.extend(table_lines(view, &fitting_columns(view, width)));
    lines.resize(height.saturating_sub(1), Line::default());
    lines.push(help_line(view, width));
    lines
}

/// Returns the lines for non-interactive output, which has all columns and truncates no text.
pub(super) fn render_snapshot(view: &View) -> Vec<Line> {
    let columns: Vec<_> = view
        .query
        .tab
        .columns()
        .iter()
        .map(|column| (column, untruncated_width(column, &view.snapshot.rows)))
        .collect();
    let mut lines = vec![status_line(view, Duration::ZERO)];
    lines.extend(summary_lines(view));
    lines.extend(findings_line(view, usize::MAX));
    lines.push(Line::default());
    lines.push(format!("{} {}", view.query.tab.title(), row_range_text(view)).into());
    lines.extend(table_lines(view, &columns));
    lines
}

/// Returns the width that fits the title and every value of a column, plus one cell of padding.
fn untruncated_width(column: &Column, rows: &[Value]) -> usize {
    let title_with_sort_arrow = column.title.len() + 1;
    let value_widths = rows.iter().map(|row| display_width(&column.cell_text(row)));
    value_widths.fold(title_with_sort_arrow, usize::max) + 1
}

fn status_line(view: &View, pending_request_age: Duration) -> Line {
    let age = view.snapshot.taken_at.elapsed().as_secs();
    if let Some(error) = &view.error {
        let error = escape_for_terminal(&error.to_string());
        return format!("No update for {age} s, retrying: {error}")
            .dark_red()
            .bold()
            .into();
    }
    if pending_request_age > SLOW_REQUEST_AGE {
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
    let overview_text =
        |name| escape_for_terminal(&value_text(field(&view.snapshot.overview, name)));
    let product = format!(
        "{} {}",
        overview_text("product_name"),
        overview_text("product_version")
    );
    let paused = if view.is_paused { "Paused  " } else { "" };
    let node = format!("  {}", overview_text("node")).stylize();
    Line(vec![
        paused.to_owned().dark_yellow().bold(),
        product.bold(),
        node,
    ])
}

fn summary_lines(view: &View) -> [Line; 3] {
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
fn findings_line(view: &View, width: usize) -> Option<Line> {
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
        width.saturating_sub(TITLE.len()),
    );
    let message = if is_serious(first) {
        message.dark_red()
    } else {
        message.dark_yellow()
    };
    Some(Line(vec![TITLE.to_owned().stylize(), message]))
}

fn tabs_line(view: &View) -> Line {
    let tab = |(number, tab): (u8, Tab)| {
        if tab == view.query.tab {
            format!("[{number} {}]", tab.title()).dark_cyan().bold()
        } else {
            format!(" {number} {} ", tab.title()).stylize()
        }
    };
    let tabs = (1..).zip(Tab::ALL).map(tab);
    Line(
        tabs.chain([format!("  {}", row_range_text(view)).stylize()])
            .collect(),
    )
}

/// Describes which rows are shown, as in `21-40 of 135`.
fn row_range_text(view: &View) -> String {
    let snapshot = &view.snapshot;
    let shown = &view.snapshot.query;
    let earlier_rows = shown.page * shown.page_size;
    let count = |number: usize| Format::Count.format_value(&number.into());
    let range = match snapshot.rows.len() {
        _ if shown.tab != view.query.tab => return "loading".to_owned(),
        0 if snapshot.missing.is_some() => "unknown".to_owned(),
        0 => "none".to_owned(),
        rows => {
            let [first, last, total] =
                [earlier_rows + 1, earlier_rows + rows, snapshot.total_rows].map(count);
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

/// Returns the columns that fit, with their widths. The column with the highest `drop_priority` is
/// dropped first. The name and the sort column always stay, and the name takes the remaining width.
fn fitting_columns(view: &View, width: usize) -> Vec<(&'static Column, usize)> {
    let columns = view.query.tab.columns();
    let mut visible: Vec<_> = columns
        .iter()
        .map(|column| (column, column.width))
        .collect();
    let other_columns_width = |visible: &[(&Column, usize)]| -> usize {
        // Each column after the name is preceded by a space.
        visible.iter().skip(1).map(|(_, width)| width + 1).sum()
    };
    let is_optional = |column: &&Column| column.drop_priority > 0 && *column != view.query.sort;
    let mut optional: Vec<_> = columns.iter().rev().filter(is_optional).collect();
    optional.sort_by_key(|column| Reverse(column.drop_priority));

    let name_width_min = columns.first().map_or(0, |name| name.width);
    for column in optional {
        if name_width_min + other_columns_width(&visible) > width {
            visible.retain(|(other, _)| *other != column);
        }
    }
    let remaining_width = width.saturating_sub(other_columns_width(&visible));
    if let Some((_, name_width)) = visible.first_mut() {
        *name_width = remaining_width.max(1);
    }
    visible
}

/// Returns the line of column titles, followed by the rows.
fn table_lines(view: &View, columns: &[(&'static Column, usize)]) -> Vec<Line> {
    let query = &view.query;
    let snapshot = &view.snapshot;
    let titles = table_row(columns, &|column| title_with_sort_arrow(column, query));
    let mut lines = vec![titles.reverse()];
    // After a change of tab, the rows belong to the previous tab until the server responds.
    if snapshot.query.tab == query.tab {
        let rows = snapshot
            .rows
            .iter()
            .map(|row| table_row(columns, &|column| column.cell_text(row)));
        lines.extend(rows.map(|row| if view.error.is_some() { row.dim() } else { row }));
    }
    lines.into_iter().map(Line::from).collect()
}

fn title_with_sort_arrow(column: &Column, query: &PageQuery) -> String {
    if column != query.sort {
        return column.title.to_owned();
    }
    let arrow = if query.is_descending { '↓' } else { '↑' };
    format!("{}{arrow}", column.title)
}

/// Lays out one row, with numbers aligned to the right and text to the left.
fn table_row(columns: &[(&Column, usize)], text_of: &dyn Fn(&Column) -> String) -> Span {
    let padded_texts = columns.iter().map(|&(column, width)| {
        let text = truncate_to_width(&text_of(column), width);
        let padding = " ".repeat(width.saturating_sub(display_width(&text)));
        if column.format.is_number() {
            padding + &text
        } else {
            text + &padding
        }
    });
    join(padded_texts, " ").stylize()
}

fn help_line(view: &View, width: usize) -> Line {
    if !view.is_editing_filter {
        return truncate_to_width(HELP, width).dim().into();
    }
    Line(vec![
        "Filter: ".to_owned().bold(),
        escape_for_terminal(&view.query.filter).stylize(),
        " ".to_owned().reverse(),
        "  Enter keep  Esc clear".to_owned().dim(),
    ])
}
