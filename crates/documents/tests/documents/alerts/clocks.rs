//! Alerts on the readings of devices whose clocks are wrong, and on their backlogs.

use menzil_documents::series::alerts::{Condition, Coverage};
use menzil_documents::sink::Store;
use tempfile::TempDir;

use super::{Collection, MINUTE, NOW, START};
use crate::stores::test_on_both_sinks;

test_on_both_sinks!(a_stopped_clock_raises_an_alert_and_a_repeated_backlog_does_not);
fn a_stopped_clock_raises_an_alert_and_a_repeated_backlog_does_not(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    collection.append(NOW, &[(3, NOW, 4), (4, NOW, 4)]);
    for (minute, value) in [(0, 12), (6, 11), (12, 12), (18, 12)] {
        let arrival = NOW + minute * MINUTE;
        collection.append(
            arrival,
            &[(1, START, value), (2, START, 12), (3, START, 12)],
        );
        collection.append(arrival, &[(4, START, 4), (4, START + MINUTE, 12)]);
    }
    assert_eq!(
        collection.outlines(),
        [1, 2, 3].map(|device| (format!("t/{device}"), START, None, Some(12.0)))
    );
}

test_on_both_sinks!(alerts_follow_a_clock_that_is_set_back);
fn alerts_follow_a_clock_that_is_set_back(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let mut arrival = NOW;
    // The clocks step back twice, catch up with their earlier readings, and are corrected.
    for (behind, count, warm) in [(0, 12, 1), (61, 5, 2), (92, 5, 1), (92, 14, 2), (0, 4, 1)] {
        for number in 0..count {
            arrival += 5 * MINUTE;
            let time = arrival - behind * MINUTE;
            collection.append(
                arrival,
                &[(warm, time, 12), (3 - warm, time, 4), (3, time, 12)],
            );
            let outlines = collection.outlines();
            let firing: Vec<_> = outlines
                .iter()
                .filter(|one| one.2.is_none())
                .map(|one| one.0.as_str())
                .collect();
            if number >= 2 {
                assert_eq!(firing, [&format!("t/{warm}"), "t/3"], "{behind} {number}");
                assert_eq!(outlines.iter().filter(|one| one.0 == "t/3").count(), 1);
            }
        }
    }
}

test_on_both_sinks!(alerts_follow_the_servers_clock_when_it_is_set_back);
fn alerts_follow_the_servers_clock_when_it_is_set_back(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 0);
    collection.append(NOW, &[(1, NOW, 12), (2, NOW, 4)]);
    for time in [START, START + MINUTE] {
        collection.append(time, &[(1, time, 4), (2, time, 12)]);
        assert_eq!(
            collection.outlines(),
            [
                ("t/1".to_owned(), NOW, Some(NOW), Some(12.0)),
                ("t/2".to_owned(), START, None, Some(12.0))
            ]
        );
    }
}

test_on_both_sinks!(a_clock_behind_the_retention_raises_an_alert);
fn a_clock_behind_the_retention_raises_an_alert(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    for elapsed in [0, 5 * MINUTE] {
        collection.append(NOW + elapsed, &[(1, START + elapsed, 12)]);
        collection.series().trim_rollups([NOW; 3]).unwrap();
        let coverage = Coverage {
            from: NOW,
            to: NOW + elapsed,
        };
        collection
            .series()
            .review_alerts(coverage, None, 0, coverage.to)
            .unwrap();
    }
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), START, None, Some(12.0))]
    );
}

