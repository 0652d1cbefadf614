//! How much work the databases do for a query, by their own account, and how results are paged.

mod system;

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::query::{Documents, create_index};
use menzil_documents::sink::{
    CollectionInfo, Cursor, Dialect, EachRow, Retention, Sink, SqlResult, Store,
};
use menzil_model::CollectionName as Name;
use sea_query::{PostgresQueryBuilder, SelectStatement, SimpleExpr, SqliteQueryBuilder};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ids, load, parse, rows, stored};
use crate::stores::{append, name, test_on_both_sinks};

const DOCUMENTS: u64 = 12_000;

/// A sink that records the statements that it runs, and the bytes that each returns.
struct Recorder {
    sink: Arc<dyn Sink>,
    statements: Mutex<Vec<(String, usize)>>,
}

impl Recorder {
    fn new(store: &Store) -> Self {
        let sink = store.sink("/");
        let statements = Mutex::default();
        Self { sink, statements }
    }

    fn take(&self) -> Vec<(String, usize)> {
        std::mem::take(&mut self.statements.lock().unwrap())
    }
}

impl Sink for Recorder {
    fn select(
        &self,
        query: &SelectStatement,
        end: Instant,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        let mut statements = self.statements.lock().unwrap();
        let mut bytes = 0;
        self.sink.select(query, end, &mut |id, text| {
            bytes += text.len();
            each(id, text)
        })?;
        let text = match self.dialect() {
            Dialect::Sqlite => query.to_string(SqliteQueryBuilder),
            Dialect::Postgres => query.to_string(PostgresQueryBuilder),
        };
        statements.push((text, bytes));
        Ok(())
    }

    fn dialect(&self) -> Dialect {
        self.sink.dialect()
    }

    fn open_collection(&self, name: &Name) -> Result<Cursor, Error> {
        self.sink.open_collection(name)
    }

    fn append(&self, name: &Name, rows: &[Row], from: Cursor, to: Cursor) -> Result<(), Error> {
        self.sink.append(name, rows, from, to)
    }

    fn trim(&self, name: &Name, retention: Retention) -> Result<u64, Error> {
        self.sink.trim(name, retention)
    }

    fn collections(&self) -> Result<Vec<CollectionInfo>, Error> {
        self.sink.collections()
    }

    fn drop_collection(&self, name: &Name) -> Result<(), Error> {
        self.sink.drop_collection(name)
    }

    fn create_index(&self, name: &Name, path: &str, key: &SimpleExpr) -> Result<bool, Error> {
        self.sink.create_index(name, path, key)
    }

    fn drop_index(&self, name: &Name, path: &str) -> Result<(), Error> {
        self.sink.drop_index(name, path)
    }

    fn sql(&self, query: &str, may_read: &dyn Fn(&Name) -> bool) -> Result<SqlResult, Error> {
        self.sink.sql(query, may_read)
    }
}

/// A plan, and about how many rows the statement visited.
type Explained = (String, u64);

fn explain_sqlite(db: &rusqlite::Connection, sql: &str) -> Explained {
    let mut plan = db.prepare(&format!("EXPLAIN QUERY PLAN {sql}")).unwrap();
    let lines = plan.query_map([], |row| row.get::<_, String>(3)).unwrap();
    let plan = lines.map(|line| line.unwrap() + "\n").collect();
    let mut statement = db.prepare(sql).unwrap();
    statement.query_map([], |_| Ok(())).unwrap().for_each(drop);
    // A scan takes at least three instructions for each row.
    let steps = statement.get_status(rusqlite::StatementStatus::VmStep);
    (plan, u64::try_from(steps).unwrap() / 3)
}

/// The second half of the documents has one site, so a scan in the order of ids finds it late.
fn fill(sink: &dyn Sink) {
    let payload = |id: u64| {
        let site = if id > DOCUMENTS / 2 { "late" } else { "early" };
        (
            id / 2,
            json!({"n": id, "device": {"name": format!("d{id:05}")}, "site": site}),
        )
    };
    load(sink, "c", &rows((1..=DOCUMENTS).map(payload)));
    for path in ["n", "device.name", "site"] {
        create_index(sink, &name("c"), path).unwrap();
    }
}

