//! What both sinks promise.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::sink::{Cursor, Dialect, Retention, Sink, Store};
use sea_query::{Expr, ExprTrait, Query};

use crate::stores::{append, name, soon, stored, test_on_both_sinks};

fn ids(sink: &dyn Sink, collection: &str) -> Vec<u64> {
    let rows = stored(sink, collection).unwrap();
    rows.iter().map(|row| row.0).collect()
}

fn trim_all(sink: &dyn Sink, retention: Retention) -> Vec<u64> {
    let counts = std::iter::repeat_with(|| sink.trim(&name("c"), retention).unwrap());
    counts.take_while(|&count| count > 0).collect()
}

test_on_both_sinks!(rows_and_cursor_change_together_or_not_at_all);
fn rows_and_cursor_change_together_or_not_at_all(store: &Store) {
    let sink = store.sink("/");
    let c = name("c");
    let row = |id| Row::new(id, id, Source::Topic(b"t"), b"{}");
    let at = |last_id| Cursor {
        sequence: last_id + 100,
        last_id,
    };
    let start = sink.open_collection(&c).unwrap();
    assert_eq!(start, Cursor::default());
    sink.append(&c, &[row(1), row(2)], start, at(2)).unwrap();
    sink.append(&c, &[row(3)], start, at(3)).unwrap_err();
    sink.append(&c, &[row(3), row(2)], at(2), at(3))
        .unwrap_err();
    assert_eq!(sink.open_collection(&c), Ok(at(2)));
    sink.append(&c, &[], at(2), at(9)).unwrap();
    assert_eq!(sink.open_collection(&c), Ok(at(9)));
    assert_eq!(ids(&*sink, "c"), [1, 2]);
    let info = &sink.collections().unwrap()[0];
    assert_eq!((info.count, info.bytes), (2, 2 * row(1).doc.len() as u64));
}

test_on_both_sinks!(a_missing_collection_is_not_found);
fn a_missing_collection_is_not_found(store: &Store) {
    let sink = store.sink("/");
    let c = name("c");
    let start = Cursor::default();
    assert_eq!(sink.collections(), Ok(vec![]));
    for _ in ["without the broker's tables", "with them"] {
        let results = [
            stored(&*sink, "c").map(drop),
            sink.append(&c, &[], start, start),
            sink.trim(&c, Retention::default()).map(drop),
            sink.create_index(&c, "a", &Expr::cust("doc -> 'a'"))
                .map(drop),
            sink.drop_index(&c, "a"),
        ];
        for result in results {
            assert!(matches!(result, Err(Error::NotFound(_))), "{result:?}");
        }
        sink.drop_collection(&c).unwrap();
        sink.open_collection(&name("other")).unwrap();
    }
}

test_on_both_sinks!(names_do_not_collide);
fn names_do_not_collide(store: &Store) {
    let long = "é".repeat(127);
    let vhosts = ["/", "a", "A", "../a", &long];
    let collections = ["c", "c_pkey", "collections", "select", "text", "1.a-B"];
    for (vhost, count) in vhosts.into_iter().zip(1..) {
        for collection in collections {
            append(&*store.sink(vhost), collection, &vec!["1"; count]);
        }
    }
    store.drop_vhost("a").unwrap();
    for (vhost, count) in vhosts.into_iter().zip(1..) {
        let listed = store.sink(vhost).collections().unwrap();
        assert_eq!(
            listed.len(),
            if vhost == "a" { 0 } else { collections.len() }
        );
        assert!(listed.iter().all(|info| info.count == count));
    }
}

test_on_both_sinks!(retention_deletes_the_oldest_in_bounded_steps);
fn retention_deletes_the_oldest_in_bounded_steps(store: &Store) {
    let sink = store.sink("/");
    let none = Retention::default();
    let payloads: Vec<_> = (0..6000).map(|n| format!("[{n}, \"a \\\" b\"]")).collect();
    let rows = append(&*sink, "c", &payloads);
    let bytes_from = |id: usize| rows[id - 1..].iter().map(|row| row.doc.len() as u64).sum();
    assert!(trim_all(&*sink, none).is_empty());
    assert_eq!(
        trim_all(
            &*sink,
            Retention {
                documents_max: Some(500),
                ..none
            }
        ),
        [5000, 500]
    );
    trim_all(
        &*sink,
        Retention {
            received_at_min: Some(5900),
            ..none
        },
    );
    assert_eq!(ids(&*sink, "c")[0], 5900);
    trim_all(
        &*sink,
        Retention {
            bytes_max: Some(bytes_from(5997) - 1),
            ..none
        },
    );
    assert_eq!(ids(&*sink, "c"), [5998, 5999, 6000]);
    let info = &sink.collections().unwrap()[0];
    assert_eq!((info.count, info.bytes), (3, bytes_from(5998)));
    assert_eq!(sink.open_collection(&name("c")).unwrap().last_id, 6000);
}

