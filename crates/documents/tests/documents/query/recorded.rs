//! Pipelines with the results that MongoDB gives. The module `mongodb` checks the recording.

use menzil_documents::query::create_index;
use menzil_documents::sink::Store;
use serde_json::{Value, json};

use super::properties::difference;
use super::{load, rows, stored};
use crate::stores::{name, test_on_both_sinks};

/// The `documents`, or the `cases`, each of which is a pipeline and its result.
pub(super) fn recording(part: &str) -> Vec<Value> {
    let all: Value = serde_json::from_str(include_str!("recorded.json")).unwrap();
    all[part].as_array().unwrap().clone()
}

pub(super) fn check_cases(mut aggregate: impl FnMut(&str) -> Vec<Value>) {
    for case in recording("cases") {
        let body = json!({"pipeline": case[0]}).to_string();
        let expected = case[1].as_array().unwrap();
        assert_eq!(difference(&aggregate(&body), expected), None, "{body}");
    }
}

test_on_both_sinks!(operators_give_the_recorded_results);
fn operators_give_the_recorded_results(store: &Store) {
    let sink = store.sink("/");
    load(&*sink, "c", &rows((1..).zip(recording("documents"))));
    for _with_index in 0..2 {
        check_cases(|body| stored(&*sink, "c", "aggregate", body).unwrap());
        create_index(&*sink, &name("c"), "a").unwrap();
    }
}
