//! The document of each kind of payload, and that both sinks return it unchanged.

use menzil_documents::document::{DOCUMENT_BYTES_MAX, Row, Source};
use menzil_documents::query::create_index;
use menzil_documents::sink::{Retention, Sink, Store};
use serde_json::{Value, json};

use crate::stores::{append, name, stored, test_on_both_sinks};

/// A payload, and its document without the fields that the broker adds.
const CASES: &[(&[u8], &str)] = &[
    (b"{}", "{}"),
    (
        b" { \"a\" :\t[1 , {\"b\":null}]}\r\n",
        r#"{"a":[1,{"b":null}]}"#,
    ),
    (b"21.50", r#"{"payload":21.50}"#),
    (b"[true,false]", r#"{"payload":[true,false]}"#),
    (b"\"on\"", r#"{"payload":"on"}"#),
    (b"on\n", r#"{"payload":"on\n"}"#),
    (b"", r#"{"payload":""}"#),
    (b"{\"a\":1,}", r#"{"payload":"{\"a\":1,}"}"#),
    (b"{}{}", r#"{"payload":"{}{}"}"#),
    (b"007", r#"{"payload":"007"}"#),
    (b"NaN", r#"{"payload":"NaN"}"#),
    (b"a\0", r#"{"payload":"YQA=","encoding":"base64"}"#),
    (b"\"\xff\"", r#"{"payload":"Iv8i","encoding":"base64"}"#),
    (b"\xef\xbb\xbf{\"a\":1}", r#"{"a":1}"#),
    (
        br#"{"a\u0000":"\u0000","b":"\\u0000"}"#,
        r#"{"a�":"�","b":"\\u0000"}"#,
    ),
    (
        br#"["\ud800","\udc00\ud800\u0041","\ud83d\ude00"]"#,
        r#"{"payload":["�","��A","😀"]}"#,
    ),
    (br#"["\/\u000a\u001F"]"#, r#"{"payload":["/\n\u001f"]}"#),
    (
        b"[1e999999,-1e-999999,0e999999]",
        r#"{"payload":["1e999999","-1e-999999",0.0]}"#,
    ),
    (
        b"[1e2,1.5E-3,-0,-0.0]",
        r#"{"payload":[100.0,0.0015,0,0.0]}"#,
    ),
    (
        b"18446744073709551617",
        r#"{"payload":18446744073709551617}"#,
    ),
    (
        br#"{"a":1,"b":{"c":1,"c":2},"\u0061":[3]}"#,
        r#"{"b":{"c":2},"a":[3]}"#,
    ),
    (br#"{"a.b":1,"$gt":2,"":3}"#, r#"{"a.b":1,"$gt":2,"":3}"#),
    (
        br#"{"_id":1,"a":{"_id":3},"\u005fid":2}"#,
        r#"{"a":{"_id":3},"_original":{"_id":2}}"#,
    ),
    (br#"{"_original":1}"#, r#"{"_original":{"_original":1}}"#),
    (
        br#"{"_topic":1,"_x":2}"#,
        r#"{"_x":2,"_original":{"_topic":1}}"#,
    ),
    (br#"{"_exchange":1}"#, r#"{"_original":{"_exchange":1}}"#),
    (
        br#"{"_routing_key":1}"#,
        r#"{"_original":{"_routing_key":1}}"#,
    ),
    (
        br#"{"_received_at":1}"#,
        r#"{"_original":{"_received_at":1}}"#,
    ),
];

fn text(payload: &[u8]) -> String {
    let doc = Row::new(7, 9, Source::Topic(b"t"), payload).doc;
    let own = doc
        .strip_suffix(r#""_id":7,"_received_at":9,"_topic":"t"}"#)
        .unwrap();
    format!("{}}}", own.trim_end_matches(','))
}

fn value(payload: impl AsRef<[u8]>) -> Value {
    serde_json::from_str(&text(payload.as_ref())).unwrap()
}

fn nested(depth: usize) -> String {
    format!("{}{}", "[".repeat(depth), "]".repeat(depth))
}

fn assert_stored_unchanged<P: AsRef<[u8]>>(sink: &dyn Sink, payloads: &[P]) {
    sink.open_collection(&name("c")).unwrap();
    for path in ["payload", "a", "b.a"] {
        create_index(sink, &name("c"), path).unwrap();
    }
    let rows = append(sink, "c", payloads);
    let returned = stored(sink, "c").unwrap();
    assert_eq!(returned.len(), rows.len());
    let parse = |json: &str| serde_json::from_str::<Value>(json).unwrap();
    for (row, (_, doc)) in rows.iter().zip(&returned) {
        assert!(
            parse(&row.doc) == parse(doc),
            "{:.500} became {doc:.500}",
            row.doc
        );
    }
    // Deleting a document must subtract the size that appending it added.
    let retention = Retention {
        documents_max: Some(1),
        ..Retention::default()
    };
    while sink.trim(&name("c"), retention).unwrap() > 0 {}
    assert_eq!(
        sink.collections().unwrap()[0].bytes,
        rows.last().unwrap().doc.len() as u64
    );
}

#[test]
fn each_kind_of_payload_follows_its_rule() {
    for (payload, expected) in CASES {
        assert_eq!(text(payload), *expected);
    }
    assert_eq!(value("9".repeat(1000))["payload"], "9".repeat(1000));
    assert_eq!(value(format!("1{}1", "0".repeat(49)))["payload"], 1e50);
    assert!(value(nested(100))["payload"].is_array());
    assert_eq!(value(nested(101))["payload"], nested(101));
    assert!(value(format!("[0{}]", ",0".repeat(499_999)))["payload"].is_string());
    assert!(value(format!("[0{}]", ",1e308".repeat(60_000)))["payload"].is_string());
}

#[test]
fn names_become_valid_text() {
    let source = Source::Exchange {
        exchange: b"x\"",
        routing_key: b"a\0\xff",
    };
    let row = Row::new(7, 9, source, b"{}");
    let expected = json!({"_id": 7, "_received_at": 9, "_exchange": "x\"", "_routing_key": "a��"});
    assert_eq!(serde_json::from_str::<Value>(&row.doc).unwrap(), expected);
    assert_eq!(row.topic, "a��");
}

#[test]
fn a_payload_that_is_too_large_is_truncated_and_marked() {
    let payload = "€".repeat(DOCUMENT_BYTES_MAX / 3 + 1);
    let start = "€".repeat(65_536 / 3);
    let expected = json!({"payload": start, "truncated": true, "payload_bytes": payload.len()});
    assert_eq!(value(payload), expected);
    assert_eq!(
        value(vec![1; DOCUMENT_BYTES_MAX / 6 + 1])["truncated"],
        true
    );
    let binary = value(vec![0; 512 << 20]);
    assert_eq!(binary["encoding"], "base64");
    assert_eq!(binary["payload_bytes"], 512 << 20);
}

test_on_both_sinks!(both_sinks_store_documents_at_the_limits);
fn both_sinks_store_documents_at_the_limits(store: &Store) {
    let mut random = fastrand::Rng::with_seed(18);
    let payloads = [
        // PostgreSQL cannot compress this to fit in a row of an index.
        (0..5000).map(|_| random.char('\u{10000}'..)).collect(),
        "5e-324".to_owned(),
        "-1.7976931348623157e308".to_owned(),
        format!("[{{}}{}]", ",{}".repeat(499_998)),
        "x".repeat(DOCUMENT_BYTES_MAX - 2),
        format!(r#"{{"_id":{}}}"#, nested(99)),
        nested(100),
        "[".repeat(1_000_000),
        "[1.7976931348623157e308,5e-324]".to_owned(),
        format!("0.{}", "1".repeat(20_000)),
    ];
    assert_stored_unchanged(&*store.sink("/"), &payloads);
}

test_on_both_sinks!(both_sinks_store_mutated_payloads);
fn both_sinks_store_mutated_payloads(store: &Store) {
    let seed = std::env::var("SEED").map_or(18, |seed| seed.parse().unwrap());
    println!(
        "repeat with: SEED={seed} cargo test -p menzil-documents mutated -- --include-ignored"
    );
    let mut random = fastrand::Rng::with_seed(seed);
    let mut payloads: Vec<_> = CASES.iter().map(|case| case.0.to_vec()).collect();
    payloads.extend((0..10_000).map(|_| mutated(&mut random)));
    for payload in &payloads {
        assert_keeps_meaning(payload);
    }
    assert_stored_unchanged(&*store.sink("/"), &payloads);
}

/// Compares the document with what `serde_json` reads, unless a rule changes the payload.
fn assert_keeps_meaning(payload: &[u8]) {
    let lossy = String::from_utf8_lossy(payload);
    let has_rule = ["\\u0000", "\"_", "\\u005f", "-0", "e-", "E-"]
        .iter()
        .any(|one| lossy.contains(one));
    match serde_json::from_slice::<Value>(payload) {
        _ if has_rule => {}
        Ok(object @ Value::Object(_)) => assert_eq!(value(payload), object, "{lossy}"),
        Ok(other) => assert_eq!(value(payload), json!({"payload": other}), "{lossy}"),
        Err(_) => {}
    }
}

fn mutated(random: &mut fastrand::Rng) -> Vec<u8> {
    const TOKENS: &str =
        r#"\u0000 \ud800 \udfff \\ \" \u00e9 é e308 e-320 00 9999999999 . - "a":1, , [ {"#;
    let mut payload = random.choice(CASES).unwrap().0.to_vec();
    for _ in 0..random.usize(1..4) {
        let at = random.usize(..=payload.len());
        let tokens: Vec<_> = TOKENS.split(' ').collect();
        let inserted = match random.u8(..6) {
            0 => vec![random.u8(..)],
            1 => {
                let other = random.choice(CASES).unwrap().0;
                payload = [b"{\"a\":", other, b",\"b\":", &payload, b"}"].concat();
                continue;
            }
            _ => random.choice(tokens).unwrap().into(),
        };
        let end = payload.len().min(at + random.usize(..2));
        payload.splice(at..end, inserted);
    }
    payload
}
