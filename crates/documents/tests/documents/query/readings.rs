//! The questions that people ask of sensor readings, and their errors.

use menzil_documents::document::{Row, Source};
use menzil_documents::query::{Documents, Query, create_index};
use menzil_documents::sink::Store;
use serde_json::{Value, json};

use super::limits::assert_invalid;
use super::properties::difference;
use super::{collect, generated, ids, load, rows, stored};
use crate::stores::{name, test_on_both_sinks};

/// 2026-12-27T06:00:00Z.
const SIX: u64 = 1_798_351_200_000;
const HOUR: u64 = 3_600_000;

#[track_caller]
fn check(documents: &[Value], pipeline: &Value, expected: &[Value]) {
    let body = json!({"pipeline": pipeline}).to_string();
    let actual = generated(documents, "aggregate", &body).unwrap();
    assert_eq!(difference(&actual, expected), None, "{body}");
}

/// Checks the ids that filters find, and their number, without and with indexes.
fn check_filters(store: &Store, rows: &[Row], indexes: &[&str], cases: &[(Value, &[u64])]) {
    let sink = store.sink("/");
    load(&*sink, "c", rows);
    for _with_indexes in 0..2 {
        for (filter, expected) in cases {
            let body = json!({"filter": filter}).to_string();
            assert_eq!(
                ids(&stored(&*sink, "c", "find", &body).unwrap()),
                *expected,
                "{body}"
            );
            let count = stored(&*sink, "c", "count", &body).unwrap();
            assert_eq!(count, [json!({"count": expected.len()})], "{body}");
        }
        for path in indexes {
            create_index(&*sink, &name("c"), path).unwrap();
        }
    }
}

fn topics(all: &[&str]) -> Vec<Row> {
    let row = |(id, topic): (u64, &&str)| Row::new(id, id, Source::Topic(topic.as_bytes()), b"{}");
    (1..).zip(all).map(row).collect()
}

#[test]
fn readings_are_grouped_by_the_hour_of_the_device() {
    let readings = [
        json!({"time": "2026-12-27T06:00:00Z", "ts": 1_798_351_200, "temp": 4.1}),
        json!({"time": "2026-12-27T09:59:59+03:00", "ts": 1_798_354_799, "temp": 4.3}),
        json!({"time": "2026-12-27 07:00:00", "ts": 1_798_354_800, "temp": 5}),
    ];
    let hours = [
        json!({"_id": SIX, "temp": 4.2}),
        json!({"_id": SIX + HOUR, "temp": 5}),
    ];
    let from_seconds = json!({"$toDate": {"$multiply": ["$ts", 1000]}});
    for date in [json!("$time"), json!({"$toDate": "$time"}), from_seconds] {
        for zone in ["UTC", "Europe/Istanbul"] {
            let hour = json!({"$dateTrunc": {"date": date, "unit": "hour", "timezone": zone}});
            let group = json!([{"$group": {"_id": hour, "temp": {"$avg": "$temp"}}}]);
            check(&readings, &group, &hours);
        }
    }
}

#[test]
fn days_follow_daylight_saving() {
    for (time, zone, unit, start) in [
        (
            "2026-03-29T21:59:00Z",
            "Europe/Berlin",
            "day",
            "03-29 00:00 +0100",
        ),
        (
            "2026-03-29T22:00:00Z",
            "Europe/Berlin",
            "day",
            "03-30 00:00 +0200",
        ),
        (
            "2026-10-25T00:30:00Z",
            "Europe/Berlin",
            "hour",
            "10-25 02:00 +0200",
        ),
        (
            "2026-10-25T01:30:00Z",
            "Europe/Berlin",
            "hour",
            "10-25 02:00 +0100",
        ),
        (
            "2026-10-31T22:59:00Z",
            "Europe/Berlin",
            "month",
            "10-01 00:00 +0200",
        ),
        (
            "2026-07-01T12:40:00Z",
            "Asia/Kolkata",
            "hour",
            "07-01 18:00 +0530",
        ),
        // Midnight was skipped, and midnight is repeated.
        (
            "2018-11-04T12:40:00Z",
            "America/Sao_Paulo",
            "day",
            "11-04 01:00 -0200",
        ),
        (
            "2026-11-01T04:40:00Z",
            "America/Havana",
            "day",
            "11-01 00:00 -0400",
        ),
    ] {
        let date = json!({"$dateTrunc": {"date": "$time", "unit": unit, "timezone": zone}});
        let text = json!({"date": date, "format": "%m-%d %H:%M %z", "timezone": zone});
        let project = json!([{"$project": {"start": {"$dateToString": text}}}]);
        check(
            &[json!({"time": time})],
            &project,
            &[json!({"start": start})],
        );
    }
}

