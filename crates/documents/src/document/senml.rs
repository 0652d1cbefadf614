//! Resolves the names, times and values of Sensor Measurement Lists (RFC 8428, section 4.6).
//!
//! A *pack* is a JSON array of *records*. A record's base fields, such as `bn`, also apply to the
//! records that follow it.

use serde_json::json;

use super::json::Json;
use super::leaves::{self, Leaf};

/// The paths of a resolved record's fields in its document.
pub(crate) const DEVICE: &str = "_senml.device";
pub(crate) const FIELD: &str = "_senml.field";
pub(crate) const SUM: &str = "_senml.sum";
pub(crate) const TIME: &str = "_senml.time";
pub(crate) const VALUE: &str = "_senml.value";

/// The fields of a record.
pub(crate) const LABELS: [&str; 15] = [
    "bn", "bt", "bu", "bv", "bs", "bver", "n", "u", "v", "vs", "vb", "vd", "s", "t", "ut",
];

/// A time below 2^28 seconds is relative to the present (section 4.5.3).
const ABSOLUTE_TIME_MIN: f64 = 268_435_456.0;

/// The limit on a record's name and unit together, which each document of a pack repeats.
const NAME_BYTES_MAX: usize = 512;

/// The base fields that the earlier records of a pack have set.
#[derive(Default)]
pub(super) struct Pack {
    base: Fields,
}

#[derive(Default)]
struct Fields {
    name: String,
    unit: Option<String>,
    time: Option<f64>,
    value: Option<f64>,
    sum: Option<f64>,
}

impl Pack {
    /// Resolves the next record, and returns an object with the member `_senml`. Returns `None` if
    /// the value is not a record, or if its name is too long.
    pub(super) fn resolve(&mut self, record: &Json, received_at: u64) -> Option<Json> {
        if !record.members().any(|(key, _)| LABELS.contains(&key)) {
            return None;
        }
        let (own, boolean) = self.read(record);
        let base = &self.base;
        let unit = own.unit.as_deref().or(base.unit.as_deref());
        if base.name.len() + own.name.len() + unit.map_or(0, str::len) > NAME_BYTES_MAX {
            return None;
        }

        let name = format!("{}{}", base.name, own.name);
        let is_unseparated = !base.name.is_empty()
            && !base.name.ends_with(['/', ':'])
            && !own.name.is_empty()
            && !own.name.contains(['/', ':']);
        let (device, field) = match unit {
            // Records that share a name can differ only in their unit (section 5.1.3).
            Some(unit) if own.name.is_empty() => (name.trim_end_matches(['/', ':']), unit),
            // The base name ends where the record's own name begins, also without a separator.
            Some(_) | None if is_unseparated => (
                base.name.trim_end_matches(['.', '-', '_']),
                own.name.as_str(),
            ),
            Some(_) | None => name.rsplit_once(['/', ':']).unwrap_or(("", &name)),
        };
        let mut seconds = base.time.unwrap_or(0.0) + own.time.unwrap_or(0.0);
        if seconds < ABSOLUTE_TIME_MIN {
            seconds += std::time::Duration::from_millis(received_at).as_secs_f64();
        }
        let value = own.value.map(|value| value + base.value.unwrap_or(0.0));
        let resolved = json!({"_senml": {
            "device": device.trim_matches('/'),
            "field": if field.is_empty() { "v" } else { field },
            "sum": own.sum.map(|sum| sum + base.sum.unwrap_or(0.0)),
            "time": seconds,
            "unit": unit,
            "value": value.or_else(|| boolean.map(f64::from)),
        }});
        Json::parse(&resolved.to_string())
    }

    /// Stores a record's base fields, and returns its own fields and its boolean value.
    fn read(&mut self, record: &Json) -> (Fields, Option<bool>) {
        let mut own = Fields::default();
        let mut boolean = None;
        leaves::for_each_leaf(&record.text, &mut String::new(), &mut |path, leaf| {
            let (fields, label) = match path.strip_prefix('b') {
                Some(label) => (&mut self.base, label),
                None => (&mut own, path),
            };
            match (label, leaf) {
                ("n", Leaf::Text(name)) => name.clone_into(&mut fields.name),
                ("u", Leaf::Text(unit)) => fields.unit = Some(unit.to_owned()),
                ("t", _) => fields.time = read_number(leaf),
                ("v", _) => fields.value = read_number(leaf),
                ("s", _) => fields.sum = read_number(leaf),
                ("vb", Leaf::Boolean(value)) => boolean = Some(value),
                _ => {}
            }
        });
        (own, boolean)
    }
}

/// Reads a field that must be a number, also if the device has put it in a string.
fn read_number(leaf: Leaf<'_>) -> Option<f64> {
    if let Leaf::Text(text) = leaf {
        return leaves::parse_printed(text.as_bytes());
    }
    leaf.to_number()
}
