//! `find`, `count` and `aggregate`.

mod cases;
mod computed;
mod limits;
mod mongodb;
mod plans;
mod properties;
mod readings;
mod recorded;
mod reference;

use std::ops::ControlFlow;

use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::query::{Documents, Query};
use menzil_documents::sink::{Cursor, Sink};
use serde_json::Value;

use crate::stores::{name, soon};

fn parse(kind: &str, body: &str) -> Result<Query, Error> {
    match kind {
        "find" => Query::find(body, None),
        "count" => Query::count(body),
        _ => Query::aggregate(body),
    }
}

fn collect(query: &Query, documents: Documents<'_>) -> Result<Vec<Value>, Error> {
    let mut all = Vec::new();
    query.run(documents, Some(soon()), &mut |text| {
        all.push(serde_json::from_str(text).unwrap());
        ControlFlow::Continue(())
    })?;
    Ok(all)
}

fn stored(sink: &dyn Sink, collection: &str, kind: &str, body: &str) -> Result<Vec<Value>, Error> {
    collect(
        &parse(kind, body)?,
        Documents::Stored(sink, &name(collection)),
    )
}

fn generated(documents: &[Value], kind: &str, body: &str) -> Result<Vec<Value>, Error> {
    let mut generate = |each: &mut dyn FnMut(Value) -> ControlFlow<()>| {
        _ = documents.iter().cloned().try_for_each(each);
    };
    collect(&parse(kind, body)?, Documents::Generated(&mut generate))
}

/// Rows with ids from 1, from times of arrival and payloads.
fn rows(payloads: impl Iterator<Item = (u64, Value)>) -> Vec<Row> {
    let row = |(id, (received_at, payload)): (u64, (u64, Value))| {
        Row::new(
            id,
            received_at,
            Source::Topic(b"t"),
            payload.to_string().as_bytes(),
        )
    };
    (1..).zip(payloads).map(row).collect()
}

fn load(sink: &dyn Sink, collection: &str, rows: &[Row]) {
    let from = sink.open_collection(&name(collection)).unwrap();
    let last_id = rows.last().unwrap().id;
    let to = Cursor {
        sequence: last_id,
        last_id,
    };
    sink.append(&name(collection), rows, from, to).unwrap();
}

fn documents(rows: &[Row]) -> Vec<Value> {
    rows.iter()
        .map(|row| serde_json::from_str(&row.doc).unwrap())
        .collect()
}

fn ids(documents: &[Value]) -> Vec<u64> {
    documents
        .iter()
        .map(|it| it["_id"].as_u64().unwrap())
        .collect()
}