test_on_both_sinks!(time_fields_are_compared_with_iso_strings_and_dates);
fn time_fields_are_compared_with_iso_strings_and_dates(store: &Store) {
    let six = "2026-12-27T06:00:00Z";
    let seven = "2026-12-27T10:00:00+03:00";
    let times = [
        json!(SIX - 1),
        json!(SIX),
        json!(SIX + HOUR),
        json!("2026-12-27T06:30:00Z"),
    ];
    let arrivals = [SIX - 1, SIX, SIX + HOUR, 5];
    let rows = rows(
        arrivals
            .into_iter()
            .zip(times.map(|it| json!({"_time": it}))),
    );
    let extended = json!({"$date": {"$numberLong": SIX.to_string()}});
    let cases: [(Value, &[u64]); 12] = [
        (json!({"_received_at": {"$gte": six}}), &[2, 3]),
        (
            json!({"_received_at": {"$gte": "2026-12-27", "$lt": seven}}),
            &[1, 2],
        ),
        (
            json!({"_received_at": {"$not": {"$gt": {"$date": six}}}}),
            &[1, 2, 4],
        ),
        (json!({"_received_at": six}), &[2]),
        (json!({"_received_at": extended}), &[2]),
        (
            json!({"_received_at": {"$in": [{"$date": SIX}, seven]}}),
            &[2, 3],
        ),
        (json!({"$expr": {"$lte": [six, "$_received_at"]}}), &[2, 3]),
        (json!({"_time": {"$gt": {"$date": six}}}), &[3]),
        // A string is still compared as a string.
        (json!({"_time": {"$gte": six}}), &[2, 3, 4]),
        (json!({"_time": {"$gte": six, "$lt": seven}}), &[2, 4]),
        (json!({"_time": {"$lt": seven, "$regex": "^2026"}}), &[4]),
        (json!({"$expr": {"$gt": ["$_time", six]}}), &[3, 4]),
    ];
    check_filters(store, &rows, &["_time"], &cases);
}

test_on_both_sinks!(topics_are_matched_by_a_filter_and_grouped_by_a_level);
fn topics_are_matched_by_a_filter_and_grouped_by_a_level(store: &Store) {
    let rows = topics(&[
        "site/s1",
        "site/s1/a",
        "site/s10/a",
        "site/s1/",
        "site/s2/a/b",
        "$SYS/s1",
    ]);
    let topic = |filter| json!({"_topic": {"$topic": filter}});
    let cases: [(Value, &[u64]); 8] = [
        (topic("site/s1/#"), &[1, 2, 4]),
        (topic("site/+/a"), &[2, 3]),
        (topic("site/s1/+"), &[2, 4]),
        (topic("site/s1"), &[1]),
        (topic("+/s1"), &[1]),
        (topic("#"), &[1, 2, 3, 4, 5]),
        (topic("$SYS/#"), &[6]),
        (
            json!({"_topic": {"$not": {"$topic": "site/s1/#"}}}),
            &[3, 5, 6],
        ),
    ];
    check_filters(store, &rows, &["_topic"], &cases);
    let site = json!({"$arrayElemAt": [{"$split": ["$_topic", "/"]}, 1]});
    let count = |site, count| json!({"_id": site, "n": count});
    check(
        &super::documents(&rows),
        &json!([{"$group": {"_id": site, "n": {"$sum": 1}}}]),
        &[count("s1", 4), count("s10", 1), count("s2", 1)],
    );
}

