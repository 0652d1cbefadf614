//! Wrong queries, unusual keys and values, and the limits.

use std::ops::ControlFlow;
use std::time::Instant;

use menzil_documents::Error;
use menzil_documents::query::{Documents, Query, create_index};
use menzil_documents::sink::Store;
use serde_json::{Value, json};

use super::{collect, generated, ids, load, parse, rows, stored};
use crate::stores::{append, name, test_on_both_sinks};

#[track_caller]
pub(super) fn assert_invalid<T>(result: Result<T, Error>, words: &str) {
    match result.err() {
        Some(Error::Invalid(text)) => assert!(text.contains(words), "{text:?} lacks {words:?}"),
        other => panic!("{other:?} instead of an error with {words:?}"),
    }
}

#[test]
fn a_wrong_body_names_its_fault() {
    for (body, words) in [
        ("{", "not valid JSON"),
        ("[]", "JSON object"),
        (r#"{"query": {}}"#, r#""query""#),
        (r#"{"filter": 1}"#, "filter needs"),
        (r#"{"filter": {"a": 1, "a": 2}}"#, "twice"),
        (r#"{"skip": -1}"#, "skip needs"),
        (r#"{"limit": 1.5}"#, "limit needs"),
        (r#"{"sort": {"a": "asc"}}"#, "sort needs"),
        (r#"{"projection": {"a": 1, "b": 0}}"#, "include and exclude"),
        (r#"{"projection": {"a": 1, "a.b": 1}}"#, "overlaps"),
        (r#"{"projection": {"a.$": 1}}"#, "a.$"),
    ] {
        assert_invalid(parse("find", body), words);
    }
    assert_invalid(parse("count", r#"{"limit": 1}"#), r#""limit""#);
    assert_invalid(parse("aggregate", ""), "pipeline");
}

#[test]
fn a_wrong_filter_names_its_operator() {
    let deep = (0..20).fold(json!({}), |inner, _| json!({"$and": [inner]}));
    for (filter, words) in [
        (json!({"$where": "1"}), "$where"),
        (json!({"$or": []}), "$or"),
        (json!({"$and": [1]}), "$and"),
        (json!({"a": {"$type": "date"}}), "$type"),
        (json!({"a": {"$all": 1}}), "$all"),
        (json!({"a": {"$all": [{"$gt": 1}]}}), "$all"),
        (
            json!({"$or": vec![json!({"a": {"$all": vec![1; 501]}}); 2]}),
            "1000 values",
        ),
        (json!({"a": {"$gt": {"$date": "2026-01-01"}}}), "$date"),
        (json!({"a": {"$gt": 1, "b": 1}}), r#""b""#),
        (json!({"a": {"$in": 1}}), "$in"),
        (json!({"a": {"$nin": vec![1; 10_001]}}), "$nin"),
        (json!({"a": {"$exists": "yes"}}), "$exists"),
        (json!({"a": {"$size": -1}}), "$size"),
        (json!({"a": {"$not": 1}}), "$not"),
        (json!({"a": {"$elemMatch": 1}}), "$elemMatch"),
        (json!({"a": {"$regex": "("}}), "$regex"),
        (json!({"a": {"$regex": "(a{1000}){1000}"}}), "$regex"),
        (
            json!({"$or": vec![json!({"a": {"$regex": "a"}}); 33]}),
            "$regex",
        ),
        (json!({"a": {"$regex": "a", "$options": "g"}}), "$options"),
        (json!({"a": {"$options": "i"}}), "$options"),
        (json!({"a": {"$geoWithin": {"$polygon": []}}}), "$polygon"),
        (json!({"a": {"$geoWithin": {"$box": [[1, 2]]}}}), "$box"),
        (
            json!({"$geoWithin": {"$centerSphere": [[0, 91], 1]}}),
            "$centerSphere",
        ),
        (json!({"a..b": 1}), "empty part"),
        (json!({"a\0": 1}), "NUL"),
        (json!({"a": "x".repeat(1 << 20)}), "1 MiB"),
        (deep, "nested"),
    ] {
        assert_invalid(parse("find", &json!({"filter": filter}).to_string()), words);
    }
}

#[test]
fn a_wrong_stage_names_itself() {
    let by_date = |options| json!({"$group": {"_id": {"$dateTrunc": options}}});
    for (stage, words) in [
        (json!({"$lookup": {}}), "$lookup"),
        (json!({"$skip": 1, "$limit": 1}), "one key"),
        (json!({"$limit": 0}), "$limit"),
        (json!({"$sort": {}}), "$sort"),
        (json!({"$project": {}}), "$project"),
        (json!({"$project": {"a": {"$subtract": [1]}}}), "$subtract"),
        (json!({"$project": {"a": "$$NOW"}}), "$$NOW"),
        (json!({"$unset": []}), "$unset"),
        (json!({"$sortByCount": "a"}), "$sortByCount"),
        (json!({"$group": {"_id": 1, "n": {"$count": 1}}}), "empty"),
        (json!({"$unwind": "a"}), "$unwind"),
        (json!({"$count": "a.b"}), "$count"),
        (json!({"$group": {"n": {"$sum": 1}}}), "_id"),
        (
            json!({"$group": {"_id": 1, "n": {"$median": 1}}}),
            "$median",
        ),
        (by_date(json!({"date": "$t", "unit": "days"})), "unit"),
        (
            by_date(json!({"date": "$t", "unit": "day", "binSize": 0})),
            "binSize",
        ),
        (
            by_date(json!({"date": "$t", "unit": "day", "timezone": "Asia/Bakku"})),
            "Asia/Bakku",
        ),
        (
            by_date(json!({"date": "$t", "unit": "day"})),
            "milliseconds",
        ),
    ] {
        let body = json!({"pipeline": [stage]}).to_string();
        assert_invalid(
            generated(&[json!({"t": "noon"})], "aggregate", &body),
            words,
        );
    }
    let long = json!({"pipeline": vec![json!({"$skip": 1}); 33]});
    assert_invalid(parse("aggregate", &long.to_string()), "32 stages");
}

#[test]
fn the_default_limit_applies_unless_the_body_has_one() {
    for (body, expected) in [("", 2), (r#"{"limit": 3}"#, 3), (r#"{"limit": 0}"#, 5)] {
        let mut generate = |each: &mut dyn FnMut(Value) -> ControlFlow<()>| {
            _ = (0..5).try_for_each(|id| each(json!({"_id": id})));
        };
        let query = Query::find(body, Some(2)).unwrap();
        let found = collect(&query, Documents::Generated(&mut generate)).unwrap();
        assert_eq!(found.len(), expected);
    }
}

#[test]
fn the_fields_of_a_group_key_sort_in_the_order_that_they_are_written() {
    let body = r#"{"pipeline": [{"$group": {"_id": {"z": "$z", "a": "$a"}}}, {"$sort": {"_id": -1}},
        {"$match": {"_id": {"$ne": {"a": 3, "z": 3}}}}, {"$limit": 1}]}"#;
    let documents = [
        json!({"a": 2, "z": 1}),
        json!({"a": 1, "z": 2}),
        json!({"a": 3, "z": 3}),
    ];
    let result = generated(&documents, "aggregate", body).unwrap();
    assert_eq!(result, [json!({"_id": {"z": 2, "a": 1}})]);
}

test_on_both_sinks!(any_text_can_be_a_key_or_a_value);
fn any_text_can_be_a_key_or_a_value(store: &Store) {
    let texts = [
        "'",
        "\"",
        "\\",
        "\\'",
        "\"]",
        "?",
        "$1",
        "a$$",
        "{}",
        "[0]",
        "*",
        "--",
        "/*",
        "\n",
        "\u{1}",
        "ğ😀",
        "'); DROP TABLE c; --",
        "$serde_json::private::RawValue",
    ];
    let payloads = texts.iter().map(|text| (1, json!({"in": {*text: text}})));
    let rows = rows(payloads);
    let sink = store.sink("/");
    load(&*sink, "c", &rows);
    for (id, text) in (1..).zip(texts) {
        let path = format!("in.{text}");
        for _with_index in 0..2 {
            let filter = json!({&path: {"$in": [text, format!("{text}x")]}});
            let body = json!({"filter": filter, "projection": {"_id": 1}}).to_string();
            assert_eq!(
                ids(&stored(&*sink, "c", "find", &body).unwrap()),
                [id],
                "{path}"
            );
            let body = json!({"filter": {&path: {"$lt": format!("{text}\0")}}}).to_string();
            assert_eq!(
                stored(&*sink, "c", "count", &body).unwrap(),
                [json!({"count": 1})]
            );
            create_index(&*sink, &name("c"), &path).unwrap();
        }
    }
    assert_invalid(create_index(&*sink, &name("c"), "a\0"), "NUL");
}

test_on_both_sinks!(an_index_accepts_every_document);
fn an_index_accepts_every_document(store: &Store) {
    let mut rng = fastrand::Rng::with_seed(1);
    let text: String = (0..20_000).map(|_| rng.char('\u{10000}'..)).collect();
    let values = [json!(text), json!([text]), json!({"b": text})].map(|it| it.to_string());
    let payloads: Vec<_> = values
        .iter()
        .map(String::as_str)
        .chain(["1e999", "-1e-999", "1e308"])
        .map(|value| format!("{{\"a\": {value}}}"))
        .collect();
    let sink = store.sink("/");
    sink.open_collection(&name("c")).unwrap();
    assert_eq!(create_index(&*sink, &name("c"), "a"), Ok(true));
    assert_eq!(create_index(&*sink, &name("c"), "a"), Ok(false));
    assert_eq!(create_index(&*sink, &name("c"), "_id"), Ok(false));
    append(&*sink, "c", &payloads);
    let body = json!({"filter": {"a": text}}).to_string();
    assert_eq!(ids(&stored(&*sink, "c", "find", &body).unwrap()), [1, 2]);
    assert!(matches!(
        stored(&*sink, "other", "count", ""),
        Err(Error::NotFound(_))
    ));
}

test_on_both_sinks!(the_largest_filters_run);
fn the_largest_filters_run(store: &Store) {
    let wide: Vec<_> = (0..3000).map(|n| json!({"a": n})).collect();
    let deep = (0..14).fold(
        json!({"a": 2999}),
        |inner, _| json!({"$nor": [inner, {"b": 1}]}),
    );
    let long = ["a"; 32].join(".");
    let mut rng = fastrand::Rng::with_seed(1);
    let mut part = || (0..15).map(|_| rng.alphanumeric()).collect::<String>();
    let indexed = [(); 8].map(|()| part()).join(".");
    let filters = [
        json!({"$or": wide}),
        json!({"a": {"$in": (0..10_000).collect::<Vec<_>>()}}),
        json!({&long: null, &indexed: null, "a": 2999}),
        deep,
    ];
    let sink = store.sink("/");
    append(&*sink, "c", &[r#"{"a": -1}"#, r#"{"a": 2999}"#]);
    assert_invalid(create_index(&*sink, &name("c"), &long), "8 parts");
    for path in ["a", &indexed] {
        create_index(&*sink, &name("c"), path).unwrap();
    }
    for filter in &filters {
        let body = json!({"filter": filter}).to_string();
        assert_eq!(ids(&stored(&*sink, "c", "find", &body).unwrap()), [2]);
        assert_eq!(
            stored(&*sink, "c", "count", &body).unwrap(),
            [json!({"count": 1})]
        );
    }
}

#[test]
fn memory_is_limited() {
    let text = "x".repeat(1 << 20);
    let documents: Vec<_> = (0..34).map(|id| json!({"_id": id, "text": text})).collect();
    let sort = |limit: u8| format!(r#"{{"sort": {{"_id": -1}}, "limit": {limit}}}"#);
    assert_invalid(
        generated(&documents, "find", &sort(0)),
        "the sort needs more than 32 MiB",
    );
    assert_eq!(
        ids(&generated(&documents, "find", &sort(2)).unwrap()),
        [33, 32]
    );
    let run = |stages: Value| {
        generated(
            &documents,
            "aggregate",
            &json!({"pipeline": stages}).to_string(),
        )
    };
    let group = json!([{"$group": {"_id": "$_id", "all": {"$last": "$$ROOT"}}}]);
    assert_invalid(run(group), "$group needs more than 32 MiB");
    let double = json!({"$project": {"a": "$$ROOT", "b": "$$ROOT"}});
    assert_invalid(run(json!(vec![double; 32])), "16 MiB");
    let deepen = json!({"$project": {["b"; 32].join("."): "$$ROOT"}});
    assert_invalid(run(json!(vec![deepen; 32])), "nested");
}

#[test]
fn the_numbers_of_medians_count_towards_the_memory_limit() {
    let mut group = json!({"_id": "$_id"});
    for index in 0..1000 {
        group[index.to_string()] = json!({"$median": {"input": "$n", "method": "approximate"}});
    }
    let body = json!({"pipeline": [{"$group": group}, {"$count": "groups"}]}).to_string();
    let run = |n: Value| {
        let documents: Vec<_> = (0..400).map(|id| json!({"_id": id, "n": n})).collect();
        generated(&documents, "aggregate", &body)
    };
    assert_eq!(run(Value::Null).unwrap(), [json!({"groups": 400})]);
    assert_invalid(run(json!(1)), "$group needs more than 32 MiB");
}

test_on_both_sinks!(a_query_ends_at_its_deadline);
fn a_query_ends_at_its_deadline(store: &Store) {
    let sink = store.sink("/");
    append(&*sink, "c", &["{}"]);
    let query = Query::find("", Some(10)).unwrap();
    let now = Some(Instant::now());
    let mut each = |_: &str| ControlFlow::Continue(());
    let result = query.run(Documents::Stored(&*sink, &name("c")), now, &mut each);
    assert_invalid(result, "time limit");
}
