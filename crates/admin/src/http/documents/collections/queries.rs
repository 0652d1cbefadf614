//! The routes that run a `find`, `count`, `aggregate` or `export` query on one collection.
//!
//! A collection holds messages as JSON documents, in a database that is called the sink.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::HeaderValue;
use axum::http::request::Parts;
use menzil_core::Right;
use menzil_documents::Error;
use menzil_documents::query::{Documents, EachDocument, Query as DocumentQuery};
use menzil_model::CollectionName;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::runtime::Handle;

use super::access::CollectionAccess;
use super::broker_state::BrokerState;
use super::results::{self, ChunkWriter, Format};
use super::turn::{QueryPermit, check_access};
use crate::http::prelude::*;

/// The `limit` of a `find` that has none.
const LIMIT_DEFAULT: u64 = 1000;

/// The response header that says that [`LIMIT_DEFAULT`] left out documents.
const TRUNCATED_HEADER: &str = "menzil-truncated";

/// Returns the documents that match a MongoDB filter, in arrival order unless they are sorted.
///
/// Needs read permission on the collection's name; `_mqtt` and `_amqp` need the `administrator`
/// tag. Like every query, it sees all messages that were acknowledged before it was sent, or
/// answers 503 with their number in `lag`. If the default limit of 1,000 leaves out documents, the
/// response has the header `Menzil-Truncated: true`.
#[cfg_attr(test, utoipa::path(post, path = "/api/collections/{vhost}/{name}/find", tag = "documents",
    request_body = schemas::FindQuery, responses((status = 200, body = Vec<schemas::FieldTable>))))]
pub(crate) async fn find(reader: CollectionReader, Body(body): Body<Box<RawValue>>) -> Reply {
    let parse = |body: &str| DocumentQuery::find(body, Some(LIMIT_DEFAULT));
    reader
        .respond(body, parse, Format::Array, Some(LIMIT_DEFAULT))
        .await
}

/// Counts the documents that match a MongoDB filter.
#[cfg_attr(test, utoipa::path(post, path = "/api/collections/{vhost}/{name}/count", tag = "documents",
    request_body = schemas::CountQuery, responses((status = 200, body = schemas::DocumentCount))))]
pub(crate) async fn count(reader: CollectionReader, Body(body): Body<Box<RawValue>>) -> Reply {
    reader
        .respond(body, DocumentQuery::count, Format::Object, None)
        .await
}

/// Runs a MongoDB aggregation pipeline.
#[cfg_attr(test, utoipa::path(post, path = "/api/collections/{vhost}/{name}/aggregate", tag = "documents",
    request_body = schemas::AggregateQuery, responses((status = 200, body = Vec<schemas::FieldTable>))))]
pub(crate) async fn aggregate(reader: CollectionReader, Body(body): Body<Box<RawValue>>) -> Reply {
    reader
        .respond(body, DocumentQuery::aggregate, Format::Array, None)
        .await
}

/// Like `find`, but streams one document per line, with no default limit and no time limit.
///
/// If it fails after the first bytes, the connection is closed before the response is complete.
#[cfg_attr(test, utoipa::path(post, path = "/api/collections/{vhost}/{name}/export", tag = "documents",
    request_body = schemas::FindQuery,
    responses((status = 200, content_type = "application/x-ndjson", body = String))))]
pub(crate) async fn export(reader: CollectionReader, Body(body): Body<Box<RawValue>>) -> Reply {
    let parse = |body: &str| DocumentQuery::find(body, None);
    reader.respond(body, parse, Format::Lines, None).await
}

/// A caller that may read the path's collection.
pub(crate) struct CollectionReader {
    collections: Arc<CollectionAccess>,
    source: Source,
}

enum Source {
    Stored(CollectionName),
    /// The virtual collection `_mqtt` or `_amqp`, which is generated from the broker's state.
    Broker(BrokerState),
}

impl FromRequestParts<Admin> for CollectionReader {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        let collections = CollectionAccess::from_request_parts(parts, admin).await?;
        let Path((_, name)) = Path::<(String, String)>::from_request_parts(parts, admin).await?;
        let source = if let Some(state) = BrokerState::from_name(&name) {
            collections.request.caller.require_administrator()?;
            Source::Broker(state)
        } else {
            Source::Stored(collections.require_permission(&name, Right::Read).await?)
        };
        Ok(Self {
            collections: Arc::new(collections),
            source,
        })
    }
}

