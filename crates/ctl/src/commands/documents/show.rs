//! Prints the results of `menzil documents`, which queries collections of stored JSON documents, as
//! tables or JSON. Control characters in documents are always escaped, so that a document cannot
//! send commands to the terminal.

use std::fmt::Write as _;

use clap::Args;
use serde_json::{Value, json};

use super::cells::{self, Cells, Columns};
use super::request::Json;
use crate::error::Error;
use crate::output::{
    array_items, escape_for_terminal, field, format_indented_table, join, print, print_line,
    value_text,
};

/// The maximum length of a table cell. A longer cell is truncated, since it would widen every row.
const CELL_CHARACTERS_MAX: usize = 60;

/// How `find` and `aggregate` print documents.
#[derive(Debug, Args)]
pub(super) struct Output {
    /// Columns of the table, such as _topic,gps.lat
    #[arg(long, value_name = "PATHS", value_delimiter = ',')]
    fields: Vec<String>,
    /// Print one line of JSON per document
    #[arg(long, conflicts_with = "fields")]
    json: bool,
}

impl Output {
    pub(super) fn print_documents(&self, documents: &[Json]) -> Result<(), Error> {
        if self.json {
            for document in documents {
                print_line(&terminal_safe_json(document.get()));
            }
            return Ok(());
        }
        let flattened = documents
            .iter()
            .map(|document| Cells::from_document(document.get(), &self.fields))
            .collect::<Result<Vec<_>, _>>()?;
        let mut paths = self.fields.clone();
        if paths.is_empty() {
            let mut columns = Columns::default();
            flattened.iter().try_for_each(|cells| columns.add(cells))?;
            paths = columns.into_paths();
        }
        let row = |cells: &Cells<'_>| {
            let cell = |path: &String| cells.get(path).map_or_default(cells::cell_text);
            paths
                .iter()
                .map(|path| truncate_cell(&cell(path)))
                .collect()
        };
        print_table(
            &paths,
            &flattened.iter().map(row).collect::<Vec<_>>(),
            "document",
        );
        Ok(())
    }
}

/// Prints the list of collections, followed by the error of each collection that has one.
pub(super) fn print_collections(collections: &Value, is_json: bool) {
    const TITLES: [&str; 7] = [
        "name", "count", "bytes", "backlog", "refused", "dropped", "indexes",
    ];
    if is_json {
        for collection in array_items(collections) {
            print_line(&terminal_safe_json(&collection.to_string()));
        }
        return;
    }
    let series_bytes = |collection: &Value| field(collection, "series_bytes").as_u64();
    let has_series = array_items(collections)
        .iter()
        .any(|one| series_bytes(one).is_some());
    let mut titles = TITLES.map(str::to_owned).to_vec();
    titles.extend(has_series.then(|| "series_bytes".to_owned()));
    let row = |collection: &Value| {
        let cell = |title| match field(collection, title) {
            unknown if unknown.is_null() => "?".to_owned(),
            paths if paths.is_array() => join(array_items(paths).iter().map(value_text), ", "),
            other => value_text(other),
        };
        let mut cells = TITLES.map(cell).to_vec();
        if has_series {
            cells.push(
                series_bytes(collection).map_or_else(|| "-".to_owned(), |bytes| bytes.to_string()),
            );
        }
        cells
    };
    let rows: Vec<_> = array_items(collections).iter().map(row).collect();
    print_table(&titles, &rows, "collection");
    for collection in array_items(collections) {
        if let Some(error) = field(collection, "error").as_str() {
            print_line(&escape_for_terminal(&format!(
                "{}: {error}",
                value_text(field(collection, "name"))
            )));
        }
    }
}

pub(super) fn print_count(count: u64, is_json: bool) {
    let value = if is_json {
        json!({ "count": count })
    } else {
        count.into()
    };
    print_line(&value.to_string());
}

/// Prints the result of an SQL query.
pub(super) fn print_rows(result: &Value, is_json: bool) {
    if is_json {
        return print_line(&terminal_safe_json(&result.to_string()));
    }
    let texts = |values: &Value| {
        array_items(values)
            .iter()
            .map(value_text)
            .collect::<Vec<_>>()
    };
    let rows: Vec<_> = array_items(field(result, "rows"))
        .iter()
        .map(texts)
        .collect();
    print_table(&texts(field(result, "columns")), &rows, "row");
}

/// Returns equivalent JSON that is safe to print on a terminal. JSON already escapes the control
/// characters below U+0020, and this function escapes the other unsafe characters.
pub(crate) fn terminal_safe_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        let mut buffer = [0; 4];
        let original = &*character.encode_utf8(&mut buffer);
        if character < '\u{7f}' || escape_for_terminal(original) == original {
            escaped.push(character);
        } else {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        }
    }
    escaped
}

/// Prints a table, with columns of numbers aligned right. The last line counts the rows with
/// `noun`, as in `3 documents`.
pub(super) fn print_table(titles: &[String], rows: &[Vec<String>], noun: &str) {
    if !rows.is_empty() {
        let has_text = |column: &usize| {
            rows.iter()
                .filter_map(|row| row.get(*column))
                .any(|cell| !cell.is_empty() && cell.parse::<f64>().is_err())
        };
        let left_aligned_columns: Vec<_> = (0..titles.len()).filter(has_text).collect();
        let lines = std::iter::once(titles)
            .chain(rows.iter().map(Vec::as_slice))
            .map(|row| row.iter().map(|cell| escape_for_terminal(cell)).collect());
        print(&format_indented_table(
            &lines.collect::<Vec<_>>(),
            &left_aligned_columns,
        ));
    }
    let plural = if rows.len() == 1 { "" } else { "s" };
    print_line(&format!("{} {noun}{plural}", rows.len()));
}

fn truncate_cell(cell: &str) -> String {
    if cell.chars().nth(CELL_CHARACTERS_MAX).is_none() {
        return cell.to_owned();
    }
    let start = cell.chars().take(CELL_CHARACTERS_MAX - 1);
    start.chain(['…']).collect()
}
