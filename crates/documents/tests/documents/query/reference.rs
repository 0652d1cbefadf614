//! A naive evaluator of valid queries, which shares no code with the crate.
#![expect(clippy::wildcard_enum_match_arm, reason = "JSON has no further types")]

use std::cmp::Ordering;

use serde_json::{Map, Value, json};

use super::cases::Case;
use super::computed::{self, in_triangle, is_true, topic_matches};

/// Stands for the last part of a computed path. No document has this field.
const COMPUTED: &str = "computed";
const DAY: i64 = 86_400_000;
const YEAR_2000: i64 = 946_684_800_000;

pub(super) fn run(case: &Case, documents: &[Value]) -> Vec<Value> {
    let result = case
        .stages
        .iter()
        .fold(documents.to_vec(), |all, (name, it)| stage(name, it, all));
    if case.kind == "count" {
        vec![json!({"count": result.len()})]
    } else {
        result
    }
}

fn stage(name: &str, operand: &Value, mut all: Vec<Value>) -> Vec<Value> {
    let number = || usize::try_from(operand.as_u64().unwrap()).unwrap();
    match name {
        "$match" => all.into_iter().filter(|it| matches(operand, it)).collect(),
        "$skip" => all.into_iter().skip(number()).collect(),
        "$limit" => all.into_iter().take(number()).collect(),
        "$project" => all.iter().map(|it| project(operand, it)).collect(),
        "$unwind" => all.iter().flat_map(|it| unwind(operand, it)).collect(),
        "$group" => group(operand, &all),
        "$bucket" => bucket(operand, &all),
        "$addFields" | "$set" => all.iter().map(|it| add_fields(operand, it)).collect(),
        "$replaceRoot" => all
            .iter()
            .map(|it| evaluate(&operand["newRoot"], it).unwrap())
            .collect(),
        "$count" if all.is_empty() => all,
        "$count" => vec![json!({"n": all.len()})],
        _ => {
            for key in items(operand).iter().rev() {
                sort(&mut all, &parts(key[0].as_str().unwrap()), key[1] == -1);
            }
            all
        }
    }
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn fields(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, it)| (name.as_str(), it))
}

fn parts(path: &str) -> Vec<&str> {
    path.split('.').collect()
}

fn rank(value: &Value) -> u8 {
    match value {
        Value::Null => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Object(_) => 4,
        Value::Array(_) => 5,
        Value::Bool(_) => 6,
    }
}

pub(super) fn compare(a: &Value, b: &Value) -> Ordering {
    let digits = |value: &Value| match value.as_i64() {
        Some(integer) => integer.to_string(),
        None => format!("{:.0}", value.as_f64().unwrap()),
    };
    let flat = |object| {
        fields(object)
            .map(|(name, it)| json!([rank(it), name, it]))
            .collect()
    };
    match (a, b) {
        (Value::Number(x), Value::Number(y)) => {
            let exact = || digits(a).parse::<i128>().ok().cmp(&digits(b).parse().ok());
            x.as_f64()
                .partial_cmp(&y.as_f64())
                .unwrap()
                .then_with(exact)
        }
        (Value::String(x), Value::String(y)) => x.cmp(y),
        (Value::Bool(x), Value::Bool(y)) => x.cmp(y),
        (Value::Object(_), Value::Object(_)) => compare(&flat(a), &flat(b)),
        (Value::Array(x), Value::Array(y)) => {
            let mut pairs = x.iter().zip(y).map(|(x, y)| compare(x, y));
            pairs
                .find(|order| order.is_ne())
                .unwrap_or_else(|| x.len().cmp(&y.len()))
        }
        _ => rank(a).cmp(&rank(b)),
    }
}

/// The values at a path, with `None` for a missing field. `spread` adds the elements of arrays.
fn at<'a>(value: Option<&'a Value>, path: &[&str], spread: bool) -> Vec<Option<&'a Value>> {
    match (value, path) {
        (Some(Value::Array(all)), []) if spread => all.iter().map(Some).chain([value]).collect(),
        (None, _) | (_, []) => vec![value],
        (Some(Value::Array(all)), [name, rest @ ..]) => {
            let mut found = Vec::new();
            for (position, item) in all.iter().enumerate() {
                if item.is_object() {
                    found.extend(at(Some(item), path, spread));
                }
                if position.to_string() == *name && rest.is_empty() {
                    found.push(Some(item));
                } else if position.to_string() == *name && (item.is_object() || item.is_array()) {
                    found.extend(at(Some(item), rest, spread));
                }
            }
            found
        }
        (Some(other), [name, rest @ ..]) => at(other.get(name), rest, spread),
    }
}

