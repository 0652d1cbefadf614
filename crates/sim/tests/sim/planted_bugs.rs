//! Checks that the single-node simulation catches each planted bug (`PLANTED.md`).

use menzil_sim::{Sabotage, Settings};

/// The number of seeds to try. Some bugs appear in only one of several hundred seeds.
const SEEDS_MAX: u64 = 1000;

/// Searches with the basic workload.
fn is_caught(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
    search(bug, &Settings::new(first_seed, steps), symptom);
}

/// Searches with dead-lettering and priorities added to the workload.
fn is_caught_later(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
    search(bug, &Settings::new(first_seed, steps).later(1), symptom);
}

/// Searches with all features, including delays, message groups, deduplication and policies.
fn is_caught_with_all(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
    search(bug, &Settings::new(first_seed, steps).later(2), symptom);
}

/// Tries seeds from `first.seed` until one fails with `symptom`, and checks that this seed passes
/// without the bug. A fixed seed would not do: any change to the broker changes what a seed does.
fn search(bug: Sabotage, first: &Settings, symptom: &str) {
    let mut others = Vec::new();
    for seed in first.seed..first.seed + SEEDS_MAX {
        let settings = Settings {
            seed,
            ..first.clone()
        };
        match menzil_sim::run(&settings.clone().with(bug)) {
            Err(failure) if failure.what.contains(symptom) => {
                if let Err(failure) = menzil_sim::run(&settings) {
                    panic!("without a bug: {failure}\nrepeat: {}", settings.command());
                }
                return;
            }
            Err(failure) => others.push((seed, failure.what)),
            Ok(_) => {}
        }
    }
    panic!(
        "no seed shows {bug:?} as {symptom:?}; other failures: {others:#?}\n\
         repeat: {} --seeds {SEEDS_MAX}",
        first.clone().with(bug).command()
    );
}

#[test]
fn a_skipped_fdatasync_is_caught() {
    is_caught(Sabotage::SyncSkipped, 25, 200, "are lost");
}

#[test]
fn a_confirm_before_its_commit_is_caught() {
    is_caught(Sabotage::ConfirmEarly, 2, 200, "lost");
}

#[test]
fn a_settle_written_before_its_publish_is_caught() {
    is_caught(Sabotage::SettleBeforePublish, 3, 300, "resurrected");
}

#[test]
fn a_checkpoint_of_what_is_not_committed_is_caught() {
    is_caught(Sabotage::CheckpointUncommitted, 71, 400, "cannot be read");
}

#[test]
fn a_recycled_segment_that_is_needed_is_caught() {
    is_caught(Sabotage::LiveSegmentRecycled, 17, 500, "cannot be read");
}

#[test]
fn a_cold_file_that_is_not_synced_is_caught() {
    is_caught(Sabotage::ColdUnsynced, 17, 500, "cannot be read");
}

#[test]
fn a_lost_mark_of_deliveries_is_caught() {
    is_caught(Sabotage::DeliveringLost, 20, 200, "not flagged");
}

#[test]
fn a_lost_overflow_is_caught() {
    is_caught_later(Sabotage::OverflowLost, 44, 400, "as its dead letter");
}

#[test]
fn a_group_in_two_records_is_caught() {
    is_caught_later(Sabotage::GroupSplit, 6, 500, "lost");
}

#[test]
fn a_fan_out_in_two_records_is_caught() {
    is_caught(Sabotage::FanOutSplit, 19, 200, "half of a publish");
}

#[test]
fn a_requeue_to_the_end_is_caught() {
    is_caught(Sabotage::RequeueAtEnd, 16, 800, "overtook");
}

#[test]
fn a_lost_settle_is_caught() {
    is_caught(Sabotage::SettleLost, 45, 250, "resurrected");
}

#[test]
fn a_record_applied_twice_is_caught() {
    is_caught(Sabotage::RecordTwice, 21, 200, "doubled");
}

#[test]
fn a_fetch_answered_with_another_message_is_caught() {
    is_caught(Sabotage::FetchSwapped, 9, 400, "never was");
}

#[test]
fn a_missing_part_of_a_body_is_caught() {
    is_caught(Sabotage::ChunkMissing, 9, 500, "bytes");
}

#[test]
fn a_lost_purge_is_caught() {
    is_caught(Sabotage::PurgeLost, 18, 700, "resurrected");
}

#[test]
fn a_lost_expiry_is_caught() {
    is_caught(Sabotage::ExpiryLost, 45, 400, "expired");
}

#[test]
fn a_failed_sync_that_is_ignored_is_caught() {
    is_caught(Sabotage::FailedSyncIgnored, 224, 600, "lost");
}

#[test]
fn a_full_disk_that_is_ignored_is_caught() {
    is_caught(Sabotage::RoomIgnored, 17, 1100, "full disk");
}

#[test]
fn a_dead_letter_that_stays_where_it_was_is_caught() {
    is_caught_later(Sabotage::LetterKept, 3, 500, "doubled");
}

#[test]
fn a_dead_letter_that_comes_nowhere_is_caught() {
    is_caught_later(Sabotage::LetterLost, 2, 500, "lost");
}

#[test]
fn a_delay_that_is_too_short_is_caught() {
    is_caught_with_all(Sabotage::DelayEarly, 2, 300, "early");
}

#[test]
fn a_delayed_message_that_stays_in_its_exchange_is_caught() {
    is_caught_with_all(Sabotage::DelayKept, 7, 300, "doubled");
}

#[test]
fn a_delayed_message_that_comes_nowhere_is_caught() {
    is_caught_with_all(Sabotage::DelayLost, 28, 400, "lost");
}

#[test]
fn a_delivery_limit_that_counts_nothing_is_caught() {
    is_caught_with_all(Sabotage::LimitIgnored, 7, 3000, "queue v0");
}

#[test]
fn a_message_that_forgets_its_group_is_caught() {
    is_caught_with_all(Sabotage::GroupForgotten, 283, 700, "of its group is out");
}

#[test]
fn a_lost_key_is_caught() {
    is_caught_with_all(Sabotage::KeyLost, 170, 700, "doubled");
}

#[test]
fn a_lost_policy_is_caught() {
    is_caught_with_all(Sabotage::PolicyLost, 2, 100, "policy");
}