test_on_both_sinks!(the_prefix_of_a_pattern_loses_no_match);
fn the_prefix_of_a_pattern_loses_no_match(store: &Store) {
    let long = "é".repeat(300);
    let all = [
        "a",
        "ab",
        "aB",
        "a.b",
        "ac",
        "b",
        "x\nab",
        "a\u{d7ff}x",
        "a\u{10ffff}x",
        &long,
    ];
    let patterns = r"^ab ^ab? ^ab* ^ab+* ^ab{0} ^ab|b ^a(b|c) ^a[(]|b ^a\(|b ^a(?i)b ^ab(?i)* ^a\.b
        ^a.b \Aa ^a\b ^a\> ^ab$ ^ ^*b ^a(?:b)|c";
    let mut patterns: Vec<_> = patterns
        .split_whitespace()
        .map(|it| (it.to_owned(), ""))
        .collect();
    patterns.extend([("^AB", "i"), ("^ab", "m"), ("^a b", "x")].map(|(a, b)| (a.to_owned(), b)));
    let starts = [
        "a\u{d7ff}",
        "a\u{10ffff}",
        &long[..512],
        &long[..514],
        &format!("{long}x"),
    ];
    patterns.extend(starts.map(|start| (format!("^{start}"), "")));
    let expected = patterns.iter().map(|(pattern, options)| {
        let regex = regex_lite::Regex::new(&format!("(?{options}:{pattern})")).unwrap();
        let matching = (1..).zip(all).filter(|(_, it)| regex.is_match(it));
        let filter = json!({"_topic": {"$regex": pattern, "$options": options}});
        (filter, matching.map(|(id, _)| id).collect::<Vec<u64>>())
    });
    let expected: Vec<_> = expected.collect();
    let cases: Vec<_> = expected
        .iter()
        .map(|(it, ids)| (it.clone(), &ids[..]))
        .collect();
    check_filters(store, &topics(&all), &["_topic"], &cases);
}

test_on_both_sinks!(unusual_keys_and_numbers_in_strings_are_filtered_and_averaged);
fn unusual_keys_and_numbers_in_strings_are_filtered_and_averaged(store: &Store) {
    let payloads = [
        json!({"Air": {"PM2.5": 5, "PM10": 9}, "": {"Power": 120}}),
        json!({"Probe": {"Temperature": "69.8"}}),
    ];
    let dust = json!({"$getField": {"field": "PM2.5", "input": "$Air"}});
    let power = json!({"$getField": {"field": "Power", "input": {"$getField": ""}}});
    let heat = json!({"$toDouble": "$Probe.Temperature"});
    let averages =
        json!({"_id": 0, "a": {"$avg": dust}, "b": {"$avg": power}, "c": {"$avg": heat}});
    let expected = json!({"_id": 0, "a": 5, "b": 120, "c": 69.8});
    check(&payloads, &json!([{"$group": averages}]), &[expected]);
    let cases: [(Value, &[u64]); 2] = [
        (json!({"$expr": {"$gt": [dust, 4]}}), &[1]),
        (json!({"$expr": {"$gt": [heat, 69]}}), &[2]),
    ];
    check_filters(store, &rows((1..).zip(payloads)), &[], &cases);
}

test_on_both_sinks!(an_expression_fails_only_where_the_filter_depends_on_it);
fn an_expression_fails_only_where_the_filter_depends_on_it(store: &Store) {
    let rows = rows((1..).zip([json!({"a": "error"}), json!({"a": 4})]));
    let double = json!({"$gt": [{"$multiply": ["$a", 2]}, 7]});
    let cases: [(Value, &[u64]); 2] = [
        (json!({"$expr": double, "a": {"$gte": 0}}), &[2]),
        (json!({"$or": [{"$expr": double}, {"a": "error"}]}), &[1, 2]),
    ];
    check_filters(store, &rows, &["a"], &cases);
    let body = json!({"filter": {"$expr": double}}).to_string();
    assert_invalid(
        generated(&super::documents(&rows), "find", &body),
        r#"got "error""#,
    );
}

#[test]
fn numbers_are_rounded_and_kept_exact_as_in_mongodb() {
    for (expression, expected) in [
        (json!({"$round": 2.5}), json!(2.0)),
        (json!({"$round": [2.675, 2]}), json!(2.67)),
        (json!({"$round": [0.15, 1]}), json!(0.1)),
        (json!({"$round": [-1350, -2]}), json!(-1400)),
        (json!({"$trunc": [0.29, 2]}), json!(0.28)),
        (json!({"$add": [1_u64 << 53, 1]}), json!((1_u64 << 53) + 1)),
        (
            json!({"$multiply": [1_u64 << 62, 4]}),
            json!(2_f64.powi(64)),
        ),
        (json!({"$multiply": [1e308, 10]}), Value::Null),
        (json!({"$mod": [-5, 2]}), json!(-1)),
        (json!({"$pow": [2, -1]}), json!(0.5)),
    ] {
        let body = json!({"projection": {"a": expression}}).to_string();
        let actual = generated(&[json!({})], "find", &body).unwrap();
        assert_eq!(actual, [json!({"a": expected})], "{body}");
    }
}

