//! `/api/collections`: lists and deletes collections of documents, and manages their indexes.
//!
//! A collection holds messages as JSON documents, in a database that is called the sink. Ingest
//! rules select those messages, which wait in the collection's backlog until the sink has stored
//! them.
//!
//! Invariant: a permission is checked before the existence of a collection, so that an error
//! reveals no name.

mod access;
mod broker_state;
pub(crate) mod corrections;
pub(crate) mod queries;
mod results;
pub(crate) mod series;
pub(crate) mod sql;
mod turn;

use std::collections::BTreeMap;

use axum::Extension;
use menzil_base::log;
use menzil_core::Right;
use menzil_documents::{Error, query};
use menzil_ingest::series_size::SeriesSize;
use menzil_model::CollectionName;

use crate::http::objects::queue_snapshot::LiveRequest;
use crate::http::prelude::*;
use crate::http::request::change::not_found_with_reason;
use access::CollectionAccess;

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Collection {
    name: String,
    /// The number of documents; null if the sink is unavailable.
    count: Option<u64>,
    /// The size of the documents as JSON; null if the sink is unavailable.
    bytes: Option<u64>,
    /// The disk space of the series and their rollups; null if there are none or it is unknown.
    series_bytes: Option<u64>,
    /// The paths that have an index.
    indexes: Vec<String>,
    /// Messages that are accepted and not yet in the sink.
    backlog: u64,
    /// Publishes that were refused because the backlog was full.
    refused: u64,
    /// Messages that were dropped because the backlog was full.
    dropped: u64,
    /// Payloads that could not be read as JSON. Like `refused`, it starts at 0 with the process.
    not_json: u64,
    /// Documents that are stored under their arrival time, because the time that the device
    /// reported was not usable.
    bad_times: u64,
    /// Numeric values that were added to no time series, because of a limit.
    series_skipped: u64,
    /// The sink's error; null while it works.
    error: Option<String>,
}

/// Lists the collections that the caller may read.
///
/// It waits for acknowledged messages like a query, but also answers if the sink lags or is down.
#[cfg_attr(test, utoipa::path(get, path = "/api/collections/{vhost}", tag = "documents",
    responses((status = 200, body = Listing<Collection>))))]
pub(crate) async fn list(
    collections: CollectionAccess,
    query: Query,
    live_request: Option<Extension<LiveRequest>>,
) -> Reply {
    // Wait for the backlogs of all collections, and ignore a timeout. A request from `/api/live`
    // does not wait, because that would delay the other requests of its event stream.
    if live_request.is_none() {
        let _lag = collections.wait_for_readable_ingest(|_| true).await;
    }
    run_blocking(move || query.list_response(list_readable(&collections)?)).await
}

/// Deletes a collection with its documents and indexes.
///
/// Needs configure permission on its name. Delete the rules that name it first.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/collections/{vhost}/{name}", tag = "documents")
)]
pub(crate) async fn delete(
    collections: CollectionAccess,
    Path((_, name)): Path<(String, String)>,
) -> Reply {
    let name = collections
        .require_permission(&name, Right::Configure)
        .await?;
    run_blocking(move || {
        // This fails with 404 unless a collection has exactly this name.
        collections.sink_for_collection(&name)?;
        collections
            .ingest
            .drop_collection(&collections.request.shard, &name)?;
        log_change("collection deleted", &collections, &name, &[]);
        no_content()
    })
    .await
}

/// Makes this broker the owner of the virtual host's PostgreSQL schema.
///
/// The previous owner can no longer use it. Needs the administrator tag.
#[cfg_attr(
    test,
    utoipa::path(put, path = "/api/collections/{vhost}/_owner", tag = "documents")
)]
pub(crate) async fn take_over(caller: Caller, collections: CollectionAccess) -> Reply {
    run_blocking(move || {
        collections.sink()?.take_over()?;
        log::info(
            "PostgreSQL schema taken over",
            &[
                ("vhost", &collections.request.shard.name),
                ("by", &caller.name()),
            ],
        );
        no_content()
    })
    .await
}

