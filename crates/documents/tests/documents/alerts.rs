//! Alerts on readings against a model, while readings arrive in any order and alerts are copied.

mod clocks;

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_documents::document::{Row, Source};
use menzil_documents::series::Series;
use menzil_documents::series::alerts::{
    AlertPosition, AlertState, Condition, Coverage, Definition, Excursion, RecentArrivals,
    Selection,
};
use menzil_documents::sink::{Cursor, Retention, Sink, Store};
use menzil_model::CollectionName;
use tempfile::TempDir;

use crate::series::{opened, settings};
use crate::stores::{name, test_on_both_sinks};

const START: i64 = 1_798_329_600_000;
const NOW: i64 = START + 86_400_000;
const MINUTE: i64 = 60_000;

/// A device, a time and a value.
type Reading = (u8, i64, i32);

/// The topic, start, end and peak of an excursion.
type Outline = (String, i64, Option<i64>, Option<f64>);

struct Collection {
    sink: Arc<dyn Sink>,
    name: CollectionName,
    cursor: Cursor,
    /// Whether the series are left behind the documents.
    is_paused: bool,
}

impl Collection {
    fn new(store: &Store, condition: Condition, for_seconds: u64) -> Self {
        let collection = Self {
            sink: opened(store),
            name: name("c"),
            cursor: Cursor::default(),
            is_paused: false,
        };
        let definition = Definition {
            rule: "r".to_owned(),
            name: "a".to_owned(),
            field: Some("v".to_owned()),
            condition,
            for_seconds,
            filter: None,
            message_filter: None,
            has_routing_keys: false,
            other_exchanges: BTreeMap::new(),
            readers: Vec::new(),
        };
        collection.series().configure(&settings()).unwrap();
        collection
            .series()
            .define_alerts(&[definition], 0, NOW)
            .unwrap();
        collection
    }

    fn series(&self) -> Series<'_> {
        Series::new(self.sink.database().unwrap(), &self.name)
    }

    fn state(&self) -> AlertState {
        self.series()
            .state()
            .unwrap()
            .unwrap()
            .alerts()
            .unwrap()
            .clone()
    }

    fn append(&mut self, arrival: i64, readings: &[Reading]) {
        let arrival = arrival.cast_unsigned();
        let from = self.cursor;
        let mut rows = Vec::new();
        for (device, time, value) in readings {
            let id = (self.cursor.last_id + 1).max(arrival * 1000);
            let topic = format!("t/{device}");
            let payload = format!(r#"{{"v":{value},"ts":{time}}}"#);
            rows.push(Row::new(
                id,
                arrival,
                Source::Topic(topic.as_bytes()),
                payload.as_bytes(),
            ));
            self.cursor = Cursor {
                sequence: id,
                last_id: id,
            };
        }
        if self.is_paused {
            self.sink
                .append(&self.name, &rows, from, self.cursor)
                .unwrap();
            self.series().check_alerts(self.cursor.last_id).unwrap();
            return;
        }
        self.series().append(&rows, from, self.cursor).unwrap();
        self.series()
            .count_all(self.cursor.last_id, [0; 3])
            .unwrap();
    }

    fn excursions(&self) -> Vec<Excursion> {
        let all = Selection {
            from: None,
            ..Selection::active(usize::MAX)
        };
        self.series().excursions(&all).unwrap()
    }

    fn outlines(&self) -> Vec<Outline> {
        sorted(self.excursions().into_iter().map(outline).collect())
    }

    /// Copies the alerts of `source`, and returns the number of pages.
    fn copy_from(&self, source: &Self) -> usize {
        let mut next = Some(AlertPosition::start(self.state().version()));
        let mut pages = 0;
        while let Some(position) = next {
            let (page, following) = source.series().read_alert_page(position).unwrap().unwrap();
            self.series().write_alert_page(&page).unwrap();
            next = following;
            pages += 1;
        }
        assert!(source.state().is_included_in(self.state().version()));
        assert_eq!(self.excursions(), source.excursions());
        pages
    }
}

