//! Compares all queue features together with a reference model, under random operations, crashes
//! and restarts.
//!
//! `MENZIL_MODEL_OPERATIONS` sets the number of operations and `MENZIL_MODEL_SEED` the seed of the
//! first case. A failure prints both, and the shortest failing sequence found.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "tests may panic"
)]

mod drive;
#[path = "../shard/follower.rs"]
mod follower;
#[path = "../shard/pager.rs"]
mod pager;
mod plan;
mod reference;
#[expect(dead_code, reason = "this test uses only some of the helpers")]
#[path = "../shard/support.rs"]
mod support;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::drive::{Pair, features};
use crate::plan::{Features, Step, plan};

/// Operations per case: few enough to read, and enough for features to interact.
const CASE: usize = 250;

/// Runs one case. Returns whether it was checked to its end, or the failing step and the error.
fn run(seed: u64, steps: &[Step]) -> Result<bool, (usize, String)> {
    let mut at = 0;
    let done = catch_unwind(AssertUnwindSafe(|| {
        let mut pair = Pair::new(seed);
        for (number, step) in steps.iter().enumerate() {
            at = number;
            pair.step(step)?;
        }
        at = steps.len();
        pair.end()
    }));
    let done = done.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    });
    done.map_err(|why| (at, why))
}

/// Shrinks a failing sequence by removing steps.
fn shrunk(seed: u64, mut steps: Vec<Step>) -> Vec<Step> {
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut from = 0;
        while from < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(from..(from + size).min(steps.len()));
            if run(seed, &fewer).is_err() {
                steps = fewer;
            } else {
                from += size;
            }
        }
        size /= 2;
    }
    steps
}

fn check(seed: u64, features: Features) -> bool {
    let mut steps = plan(seed, CASE, features);
    let (at, why) = match run(seed, &steps) {
        Ok(is_followed) => return is_followed,
        Err(failed) => failed,
    };
    steps.truncate(at + 1);
    println!("seed {seed}, step {at}: {why}");
    let few = shrunk(seed, steps);
    let Err((_, why)) = run(seed, &few) else {
        panic!("seed {seed} fails only sometimes");
    };
    let text: Vec<String> = few.iter().map(|step| format!("  {step:?}")).collect();
    panic!(
        "{why}\n{}\nrepeat: MENZIL_MODEL_SEED={seed} MENZIL_MODEL_OPERATIONS=1 cargo test -p menzil-core --test model",
        text.join("\n")
    );
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn excess_messages_are_dropped_before_the_next_delayed_message_is_routed() {
    check(1393, features());
}

#[test]
fn a_virtual_host_matches_the_reference_model() {
    check_cases(features());
}

#[test]
fn delivery_controls_match_the_reference_model() {
    check_cases(Features {
        controls: true,
        ..features()
    });
}

fn check_cases(features: Features) {
    let operations = setting("MENZIL_MODEL_OPERATIONS", 8_000);
    let first = setting("MENZIL_MODEL_SEED", 1);
    let cases = operations.div_ceil(CASE as u64);
    println!("seed {first}, {operations} operations, {features:?}");
    let followed = (first..first + cases).filter(|seed| check(*seed, features));
    let followed = followed.count() as u64;
    println!("{cases} cases of {CASE} operations, {followed} of them to their ends");
    // The other cases were abandoned because they had too many candidate states.
    assert!(followed * 10 >= cases * 9);
}

#[test]
fn a_follower_agrees_with_its_leader() {
    let cases = setting("MENZIL_MODEL_OPERATIONS", 2_000).div_ceil(CASE as u64);
    let first = setting("MENZIL_MODEL_SEED", 1);
    follower::replicated(|| {
        for seed in first..first + cases {
            check(seed, features());
            check(
                seed,
                Features {
                    controls: true,
                    ..features()
                },
            );
        }
    });
}