test_on_both_sinks!(a_step_forward_is_no_part_of_an_excursion);
fn a_step_forward_is_no_part_of_an_excursion(store: &Store) {
    const DAY: i64 = 1440 * MINUTE;
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let old = NOW - 1000 * DAY;
    let backlog: Vec<_> = (0..=100).map(|day| (4, old + 10 * day * DAY, 12)).collect();
    collection.append(NOW - MINUTE, &backlog);
    for minute in 0..8 {
        let now = NOW + minute * MINUTE;
        let time = |step| {
            if minute < step {
                old + minute * MINUTE
            } else {
                now
            }
        };
        let value = |end| if minute < end { 12 } else { 4 };
        collection.append(
            now,
            &[
                (1, time(2), value(4)),
                (2, time(2), value(7)),
                (3, time(7), value(7)),
                (4, now, value(7)),
            ],
        );
    }
    let expected = [(2, NOW, NOW), (3, old, old), (4, old, NOW)].map(|(device, start, end)| {
        (
            format!("t/{device}"),
            start,
            Some(end + 7 * MINUTE),
            Some(12.0),
        )
    });
    assert_eq!(collection.outlines(), expected);
}

/// Clocks and temperatures change at random. Some time later, exactly the warm devices are firing.
#[test]
fn alerts_follow_clocks_that_step_and_stop() {
    #[derive(Clone, Debug, Default)]
    struct Device {
        offset: i64,
        is_stopped: bool,
        is_warm: bool,
        changed: i64,
    }

    let seed = std::env::var("ALERTS_SEED").map_or(6, |seed| seed.parse().unwrap());
    println!("ALERTS_SEED={seed}");
    let mut dice = fastrand::Rng::with_seed(seed);
    let directory = TempDir::new().unwrap();
    let store = Store::sqlite(directory.path());
    let mut collection = Collection::new(&store, Condition::Above(8.0), 120);
    let mut histories = vec![vec![Device::default()]; 40];
    for minute in 0..100 {
        let now = NOW + minute * MINUTE;
        let mut batch = Vec::new();
        for (number, history) in (0..).zip(&mut histories) {
            let mut device = history.last().unwrap().clone();
            let stopped = if device.is_stopped {
                minute - device.changed
            } else {
                0
            };
            device.offset -= stopped * MINUTE;
            device.changed = minute;
            let change = dice.u8(0..30);
            match change {
                0 => {
                    device.offset =
                        dice.choice([0, 60, -3, -20, -60, -1_000_000]).unwrap() * MINUTE;
                }
                1 => device.is_stopped ^= true,
                2 | 3 => device.is_warm ^= true,
                _ => {}
            }
            batch.push((
                number,
                now + device.offset,
                if device.is_warm { 12 } else { 4 },
            ));
            if change < 4 {
                history.push(device);
            }
        }
        collection.is_paused = (50..75).contains(&minute);
        collection.append(now, &batch);
        let outlines = collection.outlines();
        for (number, history) in histories.iter().enumerate() {
            let device = history.last().unwrap();
            if minute - device.changed >= 8 {
                let topic = format!("t/{number}");
                let firing = outlines
                    .iter()
                    .filter(|one| one.0 == topic && one.2.is_none());
                assert_eq!(
                    firing.count(),
                    usize::from(device.is_warm),
                    "minute {minute}: {history:?}"
                );
            }
        }
    }
}

test_on_both_sinks!(alerts_follow_arrivals_whatever_the_late_times_are);
fn alerts_follow_arrivals_whatever_the_late_times_are(store: &Store) {
    let mut dice = fastrand::Rng::with_seed(1);
    let mut collection = Collection::new(store, Condition::Above(8.0), 120);
    for minute in 0..50 {
        let now = NOW + minute * MINUTE;
        let is_warm = minute / 10 % 2 == 0;
        let mut batch = Vec::new();
        for (device, spread) in (0..).zip([1, 300, MINUTE, 1000 * MINUTE]) {
            let time = if (10..45).contains(&minute) {
                START - dice.i64(0..spread)
            } else {
                now
            };
            batch.push((device, time, if is_warm { 12 } else { 4 }));
        }
        collection.append(now, &batch);
        if minute % 10 >= 5 {
            let firing = collection
                .outlines()
                .into_iter()
                .filter(|one| one.2.is_none());
            // The last device's readings may be a shuffled backlog, which must not end its alert.
            assert_eq!(
                firing.count(),
                if is_warm { 4 } else { 1 },
                "minute {minute}"
            );
        }
    }
}

