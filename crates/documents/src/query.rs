//! MongoDB's `find`, `count` and `aggregate` on a collection.
//!
//! Every query is a pipeline of stages, which one evaluator runs. For a stored collection, the
//! database first discards the documents that cannot match (`translate`), with the indexes and in
//! the order that `plan` chooses. Invariant: neither the sink nor an index changes a result.

mod accumulator;
mod arithmetic;
mod budget;
mod conversion;
mod copies;
mod date;
mod date_format;
mod expression;
mod filter;
mod geo;
mod group;
mod json;
mod key;
mod keys;
mod matching;
mod operator;
mod path;
mod pattern;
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

/// Passes documents to its argument until that breaks.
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
        let body = syntax::body(body, &FIND_KEYS)?;
        let given = |key| {
            body.get(key)
                .filter(|it| !matches!(it.as_object(), Some([])))
        };
        let number = |key| body.get(key).map(|it| syntax::natural(key, it)).transpose();
        let sort = given("sort").map(|keys| Sort::parse("sort", keys));
        let projection = given("projection").map(|it| Projection::parse("projection", it));
        let limit = number("limit")?.or(limit).filter(|limit| *limit > 0);
        let filter = filter_of(&body)?;
        let near = filter.as_ref().map(Filter::near).transpose()?.flatten();
        let sort = sort.transpose()?.or_else(|| near.map(Sort::by_distance));
        let stages = [
            filter.map(Stage::matching),
            sort.map(Stage::Sort),
            number("skip")?.map(Stage::Skip),
            limit.map(Stage::Limit),
            projection.transpose()?.map(Stage::Project),
        ];
        Ok(Self::new(stages.into_iter().flatten().collect()))
    }

    /// For the body of a `find`, a query that has a result if `limit` leaves out documents. `None`
    /// if the body has its own limit.
    #[doc(hidden)]
    pub fn beyond_limit(body: &str, limit: u64) -> Result<Option<Self>, Error> {
        let body = syntax::body(body, &FIND_KEYS)?;
        if body.get("limit").is_some() {
            return Ok(None);
        }
        let skip = body
            .get("skip")
            .map_or(Ok(0), |it| syntax::natural("skip", it))?;
        let filter = filter_of(&body)?.map(Stage::matching);
        let next = [Stage::Skip(skip.saturating_add(limit)), Stage::Limit(1)];
        Ok(Some(Self::new(filter.into_iter().chain(next).collect())))
    }

    /// Parses `{filter}`. The result is the one document `{"count": n}`.
    pub fn count(body: &str) -> Result<Self, Error> {
        let filter = filter_of(&syntax::body(body, &["filter"])?)?.map(Stage::matching);
        let count = Stage::Count {
            name: "count".to_owned(),
            report_zero: true,
        };
        Ok(Self::new(filter.into_iter().chain([count]).collect()))
    }

    /// Parses `{pipeline}`.
    pub fn aggregate(body: &str) -> Result<Self, Error> {
        let body = syntax::body(body, &["pipeline"])?;
        let stages = body.get("pipeline").and_then(value::Value::as_array);
        let stages = stages
            .filter(|stages| stages.len() <= STAGES_MAX)
            .ok_or_else(|| {
                let form = format!("a pipeline, which is an array of at most {STAGES_MAX} stages");
                syntax::needs("aggregate", &form)
            })?;
        let stages = stages.iter().map(Stage::parse).collect::<Result<_, _>>();
        stages.map(Self::new)
    }

    fn new(stages: Vec<Stage>) -> Self {
        let stages = stage::simplify(stages);
        Self { stages }
    }

    /// Streams the result in bounded memory. `each` may block: it holds no connection or
    /// transaction of the sink meanwhile.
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

fn filter_of(body: &value::Value) -> Result<Option<Filter>, Error> {
    let filter = body.get("filter").map(|it| Filter::parse("filter", it));
    filter.transpose()
}

/// Creates the index of a dotted path. Returns false if it exists.
pub fn create_index(sink: &dyn Sink, name: &CollectionName, path: &str) -> Result<bool, Error> {
    let parsed = Path::parse(path)?;
    if parsed.parts().len() > INDEX_PARTS_MAX || path.len() > INDEX_BYTES_MAX {
        let form = format!("a path of at most {INDEX_PARTS_MAX} parts and {INDEX_BYTES_MAX} bytes");
        return Err(syntax::needs("an index", &form));
    }
    if translate::column(&parsed).is_some() {
        let deadline = None;
        return stored::collection(Table {
            sink,
            name,
            deadline,
        })
        .map(|_| false);
    }
    sink.create_index(name, path, &key::of_path(sink.dialect(), &parsed))
}
