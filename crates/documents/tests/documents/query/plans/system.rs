//! The plans of PostgreSQL.

use menzil_documents::sink::Store;

use super::{
    Explained, Recorder, check_plans, check_reading_plans, check_topic_index, fill, fill_readings,
};
use crate::stores::Postgres;

fn explain_postgres(server: &Postgres, database: &str, sql: &str) -> Explained {
    // As in the sink's own connections.
    let settings = "SET search_path = menzil; SET enable_seqscan = off";
    let explain = format!("{settings}; EXPLAIN (ANALYZE, COSTS OFF) {sql}");
    let plan = server.psql(database, &explain);
    let rows = ["rows=", "Filter: "]
        .iter()
        .flat_map(|label| plan.split(label).skip(1))
        .filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok())
        .sum();
    (plan, rows)
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn an_index_of_the_topic_serves_sql_in_postgres() {
    let server = Postgres::shared();
    let database = server.database("");
    let store = Store::postgres(&server.url(&database)).unwrap();
    let explain = "EXPLAIN SELECT doc FROM menzil.c WHERE topic = '7'";
    let has_index = || server.psql(&database, explain).contains("_topic_");
    let drop_it = || {
        let index = server.psql(
            &database,
            "SELECT indexname FROM pg_indexes WHERE indexname ~ '^_topic_'",
        );
        server.psql(&database, &format!("DROP INDEX menzil.{index}"));
    };
    check_topic_index(&*store.sink("/"), &has_index, &drop_it);
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn postgres_uses_indexes_with_and_without_statistics() {
    let server = Postgres::shared();
    let database = server.database("");
    let store = Store::postgres(&server.url(&database)).unwrap();
    let sink = Recorder::new(&store);
    fill(&sink);
    check_plans(&sink, &|sql| explain_postgres(&server, &database, sql));
    server.psql(&database, "ANALYZE");
    check_plans(&sink, &|sql| explain_postgres(&server, &database, sql));
    fill_readings(&sink);
    check_reading_plans(&sink, &|sql| explain_postgres(&server, &database, sql));
}