fn has_operators(value: &Value) -> bool {
    fields(value).any(|(name, _)| name.starts_with('$'))
}

fn matches(filter: &Value, document: &Value) -> bool {
    fields(filter).all(|(name, operand)| {
        let mut each = items(operand).iter().map(|it| matches(it, document));
        let values = |spread| at(Some(document), &parts(name), spread);
        let plain = || inside(&json!([document["lon"], document["lat"]]), operand);
        match name {
            "$and" => each.all(|it| it),
            "$or" => each.any(|it| it),
            "$nor" => !each.any(|it| it),
            "$expr" => is_true(evaluate(operand, document).as_ref()),
            "$geoWithin" => plain(),
            "at" if document.get("at").is_none() => matches(operand, document),
            _ if has_operators(operand) => passes(operand, &values(true), &values(false)),
            _ => passes(&json!({"$eq": operand}), &values(true), &[]),
        }
    })
}

fn passes(operators: &Value, spread: &[Option<&Value>], whole: &[Option<&Value>]) -> bool {
    let ordered = |operand: &Value, test: fn(Ordering) -> bool| {
        let mut values = spread.iter().map(|it| it.unwrap_or(&Value::Null));
        values.any(|it| rank(it) == rank(operand) && test(compare(it, operand)))
    };
    fields(operators).all(|(name, operand)| {
        let mut present = spread.iter().flatten();
        let mut arrays = whole.iter().flatten().filter_map(|it| it.as_array());
        match name {
            "$eq" => ordered(operand, Ordering::is_eq),
            "$ne" => !ordered(operand, Ordering::is_eq),
            "$gt" => ordered(operand, Ordering::is_gt),
            "$gte" => ordered(operand, Ordering::is_ge),
            "$lt" => ordered(operand, Ordering::is_lt),
            "$lte" => ordered(operand, Ordering::is_le),
            "$in" => items(operand).iter().any(|it| ordered(it, Ordering::is_eq)),
            "$nin" => !items(operand).iter().any(|it| ordered(it, Ordering::is_eq)),
            "$exists" => *operand == present.next().is_some(),
            "$not" => !passes(operand, spread, whole),
            "$size" => arrays.any(|it| *operand == it.len()),
            "$elemMatch" => arrays.flatten().any(|it| element_matches(operand, it)),
            "$geoWithin" => present.any(|it| inside(it, operand)),
            "$options" => true,
            "$topic" => present.filter_map(|it| it.as_str()).any(|topic| {
                let [filter, topic] =
                    [operand.as_str().unwrap(), topic].map(|it| it.split('/').collect::<Vec<_>>());
                topic_matches(&filter, &topic)
            }),
            _ => {
                let flags = operators["$options"].as_str().unwrap();
                let pattern = format!("(?{flags}:{})", operand.as_str().unwrap());
                let regex = regex_lite::Regex::new(&pattern).unwrap();
                present.any(|it| it.as_str().is_some_and(|text| regex.is_match(text)))
            }
        }
    })
}

fn element_matches(operand: &Value, element: &Value) -> bool {
    let logical = fields(operand).any(|(name, _)| ["$and", "$or", "$nor"].contains(&name));
    if has_operators(operand) && !logical {
        return passes(operand, &[Some(element)], &[Some(element)]);
    }
    // No generated path starts with a position, so an array has none of the fields.
    element.is_object() && matches(operand, element)
        || element.is_array() && matches(operand, &json!({}))
}

fn inside(value: &Value, shape: &Value) -> bool {
    let point = |it: &Value| {
        let pair = it.get("coordinates").unwrap_or(it);
        let lon = pair.get(0).or_else(|| it.get("lon"));
        let lat = pair.get(1).or_else(|| it.get("lat"));
        Some([lon?.as_f64()?, lat?.as_f64()?])
    };
    let Some(it) = point(value) else { return false };
    if let Some(corners) = shape.get("$box") {
        let a = point(&corners[0]).unwrap();
        let b = point(&corners[1]).unwrap();
        return (0..2).all(|axis| (it[axis] - a[axis]) * (it[axis] - b[axis]) <= 0.0);
    }
    let flat = shape.get("$polygon");
    if let Some(ring) = flat.or_else(|| shape.pointer("/$geometry/coordinates/0")) {
        return in_triangle(
            it,
            [0, 1, 2].map(|at| point(&ring[at]).unwrap()),
            flat.is_some(),
        );
    }
    let sphere = &shape["$centerSphere"];
    let [[x, y], [u, v]] = [it, point(&sphere[0]).unwrap()].map(|it| it.map(f64::to_radians));
    y.sin() * v.sin() + y.cos() * v.cos() * (x - u).cos() >= sphere[1].as_f64().unwrap().cos()
}

