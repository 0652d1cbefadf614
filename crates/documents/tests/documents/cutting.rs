//! The parts of a backup stay the same when rows are added and deleted at the ends.

use std::collections::BTreeSet;
use std::ops::Range;

use menzil_documents::cutter::Cutter;
use menzil_documents::document::{Row, Source};
use menzil_documents::series::{Position, Series, Settings, StablePages};
use menzil_documents::sink::{Cursor, Store};
use tempfile::TempDir;

use crate::stores::name;

const START_MS: u64 = 1_798_329_600_000;
const QUARTER_HOUR_MS: u64 = 900_000;

fn parts(numbers: Range<u64>, step: u64) -> BTreeSet<Vec<u64>> {
    let mut cutter = Cutter::default();
    let mut parts: BTreeSet<_> = numbers
        .filter_map(|number| cutter.push(START_MS * 1000 + number * step, 2000, number))
        .collect();
    parts.extend(cutter.end_part());
    parts
}

fn pages(series: Series<'_>) -> Vec<String> {
    let mut stable = StablePages::default();
    let mut pages = Vec::new();
    let mut next = Some(Position::default());
    while let Some(position) = next {
        let page = series.read_page(position).unwrap().unwrap();
        next = page.next;
        pages.extend(stable.push(page));
    }
    pages
        .iter()
        .map(|page| serde_json::to_string(page).unwrap())
        .collect()
}

/// Adds one document for each quarter hour. Long topics make the rollups large.
fn append(series: Series<'_>, ids: Range<u64>) {
    let cursor = |next: u64| Cursor {
        sequence: next - 1,
        last_id: next - 1,
    };
    let source = Source::Topic(&[b't'; 1000]);
    let rows: Vec<_> = ids
        .clone()
        .map(|id| {
            Row::new(
                id,
                START_MS + id * QUARTER_HOUR_MS,
                source,
                br#"{"a":1,"b":2,"c":3,"d":4}"#,
            )
        })
        .collect();
    series
        .append(&rows, cursor(ids.start), cursor(ids.end))
        .unwrap();
}

#[test]
fn only_the_first_and_last_parts_of_documents_change() {
    for step in [1, 1000, 1 << 20, 60_000_000] {
        let before = parts(0..50_000, step);
        let after = parts(7..50_007, step);
        assert!(
            (60..140).contains(&before.len()),
            "step {step}: {}",
            before.len()
        );
        assert!(after.difference(&before).count() <= 4, "step {step}");
        assert!(after.into_iter().flatten().eq(7..50_007));
    }
}

#[test]
fn most_pages_of_rollups_stay_the_same_and_restore_the_series() {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    let names = [name("source"), name("copy")];
    let [source, copy] = names.each_ref().map(|name| {
        sink.open_collection(name).unwrap();
        Series::new(sink.database().unwrap(), name)
    });
    source
        .configure(&Settings {
            rules: None,
            time_fields: Vec::new(),
            series_max: 10,
            drops_repeats: false,
        })
        .unwrap();
    append(source, 1..4000);
    let before = pages(source);

    append(source, 4000..4003);
    let cutoff = (START_MS + 5 * QUARTER_HOUR_MS).cast_signed();
    assert!(source.trim_rollups([cutoff, 0, 0]).unwrap() > 0);
    let after = pages(source);
    let total: usize = after.iter().map(String::len).sum();
    let changed: usize = after
        .iter()
        .filter(|page| !before.contains(page))
        .map(String::len)
        .sum();
    println!("{changed} of {total} bytes changed");
    assert!(changed < total / 3);

    for page in &after {
        copy.write_page(&serde_json::from_str(page).unwrap())
            .unwrap();
    }
    assert_eq!(copy.state().unwrap().unwrap().counted_id, 4002);
    assert!(pages(copy).starts_with(after.split_last().unwrap().1));
}
