//! The operators of the naive evaluator that compute values. Arguments have valid types.

use std::cmp::Ordering;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use serde_json::{Value, json};

use super::reference::{compare, evaluate, items, truncate};

const HOUR: i64 = 3_600_000;

pub(super) fn is_true(value: Option<&Value>) -> bool {
    value.is_some_and(|it| !it.is_null() && *it != false && it.as_f64() != Some(0.0))
}

pub(super) fn operator(name: &str, operand: &Value, root: &Value) -> Option<Value> {
    let all = operand
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![operand.clone()]);
    let argument = |at: usize| evaluate(&all[at], root);
    let option = |key: &str| evaluate(operand.get(key)?, root).filter(|it| !it.is_null());
    let mut truths = (0..all.len()).map(|at| is_true(argument(at).as_ref()));
    let order = || match (argument(0), argument(1)) {
        (Some(a), Some(b)) => compare(&a, &b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    };
    Some(match name {
        "$cond" => return argument(if truths.next().unwrap() { 1 } else { 2 }),
        "$ifNull" => {
            return argument(0)
                .filter(|it| !it.is_null())
                .or_else(|| argument(1));
        }
        "$getField" if operand.is_string() => return root.get(operand.as_str()?).cloned(),
        "$getField" => {
            let input = evaluate(&operand["input"], root)?;
            let found = input.get(operand["field"].as_str()?).cloned();
            return found.or_else(|| input.is_null().then_some(Value::Null));
        }
        "$switch" => {
            let taken = items(&operand["branches"])
                .iter()
                .find(|it| is_true(evaluate(&it["case"], root).as_ref()));
            return evaluate(taken.map_or(&operand["default"], |it| &it["then"]), root);
        }
        "$convert" => match option("input") {
            None => operand["onNull"].clone(),
            Some(it) => double(&it).map_or_else(|| operand["onError"].clone(), |it| json!(it)),
        },
        "$dateTrunc" => json!(option("date").map(|it| start(it.as_i64().unwrap(), operand))),
        "$dateToString" => json!(option("date").map(|it| text(it.as_i64().unwrap(), operand))),
        "$and" => json!(truths.all(|it| it)),
        "$or" => json!(truths.any(|it| it)),
        "$not" => json!(!truths.any(|it| it)),
        "$eq" => json!(order().is_eq()),
        "$ne" => json!(order().is_ne()),
        "$gt" => json!(order().is_gt()),
        "$gte" => json!(order().is_ge()),
        "$lt" => json!(order().is_lt()),
        "$lte" => json!(order().is_le()),
        "$cmp" => json!(order() as i8),
        "$isNumber" => json!(argument(0).is_some_and(|it| it.is_number())),
        "$in" => json!(argument(0).is_some_and(|it| {
            (items(&argument(1).unwrap()).iter()).any(|other| compare(&it, other).is_eq())
        })),
        _ => {
            let values: Option<Vec<_>> = (0..all.len())
                .map(|at| argument(at).filter(|it| !it.is_null()))
                .collect();
            return values.map_or(Some(Value::Null), |it| function(name, &it));
        }
    })
}