/// Creates the index of a dotted path, and answers when it is built.
///
/// Needs configure permission on the collection's name.
#[cfg_attr(
    test,
    utoipa::path(
        put,
        path = "/api/collections/{vhost}/{name}/indexes/{path}",
        tag = "documents"
    )
)]
pub(crate) async fn create_index(
    collections: CollectionAccess,
    Path((_, name, path)): Path<(String, String, String)>,
) -> Reply {
    let name = collections.prepare_index_change(&name).await?;
    run_blocking(move || {
        let is_new = query::create_index(&*collections.sink_for_collection(&name)?, &name, &path)?;
        collections
            .ingest
            .replicate_indexes(&collections.request.shard, &name)?;
        if is_new {
            log_change("index created", &collections, &name, &[("path", &path)]);
        }
        created(is_new)
    })
    .await
}

/// Deletes the index of a dotted path. Needs configure permission on the collection's name.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/collections/{vhost}/{name}/indexes/{path}",
        tag = "documents"
    )
)]
pub(crate) async fn delete_index(
    collections: CollectionAccess,
    Path((_, name, path)): Path<(String, String, String)>,
) -> Reply {
    let name = collections.prepare_index_change(&name).await?;
    run_blocking(move || {
        collections
            .sink_for_collection(&name)?
            .drop_index(&name, &path)?;
        collections
            .ingest
            .replicate_indexes(&collections.request.shard, &name)?;
        log_change("index deleted", &collections, &name, &[("path", &path)]);
        no_content()
    })
    .await
}

/// Returns the collections that the caller may read, ordered by name. A collection is listed if the
/// sink has it or an ingest rule names it. Blocks the thread.
fn list_readable(collections: &CollectionAccess) -> Result<Vec<Value>, ApiError> {
    let stored = collections.sink().and_then(|sink| sink.collections());
    let failure = stored.as_ref().err().cloned();
    let mut by_name = BTreeMap::<CollectionName, Collection>::new();
    // Flaws are the counters of messages that could not be stored as their rule intends.
    let mut flaws = collections.ingest.flaws(&collections.request.shard);
    if failure.is_none()
        && let Ok(sink) = collections.sink()
    {
        let sizes = flaws
            .iter()
            .filter_map(|(name, flaws)| Some((name.clone(), flaws.series_size.clone()?)));
        SeriesSize::refresh(sink, sizes.collect());
    }
    for backlog in collections.ingest.backlogs(&collections.request.shard) {
        let flaws = flaws.remove(&backlog.collection).unwrap_or_default();
        // A collection that the sink does not list is empty. If the sink is down, its size is
        // unknown.
        let default_size = failure.is_none().then_some(0);
        let collection = Collection {
            count: default_size,
            bytes: default_size,
            series_bytes: flaws.series_size.as_ref().and_then(SeriesSize::bytes),
            backlog: backlog.messages,
            refused: backlog.refused,
            dropped: backlog.dropped,
            not_json: flaws.not_json.total,
            bad_times: flaws.invalid_times.total,
            series_skipped: flaws.skipped_readings.total,
            error: backlog
                .error
                .or_else(|| failure.as_ref().map(Error::to_string)),
            ..Collection::default()
        };
        by_name.insert(backlog.collection, collection);
    }

    for info in stored.unwrap_or_default() {
        let collection = by_name.entry(info.name).or_default();
        collection.count = Some(info.count);
        collection.bytes = Some(info.bytes);
        collection.indexes = info.indexes;
    }

    let mut listed = Vec::new();
    for (name, mut collection) in by_name {
        if collections.may_read_blocking(&name)? {
            collection.name = name.to_string();
            listed.push(json!(collection));
        }
    }
    match failure {
        // An empty list would say that there are no collections.
        Some(failure) if listed.is_empty() => Err(failure.into()),
        Some(_) | None => Ok(listed),
    }
}

fn log_change(
    message: &str,
    collections: &CollectionAccess,
    name: &CollectionName,
    extra_fields: &[log::Field<'_>],
) {
    let request = &collections.request;
    let name = name.to_string();
    let user = request.caller.name();
    let fields: [log::Field<'_>; 3] = [
        ("vhost", &request.shard.name),
        ("collection", &name),
        ("by", &user),
    ];
    log::info(message, &[&fields[..], extra_fields].concat());
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(reason) => Self::bad_request(reason),
            Error::NotFound(reason) => not_found_with_reason(&reason),
            Error::Denied(reason) => Self::not_authorised(reason),
            Error::Unavailable(reason) => Self::unavailable(reason),
        }
    }
}
