//! The context of a request that reads objects of virtual hosts, and helpers for its JSON.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use menzil_core::Applied;
use menzil_model::{Name, text_of};
use menzil_node::auth::users::Tag;
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::queue_totals::QueueTotals;
use tokio::sync::Semaphore;

use crate::http::Admin;
use crate::http::objects::queue_snapshot::{LiveRequest, QueueSnapshot};
use crate::http::prelude::*;
use crate::http::response::rates::Rates;

/// The context of a read: the caller, the query and the virtual hosts to read.
pub(crate) struct ReadRequest {
    pub(crate) node: Arc<Node>,
    /// The recorded samples from which rates are computed.
    pub(crate) history: Arc<crate::history::History>,
    /// The broker's self-diagnosis, which also tracks the activity of consumers.
    pub(crate) doctor: Arc<crate::doctor::Doctor>,
    pub(crate) caller: Caller,
    pub(crate) query: Query,
    /// The virtual host that the path names, or else all that are visible to the caller.
    pub(crate) shards: Vec<Arc<ShardDriver>>,
    /// Set if `/api/live` repeats the request, which may then use a shared snapshot of the queues.
    pub(crate) live_request: Option<LiveRequest>,
}

impl FromRequestParts<Admin> for ReadRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, admin).await?;
        let Ok(query) = Query::from_request_parts(parts, admin).await;
        let shards = match path_vhost(parts).await? {
            Some(vhost) => vec![caller.visible_shard(&admin.node, &vhost)?],
            None => caller.visible_shards(&admin.node),
        };
        Ok(Self {
            node: Arc::clone(&admin.node),
            history: Arc::clone(&admin.history),
            doctor: Arc::clone(&admin.doctor),
            caller,
            query,
            shards,
            live_request: parts.extensions.get().cloned(),
        })
    }
}

/// Returns the `{vhost}` parameter of the path, if the route has one.
pub(crate) async fn path_vhost(parts: &mut Parts) -> Result<Option<String>, ApiError> {
    let Path(parameters) = Path::<Vec<(String, String)>>::from_request_parts(parts, &()).await?;
    Ok(parameters
        .into_iter()
        .find_map(|(key, value)| (key == "vhost").then_some(value)))
}

impl ReadRequest {
    /// Builds the response on a blocking thread. Copying and sorting are expensive, so only a few
    /// requests run at once.
    pub(crate) async fn respond_with(
        self,
        work: impl FnOnce(&Self, &Rates<'_>) -> Reply + Send + 'static,
    ) -> Reply {
        static PERMITS: Semaphore = Semaphore::const_new(2);
        // The user's permit comes first, so that one user cannot hold both global permits.
        let user_permit = Arc::clone(&self.caller.quota.object_listings)
            .acquire_owned()
            .await;
        let global_permit = PERMITS.acquire().await;
        run_blocking(move || {
            let _permits = (user_permit, global_permit);
            work(&self, &Rates::new(&self.node, &self.history, &self.query)?)
        })
        .await
    }

    /// Returns the queues of a virtual host. Blocks the thread.
    pub(crate) fn queues(&self, shard: &ShardDriver) -> Arc<QueueSnapshot> {
        match &self.live_request {
            Some(live_request) => live_request.snapshot(shard),
            None => Arc::new(QueueSnapshot::from_shard(shard)),
        }
    }

    /// Whether the request belongs to a live stream, which shares its snapshots.
    pub(crate) fn is_live(&self) -> bool {
        self.live_request.is_some()
    }

    /// Returns the total length of a virtual host's queues. Blocks the thread.
    pub(crate) fn queue_totals(&self, shard: &ShardDriver) -> QueueTotals {
        match &self.live_request {
            Some(live_request) => live_request.snapshot(shard).lengths,
            None => shard.queue_totals(),
        }
    }

    /// Returns the virtual host that the path names.
    pub(crate) fn shard(&self) -> Result<&Arc<ShardDriver>, ApiError> {
        or_not_found(self.shards.first())
    }

    /// Returns whether the connection is visible to the caller. Users without the `monitoring` tag
    /// see only their own connections.
    pub(crate) fn can_see_connection(&self, connection: &ConnectionView) -> bool {
        // The shards are sorted by name.
        let is_in_selected_vhost = self
            .shards
            .binary_search_by(|shard| shard.name.cmp(&connection.shard.name))
            .is_ok();
        is_in_selected_vhost
            && (self.caller.has_tag(Tag::Monitoring) || self.caller.owns_connection(connection))
    }
}

/// Converts `None` into a 404.
pub(crate) fn or_not_found<T>(object: Option<T>) -> Result<T, ApiError> {
    object.ok_or_else(ApiError::not_found)
}

pub(crate) fn text(name: &Name) -> String {
    text_of(name.as_bytes())
}

/// Adds the fields of one JSON object to another.
pub(crate) fn extend_object(object: &mut Value, fields: Value) {
    if let (Some(object), Value::Object(fields)) = (object.as_object_mut(), fields) {
        object.extend(fields);
    }
}

/// Adds the names of the policies that apply. As in RabbitMQ, a field is omitted if there is no
/// such policy.
pub(crate) fn add_policies(object: &mut Value, applied: &Applied) {
    for (field, policy) in [
        ("policy", &applied.policy),
        ("operator_policy", &applied.operator_policy),
    ] {
        if let Some(policy) = policy {
            extend_object(object, json!({ field: text(policy) }));
        }
    }
}
