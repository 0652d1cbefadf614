//! The option `fields` of an ingest rule, which selects the fields that have series.

use serde::{Deserialize, Serialize};
use serde_json::Number;

const FIELDS_MAX: usize = 100;
const PATH_BYTES_MAX: usize = 255;

/// A field that has series, and the range of its valid values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a list item of `fields` with a name, and optionally min and max"
)]
pub struct IngestField {
    /// The dotted path of the field, or `*` for all fields that are not listed.
    pub name: String,
    /// The lowest valid value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<Number>,
    /// The highest valid value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<Number>,
}

pub(super) fn check_fields(fields: &[IngestField]) -> Result<(), String> {
    if !(1..=FIELDS_MAX).contains(&fields.len()) {
        return Err(format!(
            "fields must have 1 to {FIELDS_MAX} items, or be omitted"
        ));
    }
    for (index, IngestField { name, min, max }) in fields.iter().enumerate() {
        check_path("each name in fields", name)?;
        if fields.iter().take(index).any(|other| other.name == *name) {
            return Err(format!("fields lists {name:?} twice: remove one"));
        }
        if name != "*" && name.contains('*') {
            return Err(format!(
                "fields: {name:?} cannot contain *: a name includes the fields nested in it, and \
                 * alone means all others"
            ));
        }
        if let (Some(min), Some(max)) = (min, max)
            && min.as_f64() > max.as_f64()
        {
            return Err(format!("fields: the min of {name:?} exceeds its max"));
        }
    }
    Ok(())
}

/// Checks the dotted path that is the value of the option `key`.
pub(super) fn check_path(key: &str, path: &str) -> Result<(), String> {
    let is_valid = (1..=PATH_BYTES_MAX).contains(&path.len())
        && !path.contains(char::is_control)
        && !path.starts_with('$');
    if !is_valid {
        return Err(format!(
            "{key} must be the name or dotted path of a field, without `$`, of 1 to \
             {PATH_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}
