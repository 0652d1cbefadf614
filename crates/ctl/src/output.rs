//! Prints results in the formats of rabbitmqctl, and reads values from JSON responses.
//!
//! Names come from clients, so they are escaped before they are printed. [`escape_controls`]
//! handles control characters, [`escape_unambiguously`] also handles backslashes, and
//! [`escape_for_terminal`] also handles Unicode direction marks.

mod admin;

use std::io::{self, Write as _};

use clap::{Args, ValueEnum};
use csv::QuoteStyle;
use serde_json::Value;

use crate::spreadsheet::{Cell, CsvWriter};

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct Output {
    #[arg(
        long,
        short,
        alias = "format",
        global = true,
        value_name = "NAME",
        default_value = "table",
        hide_possible_values = true,
        hide_default_value = true,
        help = "table (tab-separated), json, csv or pretty_table"
    )]
    formatter: Formatter,
    /// Do not print progress messages
    #[arg(long, short, global = true)]
    quiet: bool,
    /// Same as --quiet --no-table-headers
    #[arg(long, short, global = true)]
    silent: bool,
    /// Do not print column names
    #[arg(long, global = true)]
    no_table_headers: bool,
    /// Accepted for rabbitmqctl compatibility; this is the default.
    #[arg(long, global = true, hide = true)]
    table_headers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Formatter {
    #[value(aliases = ["tsv", "string", "openssl"])]
    Table,
    #[value(aliases = ["raw_json", "pretty_json"])]
    Json,
    Csv,
    PrettyTable,
    /// rabbitmqadmin's format for shell scripts: the first column of all rows, on one line.
    Bash,
    /// rabbitmqadmin's table, which has borders.
    BorderedTable,
    /// rabbitmqadmin's format with a line of `name="value"` pairs for each row.
    Kvp,
    /// rabbitmqadmin's format with a line for each cell.
    Long,
}

impl Output {
    pub(crate) fn is_json(&self) -> bool {
        self.formatter == Formatter::Json
    }

    pub(crate) fn is_csv(&self) -> bool {
        self.formatter == Formatter::Csv
    }

    /// Announces an action before it starts.
    pub(crate) fn print_banner(&self, text: &str) {
        self.print_info(&format!("{text} ..."));
    }

    /// Prints an informational line, unless the output is quiet, JSON or CSV.
    pub(crate) fn print_info(&self, text: &str) {
        if self.shows_info() {
            print_line(&escape_controls(text));
        }
    }

    /// Prints a line that the user must see. If informational lines are omitted, it goes to
    /// standard error.
    pub(crate) fn print_notice(&self, text: &str) {
        if self.shows_info() {
            self.print_info(text);
        } else {
            print_warning(text);
        }
    }

    fn shows_info(&self) -> bool {
        !(self.quiet || self.silent || self.is_json() || self.is_csv())
    }

    /// Prints `value` if the format is JSON, and otherwise `lines`.
    pub(crate) fn print_result(&self, value: &Value, lines: &[String]) {
        if self.is_json() {
            return print_line(&value.to_string());
        }
        // A closed pipe is not an error.
        let _ = lines.iter().try_for_each(|text| self.print_text_line(text));
    }

    /// Prints a line that has no columns. In CSV it is a row with one cell.
    pub(crate) fn print_text_line(&self, text: &str) -> io::Result<()> {
        let text = escape_controls(text);
        if !self.is_csv() {
            return writeln!(io::stdout(), "{text}");
        }
        let mut writer = CsvWriter::new(io::stdout().lock(), QuoteStyle::Necessary);
        writer.write_row(std::iter::once(Cell::text(&text)))?;
        writer.flush()
    }

