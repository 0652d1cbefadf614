//! Flattens documents into cells that are named by dotted paths, for tables and CSV.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::request::unexpected_response;
use crate::error::{Error, Exit};

/// The maximum number of columns that are discovered from the documents, without `--fields`.
const COLUMNS_MAX: usize = 10_000;

/// The depth at which flattening stops. An object at this depth becomes one cell of JSON.
const DEPTH_MAX: usize = 32;

/// The values of one document by path. A dot or backslash in a key is escaped with a backslash.
pub(super) struct Cells<'a>(BTreeMap<String, &'a RawValue>);

/// The paths of all cells of some documents.
#[derive(Default)]
pub(super) struct Columns(BTreeSet<String>);

impl<'a> Cells<'a> {
    /// Flattens a JSON document. If `fields` is empty, every nested object is expanded into its
    /// members. Otherwise objects and arrays are expanded only as far as needed to reach the paths
    /// in `fields`.
    pub(super) fn from_document(document: &'a str, fields: &[String]) -> Result<Self, Error> {
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(document).map_err(|_| unexpected_response())?;
        let mut cells = Self(BTreeMap::new());
        for (key, value) in members {
            cells.add(escape_key(key), value, fields, 1);
        }
        Ok(cells)
    }

    pub(super) fn get(&self, path: &str) -> Option<&'a RawValue> {
        self.0.get(path).copied()
    }

    /// Adds `value` as a cell, or adds its children recursively, or does both if `fields` names the
    /// value and one of its descendants. A top-level member has depth 1.
    fn add(&mut self, path: String, value: &'a RawValue, fields: &[String], depth: usize) {
        let is_descendant = |field: &String| {
            field
                .strip_prefix(&path)
                .is_some_and(|rest| rest.starts_with('.'))
        };
        let is_expanded = if fields.is_empty() {
            value.get().starts_with('{') && depth < DEPTH_MAX
        } else {
            fields.iter().any(is_descendant)
        };
        let children = if is_expanded {
            children(value)
        } else {
            Vec::new()
        };
        let is_cell = children.is_empty() || fields.contains(&path);
        for (key, child) in children {
            self.add(
                format!("{path}.{}", escape_key(key)),
                child,
                fields,
                depth + 1,
            );
        }
        if is_cell {
            self.0.insert(path, value);
        }
    }
}

impl Columns {
    pub(super) fn add(&mut self, cells: &Cells<'_>) -> Result<(), Error> {
        for path in cells.0.keys() {
            if !self.0.contains(path) {
                self.0.insert(path.clone());
            }
        }
        if self.0.len() > COLUMNS_MAX {
            return Err(Exit::Data.with_message(format!(
                "the documents have more than {COLUMNS_MAX} different fields; select some with --fields"
            )));
        }
        Ok(())
    }

    /// Returns the paths in alphabetical order, except that `_id` comes first, followed by the
    /// other fields that start with an underscore.
    pub(super) fn into_paths(self) -> Vec<String> {
        let mut paths = Vec::from_iter(self.0);
        // The sort is stable, and `false` sorts first.
        paths.sort_by_key(|path| (!path.starts_with("_id"), !path.starts_with('_')));
        paths
    }
}

/// Returns the text of a cell: the content of a string, or the JSON of any other value.
pub(super) fn cell_text(value: &RawValue) -> Cow<'_, str> {
    let json = value.get();
    if json.starts_with('"')
        && let Ok(string) = serde_json::from_str(json)
    {
        return Cow::Owned(string);
    }
    Cow::Borrowed(json)
}

fn children(value: &RawValue) -> Vec<(String, &RawValue)> {
    if let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(value.get()) {
        return members.into_iter().collect();
    }
    let elements: Vec<&RawValue> = serde_json::from_str(value.get()).unwrap_or_default();
    elements
        .into_iter()
        .enumerate()
        .map(|(index, element)| (index.to_string(), element))
        .collect()
}

fn escape_key(key: String) -> String {
    if key.contains(['.', '\\']) {
        key.replace('\\', r"\\").replace('.', r"\.")
    } else {
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flattened(document: &str, fields: &[&str]) -> Vec<String> {
        let fields: Vec<_> = fields.iter().map(|&field| field.to_owned()).collect();
        Cells::from_document(document, &fields)
            .unwrap()
            .0
            .into_iter()
            .map(|(path, value)| format!("{path}={}", cell_text(value)))
            .collect()
    }

    #[test]
    fn every_value_has_its_own_path() {
        let document = r#"{"a":{"b":1e999,"c":{}},"a.b":"x","d":[1,{"e":2}]}"#;
        assert_eq!(
            flattened(document, &[]),
            ["a.b=1e999", "a.c={}", r"a\.b=x", r#"d=[1,{"e":2}]"#]
        );
    }

    #[test]
    fn fields_select_objects_and_elements() {
        assert_eq!(
            flattened(r#"{"a":{"b":[{"c":2}]}}"#, &["a", "a.b.0.c"]),
            [r#"a={"b":[{"c":2}]}"#, "a.b.0.c=2"]
        );
    }
}
