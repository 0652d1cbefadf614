//! Series against a model, while they are filled and while they are copied.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use menzil_documents::document::{Row, Source};
use menzil_documents::series::{Position, Range, Series, Settings, Step};
use menzil_documents::sink::{Cursor, Sink, Store};
use menzil_documents::time;
use tempfile::TempDir;

use crate::stores::{name, soon, test_on_both_sinks};

const START: i64 = 1_798_329_600_000;
const DAY: i64 = 86_400_000;

/// The count, minimum, maximum and last value, by the start of a bucket and its topic.
type Buckets = BTreeMap<(i64, String), (i64, f64, f64, f64)>;

struct Fleet {
    dice: fastrand::Rng,
    /// The time, topic and value of each document.
    readings: Vec<(i64, String, f64)>,
}

impl Fleet {
    fn new(seed: u64) -> Self {
        println!("seed {seed}");
        let dice = fastrand::Rng::with_seed(seed);
        let readings = Vec::new();
        Self { dice, readings }
    }

    /// Rows with late and repeated times, and the cursors before and after them.
    fn batch(&mut self, count: usize) -> (Vec<Row>, Cursor, Cursor) {
        let from = self.cursor();
        let mut rows = Vec::new();
        for _ in 0..count {
            let time = START + self.dice.i64(0..2 * 720) * 120_000;
            let topic = format!("t/{}", self.dice.u8(0..30));
            let value = self.dice.i16(..);
            let payload = format!(r#"{{"v":{value},"ts":{time}}}"#);
            self.readings.push((time, topic.clone(), value.into()));
            let source = Source::Topic(topic.as_bytes());
            let arrival = START + 2 * DAY;
            let id = self.cursor().last_id;
            rows.push(Row::new(
                id,
                arrival.cast_unsigned(),
                source,
                payload.as_bytes(),
            ));
        }
        (rows, from, self.cursor())
    }

    fn cursor(&self) -> Cursor {
        let last_id = self.readings.len() as u64;
        Cursor {
            sequence: last_id,
            last_id,
        }
    }

    fn check(&self, series: Series<'_>) {
        let mut readings = self.readings.clone();
        readings.sort_by_key(|(time, _, _)| *time);
        for (step, length) in [
            ("4m", 240_000),
            ("15m", 900_000),
            ("1h", 3_600_000),
            ("1d", DAY),
        ] {
            let mut expected = Buckets::new();
            for (time, topic, value) in &readings {
                let key = (time - time % length, topic.clone());
                let one = expected.entry(key).or_insert((0, *value, *value, *value));
                *one = (one.0 + 1, one.1.min(*value), one.2.max(*value), *value);
            }
            assert!(buckets(series, step) == expected, "step {step}");
        }
    }
}

fn buckets(series: Series<'_>, step: &str) -> Buckets {
    let state = series.state().unwrap().unwrap();
    let latest = series.latest(Some("v"), soon()).unwrap();
    let members: Vec<_> = latest.iter().zip(0..).collect();
    let range = Range {
        from: None,
        to: None,
        step: Some(Step::parse("step", step).unwrap()),
        buckets_max: 1,
        zone: time::parse_zone("UTC").unwrap(),
    };
    let mut found = Buckets::new();
    let plan = series.plan(&state, &members, &range, soon()).unwrap();
    let done = plan.run(&mut |it| {
        let key = (it.time, latest.get(it.group).unwrap().topic.clone());
        found.insert(key, (it.count, it.min, it.max, it.last));
        ControlFlow::Continue(())
    });
    done.map(|()| found).unwrap()
}

pub(crate) fn settings() -> Settings {
    Settings {
        rules: None,
        time_fields: vec!["ts".to_owned()],
        series_max: 100,
        drops_repeats: false,
    }
}

pub(crate) fn opened(store: &Store) -> std::sync::Arc<dyn Sink> {
    let sink = store.sink("/");
    sink.open_collection(&name("c")).unwrap();
    sink
}

test_on_both_sinks!(each_reading_counts_once_while_earlier_documents_are_filled_in);
fn each_reading_counts_once_while_earlier_documents_are_filled_in(store: &Store) {
    let sink = opened(store);
    let name = name("c");
    let mut fleet = Fleet::new(1);
    let series = Series::new(sink.database().unwrap(), &name);
    let (rows, from, to) = fleet.batch(3000);
    sink.append(&name, &rows, from, to).unwrap();
    series.configure(&settings()).unwrap();
    for until in (700..6000).step_by(700) {
        let (rows, from, to) = fleet.batch(200);
        series.append(&rows, from, to).unwrap();
        series.backfill(until).unwrap();
    }
    let (rows, from, to) = fleet.batch(200);
    let (state, _) = series.append(&rows, from, to).unwrap();
    assert_eq!(
        state.counted_id, to.last_id,
        "counted in the same transaction"
    );
    fleet.check(series);
}

test_on_both_sinks!(a_transaction_stops_counting_at_its_limit);
fn a_transaction_stops_counting_at_its_limit(store: &Store) {
    let sink = opened(store);
    let name = name("c");
    let mut fleet = Fleet::new(3);
    let series = Series::new(sink.database().unwrap(), &name).with_updates_max(100);
    series.configure(&settings()).unwrap();
    let (rows, from, to) = fleet.batch(500);
    let mut counted_id = series.append(&rows, from, to).unwrap().0.counted_id;
    assert!((50..100).contains(&counted_id));
    while counted_id < to.last_id {
        let (state, _) = series.backfill(to.last_id).unwrap();
        assert!((1..100).contains(&(state.counted_id - counted_id)));
        counted_id = state.counted_id;
    }
    fleet.check(series);
}

#[test]
fn series_that_change_while_they_are_copied_count_each_reading_once() {
    let directories = [(); 2].map(|()| TempDir::new().unwrap());
    let name = name("c");
    let [source, copy] = directories
        .each_ref()
        .map(|one| opened(&Store::sqlite(one.path())));
    let [own, other] = [&source, &copy].map(|sink| Series::new(sink.database().unwrap(), &name));
    let mut fleet = Fleet::new(2);
    own.configure(&settings()).unwrap();
    let mut append = |count| {
        let (rows, from, to) = fleet.batch(count);
        own.append(&rows, from, to).unwrap();
        copy.append(&name, &rows, from, to).unwrap();
    };
    for _ in 0..2 {
        append(8000);
        let mut next = Some(Position::start(other.state().unwrap().as_ref()));
        let mut pages = 0;
        while let Some(position) = next {
            let page = own.read_page(position).unwrap().unwrap();
            other.write_page(&page).unwrap();
            next = page.next;
            pages += 1;
            append(300);
        }
        assert!(pages > 4, "a table has several pages");
        while other
            .catch_up_step(&own.state().unwrap().unwrap())
            .unwrap()
            .1
        {}
    }
    fleet.check(own);
    fleet.check(other);
}