    /// Prints one item of a list that arrives gradually: the object in JSON, and otherwise the
    /// cells.
    pub(crate) fn print_record(&self, object: &Value, cells: Vec<Value>) -> io::Result<()> {
        match self.formatter {
            Formatter::Json => writeln!(io::stdout(), "{object}"),
            Formatter::Csv => Ok(print_csv(None, &[cells])?),
            Formatter::Table
            | Formatter::PrettyTable
            | Formatter::Bash
            | Formatter::BorderedTable
            | Formatter::Kvp
            | Formatter::Long => {
                let row = join(
                    cells
                        .iter()
                        .map(|cell| escape_for_terminal(&value_text(cell))),
                    "\t",
                );
                writeln!(io::stdout(), "{row}")
            }
        }
    }

    /// Prints the column names before the first call of [`Self::print_record`]. Only CSV has this
    /// header.
    pub(crate) fn print_record_header(&self, columns: &[&str]) {
        if self.is_csv() && !self.silent && !self.no_table_headers {
            // A closed pipe is noticed at the first record.
            let _ = print_csv(Some(columns), &[]);
        }
    }

    /// Prints the objects as a table. In JSON, it prints one object that lists them under `key`.
    pub(crate) fn print_keyed_table(&self, key: &str, columns: &[&str], objects: &[Value]) {
        if self.is_json() {
            return print_line(&serde_json::json!({"result": "ok", key: objects}).to_string());
        }
        let row = |object| {
            columns
                .iter()
                .map(|name| field(object, name).clone())
                .collect()
        };
        self.print_table(columns, &objects.iter().map(row).collect::<Vec<_>>());
    }

    pub(crate) fn print_version(&self, version: &str) {
        let value = serde_json::json!({"result": "ok", "value": version});
        self.print_result(&value, &[version.to_owned()]);
    }

    /// Prints a table. A table without rows has no header either.
    pub(crate) fn print_table(&self, columns: &[&str], rows: &[Vec<Value>]) {
        let has_header = !(self.silent || self.no_table_headers || rows.is_empty());
        let header = has_header.then(|| columns.iter().map(|name| escape_controls(name)).collect());
        let cells = |row: &Vec<Value>| {
            row.iter()
                .map(|cell| escape_controls(&value_text(cell)))
                .collect()
        };
        let texts = header.into_iter().chain(rows.iter().map(cells));
        let lines: Vec<String> = match self.formatter {
            Formatter::Json if rows.is_empty() => vec!["[]".to_owned()],
            Formatter::Json => format_json_rows(columns, rows),
            Formatter::Table => texts.map(|row: Vec<String>| row.join("\t")).collect(),
            Formatter::Csv => {
                // A closed pipe is not an error.
                let _ = print_csv(has_header.then_some(columns), rows);
                return;
            }
            Formatter::Bash => {
                let names = rows.iter().filter_map(|row| row.first());
                vec![join(
                    names.map(|name| escape_controls(&value_text(name))),
                    " ",
                )]
            }
            Formatter::BorderedTable | Formatter::Kvp | Formatter::Long if rows.is_empty() => {
                return self.print_info("No items");
            }
            Formatter::BorderedTable => admin::table(columns, rows),
            Formatter::Kvp => admin::pairs(columns, rows),
            Formatter::Long => admin::long(columns, rows),
            // All columns are aligned left.
            Formatter::PrettyTable => {
                align_columns(&texts.collect::<Vec<_>>(), |_| true, PADDED_WIDTH_MAX)
            }
        };
        if !lines.is_empty() {
            print_line(&lines.join("\n"));
        }
    }
}

/// Formats rows as a JSON array in rabbitmqctl's layout, with one object on each line and leading
/// commas. The objects are built as text to keep the order of the columns.
fn format_json_rows(columns: &[&str], rows: &[Vec<Value>]) -> Vec<String> {
    let mut lines = vec!["[".to_owned()];
    for (index, row) in rows.iter().enumerate() {
        let pair = |(name, cell): (&&str, _)| format!("{}:{cell}", Value::from(*name));
        let pairs = join(columns.iter().zip(row).map(pair), ",");
        lines.push(format!("{}{{{pairs}}}", if index == 0 { "" } else { "," }));
    }
    lines.push("]".to_owned());
    lines
}

