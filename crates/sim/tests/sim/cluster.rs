//! Runs the cluster simulation on a few seeds, and checks that it catches each planted bug
//! (`PLANTED.md`).

use menzil_sim::cluster::{self, Bug, ElectionBug, Report, Settings};

fn run_seed(seed: u64, steps: u64) -> Report {
    let settings = Settings::new(seed, steps);
    cluster::run(&settings).unwrap_or_else(|why| panic!("{why}\nrepeat: {}", settings.command()))
}

fn run_seeds(seeds: [u64; 2]) {
    let mut total = Report::default();
    for seed in seeds {
        total.add(&run_seed(seed, 500));
    }
    for what in [
        "messages confirmed",
        "stream messages confirmed",
        "stream chunks read",
        "stream records regrouped",
        "faults and changes",
        "snapshots",
        "checkpoints",
    ] {
        assert!(total.count(what) > 0, "no {what} in:\n{total}");
    }
}

/// Tries seeds until one fails with `symptom`. A fixed seed would not do: any change to the broker
/// changes what a seed does.
fn assert_caught(bug: Bug, steps: u64, symptom: &str) {
    let mut others = Vec::new();
    for seed in (2..=80).step_by(2) {
        let bug = Some(bug);
        match cluster::run(&Settings {
            bug,
            ..Settings::new(seed, steps)
        }) {
            Err(failure) if failure.what.contains(symptom) => return,
            Err(failure) => others.push((seed, failure.what)),
            Ok(_) => {}
        }
    }
    panic!("no seed shows {bug:?} as {symptom:?}; other failures: {others:#?}");
}

#[test]
fn three_nodes_keep_their_guarantees() {
    run_seeds([2, 4]);
}

#[test]
fn five_nodes_keep_their_guarantees() {
    run_seeds([1, 3]);
}

#[test]
fn a_leader_that_is_elected_again_keeps_its_guarantees() {
    let mut continued = 0;
    for seed in 10..80 {
        continued += run_seed(seed, 800).count("leaderships continued");
        if continued >= 10 {
            return;
        }
    }
    panic!("only {continued} leaderships continued after an election");
}

#[test]
fn a_leader_with_a_majority_stays() {
    let wanted = [
        "cuts of a link",
        "one-way cuts of a link",
        "slow links",
        "long pauses",
        "long batches",
    ];
    let mut total = Report::default();
    for seed in 1..=40 {
        let settings = Settings::new(seed, 2000);
        let report = cluster::run_stable(&settings, None)
            .unwrap_or_else(|why| panic!("{why}\nrepeat: {}", settings.stable_command(None)));
        total.add(&report);
        if seed > 1 && wanted.iter().all(|what| total.count(what) > 0) {
            return;
        }
    }
    panic!("the seeds lack one of {wanted:?}:\n{total}");
}

#[test]
fn an_idle_leader_that_one_cut_link_deposes_is_caught() {
    let bug = Some(ElectionBug::WokenFollower);
    let failure = (2..=40)
        .step_by(2)
        .find_map(|seed| cluster::run_stable(&Settings::new(seed, 4000), bug).err())
        .expect("a seed shows the bug");
    assert!(failure.what.contains("was deposed"), "{failure}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let first = run_seed(6, 150);
    assert_eq!(first, run_seed(6, 150));
    assert_ne!(first.trace, run_seed(8, 150).trace);
}

#[test]
fn a_confirm_from_a_deposed_leader_is_caught() {
    assert_caught(Bug::OldConfirm, 800, "before a majority");
}

#[test]
fn stale_facts_in_a_new_leaders_log_are_caught() {
    assert_caught(Bug::StaleFacts, 800, "differ at fact");
}

#[test]
fn a_stale_unroutable_confirm_is_caught() {
    assert_caught(Bug::NoBarrier, 2000, "confirmed as unroutable");
}

#[test]
fn a_body_freed_by_an_uncommitted_acknowledgement_is_caught() {
    assert_caught(Bug::EarlyRelease, 2000, "cannot be read");
}

#[test]
fn a_batch_that_ends_between_chunks_and_their_publish_is_caught() {
    assert_caught(Bug::SplitBatch, 500, "reference count");
}

#[test]
fn a_message_dropped_for_one_bad_disk_is_caught() {
    assert_caught(Bug::DropDamaged, 300, "is lost");
}

#[test]
fn a_recreated_replica_that_could_vote_twice_is_caught() {
    assert_caught(Bug::NoTombstone, 1500, "vote");
}

#[test]
fn a_stream_confirm_before_its_commit_is_caught() {
    assert_caught(Bug::EarlyStream, 500, "a stream has lost messages");
}
