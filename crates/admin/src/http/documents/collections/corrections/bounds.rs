//! Parses the times `from` and `to` of a deletion, and checks those in its filter.
//!
//! A misread time would delete other readings than were meant, so every doubtful form is refused.

use std::collections::BTreeSet;
use std::ops::Range;

use menzil_documents::time::parse_zone;
use menzil_ingest::rules::Rules;
use menzil_parse::time::{self, Options};

use super::super::series::parse_time;
use crate::http::prelude::*;

/// A number is accepted as a time only from September 2001 until a year from now. Outside that range,
/// it is more likely a date without hyphens, or has another unit than the one that is inferred.
const NUMERIC_TIME_MS_MIN: i64 = 1_000_000_000_000;
const NUMERIC_LEAD_MS_MAX: i64 = 366 * 86_400_000;

/// The keys of a filter below which values are read as times.
const TIME_KEYS: [&str; 3] = ["_time", "_received_at", "$date"];
/// These numbers are more likely a date without hyphens, seconds, or a unit below milliseconds. Smaller
/// ones can be durations in `$expr`.
const DOUBTFUL_NUMBERS: [Range<f64>; 3] = [19_700_101.0..21_000_101.0, 1e9..1e12, 1e13..f64::MAX];

pub(super) fn parse_bound(
    key: &str,
    value: &Value,
    rules: &Rules,
    now_ms: i64,
) -> Result<i64, ApiError> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    let options = Options {
        now_ms,
        ..Options::now()
    };
    let time_ms = parse_time(key, &text, &options)?;

    let without_numbers = Options {
        number_is_time: false,
        ..options
    };
    let is_number = parse_time(key, &text, &without_numbers).is_err();
    let plausible = NUMERIC_TIME_MS_MIN..=now_ms + NUMERIC_LEAD_MS_MAX;
    if is_number && time_ms != 0 && !plausible.contains(&time_ms) {
        return Err(ApiError::bad_request(format_args!(
            "{key}: the number {text} would mean {}; write the time as ISO 8601, such as \
             2026-12-27 or 2026-12-27T06:00:00Z",
            time::format(time_ms)
        )));
    }

    require_zone(key, &text, rules)?;
    Ok(time_ms)
}

/// Refuses the doubtful times that a filter compares with the times of documents. `key` is the name
/// of the enclosing field, if its values are read as times. The JSON parser limits the depth.
pub(super) fn check_filter_times(
    filter: &Value,
    key: Option<&str>,
    rules: &Rules,
) -> Result<(), ApiError> {
    match (filter, key) {
        (Value::String(text), Some(key)) => {
            refuse_named_zone(key, text)?;
            require_zone(key, text, rules)
        }
        (Value::Number(number), Some(key)) => {
            require_milliseconds(key, number.as_f64().unwrap_or_default())
        }
        (Value::Array(items), _) => {
            // In `$expr`, a field is one of the operands.
            let mut paths = items
                .iter()
                .filter_map(|item| item.as_str()?.strip_prefix('$'));
            let key = paths.find(|path| TIME_KEYS.contains(path)).or(key);
            items
                .iter()
                .try_for_each(|item| check_filter_times(item, key, rules))
        }
        (Value::Object(fields), _) => fields.iter().try_for_each(|(name, value)| {
            let is_time = TIME_KEYS.contains(&name.as_str());
            check_filter_times(value, if is_time { Some(name) } else { key }, rules)
        }),
        _ => Ok(()),
    }
}

/// A filter ignores a zone in brackets.
fn refuse_named_zone(key: &str, text: &str) -> Result<(), ApiError> {
    if text.contains('[')
        && let Ok(time_ms) = parse_time(key, text, &Options::now())
    {
        return Err(ApiError::bad_request(format_args!(
            "{key}: a filter cannot name a time zone; write {text:?} as {}",
            time::format(time_ms)
        )));
    }
    Ok(())
}

/// A filter reads every number as milliseconds, so another unit would be far in the past or the future.
fn require_milliseconds(key: &str, number: f64) -> Result<(), ApiError> {
    if DOUBTFUL_NUMBERS.iter().any(|range| range.contains(&number)) {
        return Err(ApiError::bad_request(format_args!(
            "{key}: a filter reads {number} as milliseconds since 1970; write the time as ISO 8601, \
             such as 2026-12-27T06:00:00Z"
        )));
    }
    Ok(())
}

/// Refuses a time that has another meaning in the time zone of a rule than in UTC.
fn require_zone(key: &str, text: &str, rules: &Rules) -> Result<(), ApiError> {
    let options = Options::now();
    let Ok(time_ms) = parse_time(key, text, &options) else {
        return Ok(());
    };
    let zones: BTreeSet<_> = rules
        .iter()
        .filter_map(|rule| rule.timezone.as_deref())
        .collect();
    let mut meanings = Vec::new();
    for zone in zones {
        let local = Options {
            zone: parse_zone(zone)?,
            ..options.clone()
        };
        let local_ms = parse_time(key, text, &local)?;
        if local_ms != time_ms {
            meanings.push(format!("{} for {zone}", time::format(local_ms)));
        }
    }
    if meanings.is_empty() {
        return Ok(());
    }
    Err(ApiError::bad_request(format_args!(
        "{key}: {text:?} has no offset, and the collection has devices with local times; write {}, \
         or {} for UTC",
        meanings.join(", "),
        time::format(time_ms)
    )))
}
