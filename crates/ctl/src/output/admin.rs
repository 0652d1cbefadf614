//! The table formats of rabbitmqadmin's version 1, which scripts parse.

use serde_json::Value;

use super::{PADDED_WIDTH_MAX, escape_controls, join, value_text};

const SEPARATOR_WIDTH: usize = 80;

pub(super) fn table(columns: &[&str], rows: &[Vec<Value>]) -> Vec<String> {
    let rows: Vec<_> = texts(rows).collect();
    let header: Vec<_> = columns.iter().map(|name| escape_controls(name)).collect();
    let mut widths = vec![0; header.len()];
    for row in rows.iter().chain([&header]) {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().clamp(*width, PADDED_WIDTH_MAX);
        }
    }
    let line = |cells: Vec<String>, pad: fn(&str, usize) -> String| {
        let cells = cells.iter().zip(&widths);
        let padded = cells.map(|(cell, width)| pad(cell, *width));
        format!("| {} |", join(padded, " | "))
    };
    let dashes = widths.iter().map(|width| "-".repeat(*width));
    let border = format!("+-{}-+", join(dashes, "-+-"));

    let header = line(header, |cell, width| format!("{cell:^width$}"));
    let mut lines = vec![border.clone(), header, border.clone()];
    for row in rows {
        lines.push(line(row, |cell, width| format!("{cell:<width$}")));
    }
    lines.push(border);
    lines
}

pub(super) fn pairs(columns: &[&str], rows: &[Vec<Value>]) -> Vec<String> {
    let line = |row: Vec<String>| {
        let cells = columns.iter().zip(row);
        let pairs = cells.map(|(name, cell)| format!("{}=\"{cell}\"", escape_controls(name)));
        join(pairs, " ")
    };
    texts(rows).map(line).collect()
}

pub(super) fn long(columns: &[&str], rows: &[Vec<Value>]) -> Vec<String> {
    let separator = format!("\n{}\n", "-".repeat(SEPARATOR_WIDTH));
    let width = columns.iter().map(|name| name.len()).max().unwrap_or(0);
    let width = width.min(PADDED_WIDTH_MAX);
    let mut lines = vec![separator.clone()];
    for row in texts(rows) {
        for (name, cell) in columns.iter().zip(row) {
            lines.push(format!("{:>width$}: {cell}", escape_controls(name)));
        }
        lines.push(separator.clone());
    }
    lines
}

fn texts(rows: &[Vec<Value>]) -> impl Iterator<Item = Vec<String>> {
    let text = |cell: &Value| match cell {
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Array(items) => escape_controls(&join(items.iter().map(value_text), " ")),
        Value::Null | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            escape_controls(&value_text(cell))
        }
    };
    rows.iter().map(move |row| row.iter().map(text).collect())
}