/// The values by which a document can sort. Each is wrapped in an array, so that an empty array
/// sorts before them.
fn sort_values(value: &Value, path: &[&str]) -> Vec<Value> {
    let [name, rest @ ..] = path else {
        return match value {
            Value::Array(all) if all.is_empty() => vec![json!([])],
            Value::Array(all) => all.iter().map(|it| json!([it])).collect(),
            _ => vec![json!([value])],
        };
    };
    match name
        .parse()
        .ok()
        .and_then(|position: usize| value.get(position))
    {
        Some(item) if rest.is_empty() && *item != json!([]) => vec![json!([item])],
        Some(item) => sort_values(item, rest),
        None if items(value).is_empty() => sort_values(&value[name], rest),
        None => items(value)
            .iter()
            .flat_map(|it| sort_values(&it[name], rest))
            .collect(),
    }
}

fn sort(all: &mut [Value], path: &[&str], descending: bool) {
    let order = |a: &Value, b: &Value| {
        if descending {
            compare(b, a)
        } else {
            compare(a, b)
        }
    };
    let key = |it: &Value| sort_values(it, path).into_iter().min_by(order).unwrap();
    let mut keyed: Vec<_> = all.iter().map(|it| (key(it), it.clone())).collect();
    keyed.sort_by(|a, b| order(&a.0, &b.0));
    for (place, (_, document)) in all.iter_mut().zip(keyed) {
        *place = document;
    }
}

fn follow(value: &Value, path: &[&str]) -> Option<Value> {
    match (value, path) {
        (_, []) => Some(value.clone()),
        (Value::Array(all), _) => {
            let objects = all.iter().filter(|it| it.is_object());
            Some(objects.filter_map(|it| follow(it, path)).collect())
        }
        (_, [name, rest @ ..]) => follow(value.get(name)?, rest),
    }
}

pub(super) fn evaluate(expression: &Value, root: &Value) -> Option<Value> {
    if let Some(path) = expression.as_str().and_then(|it| it.strip_prefix('$')) {
        let path = parts(path);
        return follow(root, path.strip_prefix(&["$ROOT"]).unwrap_or(&path));
    }
    Some(match fields(expression).next() {
        Some(("$literal", value)) => value.clone(),
        Some((name, operand)) if name.starts_with('$') => computed::operator(name, operand, root)?,
        Some(_) => fields(expression)
            .filter_map(|(name, it)| Some((name, evaluate(it, root)?)))
            .collect(),
        None if expression.is_array() => items(expression)
            .iter()
            .map(|it| evaluate(it, root).unwrap_or_default())
            .collect(),
        None => expression.clone(),
    })
}

pub(super) fn truncate(date: i64, options: &Value) -> i64 {
    let size = options["binSize"].as_i64().unwrap();
    let fixed =
        |start: i64, unit: i64| start + (date - start).div_euclid(unit * size) * unit * size;
    let months = match options["unit"].as_str().unwrap() {
        "millisecond" => return fixed(YEAR_2000, 1),
        "second" => return fixed(YEAR_2000, 1000),
        "minute" => return fixed(YEAR_2000, 60_000),
        "hour" => return fixed(YEAR_2000, 3_600_000),
        "day" => return fixed(YEAR_2000, DAY),
        "week" => {
            let day_of_january = match options["startOfWeek"].as_str() {
                Some("sat") => 1,
                Some("mon") => 3,
                Some("Friday") => 7,
                _ => 2,
            };
            return fixed(YEAR_2000 + (day_of_january - 1) * DAY, 7 * DAY);
        }
        "month" => size,
        "quarter" => 3 * size,
        _ => 12 * size,
    };
    // Walks through the calendar from January 1600.
    let mut time = YEAR_2000 - 146_097 * DAY;
    let mut bin = 0;
    for month in -4800_i64.. {
        if time > date {
            break;
        }
        if month % months == 0 {
            bin = time;
        }
        let year = month.div_euclid(12);
        let february = 28 + i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0));
        time += DAY
            * match month.rem_euclid(12) {
                1 => february,
                3 | 5 | 8 | 10 => 30,
                _ => 31,
            };
    }
    bin
}