test_on_both_sinks!(near_sorts_by_distance);
fn near_sorts_by_distance(store: &Store) {
    let position = |lon: f64| json!({"at": [lon, 40], "lon": lon, "lat": 40});
    let rows = rows((1..).zip([30.02, 30.5, 29.99, 30.0].map(position)));
    let centre = json!({"type": "Point", "coordinates": [30, 40]});
    // A hundredth of a degree is 853 m here.
    let ring = |least, most| json!({"$near": {"$geometry": centre, "$minDistance": least, "$maxDistance": most}});
    let cases: [(Value, &[u64]); 4] = [
        (
            json!({"at": {"$nearSphere": {"$geometry": centre}}}),
            &[4, 3, 1, 2],
        ),
        (json!({"at": ring(0, 852)}), &[4]),
        (json!({"at": ring(1, 853)}), &[3]),
        (ring(0, 2000), &[4, 3, 1]),
    ];
    check_filters(store, &rows, &["lat"], &cases);
    let find = |body: Value| generated(&super::documents(&rows), "find", &body.to_string());
    let sorted = find(json!({"filter": ring(0, 2000), "sort": {"_id": 1}}));
    assert_eq!(ids(&sorted.unwrap()), [1, 3, 4]);
    assert_invalid(find(json!({"filter": {"$or": [ring(0, 1)]}})), "one $near");
    let body = json!({"pipeline": [{"$match": ring(0, 1)}]}).to_string();
    assert_invalid(generated(&[], "aggregate", &body), "use find");
}

test_on_both_sinks!(polygons_have_edges_and_holes_and_may_cross_longitude_180);
fn polygons_have_edges_and_holes_and_may_cross_longitude_180(store: &Store) {
    let points = [
        (0, 0.0),
        (5, 5.0),
        (5, 10.02),
        (10, 5.0),
        (1, 1.0),
        (-179, 1.0),
        (-175, -179.0),
    ];
    let rows = rows((1..).zip(points.map(|(lon, lat)| json!({"lon": lon, "lat": lat}))));
    let square = |west: i32, east: i32, south: i32, north: i32| {
        json!([
            [west, south],
            [east, south],
            [east, north],
            [west, north],
            [west, south]
        ])
    };
    let outline = square(0, 10, 0, 10);
    let hole = square(4, 6, 4, 6);
    let far = square(170, -170, 0, 9);
    let within =
        |kind, rings| json!({"$geoWithin": {"$geometry": {"type": kind, "coordinates": rings}}});
    let cases: [(Value, &[u64]); 4] = [
        (json!({"$geoWithin": {"$polygon": outline}}), &[1, 2, 4, 5]),
        // A great circle bends toward the pole.
        (within("Polygon", json!([outline])), &[1, 2, 3, 4, 5]),
        (within("Polygon", json!([outline, hole])), &[1, 3, 4, 5]),
        (within("MultiPolygon", json!([[hole], [far]])), &[2, 6]),
    ];
    check_filters(store, &rows, &["lat"], &cases);
}

