//! Users' SQL statements on the SQLite sink.

use menzil_documents::Error;
use menzil_documents::sink::{SqlResult, Store};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::stores::append;

/// Runs a statement as a user who may read `pings` but not `Secret`.
fn sql(query: &str) -> Result<SqlResult, Error> {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    append(
        &*sink,
        "pings",
        &[r#"{"\u0078":1.5,"a":[1,2],"q\"":7}"#, "{}"],
    );
    append(&*sink, "Secret", &["1"]);
    sink.sql(query, &|name| name.as_str() == "pings")
}

fn rows(query: &str) -> Value {
    json!(sql(query).unwrap().rows)
}

fn invalid(query: &str) -> String {
    match sql(query) {
        Err(Error::Invalid(text)) => text,
        other => panic!("{query}: {:.200}", format!("{other:?}")),
    }
}

const NUMBERS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

#[test]
fn a_select_returns_json_values() {
    let result = sql("SELECT * FROM pings WHERE id = 2; -- the last").unwrap();
    assert_eq!(result.columns, ["id", "topic", "received_at", "doc"]);
    let doc = json!({"_id": 2, "_received_at": 2, "_topic": "t"});
    assert_eq!(json!(result.rows), json!([[2, "t", 2, doc]]));
    let paths =
        r#"SELECT doc ->> '$.x', json_extract(doc, '$.a[1]'), doc ->> '$."q\""' FROM pings"#;
    assert_eq!(rows(paths), json!([[1.5, 2, 7], [null, null, null]]));
    assert_eq!(rows("SELECT x'ffff', 1e999"), json!([["//8=", null]]));
    let math = "SELECT floor(4.5), pow(2, 3), sqrt(-1), ln('a'), mod(7, NULL)";
    assert_eq!(rows(math), json!([[4.0, 8.0, null, null, null]]));
    assert!(invalid(r#"SELECT "x" FROM pings"#).contains("no such column"));
    for two in [
        "SELECT count(*) FROM PINGS",
        "WITH p AS MATERIALIZED (SELECT * FROM pings) SELECT count(*) FROM p",
        "SELECT max(value) FROM pings, json_each(doc, '$.a')",
        "SELECT count(*) FROM json_each('[1,2]')",
        "SELECT count(*) FROM pings a JOIN pings b USING (received_at)",
    ] {
        assert_eq!(rows(two), json!([[2]]), "{two}");
    }
}

#[test]
fn every_way_to_read_a_collection_needs_permission() {
    for query in [
        "SELECT doc FROM Secret",
        "SELECT count(*) FROM sECRET",
        "SELECT 1 FROM main.Secret",
        "WITH pings AS (SELECT * FROM Secret) SELECT 1 FROM pings",
        "SELECT 1 FROM pings WHERE EXISTS (SELECT 1 FROM Secret)",
        "SELECT 1 FROM (SELECT 't' AS topic) NATURAL JOIN Secret",
        "SELECT 1 FROM pings JOIN Secret USING (received_at)",
        "SELECT * FROM missing",
    ] {
        assert!(matches!(sql(query), Err(Error::Denied(_))), "{query}");
    }
}

#[test]
fn nothing_but_one_select_on_collections_runs() {
    for query in [
        "",
        "SELECT 1; SELECT 2",
        "SELECT 1\0; SELECT 2",
        "SELECT ?",
        "DELETE FROM pings RETURNING id",
        "UPDATE pings SET topic = ''",
        "DROP TABLE pings",
        "CREATE TEMP TABLE t (a)",
        "ATTACH ':memory:' AS other",
        "VACUUM INTO ':memory:'",
        "COMMIT",
        "EXPLAIN SELECT 1",
        "PRAGMA database_list",
        "SELECT * FROM pragma_database_list",
        "SELECT count(*) FROM pragma_table_list",
        "SELECT 1 FROM (SELECT 'Secret' AS name) NATURAL JOIN pragma_table_list",
        "SELECT * FROM sqlite_schema",
        "SELECT count(*) FROM sqlite_master",
        "SELECT 1 FROM (SELECT 'Secret' AS name) NATURAL JOIN sqlite_schema",
        "SELECT count(*) FROM dbstat",
        "SELECT 1 FROM (SELECT 'Secret' AS name) NATURAL JOIN dbstat",
        "SELECT count(*) FROM _collections",
        "SELECT 1 FROM (SELECT 'Secret' AS name) NATURAL JOIN _collections",
        "SELECT * FROM _indexes",
        "SELECT LOAD_EXTENSION('missing')",
    ] {
        invalid(query);
    }
}

#[test]
fn results_and_values_are_limited() {
    let numbers = |columns, limit| format!("{NUMBERS} SELECT {columns} FROM n LIMIT {limit}");
    assert_eq!(sql(&numbers("i", 10_000)).unwrap().rows.len(), 10_000);
    assert!(invalid(&numbers("i", 10_001)).contains("LIMIT"));
    assert!(invalid(&numbers("hex(zeroblob(500000))", 40)).contains("32 MiB"));
    assert!(
        invalid("SELECT length(randomblob(2000000))").contains("too big: a value may be 1 MiB")
    );
    assert!(invalid(&format!("SELECT 1{}", ", 1".repeat(200))).ends_with("at most 200"));
    assert!(invalid(&["SELECT 1"; 501].join(" UNION ")).ends_with("at most 500"));
}

#[test]
fn an_endless_statement_is_stopped() {
    assert!(invalid(&format!("{NUMBERS} SELECT count(*) FROM n")).contains("10 s"));
}