/// Copies what `from` has at a path into `to`.
fn include(from: &Value, to: Option<Value>, path: &[&str]) -> Option<Value> {
    match (from, path) {
        (_, []) => Some(from.clone()),
        (Value::Array(all), _) => {
            let all: Vec<_> = all
                .iter()
                .map(|it| match it {
                    Value::Array(_) | Value::Object(_) => it.clone(),
                    _ if path.last() == Some(&COMPUTED) => json!({}),
                    _ => Value::Null,
                })
                .collect();
            let mut kept = to.iter().flat_map(items).cloned();
            all.iter()
                .filter(|it| it.is_array() || it.is_object())
                .map(|it| include(it, kept.next(), path))
                .collect()
        }
        (Value::Object(all), [name, rest @ ..]) => {
            let mut to = to.unwrap_or_else(|| json!({}));
            let old = to.get(name).cloned();
            if let Some(new) = all.get(*name).and_then(|it| include(it, old, rest)) {
                to[name] = new;
            }
            Some(to)
        }
        _ => None,
    }
}

/// Sets or removes a path in every element on the way. `create` replaces other values by objects.
fn assign(to: &mut Value, path: &[&str], value: Option<&Value>, create: bool) {
    if create && !to.is_array() && !to.is_object() {
        *to = json!({});
    }
    match (to, path, value) {
        (Value::Array(all), ..) => all
            .iter_mut()
            .for_each(|it| assign(it, path, value, create)),
        (Value::Object(all), [name], Some(value)) => {
            all.insert((*name).to_owned(), value.clone());
        }
        (Value::Object(all), [name], None) => _ = all.remove(*name),
        (Value::Object(all), [name, rest @ ..], _) if create || all.contains_key(*name) => {
            assign(all.entry(*name).or_insert(Value::Null), rest, value, create);
        }
        _ => {}
    }
}

fn leaves(prefix: &str, operand: &Value) -> Vec<(String, Value)> {
    fields(operand)
        .flat_map(|(name, it)| match it {
            Value::Object(_) if !has_operators(it) => leaves(&format!("{prefix}{name}."), it),
            _ => vec![(format!("{prefix}{name}"), it.clone())],
        })
        .collect()
}

fn project(operand: &Value, document: &Value) -> Value {
    let off = |it: &Value| *it == 0 || *it == false;
    let mut all = leaves("", operand);
    if off(&all.last().unwrap().1) {
        let mut result = document.clone();
        for (path, _) in all.iter().filter(|(_, it)| off(it)) {
            assign(&mut result, &parts(path), None, false);
        }
        return result;
    }
    if operand.get("_id").is_none() {
        all.push(("_id".to_owned(), json!(1)));
    }
    all.retain(|(_, it)| !off(it));
    let listed = |it: &Value| it.is_number() || it.is_boolean();
    let mut result = json!({});
    for (path, value) in &all {
        // A computed path keeps the objects and arrays that lead to it.
        let mut path = parts(path);
        if !listed(value) {
            *path.last_mut().unwrap() = COMPUTED;
        }
        result = include(document, Some(result), &path).unwrap();
    }
    for (path, value) in all.iter().filter(|(_, it)| !listed(it)) {
        assign(
            &mut result,
            &parts(path),
            evaluate(value, document).as_ref(),
            true,
        );
    }
    result
}

fn add_fields(operand: &Value, document: &Value) -> Value {
    let mut result = document.clone();
    for (path, value) in leaves("", operand) {
        assign(
            &mut result,
            &parts(&path),
            evaluate(&value, document).as_ref(),
            true,
        );
    }
    result
}

fn unwind(operand: &Value, document: &Value) -> Vec<Value> {
    let path = parts(&operand.get("path").unwrap_or(operand).as_str().unwrap()[1..]);
    let with = |value: Option<&Value>, position: Value| {
        let mut copy = document.clone();
        if path
            .iter()
            .try_fold(document, |it, name| it.get(name))
            .is_some()
        {
            assign(&mut copy, &path, value, false);
        }
        if operand.get("includeArrayIndex").is_some() {
            copy["z"] = position;
        }
        copy
    };
    match path.iter().fold(document, |it, name| &it[name]) {
        Value::Array(all) if !all.is_empty() => all
            .iter()
            .enumerate()
            .map(|(position, it)| with(Some(it), json!(position)))
            .collect(),
        Value::Array(_) | Value::Null if operand["preserveNullAndEmptyArrays"] != true => vec![],
        Value::Array(_) => vec![with(None, Value::Null)],
        other => vec![with(Some(other), Value::Null)],
    }
}

