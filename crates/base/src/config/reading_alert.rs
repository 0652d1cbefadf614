//! The alerts of an ingest rule: limits on a numeric field, and limits on a device's silence.

use serde::{Deserialize, Serialize};
use serde_json::Number;

use super::ingest_field::IngestField;

const ALERTS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 64;
const FIELD_BYTES_MAX: usize = 255;
/// 366 days.
const SECONDS_MAX: u64 = 31_622_400;

/// A condition that is checked for each device of an ingest rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadingAlert {
    /// The alert's name, which is unique in its rule.
    pub name: String,
    /// The dotted path of a numeric field. Without it, any reading ends a silence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Higher readings are out of range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub above: Option<Number>,
    /// Lower readings are out of range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub below: Option<Number>,
    /// How long readings must be out of range, in device time. Default 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub for_seconds: Option<u64>,
    /// How long no reading must arrive, instead of `above` and `below`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
}

impl ReadingAlert {
    /// Checks the alerts of one rule.
    pub fn check_all(alerts: &[Self]) -> Result<(), String> {
        if alerts.len() > ALERTS_MAX {
            return Err(format!("a rule can have at most {ALERTS_MAX} alerts"));
        }
        for (index, alert) in alerts.iter().enumerate() {
            let name = &alert.name;
            if !is_name(name, NAME_BYTES_MAX) {
                return Err(format!(
                    "an alert's name must be 1 to {NAME_BYTES_MAX} bytes long, without control \
                     characters"
                ));
            }
            if alerts.iter().take(index).any(|other| other.name == *name) {
                return Err(format!("two alerts have the name {name:?}: rename one"));
            }
            alert
                .check()
                .map_err(|error| format!("alert {name:?}: {error}"))?;
        }
        Ok(())
    }

    /// Returns the limit that no reading can pass, because the field's valid range ends there.
    pub(super) fn unreachable_limit(&self, fields: &[IngestField]) -> Option<&Number> {
        let name = self.field.as_ref()?;
        let field = fields.iter().find(|field| field.name == *name)?;
        if let (Some(above), Some(max)) = (&self.above, &field.max)
            && above.as_f64() >= max.as_f64()
        {
            return Some(above);
        }
        let below = self.below.as_ref()?;
        (below.as_f64() <= field.min.as_ref()?.as_f64()).then_some(below)
    }

    fn check(&self) -> Result<(), String> {
        if let Some(field) = &self.field
            && !is_name(field, FIELD_BYTES_MAX)
        {
            return Err(format!(
                "field must be the name or dotted path of a field, of 1 to {FIELD_BYTES_MAX} bytes"
            ));
        }
        let Some(seconds) = self.silent_seconds else {
            return self.check_limits();
        };
        if self.above.is_some() || self.below.is_some() || self.for_seconds.is_some() {
            return Err(
                "silent_seconds cannot be combined with above, below or for_seconds: use two alerts"
                    .to_owned(),
            );
        }
        if !(1..=SECONDS_MAX).contains(&seconds) {
            return Err(format!("silent_seconds must be from 1 to {SECONDS_MAX}"));
        }
        Ok(())
    }

    fn check_limits(&self) -> Result<(), String> {
        if self.field.is_none() || (self.above.is_none() && self.below.is_none()) {
            return Err("specify either field with above or below, or silent_seconds".to_owned());
        }
        if let (Some(above), Some(below)) = (&self.above, &self.below)
            && above.as_f64() < below.as_f64()
        {
            return Err(format!(
                "every reading is above {above} or below {below}: exchange the two limits"
            ));
        }
        if self.for_seconds > Some(SECONDS_MAX) {
            return Err(format!("for_seconds must be from 0 to {SECONDS_MAX}"));
        }
        Ok(())
    }
}

fn is_name(text: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len()) && !text.contains(char::is_control)
}