test_on_both_sinks!(a_step_back_is_no_part_of_an_excursion);
fn a_step_back_is_no_part_of_an_excursion(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 120);
    collection.append(NOW - MINUTE, &[(1, NOW - MINUTE, 4)]);
    for minute in 0..10 {
        let now = NOW + minute * MINUTE;
        let time = if minute < 4 { now } else { now - 60 * MINUTE };
        collection.append(now, &[(1, time, 12), (2, time, 12)]);
    }
    assert_eq!(
        collection.outlines(),
        [1, 2].map(|device| (format!("t/{device}"), NOW, None, Some(12.0)))
    );
}

test_on_both_sinks!(a_slow_clock_fires_and_a_delayed_reading_does_not);
fn a_slow_clock_fires_and_a_delayed_reading_does_not(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    collection.append(NOW, &[(2, NOW, 12)]);
    for minute in 0..8 {
        collection.append(NOW + minute * MINUTE, &[(1, NOW + minute * 60, 12)]);
    }
    collection.append(NOW + 60 * MINUTE, &[(2, NOW + MINUTE, 12)]);
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), NOW, None, Some(12.0))]
    );
}

test_on_both_sinks!(a_long_backlog_does_not_end_a_later_excursion);
fn a_long_backlog_does_not_end_a_later_excursion(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 0);
    collection.append(NOW, &[(1, NOW, 12), (2, NOW, 12), (3, NOW, 12)]);
    for minute in 1..30 {
        let step = 10 * minute * MINUTE;
        // The third device ends its backlog, and continues with a clock that is behind.
        let behind = START + step.min(100 * MINUTE) + minute * MINUTE;
        collection.append(
            NOW + minute * MINUTE,
            &[(1, START + step, 4), (2, NOW - step, 4), (3, behind, 4)],
        );
    }
    let firing: Vec<_> = collection
        .outlines()
        .iter()
        .map(|one| one.2.is_none())
        .collect();
    assert_eq!(firing, [true, true, false]);
}

test_on_both_sinks!(a_shuffled_or_interrupted_backlog_ends_no_alert_for_six_hours);
fn a_shuffled_or_interrupted_backlog_ends_no_alert_for_six_hours(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 0);
    collection.append(NOW, &[(1, NOW, 12), (2, NOW, 12)]);
    for minute in (1..380).step_by(5) {
        let mut batch = vec![(1, START + minute * 67 % 1400 * MINUTE, 4)];
        if [1, 101].contains(&minute) {
            batch.extend((0..60).map(|number| (2, START + (minute + number) * MINUTE, 4)));
        }
        collection.append(NOW + minute * MINUTE, &batch);
        let firing: Vec<_> = collection
            .outlines()
            .iter()
            .map(|one| one.2.is_none())
            .collect();
        assert_eq!(firing, [minute < 366, true], "minute {minute}");
    }
}

