//! Size and nesting limits for parameters, which are arbitrary JSON and stay in memory.

use serde_json::Value;

use crate::metadata::catalog::section::Section;

impl<const N: usize> Section<N, Value> {
    /// Fails if the parameters were changed and now exceed the size limit. Imports skip this check,
    /// because only administrators run them.
    pub fn check_size(&self) -> Result<(), String> {
        let sizes = self.iter().map(|(_, value)| ENTRY_BYTES + memory_of(value));
        let has_changed = self.changes().next().is_some();
        if has_changed && sizes.sum::<usize>() > MIB_MAX << 20 {
            return Err(format!(
                "value: parameters are limited to {MIB_MAX} MiB of memory in total: shorten this \
                 one, or clear others"
            ));
        }
        Ok(())
    }
}

/// Limits nesting, because an export nests the value further and must remain parsable.
pub(super) fn check_depth(value: &Value) -> Result<(), String> {
    if depth_of(value) > DEPTH_MAX {
        return Err(format!("value: nesting is limited to {DEPTH_MAX} levels"));
    }
    Ok(())
}

fn depth_of(value: &Value) -> usize {
    children(value)
        .map(|child| 1 + depth_of(child))
        .max()
        .unwrap_or(0)
}

/// Estimates the memory of a value. Small objects take a hundred times the size of their text.
fn memory_of(value: &Value) -> usize {
    let content_bytes = match value {
        Value::Object(fields) => ENTRY_BYTES + fields.keys().map(String::len).sum::<usize>(),
        Value::String(text) => text.len(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) => 0,
    };
    VALUE_BYTES + content_bytes + children(value).map(memory_of).sum::<usize>()
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value
        .as_object()
        .into_iter()
        .flat_map(serde_json::Map::values)
        .chain(value.as_array().into_iter().flatten())
}

const MIB_MAX: usize = 16;
const DEPTH_MAX: usize = 64;
/// The memory of one node of a map.
const ENTRY_BYTES: usize = 640;
const VALUE_BYTES: usize = 128;
