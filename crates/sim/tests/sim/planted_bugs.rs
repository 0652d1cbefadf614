//! Checks that the single-node simulation catches each planted bug (`PLANTED.md`).

use menzil_sim::{Sabotage, Settings};

/// The number of seeds to try. Some bugs appear in only one of several hundred seeds.
const SEEDS_MAX: u64 = 1000;

/// Searches with the basic workload.
fn assert_caught(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
    search(bug, &Settings::new(first_seed, steps), symptom);
}

/// Searches with dead-lettering and priorities added to the workload.
fn assert_caught_at_level_1(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
    search(bug, &Settings::new(first_seed, steps).later(1), symptom);
}

/// Searches with all features, including delays, message groups, deduplication and policies.
fn assert_caught_at_level_2(bug: Sabotage, first_seed: u64, steps: u64, symptom: &str) {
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
    assert_caught(Sabotage::SyncSkipped, 25, 200, "are lost");
}

#[test]
fn a_confirm_before_its_commit_is_caught() {
    assert_caught(Sabotage::ConfirmEarly, 2, 200, "lost");
}

#[test]
fn a_settlement_written_before_its_publish_is_caught() {
    assert_caught(Sabotage::SettleBeforePublish, 3, 300, "resurrected");
}

#[test]
fn a_checkpoint_of_uncommitted_state_is_caught() {
    assert_caught(Sabotage::CheckpointUncommitted, 71, 400, "cannot be read");
}

#[test]
fn reuse_of_a_live_segment_is_caught() {
    assert_caught(Sabotage::LiveSegmentRecycled, 17, 500, "cannot be read");
}

#[test]
fn a_cold_file_that_is_not_synced_is_caught() {
    assert_caught(Sabotage::ColdUnsynced, 17, 500, "cannot be read");
}

#[test]
fn a_lost_delivery_mark_is_caught() {
    assert_caught(Sabotage::DeliveringLost, 20, 200, "not flagged");
}

#[test]
fn an_unrecorded_length_limit_drop_is_caught() {
    assert_caught_at_level_1(Sabotage::OverflowLost, 44, 400, "as its dead letter");
}

#[test]
fn a_fact_group_split_into_two_records_is_caught() {
    assert_caught_at_level_1(Sabotage::GroupSplit, 6, 500, "lost");
}

#[test]
fn a_fan_out_in_two_records_is_caught() {
    assert_caught(Sabotage::FanOutSplit, 19, 200, "half of a publish");
}

#[test]
fn a_requeue_to_the_end_is_caught() {
    assert_caught(Sabotage::RequeueAtEnd, 16, 800, "overtook");
}

#[test]
fn a_lost_settlement_is_caught() {
    assert_caught(Sabotage::SettleLost, 45, 250, "resurrected");
}

#[test]
fn a_record_applied_twice_is_caught() {
    assert_caught(Sabotage::RecordTwice, 21, 200, "doubled");
}

#[test]
fn a_fetch_answered_with_another_message_is_caught() {
    assert_caught(Sabotage::FetchSwapped, 9, 400, "never was");
}

#[test]
fn a_missing_body_chunk_is_caught() {
    assert_caught(Sabotage::ChunkMissing, 9, 500, "bytes");
}

#[test]
fn a_lost_purge_is_caught() {
    assert_caught(Sabotage::PurgeLost, 18, 700, "resurrected");
}

#[test]
fn a_lost_expiry_is_caught() {
    assert_caught(Sabotage::ExpiryLost, 45, 400, "expired");
}

#[test]
fn a_failed_sync_that_is_ignored_is_caught() {
    assert_caught(Sabotage::FailedSyncIgnored, 224, 600, "lost");
}

#[test]
fn a_full_disk_that_is_ignored_is_caught() {
    assert_caught(Sabotage::RoomIgnored, 17, 1100, "full disk");
}

#[test]
fn a_dead_letter_that_stays_in_its_source_queue_is_caught() {
    assert_caught_at_level_1(Sabotage::LetterKept, 3, 500, "doubled");
}

#[test]
fn a_dead_letter_that_reaches_no_queue_is_caught() {
    assert_caught_at_level_1(Sabotage::LetterLost, 2, 500, "lost");
}

#[test]
fn a_delay_that_is_too_short_is_caught() {
    assert_caught_at_level_2(Sabotage::DelayEarly, 2, 300, "early");
}

#[test]
fn a_delayed_message_that_stays_in_its_exchange_is_caught() {
    assert_caught_at_level_2(Sabotage::DelayKept, 7, 300, "doubled");
}

#[test]
fn a_delayed_message_that_reaches_no_queue_is_caught() {
    assert_caught_at_level_2(Sabotage::DelayLost, 28, 400, "lost");
}

#[test]
fn an_ignored_delivery_limit_is_caught() {
    assert_caught_at_level_2(Sabotage::LimitIgnored, 7, 3000, "queue v0");
}

#[test]
fn a_message_that_loses_its_message_group_is_caught() {
    assert_caught_at_level_2(Sabotage::GroupForgotten, 283, 700, "of its group is out");
}

#[test]
fn a_lost_deduplication_key_is_caught() {
    assert_caught_at_level_2(Sabotage::KeyLost, 170, 700, "doubled");
}

#[test]
fn a_lost_policy_is_caught() {
    assert_caught_at_level_2(Sabotage::PolicyLost, 2, 100, "policy");
}
