//! Seeded queries give the reference's results on both sinks, with and without indexes.

use std::env;
use std::ops::Range;

use menzil_documents::document::Row;
use menzil_documents::query::create_index;
use menzil_documents::sink::{Sink, Store};
use serde_json::{Value, json};

use super::cases::{Generator, INDEXED};
use super::{documents, generated, ids, load, reference, rows, stored};
use crate::stores::{name, test_on_both_sinks};

/// `MENZIL_QUERY_SEEDS` seeds from `MENZIL_QUERY_SEED`. Without `LONG_TESTS`, the default is
/// divided by four.
pub(super) fn seeds(default_count: u64) -> Range<u64> {
    let default_count = default_count.div_ceil(env::var_os("LONG_TESTS").map_or(4, |_| 1));
    let number = |name| env::var(name).ok().map(|text| text.parse().unwrap());
    let first = number("MENZIL_QUERY_SEED").unwrap_or(0);
    first..first + number("MENZIL_QUERY_SEEDS").unwrap_or(default_count)
}

pub(super) fn seeded_rows(generator: &mut Generator) -> Vec<Row> {
    rows((0..30).map(|_| (generator.received_at(), generator.payload())))
}

/// Equality, except for the rounding of floats.
pub(super) fn same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| same(a, b))
        }
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            let a = a.as_f64().unwrap();
            let b = b.as_f64().unwrap();
            (a - b).abs() <= a.abs() * 1e-12
        }
        _ => a == b,
    }
}

/// Describes the first difference between two results.
pub(super) fn difference(actual: &[Value], expected: &[Value]) -> Option<String> {
    let mut pairs = (0..actual.len().max(expected.len()))
        .map(|at| (actual.get(at), expected.get(at)))
        .map(|(actual, expected)| (json!(actual), json!(expected)));
    let (actual, expected) = pairs.find(|(actual, expected)| !same(actual, expected))?;
    Some(format!("got      {actual}\nexpected {expected}"))
}

/// Stores rows twice, and returns the names of the collections. The second has indexes.
pub(super) fn load_twice(sink: &dyn Sink, seed: u64, rows: &[Row]) -> [String; 2] {
    let collections = [format!("plain{seed}"), format!("indexed{seed}")];
    for collection in &collections {
        load(sink, collection, rows);
    }
    for path in INDEXED {
        assert!(create_index(sink, &name(&collections[1]), path).unwrap());
    }
    collections
}

fn check_cases(seed: u64, count: u32, sink: Option<&dyn Sink>) {
    let mut generator = Generator::new(seed, false);
    let rows = seeded_rows(&mut generator);
    let documents = documents(&rows);
    let collections = sink.map(|it| load_twice(it, seed, &rows));
    for _ in 0..count {
        let case = generator.case();
        let body = case.body();
        let expected = reference::run(&case, &documents);
        let results = match sink.zip(collections.as_ref()) {
            Some((sink, both)) => both
                .iter()
                .map(|it| stored(sink, it, case.kind, &body))
                .collect(),
            None => vec![generated(&documents, case.kind, &body)],
        };
        for result in results {
            let problem =
                result.map_or_else(|it| Some(it.to_string()), |it| difference(&it, &expected));
            assert!(
                problem.is_none(),
                "{} {body}\n{}\nrepeat with MENZIL_QUERY_SEED={seed} MENZIL_QUERY_SEEDS=1 cargo \
                 test -p menzil-documents --test documents query::properties -- --include-ignored",
                case.kind,
                problem.unwrap_or_default(),
            );
        }
    }
}

#[test]
fn generated_documents_agree_with_the_reference() {
    seeds(20).for_each(|seed| check_cases(seed, 150, None));
}

test_on_both_sinks!(stored_documents_agree_with_the_reference);
fn stored_documents_agree_with_the_reference(store: &Store) {
    seeds(6).for_each(|seed| check_cases(seed, 120, Some(&*store.sink("/"))));
}

test_on_both_sinks!(sorts_that_follow_an_index_agree_with_the_reference);
fn sorts_that_follow_an_index_agree_with_the_reference(store: &Store) {
    let sink = store.sink("/");
    for seed in seeds(2) {
        let mut generator = Generator::new(seed, false);
        let rows = rows((0..200).map(|number| {
            let mut payload = generator.payload();
            if number == 100 {
                payload["s"] = json!("rare");
            }
            (generator.received_at(), payload)
        }));
        let documents = documents(&rows);
        let [_, indexed] = load_twice(&*sink, seed, &rows);
        for _ in 0..100 {
            let case = generator.indexed_case();
            let actual = stored(&*sink, &indexed, case.kind, &case.body()).unwrap();
            let problem = difference(&actual, &reference::run(&case, &documents));
            assert_eq!(problem, None, "MENZIL_QUERY_SEED={seed}: {}", case.body());
        }
    }
}

test_on_both_sinks!(every_float_is_found_by_equality_and_by_range);
fn every_float_is_found_by_equality_and_by_range(store: &Store) {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut floats = vec![
        f64::MAX,
        f64::MIN,
        f64::MIN_POSITIVE,
        5e-324,
        0.1 + 0.2,
        0.3,
    ];
    floats.extend(
        (0..40)
            .map(|_| f64::from_bits(rng.u64(..)))
            .filter(|it| it.is_finite()),
    );
    floats.extend(
        (0..20)
            .map(|_| rng.f64() * 100.0)
            .flat_map(|it| [it, it.next_up()]),
    );
    floats.sort_by(f64::total_cmp);
    let rows = rows(floats.iter().map(|float| (1, json!({"a": float}))));
    let sink = store.sink("/");
    for collection in load_twice(&*sink, 0, &rows) {
        for (id, float) in (1..).zip(&floats) {
            let ask = |kind, test: Value| {
                let body = json!({"filter": {"a": test}}).to_string();
                stored(&*sink, &collection, kind, &body).unwrap()
            };
            assert_eq!(ids(&ask("find", json!(float))), [id], "{float:e}");
            let below = ask("count", json!({"$lt": float}));
            assert_eq!(below, [json!({"count": id - 1})], "{float:e}");
        }
    }
}