test_on_both_sinks!(readings_that_keep_arriving_out_of_range_fire_with_any_clock);
fn readings_that_keep_arriving_out_of_range_fire_with_any_clock(store: &Store) {
    let seed = std::env::var("ALERTS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("ALERTS_SEED={seed}");
    let mut dice = fastrand::Rng::with_seed(seed);
    let mut collection = Collection::new(store, Condition::Above(8.0), 120);
    let earlier: Vec<_> = (0..=480)
        .flat_map(|number| (0..8).map(move |device| (device, START + 3 * number * MINUTE, 4)))
        .collect();
    collection.append(NOW, &earlier);
    for minute in 0..60 {
        let elapsed = minute * MINUTE;
        let random = dice.i64(0..1440 * MINUTE);
        let times = [
            START + 3 * elapsed,
            START + 20 * elapsed,
            NOW - 5 * elapsed - 1,
            START + random,
            // These clocks also give times that are later than all others.
            START + 100 * elapsed,
            NOW + random,
            NOW + random - 720 * MINUTE,
            dice.choice([START, START + random, NOW, NOW + elapsed])
                .unwrap(),
        ];
        let is_warm = minute / 10 % 2 == 1;
        let value = if is_warm { 12 } else { 4 };
        let batch: Vec<_> = (0..)
            .zip(times)
            .map(|(device, time)| (device, time, value))
            .collect();
        collection.append(NOW + elapsed, &batch);
        let mut firing = collection.outlines();
        firing.retain(|one| one.2.is_none());
        if !is_warm {
            assert!(
                firing.iter().all(|one| one.0.as_str() > "t/3"),
                "minute {minute}: {firing:?}"
            );
        } else if minute % 10 >= 6 {
            assert_eq!(firing.len(), times.len(), "minute {minute}: {firing:?}");
        }
    }
}

/// The backlog is sent in any order, after retries, a pause or a step that suggest a wrong clock.
#[test]
fn an_excursion_in_a_backlog_is_reported_whatever_precedes_it() {
    let seed = std::env::var("ALERTS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("ALERTS_SEED={seed}");
    let mut dice = fastrand::Rng::with_seed(seed);
    let directory = TempDir::new().unwrap();
    let store = Store::sqlite(directory.path());
    let mut collection = Collection::new(&store, Condition::Above(8.0), 300);
    let mut now = NOW;
    for device in 0..60 {
        let from = dice.choice([0, 1, 5, 12]).unwrap();
        let value = |minute| {
            if (from..from + 8).contains(&minute) {
                12
            } else {
                4
            }
        };
        let offset = dice.choice([0, 0, 20, 180, -300]).unwrap() * MINUTE;
        let start = now + offset - 30 * MINUTE;
        let mut backlog: Vec<_> = (0..20)
            .map(|minute| (device, start + minute * MINUTE, value(minute)))
            .collect();
        match dice.u8(0..3) {
            0 => backlog.reverse(),
            1 => dice.shuffle(&mut backlog),
            _ => {}
        }
        let prelude = match dice.u8(0..3) {
            0 => vec![*backlog.first().unwrap(); 4],
            1 => (0..4)
                .map(|number| {
                    (
                        device,
                        now + offset - 5 * MINUTE + number,
                        12 - 8 * i32::from(number > 0),
                    )
                })
                .collect(),
            _ => backlog.drain(..2).collect(),
        };
        collection.append(now, &[(device, now + offset, 4)]);
        let pause = dice.choice([6000, 40_000, 10 * MINUTE]).unwrap();
        for reading in &prelude {
            now += pause;
            collection.append(now, &[*reading]);
        }
        let size = dice.choice([1, 3, 20]).unwrap();
        let interval = dice.choice([10, 2000]).unwrap();
        let has_current_readings = dice.bool();
        for upload in backlog.chunks(size) {
            now += interval;
            collection.append(now, upload);
            if has_current_readings {
                collection.append(now, &[(device, now + offset, 4)]);
            }
        }
        now += MINUTE;
        collection.append(now, &[(device, now + offset, 4)]);
        let mut own = collection.outlines();
        own.retain(|one| one.0 == format!("t/{device}"));
        assert!(
            !own.is_empty() && own.iter().all(|one| one.2.is_some()),
            "{own:?} after {prelude:?} {backlog:?} {pause} {size} {interval} {offset} {has_current_readings}"
        );
    }
}

test_on_both_sinks!(neither_a_time_in_the_future_nor_a_retry_ends_an_excursion);
fn neither_a_time_in_the_future_nor_a_retry_ends_an_excursion(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    collection.append(NOW, &[(1, NOW + 660 * MINUTE, 4)]);
    for minutes in [[1, 4], [6, 8]] {
        let readings = minutes.map(|minute| (1, NOW + minute * MINUTE, 12));
        collection.append(readings[1].1, &readings);
    }
    for retry in 0..3 {
        collection.append(NOW + 9 * MINUTE + retry * 6000, &[(1, START, 4)]);
    }
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), NOW + MINUTE, None, Some(12.0))]
    );
}

