//! The baseline of `scripts/bench documents`: a batched insert loop without a broker.
//!
//! `bare_insert FILE_OR_URL COUNT PADDING` inserts rows like the broker's, with the same table,
//! index, batch size and durability, and prints the seconds that this took.

use std::error::Error;
use std::io::Write as _;
use std::ops::Range;
use std::pin::pin;
use std::time::Instant;

use bytes::{BufMut as _, Bytes};
use futures_util::SinkExt as _;

const BATCH: i64 = 8192;
const TOPIC: &str = "bench/probe";
const FIRST_ID: i64 = 1_800_000_000_000_000;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [place, count, padding] = arguments.as_slice() else {
        return Err("usage: bare_insert FILE_OR_URL COUNT PADDING".into());
    };
    let count = count.parse()?;
    let padding = "x".repeat(padding.parse()?);
    let started = if place.starts_with("postgresql:") {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(postgres(place, count, &padding))?
    } else {
        sqlite(place, count, &padding)?
    };
    writeln!(std::io::stdout(), "{}", started.elapsed().as_secs_f64())?;
    Ok(())
}

fn batches(count: i64) -> impl Iterator<Item = Range<i64>> {
    (0..)
        .map(|number| number * BATCH)
        .take_while(move |start| *start < count)
        .map(move |start| start..count.min(start + BATCH))
}

/// The `id`, `received_at` and `doc` of a row.
fn row(number: i64, padding: &str) -> (i64, i64, String) {
    let id = FIRST_ID + number;
    let received_at = id / 1000;
    let serial = 100_000_000 + number;
    let doc = format!(
        r#"{{"serial":{serial},"device":"probe-17","temperature":4.25,"humidity":61,"battery":3.61,"door":"closed","position":{{"lat":41.0151,"lon":28.9795}},"note":"{padding}","_id":{id},"_topic":"{TOPIC}","_received_at":{received_at}}}"#
    );
    (id, received_at, doc)
}

fn sqlite(file: &str, count: i64, padding: &str) -> Outcome<Instant> {
    let mut db = rusqlite::Connection::open(file)?;
    db.execute_batch(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 4096;
         PRAGMA cache_size = -8192;
         CREATE TABLE bare (id INTEGER PRIMARY KEY, topic TEXT, received_at INTEGER, doc BLOB);
         CREATE INDEX bare_received_at ON bare (received_at)",
    )?;
    let started = Instant::now();
    for batch in batches(count) {
        let transaction = db.transaction()?;
        let sql = "INSERT OR FAIL INTO bare VALUES (?1, ?2, ?3, jsonb(?4))";
        let mut insert = transaction.prepare_cached(sql)?;
        for (id, received_at, doc) in batch.map(|number| row(number, padding)) {
            insert.execute((id, TOPIC, received_at, doc))?;
        }
        drop(insert);
        transaction.commit()?;
    }
    Ok(started)
}

async fn postgres(url: &str, count: i64, padding: &str) -> Outcome<Instant> {
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    let table = "DROP TABLE IF EXISTS bare;
        CREATE TABLE bare (id bigint PRIMARY KEY, topic text, received_at bigint, doc jsonb);
        CREATE INDEX ON bare (received_at)";
    client.batch_execute(table).await?;
    let started = Instant::now();
    for batch in batches(count) {
        let mut data = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0".to_vec();
        for (id, received_at, doc) in batch.map(|number| row(number, padding)) {
            data.put_i16(4);
            let id = id.to_be_bytes();
            let received_at = received_at.to_be_bytes();
            // The binary form of jsonb is its version, 1, and the text.
            let doc = [&[1], doc.as_bytes()].concat();
            for field in [&id, TOPIC.as_bytes(), &received_at, &doc] {
                data.put_i32(field.len().try_into()?);
                data.put_slice(field);
            }
        }
        data.put_i16(-1);
        let mut copy = pin!(client.copy_in("COPY bare FROM STDIN BINARY").await?);
        copy.send(Bytes::from(data)).await?;
        copy.finish().await?;
    }
    Ok(started)
}