/// An operator none of whose arguments is null.
fn function(name: &str, all: &[Value]) -> Option<Value> {
    let number = |at: usize| all[at].as_f64().unwrap();
    let text = |at: usize| all[at].as_str().unwrap();
    let list = items(&all[0]);
    Some(match name {
        "$add" => json!(number(0) + number(1)),
        "$subtract" => json!(number(0) - number(1)),
        "$multiply" => json!(number(0) * number(1)),
        "$divide" => json!(number(0) / number(1)),
        "$mod" => json!(number(0) % number(1)),
        "$pow" => json!(number(0) * number(0)),
        "$abs" => json!(number(0).abs()),
        "$sqrt" => json!(number(0).sqrt()),
        "$floor" => json!(number(0).floor()),
        "$ceil" => json!(number(0).ceil()),
        // The generated numbers are eighths, so the scaling is exact wherever it matters.
        "$round" | "$trunc" => {
            let up = 10_f64.powf(number(1).max(0.0));
            let down = 10_f64.powf(-number(1).min(0.0));
            let round = if name == "$round" {
                f64::round_ties_even
            } else {
                f64::trunc
            };
            json!(round(number(0) * up / down) / up * down)
        }
        "$toDouble" => json!(double(&all[0])),
        "$toInt" | "$toLong" => json!(number(0).trunc()),
        "$toDate" if all[0].is_string() => {
            json!(text(0).parse::<Timestamp>().ok()?.as_millisecond())
        }
        "$toDate" => all[0].clone(),
        "$split" => text(0).split(text(1)).collect(),
        "$concat" => json!(text(0).to_owned() + text(1)),
        "$size" => json!(list.len()),
        "$first" => list.first()?.clone(),
        "$last" => list.last()?.clone(),
        "$arrayElemAt" => {
            let length = i64::try_from(list.len()).unwrap();
            let at = all[1]
                .as_i64()
                .map(|at| if at < 0 { length + at } else { at })?;
            list.get(usize::try_from(at).ok()?)?.clone()
        }
        _ => panic!("the reference has no {name}"),
    })
}

fn double(value: &Value) -> Option<f64> {
    let flag = value.as_bool().map(f64::from);
    flag.or_else(|| value.as_f64())
        .or_else(|| value.as_str()?.parse().ok())
}

fn zone(options: &Value) -> TimeZone {
    match options["timezone"].as_str() {
        None => TimeZone::UTC,
        Some("-03:30") => Offset::from_seconds(-12_600).unwrap().to_time_zone(),
        Some(name) => TimeZone::get(name).unwrap(),
    }
}

fn start(date: i64, options: &Value) -> i64 {
    let zone = zone(options);
    let offset = |at| {
        let offset = zone.to_offset(Timestamp::from_millisecond(at).unwrap());
        i64::from(offset.seconds()) * 1000
    };
    if ["millisecond", "second", "minute", "hour"].contains(&options["unit"].as_str().unwrap()) {
        let shift = offset(946_684_800_000);
        return truncate(date + shift, options) - shift;
    }
    let local = truncate(date + offset(date), options);
    let mut halves = (-30..30).map(|half| local + half * HOUR / 2);
    halves.find(|at| at + offset(*at) >= local).unwrap()
}

fn text(date: i64, options: &Value) -> String {
    let default = if options["timezone"].is_null() {
        "%FT%T.%LZ"
    } else {
        "%FT%T.%L"
    };
    let format = options["format"]
        .as_str()
        .unwrap_or(default)
        .replace("%L", "%3f");
    let time = Timestamp::from_millisecond(date).unwrap();
    time.to_zoned_datetime(zone(options))
        .strftime(&format)
        .to_string()
}

pub(super) fn topic_matches(filter: &[&str], topic: &[&str]) -> bool {
    match (filter, topic) {
        (["#"], _) | ([], []) => true,
        ([a, filter @ ..], [b, topic @ ..]) => {
            (*a == "+" || a == b) && topic_matches(filter, topic)
        }
        _ => false,
    }
}

/// Whether a point is on the inner side of all edges of a triangle, in the plane or on the sphere.
pub(super) fn in_triangle(point: [f64; 2], corners: [[f64; 2]; 3], is_flat: bool) -> bool {
    let vector = |[lon, lat]: [f64; 2]| {
        let [x, y] = [lon, lat].map(f64::to_radians);
        if is_flat {
            [lon, lat, 1.0]
        } else {
            [y.cos() * x.cos(), y.cos() * x.sin(), y.sin()]
        }
    };
    let side = |at: usize, other: [f64; 2]| {
        let [a, b, c] = [corners[at], corners[(at + 1) % 3], other].map(vector);
        let terms = (0..3)
            .map(|i| c[i] * (a[(i + 1) % 3] * b[(i + 2) % 3] - a[(i + 2) % 3] * b[(i + 1) % 3]));
        terms.sum::<f64>().total_cmp(&0.0) == Ordering::Greater
    };
    (0..3).all(|at| side(at, point) == side(at, corners[(at + 2) % 3]))
}
