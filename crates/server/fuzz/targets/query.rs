//! The input is the body of a `find`, `count` or `aggregate` request, and optionally a line with a
//! document. Every result must be JSON.
#![no_main]

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use libfuzzer_sys::fuzz_target;
use menzil_documents::query::{Documents, Query};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

fuzz_target!(|input: &str| {
    let (body, line) = input.split_once('\n').unwrap_or((input, "{}"));
    let extra = serde_json::from_str(line).ok().filter(Value::is_object);
    let samples = [
        json!({"a": 1, "b": "text", "c": [1, {"d": 2.5}, [null]], "at": "2026-01-02T03:04:05Z"}),
        json!({"a": -1e308, "b": {"type": "Point", "coordinates": [29.0, 41.0]}, "c": []}),
    ];
    let mut generate = |each: &mut dyn FnMut(Value) -> ControlFlow<()>| {
        let _ = samples.iter().chain(&extra).cloned().try_for_each(each);
    };
    let parsed = [
        Query::find(body, Some(10)),
        Query::count(body),
        Query::aggregate(body),
    ];
    for query in parsed.into_iter().flatten() {
        let deadline = Some(Instant::now() + Duration::from_secs(1));
        let _ = query.run(Documents::Generated(&mut generate), deadline, &mut |text| {
            serde_json::from_str::<IgnoredAny>(text).unwrap();
            ControlFlow::Continue(())
        });
    }
});
