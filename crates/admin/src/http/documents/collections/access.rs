//! Permission checks on collections, and the wait for acknowledged messages before a query.
//!
//! A collection holds messages as JSON documents, in a database that is called the sink. Messages
//! wait in the collection's backlog until the sink has stored them.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use menzil_core::{Right, Subject};
use menzil_documents::Error;
use menzil_documents::sink::Sink;
use menzil_ingest::Ingest;
use menzil_model::CollectionName;
use tokio::runtime::Handle;

use super::broker_state::BrokerState;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, object_not_found};
use crate::http::request::read_request::text;

/// A caller's access to the collections of the path's `{vhost}`.
pub(crate) struct CollectionAccess {
    pub(super) request: VhostRequest,
    pub(super) ingest: Arc<Ingest>,
}

impl FromRequestParts<Admin> for CollectionAccess {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        Ok(Self {
            request: VhostRequest::from_request_parts(parts, admin).await?,
            ingest: Arc::clone(&admin.ingest),
        })
    }
}

impl CollectionAccess {
    /// Validates a name, and requires the permission that a queue of that name would need.
    pub(super) async fn require_permission(
        &self,
        name: &str,
        right: Right,
    ) -> Result<CollectionName, ApiError> {
        if BrokerState::from_name(name).is_some() {
            return Err(ApiError::bad_request(format_args!(
                "collection '{name}' shows the broker's state and cannot be changed"
            )));
        }
        let name = name.parse().map_err(ApiError::bad_request)?;
        if self.has_permission(&name, right).await? {
            return Ok(name);
        }
        let right = right.name();
        Err(ApiError::not_authorised(format_args!(
            "user '{}' needs {right} permission on collection '{name}'",
            self.request.caller.name()
        )))
    }

    /// Validates a name and requires configure permission on it. It then waits for the sink, which
    /// may not yet have created the table of a new collection. A timeout of that wait is ignored.
    pub(super) async fn prepare_index_change(
        &self,
        name: &str,
    ) -> Result<CollectionName, ApiError> {
        let name = self.require_permission(name, Right::Configure).await?;
        let _lag = self.wait_for_ingest(std::slice::from_ref(&name)).await;
        Ok(name)
    }

    /// Returns whether the caller may read the collection. Blocks the thread.
    pub(super) fn may_read_blocking(&self, name: &CollectionName) -> Result<bool, ApiError> {
        Handle::current().block_on(self.has_permission(name, Right::Read))
    }

    /// Waits until these collections have everything that was acknowledged so far, or fails with
    /// 503.
    pub(super) async fn wait_for_ingest(&self, names: &[CollectionName]) -> Result<(), ApiError> {
        self.ingest
            .caught_up(&self.request.shard, |name| names.contains(name))
            .await
            .map_err(|lag| ApiError::ingest_lagging(lag.messages, &lag))
    }

    /// Like [`Self::wait_for_ingest`], for the wanted collections that the caller may read.
    pub(super) async fn wait_for_readable_ingest(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        let mut names = Vec::new();
        for backlog in self.ingest.backlogs(&self.request.shard) {
            if is_wanted(backlog.collection.as_str())
                && self
                    .has_permission(&backlog.collection, Right::Read)
                    .await?
            {
                names.push(backlog.collection);
            }
        }
        self.wait_for_ingest(&names).await
    }

    pub(super) fn sink(&self) -> Result<Arc<dyn Sink>, Error> {
        self.ingest.sink(&self.request.shard)
    }

    /// Returns the sink, or fails with 404 unless a collection has exactly this name. Permissions
    /// are case-sensitive, while SQLite's table names are not. Blocks the thread.
    pub(super) fn sink_for_collection(
        &self,
        name: &CollectionName,
    ) -> Result<Arc<dyn Sink>, ApiError> {
        let sink = self.sink()?;
        let shard = &self.request.shard;
        let backlogs = self.ingest.backlogs(shard);
        let has_backlog = backlogs.iter().any(|backlog| backlog.collection == *name);
        if has_backlog
            || sink
                .collections()?
                .iter()
                .any(|stored| stored.name == *name)
        {
            return Ok(sink);
        }
        let name = name.as_str().as_bytes();
        Err(object_not_found("collection", name, &text(&shard.name)))
    }

    async fn has_permission(&self, name: &CollectionName, right: Right) -> Result<bool, ApiError> {
        let subject = Subject::Queue(name.as_str().as_bytes(), right);
        self.request.has_permission(subject).await
    }
}
