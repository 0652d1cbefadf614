//! MongoDB's `find`, `count` and `aggregate` on a collection, which is a table of JSON documents.
//!
//! Every query is a pipeline of stages, which one evaluator runs. For a stored collection, the
//! database first discards the documents that cannot match (`translate`), with the indexes and in
//! the order that `plan` chooses.
//!
//! The database, SQLite or PostgreSQL, is called the *sink*. Invariant: a query has the same result
//! in both sinks, with or without indexes.

mod accumulator;
mod arithmetic;
mod budget;
mod conversion;
mod copies;
mod date;
mod date_format;
mod date_part;
mod expression;
mod filter;
mod geo;
mod group;
mod json;
mod key;
mod keys;
pub(crate) mod matcher;
mod matching;
mod operator;
mod path;
mod pattern;
mod percentiles;
mod pipeline;
mod plan;
mod polygon;
mod projection;
mod scan;
mod scope;
mod sort;
mod stage;
mod stored;
mod syntax;
mod table;
mod topic;
mod translate;
mod types;
mod unwind;
mod value;
mod walk;

use std::ops::ControlFlow;
use std::time::Instant;

use menzil_model::CollectionName;
use serde_json::Value;

use self::filter::Filter;
use self::json::Document;
use self::path::Path;
use self::pipeline::Pipeline;
use self::projection::Projection;
use self::sort::Sort;
use self::stage::Stage;
use self::table::Table;
use crate::Error;
use crate::sink::Sink;

const STAGES_MAX: usize = 32;

const FIND_KEYS: [&str; 5] = ["filter", "sort", "skip", "limit", "projection"];

/// PostgreSQL stores the expression of an index in one row of at most 8 KiB.
const INDEX_PARTS_MAX: usize = 8;
const INDEX_BYTES_MAX: usize = 128;

/// Receives each document of a result as JSON.
pub type EachDocument<'a> = dyn FnMut(&str) -> ControlFlow<()> + 'a;

/// A function that passes documents to a callback until the callback returns `Break`.
pub type Generator<'a> = dyn FnMut(&mut dyn FnMut(Value) -> ControlFlow<()>) + 'a;

/// Documents that a query can read.
pub enum Documents<'a> {
    /// A collection in a sink.
    Stored(&'a dyn Sink, &'a CollectionName),
    /// Documents that are produced on demand.
    Generated(&'a mut Generator<'a>),
}

/// A parsed query.
pub struct Query {
    stages: Vec<Stage>,
}

impl Query {
    /// Parses `{filter, sort, skip, limit, projection}`. `limit` applies if the body has none.
    pub fn find(body: &str, limit: Option<u64>) -> Result<Self, Error> {
        let body = syntax::parse_body(body, &FIND_KEYS)?;
        // An empty object is the same as a missing key.
        let non_empty = |key| {
            body.get(key)
                .filter(|value| !matches!(value.as_object(), Some([])))
        };
        let limit = parse_optional_unsigned(&body, "limit")?.or(limit);

        let mut stages = Vec::new();
        let mut distance_sort = None;
        if let Some(filter) = parse_filter(&body)? {
            distance_sort = filter.near()?;
            stages.push(Stage::from_filter(filter));
        }
        if let Some(keys) = non_empty("sort") {
            stages.push(Stage::Sort(Sort::parse("sort", keys)?));
        } else if let Some(distance_sort) = distance_sort {
            stages.push(Stage::Sort(Sort::by_distance(distance_sort)));
        }
        if let Some(skip) = parse_optional_unsigned(&body, "skip")? {
            stages.push(Stage::Skip(skip));
        }
        // As in MongoDB, a limit of 0 means no limit.
        if let Some(limit) = limit
            && limit > 0
        {
            stages.push(Stage::Limit(limit));
        }
        if let Some(fields) = non_empty("projection") {
            stages.push(Stage::Project(Projection::parse("projection", fields)?));
        }
        Ok(Self::new(stages))
    }

