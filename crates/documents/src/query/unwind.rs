//! `$unwind`: one document for each element of an array.

use std::ops::ControlFlow;

use super::path::Path;
use super::pipeline::Flow;
use super::syntax::{self, operand_error};
use super::value::{Value, set_field};
use crate::Error;

pub(super) struct Unwind {
    path: Path,
    /// The field that gets the element's position (`includeArrayIndex`).
    position: Option<Path>,
    /// Whether documents without elements are kept (`preserveNullAndEmptyArrays`).
    preserves_empty: bool,
}

impl Unwind {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        if operand.as_object().is_some() {
            let keys = ["path", "includeArrayIndex", "preserveNullAndEmptyArrays"];
            syntax::check_options("$unwind", operand, &keys)?;
        }
        let path = operand
            .get("path")
            .unwrap_or(operand)
            .as_str()
            .and_then(|path| path.strip_prefix('$'))
            .ok_or_else(|| {
                operand_error("$unwind", "a path that starts with $, such as \"$items\"")
            })?;
        let position = match operand.get("includeArrayIndex") {
            None => None,
            Some(Value::Text(name)) => Some(Path::parse_plain("$unwind", name)?),
            Some(_) => {
                return Err(operand_error(
                    "$unwind",
                    "a field name for includeArrayIndex",
                ));
            }
        };
        let preserves_empty = match operand.get("preserveNullAndEmptyArrays") {
            None => false,
            Some(Value::Bool(preserves_empty)) => *preserves_empty,
            Some(_) => {
                return Err(operand_error(
                    "$unwind",
                    "a boolean for preserveNullAndEmptyArrays",
                ));
            }
        };
        Ok(Self {
            path: Path::parse_plain("$unwind", path)?,
            position,
            preserves_empty,
        })
    }

    /// The memory that [`Unwind::apply`] keeps while later stages work on a copy.
    pub(super) fn held_bytes(&self, document: &Value) -> usize {
        let found = self
            .path
            .parts()
            .iter()
            .try_fold(document, |value, part| value.get(part));
        match found.and_then(Value::as_array) {
            Some([_, ..]) => document.memory_bytes(),
            Some([]) | None => 0,
        }
    }

    pub(super) fn apply(&self, mut document: Value, each: &mut dyn FnMut(Value) -> Flow) -> Flow {
        let mut emit = |mut document: Value, position: Value| {
            if let Some(path) = &self.position {
                set_at_path(&mut document, path.parts(), Some(position));
            }
            each(document)
        };

        let parts = self.path.parts();
        let items = match value_at_path_mut(&mut document, parts) {
            Some(Value::Array(items)) => std::mem::take(items),
            None | Some(Value::Null) if !self.preserves_empty => {
                return Ok(ControlFlow::Continue(()));
            }
            // Any other value passes through unchanged, with null as its position.
            _ => return emit(document, Value::Null),
        };
        if items.is_empty() && self.preserves_empty {
            // As in MongoDB, a preserved document loses its empty array.
            set_at_path(&mut document, parts, None);
            return emit(document, Value::Null);
        }

        for (position, item) in items.into_iter().enumerate() {
            let mut copy = document.clone();
            set_at_path(&mut copy, parts, Some(item));
            if emit(copy, Value::Number(position.into()))?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// The value at a path that leads through objects only.
fn value_at_path_mut<'a>(document: &'a mut Value, parts: &[String]) -> Option<&'a mut Value> {
    parts.iter().try_fold(document, |value, part| {
        let Value::Object(fields) = value else {
            return None;
        };
        let field = fields.iter_mut().find(|(name, _)| name == part);
        field.map(|(_, value)| value)
    })
}

/// Sets or removes the value at a path. Anything but an object on the way is replaced by one.
fn set_at_path(target: &mut Value, parts: &[String], value: Option<Value>) {
    let Some((part, rest)) = parts.split_first() else {
        return;
    };
    let value = if rest.is_empty() {
        value
    } else {
        let mut nested =
            value_at_path_mut(target, std::slice::from_ref(part)).map_or_default(std::mem::take);
        set_at_path(&mut nested, rest, value);
        Some(nested)
    };
    if let Value::Object(fields) = target {
        set_field(fields, part, value);
    } else {
        let fields = match value {
            Some(value) => vec![(part.clone(), value)],
            None => Vec::new(),
        };
        *target = Value::Object(fields);
    }
}