fn check_plans(sink: &Recorder, explain: &dyn Fn(&str) -> Explained) {
    let many: Vec<u64> = (11_000..11_010).collect();
    let with_many = json!({"filter": {"n": {"$in": many}}}).to_string();
    let cases: [(&str, &str, &[u64]); 16] = [
        (
            "_path_",
            r#"{"filter": {"n": 11000}, "limit": 1000}"#,
            &[11_000],
        ),
        (
            "_path_",
            r#"{"filter": {"device.name": "d11000"}, "limit": 1}"#,
            &[11_000],
        ),
        ("_path_", r#"{"filter": {"n": null}, "limit": 1}"#, &[]),
        (
            "_path_",
            r#"{"filter": {"n": {"$in": [11001, 7]}}}"#,
            &[7, 11_001],
        ),
        ("_path_", &with_many, &many),
        (
            "_path_",
            r#"{"filter": {"n": {"$gt": 11998}}, "limit": 1}"#,
            &[11_999],
        ),
        (
            "_path_",
            r#"{"filter": {"n": {"$gt": 8000, "$lt": 8002}}}"#,
            &[8001],
        ),
        (
            "_path_",
            r#"{"filter": {"device.name": {"$gte": "d12"}}}"#,
            &[12_000],
        ),
        (
            "_path_",
            r#"{"filter": {"site": "late"}, "limit": 2}"#,
            &[6001, 6002],
        ),
        (
            "_path_",
            r#"{"filter": {"site": "early"}, "sort": {"_id": -1}, "limit": 1}"#,
            &[6000],
        ),
        (
            "_path_",
            r#"{"filter": {"n": 3}, "sort": {"_received_at": -1}, "limit": 1}"#,
            &[3],
        ),
        ("", r#"{"filter": {"_id": 11000}}"#, &[11_000]),
        (
            "",
            r#"{"filter": {"_id": {"$gt": 11000}}, "limit": 1}"#,
            &[11_001],
        ),
        (
            "",
            r#"{"sort": {"_id": -1}, "limit": 2}"#,
            &[12_000, 11_999],
        ),
        (
            "_received_at_",
            r#"{"filter": {"_received_at": {"$gte": 6000}}, "limit": 1}"#,
            &[12_000],
        ),
        (
            "_received_at_",
            r#"{"sort": {"_received_at": -1}, "limit": 2}"#,
            &[12_000, 11_998],
        ),
    ];
    let check = |index: &str, body: &str| {
        let explained = sink.take().into_iter().map(|(sql, _)| explain(&sql));
        let (plans, rows): (String, Vec<u64>) = explained.unzip();
        let rows: u64 = rows.iter().sum();
        assert!(
            plans.contains(index) && rows < 1000,
            "{body} visits {rows} rows:\n{plans}"
        );
    };
    for (index, body, expected) in cases {
        assert_eq!(
            ids(&stored(sink, "c", "find", body).unwrap()),
            expected,
            "{body}"
        );
        check(index, body);
    }
    for (index, body, count) in [
        ("", "", DOCUMENTS),
        ("_path_", r#"{"filter": {"n": {"$gt": 11990}}}"#, 10),
        ("_received_at_", r#"{"filter": {"_received_at": 9}}"#, 2),
    ] {
        assert_eq!(
            stored(sink, "c", "count", body).unwrap(),
            [json!({"count": count})]
        );
        check(index, body);
    }
}

/// 20 devices report in turn, a little out of order. Device 0 stops after its third reading.
fn fill_readings(sink: &dyn Sink) {
    let row = |id: u64| {
        let device = if id > 60 { 1 + id % 19 } else { id % 20 };
        let topic = format!("site/s{device}/temp");
        let payload = json!({"ts": id ^ 1, "_time": id * 1000, "is_on": true}).to_string();
        Row::new(id, id, Source::Topic(topic.as_bytes()), payload.as_bytes())
    };
    load(sink, "r", &(1..=DOCUMENTS).map(row).collect::<Vec<_>>());
    for path in ["ts", "_time", "is_on", "_topic"] {
        create_index(sink, &name("r"), path).unwrap();
    }
}

fn check_reading_plans(sink: &Recorder, explain: &dyn Fn(&str) -> Explained) {
    let check = |kind, body: &str, expected: &[u64], rows_max| {
        sink.take();
        assert_eq!(
            ids(&stored(sink, "r", kind, body).unwrap()),
            expected,
            "{body}"
        );
        let explained = sink.take().into_iter().map(|(sql, _)| explain(&sql));
        let (plans, rows): (String, Vec<u64>) = explained.unzip();
        let rows: u64 = rows.iter().sum();
        assert!(rows < rows_max, "{body} visits {rows} rows:\n{plans}");
    };
    let cases: [(&str, &[u64]); 11] = [
        (r#"{"sort": {"ts": -1}, "limit": 1}"#, &[12_000]),
        (r#"{"sort": {"ts": 1}, "skip": 1, "limit": 2}"#, &[3, 2]),
        (
            r#"{"sort": {"is_on": -1, "_id": -1}, "limit": 1}"#,
            &[12_000],
        ),
        (
            r#"{"filter": {"ts": {"$lt": 6000}}, "sort": {"ts": -1}, "limit": 1}"#,
            &[5998],
        ),
        (
            r#"{"filter": {"_topic": "site/s0/temp"}, "sort": {"ts": -1}, "limit": 1}"#,
            &[60],
        ),
        (
            r#"{"filter": {"_topic": "site/s9/temp"}, "sort": {"ts": -1}, "limit": 1}"#,
            &[11_997],
        ),
        (
            r#"{"filter": {"_topic": {"$regex": "^site/s0/"}}}"#,
            &[20, 40, 60],
        ),
        (
            r#"{"filter": {"_topic": {"$regex": "^site/s0/(temp|door)$"}}}"#,
            &[20, 40, 60],
        ),
        (
            r#"{"filter": {"_topic": {"$topic": "site/s0/#"}}}"#,
            &[20, 40, 60],
        ),
        (
            r#"{"filter": {"_time": {"$gte": "1970-01-01T03:20:00Z"}}}"#,
            &[12_000],
        ),
        (
            r#"{"filter": {"_received_at": {"$gte": "1970-01-01T00:00:12Z"}}}"#,
            &[12_000],
        ),
    ];
    for (body, expected) in cases {
        check("find", body, expected, 3000);
    }
    let latest: Vec<_> = std::iter::once(60).chain(11_982..=12_000).collect();
    for (sort, end) in [
        (r#"{"ts": -1}"#, "$first"),
        (r#"{"_topic": 1, "ts": -1}"#, "$first"),
        (r#"{"_received_at": 1}"#, "$last"),
    ] {
        let group = json!({"$group": {"_id": "$_topic", "it": {end: "$$ROOT"}}});
        let rest = r#"{"$replaceWith": "$it"}, {"$sort": {"_id": 1}}"#;
        let body = format!(r#"{{"pipeline": [{{"$sort": {sort}}}, {group}, {rest}]}}"#);
        check("aggregate", &body, &latest, 6000);
    }
}

/// `has_index` says whether SQL by `topic` uses an index.
fn check_topic_index(sink: &dyn Sink, has_index: &dyn Fn() -> bool, drop_it: &dyn Fn()) {
    let mut rng = fastrand::Rng::with_seed(1);
    let long: String = (0..65_535).map(|_| rng.alphanumeric()).collect();
    let row = |id: u64| {
        let topic = if id > 998 {
            long.clone()
        } else {
            id.to_string()
        };
        Row::new(id, id, Source::Topic(topic.as_bytes()), b"{}")
    };
    let c = name("c");
    let rows = (1..=1000).map(row).collect::<Vec<_>>();
    load(sink, "c", &rows[..999]);
    assert!(!has_index());
    for path in ["_topic", "_routing_key"] {
        assert_eq!(create_index(sink, &c, path), Ok(true));
        assert!(has_index());
    }
    load(sink, "c", &rows[999..]);
    // As release 0.2.0 left it.
    drop_it();
    assert!(!has_index());
    assert_eq!(
        ids(&stored(sink, "c", "find", r#"{"filter": {"_topic": "7"}}"#).unwrap()),
        [7]
    );
    assert_eq!(create_index(sink, &c, "_topic"), Ok(false));
    for path in ["_topic", "_routing_key"] {
        assert!(has_index());
        sink.drop_index(&c, path).unwrap();
    }
    assert!(!has_index());
}

#[test]
fn an_index_of_the_topic_serves_sql_in_sqlite() {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    let open = || rusqlite::Connection::open(directory.path().join("menzil.sqlite")).unwrap();
    let has_index = || explain_sqlite(&open(), "SELECT doc FROM c WHERE topic = '7'").1 < 100;
    let drop_it = || {
        let select = "SELECT name FROM sqlite_schema WHERE name GLOB '_topic_*'";
        let index: String = open().query_row(select, [], |row| row.get(0)).unwrap();
        open()
            .execute_batch(&format!("DROP INDEX {index}"))
            .unwrap();
    };
    check_topic_index(&*sink, &has_index, &drop_it);
}

#[test]
fn sqlite_uses_indexes() {
    let directory = TempDir::new().unwrap();
    let sink = Recorder::new(&Store::sqlite(directory.path()));
    fill(&sink);
    fill_readings(&sink);
    let files = std::fs::read_dir(directory.path())
        .unwrap()
        .map(|it| it.unwrap().path());
    let db = rusqlite::Connection::open(files.min().unwrap()).unwrap();
    check_plans(&sink, &|sql| explain_sqlite(&db, sql));
    check_reading_plans(&sink, &|sql| explain_sqlite(&db, sql));
    db.execute_batch("ANALYZE").unwrap();
    check_plans(&sink, &|sql| explain_sqlite(&db, sql));
}

test_on_both_sinks!(count_reads_only_the_documents_that_sql_cannot_decide);
fn count_reads_only_the_documents_that_sql_cannot_decide(store: &Store) {
    let sink = Recorder::new(store);
    let payloads = (0..500)
        .map(|n| json!({"a": n}))
        .chain([json!({"a": [0, 100]})]);
    load(&sink, "c", &rows(payloads.map(|payload| (1, payload))));
    let count = stored(&sink, "c", "count", r#"{"filter": {"a": {"$gte": 100}}}"#);
    assert_eq!(count.unwrap(), [json!({"count": 401})]);
    assert!(sink.take().iter().map(|(_, bytes)| bytes).sum::<usize>() < 100);
}

test_on_both_sinks!(pages_join_in_every_order);
fn pages_join_in_every_order(store: &Store) {
    let time = |id: u64| id * 7 % 5;
    let rows = rows((1..=2500).map(|id| (time(id), json!({"a": id % 2, "n": -id.cast_signed()}))));
    let all: Vec<u64> = (1..=2500).collect();
    let sorted = |key: &dyn Fn(u64) -> (u64, u64)| {
        let mut ids = all.clone();
        ids.sort_by_key(|id| key(*id));
        ids
    };
    let cases = [
        ("{}", all.clone()),
        (r#"{"_id": -1}"#, sorted(&|id| (0, !id))),
        (r#"{"_received_at": 1}"#, sorted(&|id| (time(id), id))),
        (r#"{"_received_at": -1}"#, sorted(&|id| (!time(id), id))),
        (
            r#"{"_received_at": -1, "_id": -1}"#,
            sorted(&|id| (!time(id), !id)),
        ),
    ];
    let sink = store.sink("/");
    load(&*sink, "c", &rows);
    for path in ["a", "n"] {
        create_index(&*sink, &name("c"), path).unwrap();
    }
    for filter in ["{}", r#"{"a": {"$in": [0, 1]}}"#, r#"{"n": {"$lt": 0}}"#] {
        for (sort, expected) in &cases {
            let body = format!(r#"{{"filter": {filter}, "sort": {sort}}}"#);
            assert!(
                ids(&stored(&*sink, "c", "find", &body).unwrap()) == *expected,
                "{body}"
            );
        }
    }
}

test_on_both_sinks!(a_scan_is_paged_by_size_and_ends_where_the_collection_ended);
fn a_scan_is_paged_by_size_and_ends_where_the_collection_ended(store: &Store) {
    let payload = json!({"text": "x".repeat(300_000)});
    let sink = Recorder::new(store);
    load(&sink, "c", &rows((0..30).map(|_| (1, payload.clone()))));
    let mut seen = Vec::new();
    let mut each = |text: &str| {
        assert!(sink.statements.try_lock().is_ok(), "a statement is running");
        append(&sink, "c", &["{}"]);
        seen.push(serde_json::from_str::<Value>(text).unwrap());
        ControlFlow::Continue(())
    };
    let query = parse("find", "").unwrap();
    query
        .run(Documents::Stored(&sink, &name("c")), None, &mut each)
        .unwrap();
    assert_eq!(ids(&seen), (1..=30).collect::<Vec<_>>());
    assert!(sink.take().iter().all(|(_, bytes)| *bytes < 3 << 20));
}