fn print_csv(header: Option<&[&str]>, rows: &[Vec<Value>]) -> csv::Result<()> {
    let mut writer = CsvWriter::new(io::stdout().lock(), QuoteStyle::Always);
    if let Some(names) = header {
        writer.write_row(names.iter().map(|name| Cell::text(&escape_controls(name))))?;
    }
    for row in rows {
        let cell = |value: &Value| {
            let text = escape_controls(&value_text(value));
            if value.is_number() {
                Cell::number(&text)
            } else {
                Cell::text(&text)
            }
        };
        writer.write_row(row.iter().map(cell))?;
    }
    Ok(writer.flush()?)
}

/// Pads each cell to the width of its column, but to no more than `width_max` characters.
fn align_columns(
    rows: &[Vec<String>],
    is_left_aligned: impl Fn(usize) -> bool,
    width_max: usize,
) -> Vec<String> {
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().clamp(*width, width_max);
        }
    }
    let padded = |(column, (cell, width)): (usize, (&String, &usize))| {
        if is_left_aligned(column) {
            format!("{cell:<width$}")
        } else {
            format!("{cell:>width$}")
        }
    };
    let line = |row: &Vec<String>| {
        join(row.iter().zip(&widths).enumerate().map(padded), "  ")
            .trim_end()
            .to_owned()
    };
    rows.iter().map(line).collect()
}

/// Formats a table as in `menzil stats`. Columns are aligned right unless their index is in
/// `left_aligned`.
pub(crate) fn format_indented_table(rows: &[Vec<String>], left_aligned: &[usize]) -> String {
    let escape_row =
        |row: &Vec<String>| row.iter().map(|cell| escape_unambiguously(cell)).collect();
    let rows: Vec<_> = rows.iter().map(escape_row).collect();
    let lines = align_columns(
        &rows,
        |column| left_aligned.contains(&column),
        u16::MAX.into(),
    );
    join(lines.iter().map(|line| format!("  {line}\n")), "")
}

pub(crate) fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

/// Writes to standard output. A closed pipe is not an error.
pub(crate) fn print(text: &str) {
    let _ = io::stdout().lock().write_all(text.as_bytes());
}

pub(crate) fn print_line(text: &str) {
    print(&format!("{text}\n"));
}

/// Prints one line of JSON for each value.
pub(crate) fn print_json_lines(values: &[Value]) {
    for value in values {
        print_line(&value.to_string());
    }
}

/// Prints a line to standard error, regardless of the output flags.
pub(crate) fn print_warning(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", escape_controls(text));
}

/// Returns the value at a path such as `queue.name`, or null if there is none.
pub(crate) fn field<'v>(value: &'v Value, path: &str) -> &'v Value {
    path.split('.')
        .try_fold(value, |value, name| value.get(name))
        .unwrap_or(&Value::Null)
}

/// Returns the elements of an array, or an empty slice for any other value.
pub(crate) fn array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Formats a string without its quotes, null as an empty string, and other values as JSON.
pub(crate) fn value_text(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() => String::new(),
        None => value.to_string(),
    }
}

/// Escapes control characters, so that a name from a client cannot add a column or a row, or
/// control the terminal.
pub(crate) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// As [`escape_controls`], but also doubles the backslashes of a text that has control characters,
/// so that they cannot be mistaken for escapes.
pub(crate) fn escape_unambiguously(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    escape_controls(&text.replace('\\', r"\\"))
}

/// Escapes control characters, and those that would reorder or break a line.
pub(crate) fn escape_for_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in escape_unambiguously(text).chars() {
        match character {
            '\u{61c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                escaped.extend(character.escape_unicode());
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

/// The maximum width to which the format `pretty_table` pads a cell.
const PADDED_WIDTH_MAX: usize = 255;