fn outline(one: Excursion) -> Outline {
    (one.topic, one.start, one.end, one.peak)
}

fn sorted(mut outlines: Vec<Outline>) -> Vec<Outline> {
    outlines.sort_by(|a, b| a.partial_cmp(b).unwrap());
    outlines
}

/// The excursions above 8 for five minutes, of readings in the order of their arrival.
fn model(readings: &[Reading]) -> Vec<Outline> {
    let mut readings = readings.to_vec();
    readings.sort_by_key(|(device, time, _)| (*device, *time));
    let mut outlines = Vec::new();
    let mut runs = readings
        .chunk_by(|a, b| a.0 == b.0 && (a.2 > 8) == (b.2 > 8))
        .peekable();
    while let Some(run) = runs.next() {
        let (device, start, value) = *run.first().unwrap();
        if value > 8 && run.last().unwrap().1 - start >= 5 * MINUTE {
            let next = runs.peek().and_then(|run| run.first());
            let end = next.filter(|next| next.0 == device).map(|next| next.1);
            let peak = run.iter().map(|reading| reading.2).max().map(f64::from);
            outlines.push((format!("t/{device}"), start, end, peak));
        }
    }
    sorted(outlines)
}

/// Readings that alternate between out of range and in range.
fn flapping(device: u8, from: i64, runs: i64) -> Vec<Reading> {
    let pair = |run| [(device, from + 2 * run, 9), (device, from + 2 * run + 1, 4)];
    (0..runs).flat_map(pair).collect()
}

