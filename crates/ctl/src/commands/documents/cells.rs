//! Flattens documents into cells that are named by dotted paths, for tables and CSV.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::request::unexpected;
use crate::error::{Error, Exit};

/// Columns that are discovered without `--fields`.
const COLUMNS_MAX: usize = 10_000;

/// A value at this depth is one cell of JSON.
const DEPTH_MAX: usize = 32;

/// The values of one document by path. A dot or backslash within a key follows a backslash.
pub(super) struct Cells<'a>(BTreeMap<String, &'a RawValue>);

/// The paths of all cells of some documents.
#[derive(Default)]
pub(super) struct Columns(BTreeSet<String>);

impl<'a> Cells<'a> {
    /// Without `fields`, each value other than a non-empty object is a cell. With them, the cells
    /// are the values at those paths, which may also be objects or elements of arrays.
    pub(super) fn of(document: &'a str, fields: &[String]) -> Result<Self, Error> {
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(document).map_err(|_| unexpected())?;
        let mut cells = Self(BTreeMap::new());
        for (key, value) in members {
            cells.add(segment(key), value, fields, 1);
        }
        Ok(cells)
    }

    pub(super) fn get(&self, path: &str) -> Option<&'a RawValue> {
        self.0.get(path).copied()
    }

    fn add(&mut self, path: String, value: &'a RawValue, fields: &[String], depth: usize) {
        let is_below = |field: &String| {
            field
                .strip_prefix(&path)
                .is_some_and(|rest| rest.starts_with('.'))
        };
        let is_opened = if fields.is_empty() {
            value.get().starts_with('{') && depth < DEPTH_MAX
        } else {
            fields.iter().any(is_below)
        };
        let children = if is_opened {
            children(value)
        } else {
            Vec::new()
        };
        let is_cell = children.is_empty() || fields.contains(&path);
        for (key, child) in children {
            self.add(format!("{path}.{}", segment(key)), child, fields, depth + 1);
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
            return Err(Exit::Data.because(format!(
                "the documents have more than {COLUMNS_MAX} different fields; select some with --fields"
            )));
        }
        Ok(())
    }

    /// In alphabetical order, except that `_id` and the broker's other fields come first.
    pub(super) fn into_paths(self) -> Vec<String> {
        let mut paths = Vec::from_iter(self.0);
        paths.sort_by_key(|path| (!path.starts_with("_id"), !path.starts_with('_')));
        paths
    }
}

/// A string without its quotes, or else JSON.
pub(super) fn text(value: &RawValue) -> Cow<'_, str> {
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

fn segment(key: String) -> String {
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
        Cells::of(document, &fields)
            .unwrap()
            .0
            .into_iter()
            .map(|(path, value)| format!("{path}={}", text(value)))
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
