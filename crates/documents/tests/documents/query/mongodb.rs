//! Compares seeded queries with a real MongoDB server. `make soak` runs this.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use menzil_documents::sink::Store;
use serde_json::{Value, json};

use super::cases::{Case, Generator};
use super::properties::{difference, load_twice, seeded_rows, seeds};
use super::{documents, recorded, reference, rows, stored};
use crate::stores::{name, on_postgres, on_sqlite};

const CASES_PER_SEED: u64 = 250;
const ORACLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/differential/mongodb/oracle"
);

/// A process that answers each line of JSON with MongoDB's result.
struct Oracle {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Oracle {
    fn start() -> Self {
        let mut command = Command::new(ORACLE);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        Self { process, answers }
    }

    fn ask(&mut self, kind: &str, body: &str) -> Vec<Value> {
        writeln!(self.process.stdin.as_ref().unwrap(), "[\"{kind}\", {body}]").unwrap();
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for Oracle {
    fn drop(&mut self) {
        // This closes its input, which ends it and the server.
        _ = self.process.wait();
    }
}

/// When the other terms of a sum cancel out, MongoDB can lose one as small as 1e-300.
fn round_tiny_sums(case: &Case, groups: &mut [Value]) {
    let Some((_, operand)) = case.stages.last() else {
        return;
    };
    let outputs = operand.get("output").unwrap_or(operand);
    let is_sum = |name: &&str| {
        ["$sum", "$avg"]
            .iter()
            .any(|it| outputs[*name].get(it).is_some())
    };
    for name in ["a", "b"].into_iter().filter(is_sum) {
        for group in &mut *groups {
            if group[name].as_f64().is_some_and(|it| it.abs() < 1e-290) {
                group[name] = json!(0);
            }
        }
    }
}

#[test]
#[ignore = "installs MongoDB; `make soak` runs it"]
fn both_sinks_agree_with_mongodb() {
    println!("on SQLite");
    on_sqlite(compare);
    println!("on PostgreSQL");
    on_postgres(compare);
}

#[test]
#[ignore = "installs MongoDB; `make soak` runs it"]
fn the_recorded_results_agree_with_mongodb() {
    let mut oracle = Oracle::start();
    let rows = rows((1..).zip(recorded::recording("documents")));
    oracle.ask("load", &json!(documents(&rows)).to_string());
    recorded::check_cases(|body| oracle.ask("aggregate", body));
}

fn compare(store: &Store) {
    let sink = store.sink("/");
    let mut oracle = Oracle::start();
    let mut differences = 0;
    for seed in seeds(40) {
        let mut generator = Generator::new(seed, true);
        let rows = seeded_rows(&mut generator);
        let collections = load_twice(&*sink, seed, &rows);
        oracle.ask("load", &json!(documents(&rows)).to_string());
        for collection in collections
            .iter()
            .cycle()
            .take(CASES_PER_SEED.try_into().unwrap())
        {
            let case = generator.case();
            let kind = case.kind;
            let body = case.body();
            let mut expected = oracle.ask(kind, &body);
            // MongoDB returns groups in any order.
            if case
                .stages
                .last()
                .is_some_and(|(name, _)| matches!(*name, "$group" | "$bucket"))
            {
                expected.sort_by(|a, b| reference::compare(&a["_id"], &b["_id"]));
                // It also returns the values of `$addToSet` in any order.
                let sets = expected
                    .iter_mut()
                    .filter_map(|it| it.get_mut("set")?.as_array_mut());
                sets.for_each(|set| set.sort_by(reference::compare));
            }
            let mut actual = stored(&*sink, collection, kind, &body).unwrap();
            for result in [&mut actual, &mut expected] {
                round_tiny_sums(&case, result);
            }
            if let Some(difference) = difference(&actual, &expected) {
                println!("MENZIL_QUERY_SEED={seed}: {kind} {body}\n{difference}\n");
                differences += 1;
            }
        }
        for collection in &collections {
            sink.drop_collection(&name(collection)).unwrap();
        }
    }
    println!(
        "{differences} of {} queries differ",
        seeds(40).map(|_| CASES_PER_SEED).sum::<u64>()
    );
    assert_eq!(differences, 0);
}
