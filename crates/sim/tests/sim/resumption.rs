//! Runs the cluster simulation with clients that stay connected across changes of leader, and checks
//! that it catches each planted bug (`PLANTED.md`).

use menzil_sim::cluster::{self, RelayBug, Report, Settings};

const STEPS: u64 = 250;

/// Any change to the broker changes what a seed does, so each test tries seeds of three nodes until
/// it is satisfied. It starts with one that is likely to do.
fn seeds(first: u64) -> impl Iterator<Item = u64> {
    (first..).step_by(2).take(40)
}

fn run_seed(seed: u64) -> Report {
    let settings = Settings::new(seed, STEPS);
    cluster::run_resuming(&settings, None)
        .unwrap_or_else(|why| panic!("{why}\nrepeat: {}", settings.resuming_command(None)))
}

fn assert_caught(bug: RelayBug, first_seed: u64, symptoms: &[&str]) {
    let mut others = Vec::new();
    for seed in seeds(first_seed) {
        match cluster::run_resuming(&Settings::new(seed, STEPS), Some(bug)) {
            Err(failure) if symptoms.iter().any(|one| failure.what.contains(one)) => return,
            Err(failure) => others.push((seed, failure.what)),
            Ok(_) => {}
        }
    }
    panic!("no seed shows {bug:?} as one of {symptoms:?}; other failures: {others:#?}");
}

#[test]
fn connections_survive_moves_and_crashes() {
    let wanted = [
        "connections moved",
        "connections resumed",
        "bytes of output lost",
        "bytes sent again",
        "redeliveries",
        "messages refused",
        "commits",
        "MQTT messages acknowledged",
    ];
    let mut total = Report::default();
    for seed in seeds(14) {
        total.add(&run_seed(seed));
        if wanted.iter().all(|what| total.count(what) > 0) {
            return;
        }
    }
    panic!("the seeds lack one of {wanted:?}:\n{total}");
}

#[test]
fn a_publish_that_is_sent_again_after_it_was_executed_is_caught() {
    assert_caught(
        RelayBug::ResentPublish,
        8,
        &[
            "is stored twice",
            "again without the redelivered flag",
            "again although no leader",
        ],
    );
}

#[test]
fn a_stale_tag_that_settles_another_message_is_caught() {
    assert_caught(RelayBug::StaleTag, 6, &["settles another message"]);
}

#[test]
fn a_second_worker_of_an_ordered_queue_is_caught() {
    assert_caught(RelayBug::ForgottenHolder, 2, &["two workers"]);
}
