//! The context of a request that reads objects of virtual hosts, and helpers for its JSON.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use menzil_core::Applied;
use menzil_model::{Name, text_of};
use menzil_node::auth::users::Tag;
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::Semaphore;

use crate::history::Lengths;
use crate::http::Admin;
use crate::http::objects::queue_snapshot::{QueueSnapshot, Watched};
use crate::http::prelude::*;
use crate::http::response::rates::Rates;

/// Who asks, for what, and where: in the path's `{vhost}`, else in all that the caller sees.
pub(crate) struct ReadRequest {
    pub(crate) node: Arc<Node>,
    pub(crate) history: Arc<crate::history::History>,
    pub(crate) doctor: Arc<crate::doctor::Doctor>,
    pub(crate) caller: Caller,
    pub(crate) query: Query,
    pub(crate) shards: Vec<Arc<ShardDriver>>,
    watched: Option<Watched>,
}

impl FromRequestParts<Admin> for ReadRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, admin).await?;
        let Ok(query) = Query::from_request_parts(parts, admin).await;
        let shards = match vhost_of(parts).await? {
            Some(vhost) => vec![caller.seen_shard(&admin.node, &vhost)?],
            None => caller.seen_shards(&admin.node),
        };
        Ok(Self {
            node: Arc::clone(&admin.node),
            history: Arc::clone(&admin.history),
            doctor: Arc::clone(&admin.doctor),
            caller,
            query,
            shards,
            watched: parts.extensions.get().cloned(),
        })
    }
}

/// The path's `{vhost}`.
pub(crate) async fn vhost_of(parts: &mut Parts) -> Result<Option<String>, ApiError> {
    let Path(all) = Path::<Vec<(String, String)>>::from_request_parts(parts, &()).await?;
    Ok(all
        .into_iter()
        .find_map(|(key, value)| (key == "vhost").then_some(value)))
}

impl ReadRequest {
    /// Works the answer out when it is its turn: however many ask, few copy and sort at once.
    pub(crate) async fn answer(
        self,
        work: impl FnOnce(&Self, &Rates<'_>) -> Reply + Send + 'static,
    ) -> Reply {
        static TURNS: Semaphore = Semaphore::const_new(2);
        let own = Arc::clone(&self.caller.quota.read_requests)
            .acquire_owned()
            .await;
        let turn = TURNS.acquire().await;
        blocking(move || {
            let _turns = (own, turn);
            work(&self, &Rates::new(&self.node, &self.history, &self.query)?)
        })
        .await
    }

    /// The queues of a virtual host. Blocks the thread.
    pub(crate) fn queues(&self, shard: &ShardDriver) -> Arc<QueueSnapshot> {
        match &self.watched {
            Some(watched) => watched.snapshot(shard),
            None => Arc::new(QueueSnapshot::of(shard)),
        }
    }

    /// The sum of their lengths. Blocks the thread.
    pub(crate) fn lengths(&self, shard: &ShardDriver) -> Lengths {
        match &self.watched {
            Some(watched) => watched.snapshot(shard).lengths,
            None => Lengths::of(menzil_node::monitoring::views::queues(shard)),
        }
    }

    /// The one that the path names.
    pub(crate) fn shard(&self) -> Result<&Arc<ShardDriver>, ApiError> {
        found(self.shards.first())
    }

    /// Without the tag `monitoring` a user sees only its own.
    pub(crate) fn sees(&self, connection: &ConnectionView) -> bool {
        let place = self
            .shards
            .binary_search_by(|one| one.name.cmp(&connection.shard.name));
        place.is_ok() && (self.caller.has(Tag::Monitoring) || self.caller.owns(connection))
    }
}

/// 404 without it.
pub(crate) fn found<T>(object: Option<T>) -> Result<T, ApiError> {
    object.ok_or_else(ApiError::not_found)
}

pub(crate) fn text(name: &Name) -> String {
    text_of(name.as_bytes())
}

/// Adds the fields of one JSON object to another.
pub(crate) fn extend(object: &mut Value, more: Value) {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
}

/// RabbitMQ leaves these fields out where no policy applies.
pub(crate) fn add_policies(object: &mut Value, applied: &Applied) {
    for (field, policy) in [
        ("policy", &applied.policy),
        ("operator_policy", &applied.operator_policy),
    ] {
        if let Some(policy) = policy {
            extend(object, json!({ field: text(policy) }));
        }
    }
}
