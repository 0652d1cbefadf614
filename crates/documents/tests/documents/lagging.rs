//! A member that is behind while the limits of series change ends with the leader's rollups.

use menzil_documents::document::{Row, Source};
use menzil_documents::series::{Position, Series, Settings};
use menzil_documents::sink::{Cursor, Generation, Retention, Store};
use serde_json::Value;
use tempfile::TempDir;

use crate::stores::name;

const START_MS: i64 = 1_798_329_600_000;
const DAY_MS: i64 = 86_400_000;

fn configure(series: Series<'_>, series_max: u64) {
    let settings = Settings {
        rules: None,
        time_fields: vec!["ts".to_owned()],
        series_max,
        drops_repeats: false,
    };
    series.configure(&settings).unwrap();
}

/// Stores and counts readings from two days, in no order of time.
fn append(series: Series<'_>, dice: &mut fastrand::Rng, count: u64) {
    let cursor = |last_id| Cursor {
        sequence: last_id,
        last_id,
    };
    let last_id = series.state().unwrap().unwrap().counted_id;
    let rows: Vec<_> = (last_id + 1..=last_id + count)
        .map(|id| {
            let time = START_MS + dice.i64(0..8) * DAY_MS / 4;
            let payload = format!(r#"{{"v":{id},"ts":{time}}}"#);
            let arrival = (START_MS + 2 * DAY_MS).cast_unsigned();
            Row::new(
                id,
                arrival,
                Source::Topic(&[dice.u8(b'a'..=b'z')]),
                payload.as_bytes(),
            )
        })
        .collect();
    series
        .append(&rows, cursor(last_id), cursor(last_id + count))
        .unwrap();
}

fn catch_up(member: Series<'_>, leader: Series<'_>) {
    let source = leader.state().unwrap().unwrap();
    while member.catch_up_step(&source).unwrap().1 {}
    let state = member.state().unwrap().unwrap();
    let mut next = state.has_gap.then(|| Position::start(Some(&state)));
    while let Some(position) = next {
        let page = leader.read_page(position).unwrap().unwrap();
        member.write_page(&page).unwrap();
        next = page.next;
    }
}

fn tables(series: Series<'_>) -> Vec<Vec<String>> {
    let mut tables = Vec::new();
    let mut next = Some(Position::default());
    while let Some(position) = next {
        let page = series.read_page(position).unwrap().unwrap();
        next = page.next;
        let json = serde_json::to_value(page).unwrap();
        let rows = json.get("rows").and_then(Value::as_array).unwrap();
        let mut rows: Vec<_> = rows.iter().map(Value::to_string).collect();
        rows.sort();
        tables.push(rows);
    }
    tables
}

#[test]
fn a_member_applies_the_limits_that_it_missed() {
    let directories = [(); 2].map(|()| TempDir::new().unwrap());
    let stores = directories.each_ref().map(|one| Store::sqlite(one.path()));
    let [source, copy] = stores
        .each_ref()
        .map(|store| store.copies("/", "cluster").unwrap());
    let generation = Generation {
        group: 1,
        backlog: 1,
    };
    for seed in 0..12 {
        let mut dice = fastrand::Rng::with_seed(seed);
        let name = name(&format!("c{seed}"));
        let databases = [&source, &copy].map(|copies| {
            copies.open(&name, generation).unwrap();
            copies.database(&name, generation)
        });
        let [leader, member] = databases.each_ref().map(|one| Series::new(one, &name));
        let mut position = 0;
        for changes in [1, 4, 2, 6] {
            for _ in 0..changes {
                configure(leader, dice.u64(1..26));
                let mut cutoff = || START_MS + dice.i64(0..3) * DAY_MS;
                let cutoffs = [cutoff(), cutoff(), 0];
                for count in [0, dice.u64(0..3) * 8] {
                    append(leader, &mut dice, count);
                    while leader.trim_rollups(cutoffs).unwrap() > 0 {}
                }
            }
            if dice.u8(0..3) == 0 {
                // This gives the member's series a gap.
                let retention = Retention {
                    documents_max: Some(1),
                    ..Retention::default()
                };
                leader.trim_documents(retention, u64::MAX).unwrap();
            }
            let page = source.read(&name, position).unwrap();
            position = copy.write(&page).unwrap().position;
            catch_up(member, leader);
            assert!(tables(member) == tables(leader), "seed {seed}");
        }
    }
}

#[test]
fn a_member_keeps_the_expired_rollups_that_the_leader_did_not_delete() {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    let names = [name("leader"), name("member")];
    let [leader, member] = names.each_ref().map(|name| {
        sink.open_collection(name).unwrap();
        Series::new(sink.database().unwrap(), name)
    });
    configure(leader, 100);
    leader.trim_rollups([START_MS + DAY_MS; 3]).unwrap();
    for series in [leader, member] {
        configure(series, 100);
        append(series, &mut fastrand::Rng::with_seed(1), 50);
    }
    leader.trim_rollups([0; 3]).unwrap();
    catch_up(member, leader);
    assert_eq!(tables(member), tables(leader));
}
