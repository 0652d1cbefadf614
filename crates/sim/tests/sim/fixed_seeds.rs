//! Runs the single-node simulation on fixed seeds. CI runs some seeds of each workload, and
//! `make soak` runs the rest.

use std::ops::Range;

use menzil_sim::Settings;

fn run_seed(settings: &Settings) -> menzil_sim::Report {
    match menzil_sim::run(settings) {
        Ok(report) => report,
        Err(failure) => panic!("{failure}\nrepeat: {}", settings.command()),
    }
}

/// The first three of `seeds`, or all of them with `LONG_TESTS`.
fn selected(seeds: Range<u64>) -> impl Iterator<Item = u64> {
    seeds.take(std::env::var_os("LONG_TESTS").map_or(3, |_| usize::MAX))
}

fn run_seeds(seeds: Range<u64>, steps: u64) {
    let mut crashes = 0;
    let mut confirmed = 0;
    for seed in selected(seeds) {
        let report = run_seed(&Settings::new(seed, steps));
        crashes += report.crashes;
        confirmed += report.tally.confirmed;
    }
    assert!(
        crashes > 0 && confirmed > 0,
        "the runs had no crash or no confirmed message"
    );
}

#[test]
fn seeds_1_to_8_pass() {
    run_seeds(1..9, 2000);
}

#[test]
#[ignore = "make soak runs it"]
fn seeds_9_to_16_pass() {
    run_seeds(9..17, 2000);
}

#[test]
#[ignore = "make soak runs it"]
fn seeds_17_to_32_pass() {
    run_seeds(17..33, 2500);
}

#[test]
#[ignore = "make soak runs it"]
fn seeds_33_to_48_pass() {
    run_seeds(33..49, 2500);
}

#[test]
fn seeds_1_to_8_pass_with_dead_letters() {
    run_with_dead_letters(1..9);
}

#[test]
#[ignore = "make soak runs it"]
fn seeds_9_to_16_pass_with_dead_letters() {
    run_with_dead_letters(9..17);
}

fn run_with_dead_letters(seeds: Range<u64>) {
    let mut dead_letters = 0;
    for seed in selected(seeds) {
        dead_letters += run_seed(&Settings::new(seed, 1500).later(1)).tally.letters;
    }
    assert!(dead_letters > 0, "the runs delivered no dead letter");
}

#[test]
fn seeds_1_to_6_pass_with_all_features() {
    run_with_all_features(1..7);
}

#[test]
#[ignore = "make soak runs it"]
fn seeds_7_to_12_pass_with_all_features() {
    run_with_all_features(7..13);
}

fn run_with_all_features(seeds: Range<u64>) {
    let mut delayed = 0;
    let mut resent = 0;
    for seed in selected(seeds) {
        let tally = run_seed(&Settings::new(seed, 1500).later(2)).tally;
        delayed += tally.delayed;
        resent += tally.resent;
    }
    assert!(
        delayed > 0 && resent > 0,
        "{delayed} delayed, {resent} resent"
    );
}

#[test]
#[ignore = "make soak runs it"]
fn a_long_run_passes() {
    run_seeds(100..101, 8000);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [3, 4] {
        let settings = Settings::new(seed, 1500);
        assert_eq!(run_seed(&settings), run_seed(&settings), "seed {seed}");
    }
    let one = Settings::new(5, 800);
    let other = Settings::new(6, 800);
    assert_ne!(run_seed(&one).trace, run_seed(&other).trace);
}

/// Each seed exposed the bug in the core that its comment describes.
#[test]
fn regression_seeds_pass() {
    let regressions = [
        // A clean stop after a recovery did not reset the queue's reserved delivery mark.
        (75, 1200),
        // Requests queued behind a pending `basic.get` were dropped when the channel closed.
        (64, 4800),
        // After the head of a queue expired, the in-memory message behind it was not delivered.
        (35, 3700),
        // Transient messages of a transaction counted twice against a length limit.
        (51, 1400),
    ];
    for (seed, steps) in regressions {
        run_seed(&Settings::new(seed, steps));
    }
    // Records that free no space used up the journal's reserve, so the queues could not be drained.
    run_seed(&Settings::new(700_446, 1700).later(1));
}

/// Space reclamation used the space of each replaced checkpoint, until no checkpoint fitted.
#[test]
fn space_reclamation_leaves_room_for_checkpoints_on_a_full_disk() {
    run_seed(&Settings::new(438_188_945, 3000).later(2));
}