test_on_both_sinks!(a_backlog_ends_no_excursion_after_a_pause_or_with_a_clock_that_is_ahead);
fn a_backlog_ends_no_excursion_after_a_pause_or_with_a_clock_that_is_ahead(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let both = |time, value| [(1, time, value), (2, time + 180 * MINUTE, value)];
    for time in [NOW - 5 * MINUTE, NOW] {
        collection.append(time, &both(time, 12));
    }
    collection.append(NOW + 1000, &both(NOW - 70 * MINUTE, 4));
    for number in 1..60 {
        collection.append(
            NOW + 130_000 + number * 300,
            &both(NOW - (70 - number) * MINUTE, 4),
        );
    }
    let ends: Vec<_> = collection.outlines().iter().map(|one| one.2).collect();
    assert_eq!(ends, [None, None]);
}

test_on_both_sinks!(a_batch_from_a_clock_that_was_set_back_is_reported);
fn a_batch_from_a_clock_that_was_set_back_is_reported(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    for (start, warm) in [(START, 0..0), (START + 500, 20..50)] {
        let value = |minute| if warm.contains(&minute) { 14 } else { 4 };
        let batch: Vec<_> = (0..60)
            .map(|minute| (1, start + minute * MINUTE, value(minute)))
            .collect();
        collection.append(NOW, &batch);
    }
    let [start, end] = [20, 50].map(|minute| START + 500 + minute * MINUTE);
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), start, Some(end), Some(14.0))]
    );
}

test_on_both_sinks!(a_short_or_sparse_excursion_in_a_second_log_of_the_same_times_is_reported);
fn a_short_or_sparse_excursion_in_a_second_log_of_the_same_times_is_reported(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let mut expected = Vec::new();
    let cases = [
        (15, 0..4, 1),
        (15, 13..17, 1),
        (15, 5..14, 20),
        (60, 3..17, 3),
    ];
    for (device, (minutes, warm, batch_size)) in (0..).zip(cases) {
        let time = |number: i64| 1_577_836_800_000 + number * minutes * MINUTE;
        let value = |number| if warm.contains(&number) { 14 } else { 4 };
        let first: Vec<_> = (0..20)
            .map(|number| (device, time(number) + 2000, 4))
            .collect();
        let second: Vec<_> = (0..20)
            .map(|number| (device, time(number), value(number)))
            .collect();
        collection.append(NOW, &first);
        for batch in second.chunks(batch_size) {
            collection.append(NOW, batch);
        }
        collection.append(NOW, &first);
        expected.push((
            format!("t/{device}"),
            time(warm.start),
            Some(time(warm.end)),
            Some(14.0),
        ));
    }
    assert_eq!(collection.outlines(), expected);
}

test_on_both_sinks!(current_readings_fire_among_a_backlog_at_the_pace_of_a_clock);
fn current_readings_fire_among_a_backlog_at_the_pace_of_a_clock(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    for elapsed in (0..10 * MINUTE).step_by(5000) {
        if elapsed % MINUTE == 0 {
            collection.append(NOW + elapsed, &[(1, NOW - 90_000 + elapsed, 12)]);
        }
        collection.append(NOW + elapsed, &[(1, START + elapsed, 4)]);
    }
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), NOW - 90_000, None, Some(12.0))]
    );
}

test_on_both_sinks!(a_short_excursion_does_not_hide_a_long_one_in_a_second_log_of_the_same_times);
fn a_short_excursion_does_not_hide_a_long_one_in_a_second_log_of_the_same_times(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let time = |number: i64| START + 5 * number * MINUTE;
    for (device, batch_size) in [(0, 1), (1, 48)] {
        for (offset, warm, peak) in [(7000, 10..14, 15), (0, 5..41, 14)] {
            let value = |number| if warm.contains(&number) { peak } else { 4 };
            let log: Vec<_> = (0..48)
                .map(|number| (device, time(number) + offset, value(number)))
                .collect();
            for batch in log.chunks(batch_size) {
                collection.append(NOW, batch);
            }
        }
        let long = (format!("t/{device}"), time(5), Some(time(41)), Some(14.0));
        assert!(
            collection.outlines().contains(&long),
            "{:?}",
            collection.outlines()
        );
    }
}