test_on_both_sinks!(a_document_from_the_future_does_not_stop_retention_by_age);
fn a_document_from_the_future_does_not_stop_retention_by_age(store: &Store) {
    let sink = store.sink("/");
    let start = sink.open_collection(&name("c")).unwrap();
    let rows = [(1, 9000), (2, 5)].map(|(id, at)| Row::new(id, at, Source::Topic(b"t"), b"1"));
    sink.append(&name("c"), &rows, start, start).unwrap();
    trim_all(
        &*sink,
        Retention {
            received_at_min: Some(10),
            ..Retention::default()
        },
    );
    assert_eq!(ids(&*sink, "c"), [1]);
}

test_on_both_sinks!(indexes_are_listed_until_they_or_their_collection_are_deleted);
fn indexes_are_listed_until_they_or_their_collection_are_deleted(store: &Store) {
    let sink = store.sink("/");
    let c = name("c");
    let key = Expr::cust("doc ->> 'a'");
    let indexes = || sink.collections().unwrap().remove(0).indexes;
    append(&*sink, "c", &[r#"{"a":1}"#]);
    assert_eq!(sink.create_index(&c, "a'\"", &key), Ok(true));
    assert_eq!(sink.create_index(&c, "a'\"", &key), Ok(false));
    sink.create_index(&c, "B", &Expr::cust("missing(doc)"))
        .unwrap_err();
    assert_eq!(sink.create_index(&c, "B", &key), Ok(true));
    assert_eq!(indexes(), ["B", "a'\""]);
    sink.drop_index(&c, "B").unwrap();
    assert!(matches!(sink.drop_index(&c, "B"), Err(Error::NotFound(_))));
    sink.drop_collection(&c).unwrap();
    assert_eq!(sink.open_collection(&c), Ok(Cursor::default()));
    assert!(indexes().is_empty());
}

test_on_both_sinks!(a_query_binds_values_and_stops_on_request_or_at_its_deadline);
fn a_query_binds_values_and_stops_on_request_or_at_its_deadline(store: &Store) {
    let sink = store.sink("/");
    append(&*sink, "c", &["1"; 1000]);
    let mut query = Query::select();
    query.column("id").expr(Expr::val("it's ?")).from("c");
    query.and_where(Expr::col("id").gt(1_u64));
    let mut seen = Vec::new();
    let mut first = |id, text: &str| {
        seen.push((id, text.to_owned()));
        ControlFlow::Break(())
    };
    sink.select(&query, soon(), &mut first).unwrap();
    assert_eq!(seen, [(2, "it's ?".to_owned())]);

    query.and_where(Expr::cust("(SELECT count(*) FROM c w, c x, c y, c z) > 0"));
    let deadline = Instant::now() + Duration::from_millis(100);
    let error = sink.select(&query, deadline, &mut |_, _| ControlFlow::Continue(()));
    assert!(matches!(error, Err(Error::Invalid(text)) if text.contains("time limit")));
    assert_eq!(ids(&*sink, "c").len(), 1000);
}

test_on_both_sinks!(readers_see_all_rows_or_no_collection_while_it_is_deleted);
fn readers_see_all_rows_or_no_collection_while_it_is_deleted(store: &Store) {
    let sink = store.sink("/");
    let is_done = AtomicBool::new(false);
    let read = || {
        while !is_done.load(Ordering::Relaxed) {
            match stored(&*sink, "c").map(|rows| rows.len()) {
                Ok(0 | 200) | Err(Error::NotFound(_)) => thread::yield_now(),
                other => panic!("{other:?}"),
            }
        }
    };
    let rounds = if sink.dialect() == Dialect::Sqlite {
        30
    } else {
        6
    };
    let write = || {
        for round in 0..rounds {
            assert_eq!(append(&*sink, "c", &["1"; 200])[0].id, 1);
            if round % 2 == 0 {
                store.drop_vhost("/").unwrap();
            } else {
                sink.drop_collection(&name("c")).unwrap();
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..5 {
            scope.spawn(read);
        }
        let written = scope.spawn(write).join();
        is_done.store(true, Ordering::Relaxed);
        written.unwrap();
    });
}