    /// Builds a query that tests whether the default `limit` truncates the result of the `find` in
    /// `body`. That query returns one document if more documents match, and none otherwise. Returns
    /// `None` if the body has its own limit.
    #[doc(hidden)]
    pub fn first_beyond_limit(body: &str, limit: u64) -> Result<Option<Self>, Error> {
        let body = syntax::parse_body(body, &FIND_KEYS)?;
        if body.get("limit").is_some() {
            return Ok(None);
        }
        let skip = parse_optional_unsigned(&body, "skip")?.unwrap_or(0);
        let filter = parse_filter(&body)?.map(Stage::from_filter);
        let next = [Stage::Skip(skip.saturating_add(limit)), Stage::Limit(1)];
        Ok(Some(Self::new(filter.into_iter().chain(next).collect())))
    }

    /// Parses `{filter}`. The result is the one document `{"count": n}`.
    pub fn count(body: &str) -> Result<Self, Error> {
        let filter = parse_filter(&syntax::parse_body(body, &["filter"])?)?.map(Stage::from_filter);
        let count = Stage::Count {
            name: "count".to_owned(),
            report_zero: true,
        };
        Ok(Self::new(filter.into_iter().chain([count]).collect()))
    }

    /// Parses `{pipeline}`.
    pub fn aggregate(body: &str) -> Result<Self, Error> {
        let body = syntax::parse_body(body, &["pipeline"])?;
        let stages = body
            .get("pipeline")
            .and_then(value::Value::as_array)
            .filter(|stages| stages.len() <= STAGES_MAX)
            .ok_or_else(|| {
                let form = format!("a pipeline, which is an array of at most {STAGES_MAX} stages");
                syntax::operand_error("aggregate", &form)
            })?;
        Stage::parse_all(stages).map(Self::new)
    }

    fn new(stages: Vec<Stage>) -> Self {
        Self {
            stages: stage::simplify(stages),
        }
    }

    /// Streams the result in bounded memory. `each` may block: the query holds no connection or
    /// transaction of the sink while it calls `each`.
    pub fn run(
        &self,
        documents: Documents<'_>,
        deadline: Option<Instant>,
        each: &mut EachDocument<'_>,
    ) -> Result<(), Error> {
        match documents {
            Documents::Stored(sink, name) => stored::run(
                Table {
                    sink,
                    name,
                    deadline,
                },
                &self.stages,
                each,
            ),
            Documents::Generated(generate) => {
                let mut pipeline = Pipeline::new(&self.stages, deadline, each);
                let mut flow = Ok(ControlFlow::Continue(()));
                // The generator cannot return an error, so `flow` keeps the first one.
                generate(&mut |document| {
                    if flow == Ok(ControlFlow::Continue(())) {
                        flow = pipeline.push(Document::Text(document.to_string().into()));
                    }
                    flow.clone().unwrap_or(ControlFlow::Break(()))
                });
                flow.and_then(|_| pipeline.finish())
            }
        }
    }
}

fn parse_filter(body: &value::Value) -> Result<Option<Filter>, Error> {
    body.get("filter")
        .map(|filter| Filter::parse("filter", filter))
        .transpose()
}

fn parse_optional_unsigned(body: &value::Value, key: &str) -> Result<Option<u64>, Error> {
    body.get(key)
        .map(|value| syntax::parse_unsigned(key, value))
        .transpose()
}

/// Creates the index of a dotted path. Returns false if it exists.
pub fn create_index(sink: &dyn Sink, name: &CollectionName, path: &str) -> Result<bool, Error> {
    let parsed = Path::parse(path)?;
    if parsed.parts().len() > INDEX_PARTS_MAX || path.len() > INDEX_BYTES_MAX {
        let form = format!("a path of at most {INDEX_PARTS_MAX} parts and {INDEX_BYTES_MAX} bytes");
        return Err(syntax::operand_error("an index", &form));
    }
    if translate::column_for_path(&parsed).is_some() {
        // `_id` and `_received_at` have table columns, which are always indexed. It is enough to
        // check that the collection exists.
        stored::collection_info(Table {
            sink,
            name,
            deadline: None,
        })?;
        return Ok(false);
    }
    sink.create_index(name, path, &key::path_key_sql(sink.dialect(), &parsed))
}