fn group(operand: &Value, all: &[Value]) -> Vec<Value> {
    let id = &operand["_id"];
    let key = |it: &Value| match id.get("x") {
        Some(only) if id.get("y").is_none() => json!({"x": evaluate(only, it)}),
        _ => evaluate(id, it).unwrap_or_default(),
    };
    outputs(operand, all.iter().map(|it| (key(it), it)).collect())
}

fn bucket(operand: &Value, all: &[Value]) -> Vec<Value> {
    let key = |document| {
        let value = evaluate(&operand["groupBy"], document).unwrap_or_default();
        let mut pairs = items(&operand["boundaries"]).windows(2);
        let pair =
            pairs.find(|it| compare(&it[0], &value).is_le() && compare(&value, &it[1]).is_lt());
        pair.map_or(&operand["default"], |it| &it[0]).clone()
    };
    let count = json!({"count": {"$sum": 1}});
    outputs(
        operand.get("output").unwrap_or(&count),
        all.iter().map(|it| (key(it), it)).collect(),
    )
}

fn outputs(operand: &Value, mut keyed: Vec<(Value, &Value)>) -> Vec<Value> {
    keyed.sort_by(|a, b| compare(&a.0, &b.0));
    let groups = keyed
        .chunk_by(|a, b| compare(&a.0, &b.0).is_eq())
        .map(|members| {
            let mut result = Map::from_iter([("_id".to_owned(), members[0].0.clone())]);
            for (name, output) in fields(operand).filter(|(name, _)| *name != "_id") {
                let (operator, argument) = fields(output).next().unwrap();
                let members = members.iter().map(|it| it.1);
                result.insert(name.to_owned(), output_of(operator, argument, members));
            }
            Value::Object(result)
        });
    groups.collect()
}

fn output_of<'a>(
    operator: &str,
    argument: &Value,
    members: impl Iterator<Item = &'a Value>,
) -> Value {
    if let Some((path, direction)) = fields(&argument["sortBy"]).next() {
        let descending = *direction == -1;
        let order = |a: &Value, b: &Value| {
            if descending {
                compare(b, a)
            } else {
                compare(a, b)
            }
        };
        let key = |it: &Value| {
            sort_values(it, &parts(path))
                .into_iter()
                .min_by(order)
                .unwrap()
        };
        let best = members.min_by(|a, b| {
            if operator == "$top" {
                order(&key(a), &key(b))
            } else {
                order(&key(b), &key(a))
            }
        });
        return evaluate(&argument["output"], best.unwrap()).unwrap_or_default();
    }
    let values = members.map(|it| evaluate(argument, it));
    match operator {
        "$push" => values.flatten().collect(),
        "$addToSet" => {
            let mut set: Vec<_> = values.flatten().collect();
            set.sort_by(compare);
            set.dedup_by(|a, b| compare(a, b).is_eq());
            Value::Array(set)
        }
        _ => accumulate(
            operator,
            &values.map(Option::unwrap_or_default).collect::<Vec<_>>(),
        ),
    }
}

fn accumulate(operator: &str, values: &[Value]) -> Value {
    let present = values.iter().filter(|it| !it.is_null());
    let numbers = || values.iter().filter(|it| it.is_number());
    let sum = numbers().filter_map(Value::as_f64).sum::<f64>();
    match operator {
        "$first" => json!(values.first()),
        "$last" => json!(values.last()),
        "$min" => json!(present.min_by(|a, b| compare(a, b))),
        "$max" => json!(present.min_by(|a, b| compare(b, a))),
        "$avg" => json!(sum / numbers().map(|_| 1.0).sum::<f64>()),
        "$stdDevPop" | "$stdDevSamp" => {
            let count = numbers().map(|_| 1.0).sum::<f64>();
            let squares = numbers().map(|it| (it.as_f64().unwrap() - sum / count).powi(2));
            let divisor = count - f64::from(operator == "$stdDevSamp");
            json!((divisor > 0.0).then(|| (squares.sum::<f64>() / divisor).sqrt()))
        }
        _ if numbers().all(Value::is_i64) => {
            json!(numbers().filter_map(Value::as_i64).sum::<i64>())
        }
        _ => json!(sum),
    }
}