test_on_both_sinks!(excursions_and_their_feed_are_exact_in_any_order_of_arrival);
fn excursions_and_their_feed_are_exact_in_any_order_of_arrival(store: &Store) {
    let seed = std::env::var("ALERTS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("ALERTS_SEED={seed}");
    let mut dice = fastrand::Rng::with_seed(seed);
    let mut collection = Collection::new(store, Condition::Above(8.0), 300);
    let mut readings = Vec::new();
    let mut position = 0;
    let mut told = BTreeMap::new();
    let mut is_firing = BTreeMap::new();
    for round in 0..120 {
        let batch: Vec<_> = (0..dice.u8(1..20))
            .map(|_| {
                let lateness_max = dice.choice([2, 20, 600]).unwrap();
                let minute = round * 3 - dice.i64(0..lateness_max);
                (dice.u8(0..6), START + minute * MINUTE, dice.i32(4..24))
            })
            .collect();
        collection.is_paused = round % 30 < 10;
        collection.append(NOW, &batch);
        readings.extend(batch);
        let expected = model(&readings);
        assert_eq!(collection.outlines(), expected, "round {round}");
        if dice.bool() {
            continue;
        }

        while position < collection.state().last_change {
            let part = collection.series().alert_changes(position, 3).unwrap();
            position = part.position;
            for change in part.changes {
                assert!(!change.excursion.approximate);
                assert!(change.is_firing || told.contains_key(&change.excursion.id));
                is_firing.insert(change.excursion.topic.clone(), change.is_firing);
                told.insert(change.excursion.id, change.excursion);
            }
        }
        for one in collection
            .excursions()
            .iter()
            .filter(|one| one.end.is_some())
        {
            assert_eq!(told.get(&one.id), Some(one));
        }
        is_firing.retain(|_, is_firing| *is_firing);
        let open = expected.iter().filter(|one| one.2.is_none());
        assert!(is_firing.keys().eq(open.map(|one| &one.0)), "round {round}");
    }
}

#[test]
fn late_readings_among_evenly_spaced_ones_add_no_excursion() {
    for seed in 0..24 {
        let mut dice = fastrand::Rng::with_seed(seed);
        let directory = TempDir::new().unwrap();
        let mut collection =
            Collection::new(&Store::sqlite(directory.path()), Condition::Above(8.0), 300);
        let mut arrivals = Vec::new();
        for device in 0..12 {
            let late_percent = dice.choice([1, 5, 20]).unwrap();
            let interval = dice.choice([MINUTE, MINUTE / 6]).unwrap();
            let mut is_warm = false;
            for number in 0..300 {
                is_warm ^= dice.u8(0..100) < 3;
                let value = if is_warm { dice.i32(9..900) } else { 4 };
                let delay = if dice.u8(0..100) < late_percent {
                    dice.i64(0..40)
                } else {
                    0
                };
                let reading = (device, START + number * interval, value);
                arrivals.push((START + (number + delay).min(299) * interval, reading));
            }
        }
        arrivals.sort_by_key(|(arrival, _)| *arrival);
        // The readings arrive either at once or as a backlog.
        let earliest = dice.choice([START, NOW]).unwrap();
        for batch in arrivals.chunks(dice.choice([7, 60, 900]).unwrap()) {
            let readings: Vec<_> = batch.iter().map(|(_, reading)| *reading).collect();
            collection.append(batch.last().unwrap().0.max(earliest), &readings);
        }
        let readings: Vec<_> = arrivals.iter().map(|(_, reading)| *reading).collect();
        let expected = model(&readings);
        let mut found = collection.outlines();
        assert!(
            expected.iter().all(|one| found.contains(one)),
            "seed {seed}"
        );
        found.retain(|one| !expected.contains(one));
        assert_eq!(found, [], "seed {seed}");
    }
}

#[test]
fn an_overlapping_stretch_is_reported_beside_a_longer_one() {
    let directory = TempDir::new().unwrap();
    let mut collection =
        Collection::new(&Store::sqlite(directory.path()), Condition::Above(8.0), 300);
    let minutes = |range: std::ops::Range<i64>, offset, value| {
        range.map(move |minute| (0, START + minute * MINUTE + offset, value))
    };
    collection.append(NOW, &minutes(0..300, 0, 4).collect::<Vec<_>>());
    let backlog = minutes(100..130, MINUTE / 2, 25)
        .chain(minutes(400..440, 0, 10))
        .chain(minutes(440..441, 0, 4));
    collection.append(NOW + MINUTE, &backlog.collect::<Vec<_>>());
    let excursions = collection.outlines();
    assert!(
        excursions.iter().any(|(.., peak)| *peak == Some(25.0)),
        "{excursions:?}"
    );
}

#[test]
fn an_excursion_is_reported_after_a_small_step_back_of_the_clock() {
    let directory = TempDir::new().unwrap();
    let mut collection =
        Collection::new(&Store::sqlite(directory.path()), Condition::Above(8.0), 300);
    for minute in 0..18 {
        let arrival = START + minute * MINUTE;
        let step = if minute < 10 { 0 } else { 150_000 };
        let value = if (10..17).contains(&minute) { 12 } else { 4 };
        collection.append(arrival, &[(0, arrival - step, value)]);
    }
    assert_eq!(collection.outlines().len(), 1);
}

test_on_both_sinks!(an_excursion_among_deleted_documents_is_approximate);
fn an_excursion_among_deleted_documents_is_approximate(store: &Store) {
    let mut collection = Collection::new(store, Condition::Below(2.0), 0);
    collection.append(NOW, &[(1, START + 1, 4), (1, START + 2, 4), (1, NOW, 4)]);
    let nothing = Retention {
        documents_max: Some(0),
        ..Retention::default()
    };
    collection
        .series()
        .trim_documents(nothing, u64::MAX)
        .unwrap();
    collection.append(NOW, &[(1, START, -1)]);
    let one = collection.excursions().pop().unwrap();
    assert_eq!((one.end, one.approximate), (Some(START + 2), true));
}

test_on_both_sinks!(a_split_among_deleted_documents_does_not_erase_an_excursion);
fn a_split_among_deleted_documents_does_not_erase_an_excursion(store: &Store) {
    let mut collection = Collection::new(store, Condition::Below(2.0), 300);
    let value = |minute| if minute < 14 { -1 } else { 4 };
    let readings: Vec<_> = (0..15)
        .map(|minute| (1, START + minute * MINUTE, value(minute)))
        .collect();
    collection.append(NOW, &readings);
    let nothing = Retention {
        documents_max: Some(0),
        ..Retention::default()
    };
    collection
        .series()
        .trim_documents(nothing, u64::MAX)
        .unwrap();
    collection.append(NOW, &[(1, START + 6 * MINUTE + 1, 4)]);
    let excursions = collection.excursions();
    let found: Vec<_> = excursions
        .iter()
        .map(|one| (one.start, one.end, one.approximate))
        .collect();
    assert_eq!(found, [(START, Some(START + 14 * MINUTE), true)]);

    // These readings leave no room for a part of five minutes.
    let backlog: Vec<_> = (0..13)
        .map(|minute| (1, START + minute * MINUTE + 2, 4))
        .collect();
    collection.append(NOW, &backlog);
    assert!(collection.excursions().is_empty());
}

#[test]
fn two_late_readings_do_not_hide_the_deleted_documents_between_them() {
    let directory = TempDir::new().unwrap();
    let mut collection =
        Collection::new(&Store::sqlite(directory.path()), Condition::Below(2.0), 300);
    let readings: Vec<_> = (0..60)
        .map(|minute| {
            (
                1,
                START + minute * MINUTE,
                if minute == 10 { -9 } else { -1 },
            )
        })
        .collect();
    collection.append(NOW, &readings);
    let nothing = Retention {
        documents_max: Some(0),
        ..Retention::default()
    };
    collection
        .series()
        .trim_documents(nothing, u64::MAX)
        .unwrap();
    let late = [12, 57].map(|minute| (1, START + minute * MINUTE + 1, 4));
    collection.append(NOW, &late);
    let middle = START + 30 * MINUTE;
    let excursions = collection.excursions();
    assert!(
        excursions
            .iter()
            .any(|one| one.start < middle && one.end.is_none_or(|end| end > middle))
    );
}

test_on_both_sinks!(a_silence_needs_its_whole_length_of_coverage);
fn a_silence_needs_its_whole_length_of_coverage(store: &Store) {
    let mut collection = Collection::new(store, Condition::SilentSeconds(600), 0);
    let review = |collection: &Collection, minutes| {
        let coverage = Coverage {
            from: NOW + 60 * MINUTE,
            to: NOW + minutes * MINUTE,
        };
        collection
            .series()
            .review_alerts(coverage, None, 0, coverage.to)
            .unwrap()
            .1
    };
    collection.append(NOW, &[(1, NOW + 180 * MINUTE, 4), (2, NOW, 4)]);
    assert_eq!(review(&collection, 61), NOW + 70 * MINUTE);
    assert_eq!(collection.outlines(), []);

    collection.append(NOW + 65 * MINUTE, &[(2, START, 4)]);
    assert_eq!(review(&collection, 70), NOW + 75 * MINUTE);
    assert_eq!(collection.outlines(), [("t/1".to_owned(), NOW, None, None)]);

    let back = NOW + 71 * MINUTE;
    collection.append(back, &[(1, START, 4)]);
    review(&collection, 72);
    assert_eq!(
        collection.outlines(),
        [("t/1".to_owned(), NOW, Some(back), None)]
    );
}

#[test]
fn a_copy_gets_only_the_changes_unless_it_has_diverged() {
    let directories = [(); 3].map(|()| TempDir::new().unwrap());
    let [mut old, mut new, member] = directories
        .each_ref()
        .map(|one| Collection::new(&Store::sqlite(one.path()), Condition::Above(8.0), 0));
    old.append(NOW, &flapping(1, START, 2100));
    assert_eq!([new.copy_from(&old), member.copy_from(&old)], [2, 2]);
    old.append(NOW + 1, &flapping(2, START, 3));
    new.append(NOW + 1, &flapping(3, START, 1));
    assert_eq!([member.copy_from(&new), old.copy_from(&new)], [1, 2]);
}

#[test]
fn retention_deletes_the_history_of_the_device_that_has_most() {
    let directory = TempDir::new().unwrap();
    let store = Store::sqlite(directory.path());
    let mut collection = Collection::new(&store, Condition::Above(8.0), 0);
    collection.append(NOW, &flapping(1, START, 1));
    collection.append(NOW, &flapping(2, START, 100_010));
    let early = Selection {
        from: None,
        to: Some(START + 24),
        ..Selection::active(100)
    };
    let kept = collection.series().excursions(&early).unwrap();
    let kept: Vec<_> = kept.iter().map(|one| (&*one.topic, one.start)).collect();
    assert_eq!(kept, [("t/2", START + 22), ("t/1", START)]);
}

test_on_both_sinks!(a_short_interruption_does_not_restart_a_silence);
fn a_short_interruption_does_not_restart_a_silence(store: &Store) {
    let mut collection = Collection::new(store, Condition::SilentSeconds(6000), 0);
    collection.append(NOW, &[(1, NOW, 4)]);
    let due_minute = |from, to| {
        let coverage = Coverage {
            from: NOW + from * MINUTE,
            to: NOW + to * MINUTE,
        };
        (collection
            .series()
            .review_alerts(coverage, None, 0, coverage.to)
            .unwrap()
            .1
            - NOW)
            / MINUTE
    };
    assert_eq!(due_minute(0, 30), 100);
    assert_eq!(due_minute(41, 80), 141);
    assert_eq!(due_minute(81, 135), 141);
    assert_eq!(due_minute(140, 149), 150);
    assert_eq!(collection.outlines(), []);
    due_minute(140, 150);
    assert_eq!(collection.outlines().len(), 1);
}

test_on_both_sinks!(an_end_does_not_hide_another_alert_of_its_name);
fn an_end_does_not_hide_another_alert_of_its_name(store: &Store) {
    let mut collection = Collection::new(store, Condition::Above(8.0), 0);
    let kept = collection.state().definitions().next().unwrap().clone();
    let removed = Definition {
        rule: "other".to_owned(),
        ..kept.clone()
    };
    collection
        .series()
        .define_alerts(&[kept.clone(), removed], 0, NOW)
        .unwrap();
    collection.append(NOW, &[(1, START, 12)]);
    collection.series().define_alerts(&[kept], 0, NOW).unwrap();
    let feed = collection.series().alert_changes(0, 10).unwrap();
    assert!(feed.changes.last().unwrap().is_firing);
}

test_on_both_sinks!(restarts_suspend_a_short_silence);
fn restarts_suspend_a_short_silence(store: &Store) {
    let mut collection = Collection::new(store, Condition::SilentSeconds(30), 0);
    collection.append(NOW, &[(1, NOW, 4)]);
    for (from, to, silences) in [(0, 10, 0), (18, 28, 0), (36, 45, 0), (36, 46, 1)] {
        let coverage = Coverage {
            from: NOW + from * 1000,
            to: NOW + to * 1000,
        };
        collection
            .series()
            .review_alerts(coverage, None, 0, coverage.to)
            .unwrap();
        assert_eq!(collection.outlines().len(), silences, "{to}");
    }
}

test_on_both_sinks!(a_silence_starts_although_old_documents_are_uncounted);
fn a_silence_starts_although_old_documents_are_uncounted(store: &Store) {
    let mut collection = Collection::new(store, Condition::SilentSeconds(600), 0);
    collection.append(START, &[(1, START, 4)]);
    let recent = RecentArrivals::new(NOW.cast_unsigned() * 1000);
    let coverage = Coverage {
        from: NOW,
        to: NOW + 70 * MINUTE,
    };
    collection
        .series()
        .review_alerts(coverage, Some(&recent), 0, coverage.to)
        .unwrap();
    assert_eq!(collection.outlines(), [("t/1".to_owned(), NOW, None, None)]);
}
