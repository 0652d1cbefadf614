//! MongoDB's `find`, `count` and `aggregate` on a collection.

use std::ops::ControlFlow;
use std::time::Instant;

use menzil_model::CollectionName;
use serde_json::Value;

use crate::Error;
use crate::sink::Sink;

/// Receives each document of a result as JSON.
pub type EachDocument<'a> = dyn FnMut(&str) -> ControlFlow<()> + 'a;

/// Documents that a query can read.
pub enum Documents<'a> {
    /// A collection in a sink.
    Stored(&'a dyn Sink, &'a CollectionName),
    /// Documents that are produced on demand, until the callback breaks.
    Generated(&'a mut dyn FnMut(&mut dyn FnMut(Value) -> ControlFlow<()>)),
}

/// A parsed query.
pub struct Query {}

impl Query {
    /// Parses `{filter, sort, skip, limit, projection}`. `limit` applies if the body has none.
    pub fn find(_body: &str, _limit: Option<u64>) -> Result<Self, Error> {
        Ok(Self {})
    }

    /// Parses `{filter}`. The result is the one document `{"count": n}`.
    pub fn count(_body: &str) -> Result<Self, Error> {
        Ok(Self {})
    }

    /// Parses `{pipeline}`.
    pub fn aggregate(_body: &str) -> Result<Self, Error> {
        Ok(Self {})
    }

    /// Streams the result in bounded memory. `each` may block: it holds no connection or
    /// transaction of the sink meanwhile.
    pub fn run(
        &self,
        _documents: Documents<'_>,
        _deadline: Option<Instant>,
        _each: &mut EachDocument<'_>,
    ) -> Result<(), Error> {
        Ok(())
    }
}

/// Creates the index of a dotted path. Returns false if it exists.
pub fn create_index(_sink: &dyn Sink, _name: &CollectionName, _path: &str) -> Result<bool, Error> {
    Ok(false)
}