impl CollectionReader {
    /// Runs a query and responds with its result. `limit` is the default limit that `parse`
    /// applies.
    async fn respond(
        self,
        body: Box<RawValue>,
        parse: fn(&str) -> Result<DocumentQuery, Error>,
        format: Format,
        limit: Option<u64>,
    ) -> Reply {
        // Parsing runs on a blocking thread, because a large query takes long. It comes first, so
        // that an invalid query fails without waiting for the sink to catch up.
        let (query, body) = run_blocking(move || Ok((parse(body.get())?, body))).await?;
        if let Source::Stored(name) = &self.source {
            self.collections
                .wait_for_ingest(std::slice::from_ref(name))
                .await?;
        }

        let request = &self.collections.request;
        // Permits limit the number of concurrent queries. Exports have separate permits and no
        // deadline.
        let permit = match format {
            Format::Lines => QueryPermit::acquire_for_export(&request.caller).await?,
            Format::Array | Format::Object => QueryPermit::acquire(&request.caller).await?,
        };
        let stopping = request.node.stopping.subscribe();
        let collections = Arc::clone(&self.collections);
        let deadline = permit.deadline;
        let names = Arc::new(Mutex::new(self.names().to_vec()));
        let is_truncated = Arc::new(AtomicBool::new(false));
        let truncation_flag = Arc::clone(&is_truncated);
        let mut response = results::respond(format, move |chunks| {
            permit.spawn_query(collections, names, move || {
                let check = || self.check_before_sending();
                let mut writer = ChunkWriter::new(format, chunks, &check, stopping, deadline);
                self.write_documents(
                    &query,
                    &body,
                    limit,
                    deadline,
                    &mut writer,
                    &truncation_flag,
                )?;
                writer.finish()
            })
        })
        .await?;

        if is_truncated.load(Ordering::SeqCst) {
            response
                .headers_mut()
                .insert(TRUNCATED_HEADER, HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    /// Writes the query's documents, and sets `truncation_flag` if the default `limit` omits some.
    fn write_documents(
        &self,
        query: &DocumentQuery,
        body: &RawValue,
        limit: Option<u64>,
        deadline: Option<Instant>,
        writer: &mut ChunkWriter<'_>,
        truncation_flag: &AtomicBool,
    ) -> Result<(), ApiError> {
        let mut unchecked_limit = limit;
        let mut count = 0_u64;
        let mut failure = None;
        self.run(query, body, deadline, &mut |document: &str| {
            count += 1;
            // The header `Menzil-Truncated` must be decided before the first chunk is sent.
            // A second query therefore looks beyond the limit, once, when the limit is
            // reached or the first chunk is about to be full.
            if let Some(limit) = unchecked_limit
                && (count == limit || writer.would_fill_chunk(document))
            {
                unchecked_limit = None;
                match self.exceeds_limit(body, limit, deadline) {
                    Ok(exceeds) => truncation_flag.store(exceeds, Ordering::SeqCst),
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                }
            }
            writer.push(document)
        })?;
        failure.map_or(Ok(()), Err)
    }

    /// Returns whether a `find` has no limit of its own, and more than `limit` results.
    fn exceeds_limit(
        &self,
        body: &RawValue,
        limit: u64,
        deadline: Option<Instant>,
    ) -> Result<bool, ApiError> {
        let mut has_more = false;
        if let Some(query) = DocumentQuery::first_beyond_limit(body.get(), limit)? {
            self.run(&query, body, deadline, &mut |_: &str| {
                has_more = true;
                ControlFlow::Break(())
            })?;
        }
        Ok(has_more)
    }

    /// Returns the stored collections that the query reads.
    fn names(&self) -> &[CollectionName] {
        match &self.source {
            Source::Stored(name) => std::slice::from_ref(name),
            Source::Broker(_) => &[],
        }
    }

    /// Runs a query, and calls `each` with every resulting document until it breaks.
    fn run(
        &self,
        query: &DocumentQuery,
        body: &RawValue,
        deadline: Option<Instant>,
        each: &mut EachDocument<'_>,
    ) -> Result<(), ApiError> {
        match &self.source {
            Source::Stored(name) => {
                let sink = self.collections.sink_for_collection(name)?;
                query.run(Documents::Stored(&*sink, name), deadline, each)?;
            }
            Source::Broker(state) => {
                // The generator uses the filter only to skip documents that cannot match.
                let body: Value = serde_json::from_str(body.get()).unwrap_or_default();
                let filter = body.get("filter").unwrap_or(&Value::Null);
                let mut generate = |emit: &mut dyn FnMut(Value) -> ControlFlow<()>| {
                    state.generate(&self.collections.request, filter, emit);
                };
                query.run(Documents::Generated(&mut generate), deadline, each)?;
            }
        }
        Ok(())
    }

    /// Runs before each part of a result is sent: the caller must still be allowed to read it, and
    /// the broker's state in it must be committed. Blocks the thread.
    fn check_before_sending(&self) -> Result<(), ApiError> {
        let request = &self.collections.request;
        Handle::current().block_on(check_access(&self.collections, self.names()))?;
        if let Source::Broker(_) = self.source {
            request
                .node
                .log
                .sync_blocking(&request.shard.commit_progress)?;
        }
        Ok(())
    }
}
