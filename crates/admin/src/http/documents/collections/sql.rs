//! `/api/sql`: read-only SQL on the SQLite sink.
//!
//! A collection holds messages as JSON documents, in a database that is called the sink.

use std::cell::Cell;

use menzil_model::CollectionName;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::access::CollectionAccess;
use super::turn::{QueryPermit, check_access};
use crate::http::prelude::*;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SqlQuery {
    /// One read-only statement. Each collection is a table with `id`, `topic`, `received_at` and
    /// `doc`.
    query: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SqlRows {
    columns: Vec<String>,
    rows: Vec<Vec<Value>>,
}

/// Runs one read-only SQL query on the collections of a virtual host.
///
/// Needs read permission on each collection that it reads. The limits are 10 s and 10,000 rows.
/// With the PostgreSQL sink it answers 400: use psql.
#[cfg_attr(test, utoipa::path(post, path = "/api/sql/{vhost}", tag = "documents", request_body = SqlQuery,
    responses((status = 200, body = SqlRows))))]
pub(crate) async fn run(
    collections: CollectionAccess,
    Body(SqlQuery { query }): Body<SqlQuery>,
) -> Reply {
    // Find the collections that the statement may read by searching its text for their names.
    let text = query.to_ascii_lowercase();
    let is_named = move |name: &str| text.contains(&name.to_ascii_lowercase());
    // Wait until those collections have all acknowledged messages. With `ingest_url`, the sink is
    // PostgreSQL, which refuses SQL queries anyway.
    if collections.request.node.settings.ingest_url.is_empty() {
        collections.wait_for_readable_ingest(&is_named).await?;
    }
    let sink = collections.sink()?;
    let collections = Arc::new(collections);
    let permit = QueryPermit::acquire(&collections.request.caller).await?;
    let names = Arc::new(Mutex::new(Vec::new()));
    let running = permit.spawn_query(Arc::clone(&collections), Arc::clone(&names), move || {
        // The callback can only return a Boolean, so the error of an authorization backend is kept
        // here.
        let backend_error = Cell::new(None);
        let may_read = |name: &CollectionName| {
            let may_read = collections.may_read_blocking(name).unwrap_or_else(|error| {
                backend_error.set(Some(error));
                false
            });
            if may_read && is_named(name.as_str()) {
                names.lock().push(name.clone());
            }
            may_read
        };
        let result = sink
            .sql(&query, &may_read)
            .map_err(|error| backend_error.take().unwrap_or_else(|| error.into()))?;
        // The permissions may have changed while the query ran.
        let names = names.lock().clone();
        Handle::current().block_on(check_access(&collections, &names))?;
        ok(&SqlRows {
            columns: result.columns,
            rows: result.rows,
        })
    });
    running.await
}
