//! Finds near misses in a headers exchange: bindings that almost match a message.

use menzil_model::table::Fields;
use menzil_model::{Name, Value};

use super::super::canonical::{ValueSource, put_canonical_value};
use super::super::carbon_copy::BCC;
use super::super::criteria::{HeaderCriteria, MatchMode};
use super::Miss;
use super::words::{ComparisonBudget, typo_distance};
use crate::arguments::display_value;

/// Returns a binding's unmet conditions and their cost (lower is closer to a match), or `None` if
/// the binding is not a near miss.
pub(super) fn find_near_miss(
    criteria: HeaderCriteria<'_>,
    headers: Fields<'_>,
    budget: &mut ComparisonBudget,
) -> Option<(u32, Vec<Miss>)> {
    let mut met_count = 0;
    let mut unmet = Vec::new();
    for (name, wanted) in criteria.conditions() {
        // Each condition scans all headers, so their encoded size is charged to the work budget.
        if !budget.spend(1 + headers.rest().len()) {
            return None;
        }
        match explain_unmet_condition(name, wanted, headers, budget) {
            None => met_count += 1,
            Some(miss) => unmet.push(miss),
        }
    }

    unmet.sort_by_key(|(cost, _)| *cost);
    let penalty = if met_count == 0 {
        COST_NOTHING_MATCHED
    } else {
        0
    };
    match criteria.mode {
        // With `x-match=any`, one condition is enough, so report the one that is closest to being
        // met.
        MatchMode::Any => {
            let (cost, miss) = unmet.into_iter().next()?;
            (cost < COST_MISSING_HEADER).then(|| (cost + penalty, vec![miss]))
        }
        MatchMode::All => {
            let cost: u32 = unmet.iter().map(|(cost, _)| *cost).sum();
            let is_near = unmet.len() == 1 || cost <= COST_SUM_MAX;
            let misses = unmet.into_iter().map(|(_, miss)| miss).collect();
            (is_near && cost > 0).then_some((cost + penalty, misses))
        }
    }
}

/// Returns why a binding's condition is not met and its cost (lower is closer to a match), or
/// `None` if the condition holds.
fn explain_unmet_condition(
    name: &[u8],
    wanted: Value<'_>,
    headers: Fields<'_>,
    budget: &mut ComparisonBudget,
) -> Option<(u32, Miss)> {
    let header = Name::truncated_from(name);
    let wanted_text = if matches!(wanted, Value::Void) {
        None
    } else {
        Some(display_value(wanted))
    };

    // If a header is repeated, the last one counts.
    let field = headers
        .filter(|(other, _)| *other == name && *other != BCC)
        .last();
    let Some((_, given)) = field else {
        let (cost, similar) = match most_similar_header(name, headers, budget) {
            Some((distance, similar)) => (distance, Some(similar)),
            None => (COST_MISSING_HEADER, None),
        };
        return Some((
            cost,
            Miss::HeaderAbsent {
                header,
                wanted: wanted_text,
                similar,
            },
        ));
    };

    // A condition without a value requires only that the header is present.
    let wanted_text = wanted_text?;
    explain_different_value(header, wanted, wanted_text, given, budget)
}

/// Returns how the message's value, `given`, differs from the binding's, and the cost. Returns
/// `None` if the values match.
fn explain_different_value(
    header: Name,
    wanted: Value<'_>,
    wanted_text: String,
    given: Value<'_>,
    budget: &mut ComparisonBudget,
) -> Option<(u32, Miss)> {
    if canonical_bytes(wanted, ValueSource::Binding) == canonical_bytes(given, ValueSource::Message)
        && !matches!(given, Value::Void)
    {
        return None;
    }

    let given_text = display_value(given);
    let is_close = match (wanted, given) {
        (Value::LongString(wanted), Value::LongString(given)) => {
            typo_distance(wanted, given, budget).is_some()
        }
        // The values are close if only their types differ, such as the number 5 and the string "5".
        _ => wanted_text.trim_matches('"') == given_text.trim_matches('"'),
    };
    let cost = if is_close {
        COST_SIMILAR_VALUE
    } else {
        COST_DIFFERENT_VALUE
    };
    Some((
        cost,
        Miss::HeaderValue {
            header,
            wanted: wanted_text,
            given: given_text,
        },
    ))
}

/// Returns the header whose name is most likely a misspelling of `name`, with its edit distance.
fn most_similar_header(
    name: &[u8],
    headers: Fields<'_>,
    budget: &mut ComparisonBudget,
) -> Option<(u32, Name)> {
    let mut similar: Option<(u32, Name)> = None;
    for (other, _) in headers.filter(|(other, _)| *other != BCC) {
        if let Some(distance) = typo_distance(name, other, budget)
            && similar.as_ref().is_none_or(|(best, _)| distance < *best)
        {
            similar = Some((distance, Name::truncated_from(other)));
        }
    }
    similar
}

fn canonical_bytes(value: Value<'_>, source: ValueSource) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_canonical_value(&mut bytes, value, source);
    bytes
}

const COST_SIMILAR_VALUE: u32 = 1;
const COST_DIFFERENT_VALUE: u32 = 2;
const COST_MISSING_HEADER: u32 = 3;
/// A penalty that ranks an almost matching binding lower if none of its conditions holds.
const COST_NOTHING_MATCHED: u32 = 2;
/// The highest total cost at which a binding with several unmet conditions is still a near miss.
const COST_SUM_MAX: u32 = 3;