#[test]
fn a_wrong_expression_names_its_fault() {
    let document = [json!({"text": "noon", "zero": 0, "commas": ",".repeat(1 << 20)})];
    let run = |stage: Value| {
        generated(
            &document,
            "aggregate",
            &json!({"pipeline": [stage]}).to_string(),
        )
    };
    for (expression, words) in [
        (json!({"$reduce": 1}), "$arrayElemAt"),
        (
            json!({"$add": [1, "$text"]}),
            r#"$add needs numbers, but got "noon""#,
        ),
        (json!({"$divide": [1, "$zero"]}), "other than 0"),
        (json!({"$mod": [1, "$zero"]}), "other than 0"),
        (json!({"$ln": "$zero"}), "positive"),
        (json!({"$log": [2, 1]}), "other than 1"),
        (json!({"$hour": "$text"}), "$hour needs milliseconds"),
        (json!({"$year": 8e15}), "9999"),
        (json!({"$toString": "$$ROOT"}), "an object"),
        (json!({"$median": {"input": 1}}), "approximate"),
        (json!({"$percentile": {"input": 1, "p": [95]}}), "0 to 1"),
        (json!({"$sqrt": -1}), "not negative"),
        (json!({"$round": [1, 101]}), "decimal places"),
        (json!({"$cond": [1, 2]}), "[if, then, else]"),
        (json!({"$cond": {"if": 1, "then": 2}}), "else"),
        (
            json!({"$switch": {"branches": [{"case": 0, "then": 1}]}}),
            "default",
        ),
        (json!({"$ifNull": [1]}), "2 arguments"),
        (json!({"$toDouble": "$text"}), "onError"),
        (json!({"$toInt": 3e10}), "range"),
        (json!({"$convert": {"input": 1, "to": "decimal"}}), "double"),
        (json!({"$toDate": "27.12.2026"}), "ISO 8601"),
        (json!({"$date": "noon"}), "ISO 8601"),
        (json!({"$dateToString": {"date": 0, "format": "%Q"}}), "%Y"),
        (json!({"$dateToString": {"date": 8e15}}), "9999"),
        (
            json!({"$dateToString": {"date": 0, "timezone": 3}}),
            "timezone",
        ),
        (json!({"$getField": "$zero"}), "a string"),
        (json!({"$split": ["$text", ""]}), "separator"),
        (json!({"$split": ["$commas", ","]}), "16 MiB"),
        (json!({"$concat": vec!["$commas"; 17]}), "16 MiB"),
        (json!({"$arrayElemAt": [[1], 0.5]}), "whole number"),
    ] {
        assert_invalid(run(json!({"$set": {"a": expression}})), words);
    }
    let bucket = |boundaries| json!({"$bucket": {"groupBy": "$zero", "boundaries": boundaries}});
    let open = json!({"type": "Polygon", "coordinates": [[[0, 0], [1, 0], [1, 1], [0, 1]]]});
    for (stage, words) in [
        (json!({"$replaceRoot": {"newRoot": "$text"}}), "an object"),
        (json!({"$addFields": {"a": 1, "a.b": 1}}), "overlaps"),
        (bucket(json!([2, 1])), "ascending"),
        (bucket(json!([1, 2])), "needs a default"),
        (bucket(json!([1, "$zero"])), "constants"),
        (
            json!({"$group": {"_id": 1, "a": {"$top": {"output": 1}}}}),
            "sortBy",
        ),
        (
            json!({"$match": {"a": {"$topic": "a/#/b"}}}),
            "topic filter",
        ),
        (json!({"$match": {"a": {"$topic": "a+"}}}), "topic filter"),
        (
            json!({"$match": {"_time": {"$gt": {"$date": "noon"}}}}),
            "ISO 8601",
        ),
        (json!({"$match": {"a": {"$near": [1, 2]}}}), "$geometry"),
        (
            json!({"$match": {"a": {"$geoWithin": {"$geometry": open}}}}),
            "ends with its first",
        ),
        (
            json!({"$match": {"a": {"$elemMatch": {"b": 1, "$or": [{"$expr": 1}]}}}}),
            "$elemMatch",
        ),
    ] {
        assert_invalid(run(stage), words);
    }
}

#[test]
fn groups_hold_only_what_their_accumulators_keep() {
    let text = "x".repeat(1 << 20);
    let reading = |id: u64| json!({"_id": id, "device": id % 2, "ts": id * 7 % 34, "text": text});
    let documents: Vec<_> = (0..34).map(reading).collect();
    let run = |pipeline: Value| {
        generated(
            &documents,
            "aggregate",
            &json!({"pipeline": pipeline}).to_string(),
        )
    };
    let group = |output| json!({"$group": {"_id": "$device", "it": output}});
    let latest =
        json!([{"$sort": {"ts": -1}}, group(json!({"$first": "$$ROOT"})), {"$replaceWith": "$it"}]);
    assert_eq!(ids(&run(latest).unwrap()), [24, 29]);
    assert_eq!(
        run(json!([group(json!({"$addToSet": "$text"}))]))
            .unwrap()
            .len(),
        2
    );
    for output in [json!({"$push": "$text"}), json!({"$addToSet": "$$ROOT"})] {
        assert_invalid(run(json!([group(output)])), "$group needs more than 32 MiB");
    }
    let grow = (0..20).map(|n| json!({"$set": {format!("copy{n}"): "$text"}}));
    assert_invalid(run(grow.collect()), "16 MiB");
}

test_on_both_sinks!(a_result_is_cut_only_if_more_documents_match);
fn a_result_is_cut_only_if_more_documents_match(store: &Store) {
    let sink = store.sink("/");
    load(&*sink, "c", &rows((1..=5).map(|n| (n, json!({"n": n})))));
    for (body, is_cut) in [
        ("", Some(true)),
        (r#"{"skip": 1, "sort": {"n": -1}}"#, Some(true)),
        (r#"{"skip": 2}"#, Some(false)),
        (r#"{"filter": {"n": {"$gt": 2}}}"#, Some(false)),
        (r#"{"limit": 3}"#, None),
    ] {
        let rest = Query::first_beyond_limit(body, 3)
            .unwrap()
            .map(|it| collect(&it, Documents::Stored(&*sink, &name("c"))));
        assert_eq!(rest.map(|it| !it.unwrap().is_empty()), is_cut, "{body}");
    }
}
