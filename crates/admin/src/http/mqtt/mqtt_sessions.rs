//! `/api/mqtt/sessions`: lists, shows and deletes online and offline sessions, with the same access
//! rules as connections.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers.

use std::borrow::Cow;
use std::cell::Cell;

use bytes::Bytes;
use menzil_base::log;
use menzil_core::{Options, SessionOwner, SessionSummary, Shard};
use menzil_model::fact::Subscription;
use menzil_model::{Name, text_of};
use menzil_node::auth::users::Tag;
use menzil_node::driver::connection_view::connection;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use menzil_node::storage::commit_log::NotLeader;

use crate::ages::MessageAges;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::message_bound;
use crate::http::request::read_request::{ReadRequest, extend_object, or_not_found, text};
use crate::http::response::list::ListItem;

/// Lists MQTT sessions. Users without the `monitoring` tag see only their own.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/sessions", tag = "mqtt",
    params(("connected" = Option<bool>, Query, description = "Only online (`true`) or offline (`false`) sessions")),
    responses((status = 200, body = Listing<MqttSession>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .respond_with(|request, _| list_sessions(request))
        .await
}

/// Lists the MQTT sessions of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/sessions/{vhost}", tag = "mqtt",
    params(("connected" = Option<bool>, Query, description = "Only online (`true`) or offline (`false`) sessions")),
    responses((status = 200, body = Listing<MqttSession>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Returns an MQTT session and its subscriptions.
#[cfg_attr(test, utoipa::path(get, path = "/api/mqtt/sessions/{vhost}/{client_id}", tag = "mqtt",
    responses((status = 200, body = MqttSession))))]
pub(crate) async fn show(
    request: ReadRequest,
    Path((_, client_id)): Path<(String, String)>,
) -> Reply {
    request
        .respond_with(move |request, _| session_reply(request, client_id.as_bytes()))
        .await
}

/// Deletes a session and its queued messages, closes its connection and publishes its will.
#[cfg_attr(test, utoipa::path(delete, path = "/api/mqtt/sessions/{vhost}/{client_id}", tag = "mqtt", params(
    ("if-messages-at-most" = Option<u64>, Query, description = "Answer 409 rather than delete more messages than this, including `shared_queued`"),
)))]
pub(crate) async fn delete(
    request: VhostRequest,
    Path((_, client_id)): Path<(String, String)>,
    query: Query,
) -> Reply {
    let bound = message_bound::from_query(&query)?;
    run_blocking(move || {
        let logged_id = Name::truncated_from(client_id.as_bytes());
        // The limit of `if-messages-at-most` is checked while the shard is locked. This flag tells
        // afterwards whether the limit prevented the deletion.
        let exceeds_bound = Cell::new(false);
        let is_within_bound = |shard: &Shard, session: &SessionSummary| {
            let shared_queued = shard.shared_backlog_of(&session.client_id);
            exceeds_bound.set(session.ready + session.in_flight + shared_queued > bound);
            !exceeds_bound.get()
        };
        let deleted_count = delete_sessions(
            &request,
            [client_id.into()],
            is_within_bound,
            ("client_id", &logged_id),
        )?;
        match deleted_count {
            0 if exceeds_bound.get() => Err(message_bound::exceeded_error(bound, 0)),
            0 => Err(ApiError::not_found()),
            _ => no_content(),
        }
    })
    .await
}

/// Deletes the sessions whose clients have been offline for a given time.
#[cfg_attr(test, utoipa::path(delete, path = "/api/mqtt/sessions/{vhost}", tag = "mqtt", params(
    ("away_seconds" = u64, Query, description = "Minimum time offline, in seconds; 0 deletes all offline sessions"),
),
    responses((status = 200, body = DeletedCount))))]
pub(crate) async fn delete_away(request: VhostRequest, query: Query) -> Reply {
    let seconds = query.number("away_seconds")?.ok_or_else(|| {
        ApiError::bad_request("away_seconds: required; specify the minimum time offline")
    })?;
    let cutoff_ms = request
        .shard
        .now_ms(&request.node)
        .saturating_sub(seconds.saturating_mul(1000));
    run_blocking(move || {
        // A bridge's session is kept, because it is offline whenever the bridge is paused or the
        // remote broker is down.
        let is_offline_long_enough = |session: &SessionSummary| {
            session.left_at.is_some_and(|at| at <= cutoff_ms)
                && SessionOwner::decode(&session.user) != SessionOwner::bridge()
        };
        let client_ids = views::sessions(&request.shard)
            .filter(is_offline_long_enough)
            .map(|session| session.client_id);
        let count = delete_sessions(
            &request,
            client_ids,
            // Check again under the lock, because the client may have reconnected meanwhile.
            |_, session| is_offline_long_enough(session),
            ("away_seconds", &seconds),
        )?;
        ok(&DeletedCount { deleted: count })
    })
    .await
}

/// Deletes the sessions of `client_ids` that pass `is_selected` and that the caller may delete, and
/// returns their number. `selection_field` describes the selection in the log.
fn delete_sessions(
    request: &VhostRequest,
    client_ids: impl IntoIterator<Item = Bytes>,
    is_selected: impl Fn(&Shard, &SessionSummary) -> bool,
    selection_field: log::Field<'_>,
) -> Result<usize, NotLeader> {
    let caller = &request.caller;
    let shard = &request.shard;
    let may_delete = session_access(&request.node, caller, Tag::Administrator);
    let count = shard.delete_sessions(&request.node, client_ids, |shard, session| {
        may_delete(session) && is_selected(shard, session)
    })?;
    if count > 0 {
        log::info(
            "MQTT sessions deleted by an operator",
            &[
                ("vhost", &shard.name),
                selection_field,
                ("count", &count),
                ("by", &caller.name()),
            ],
        );
    }
    Ok(count)
}

/// Returns a predicate for the sessions that the caller may access: all of them if it has `tag`,
/// and otherwise its own.
///
/// Sessions stored by version 0.1.0 are `Unmarked`: they do not say whether their client was
/// anonymous. If such a session has the user name that anonymous clients get, it belongs to no user
/// until it is resumed.
pub(crate) fn session_access(
    node: &Node,
    caller: &Caller,
    tag: Tag,
) -> impl Fn(&SessionSummary) -> bool {
    let may_access_all = caller.has_tag(tag);
    let name = &caller.identity.name;
    let is_ambiguous = menzil_node::auth::sessions::anonymous::is_anonymous_name(node, name);
    move |session| {
        may_access_all
            || match SessionOwner::decode(&session.user) {
                SessionOwner::Anonymous(_) | SessionOwner::Unverified { .. } => false,
                SessionOwner::User(user) | SessionOwner::Certificate(user) => user == *name,
                SessionOwner::Unmarked(user) => user == *name && !is_ambiguous,
            }
    }
}

fn list_sessions(request: &ReadRequest) -> Reply {
    let may_see = session_access(&request.node, &request.caller, Tag::Monitoring);
    let connected = match request.query.text("connected") {
        Some(_) => Some(request.query.strict_flag("connected")?),
        None => None,
    };
    let is_listed = |session: &SessionSummary| {
        may_see(session) && connected.is_none_or(|wanted| wanted == session.connection.is_some())
    };
    let mut items = Vec::new();
    for shard in &request.shards {
        let sessions = views::sessions(shard).filter(is_listed);
        items.extend(sessions.map(|session| Item {
            client_id: text_of(&session.client_id),
            node: &request.node,
            shard,
            session,
        }));
    }
    items.sort_by(|a, b| a.client_id.cmp(&b.client_id));
    request.query.list_response(items)
}

struct Item<'a> {
    client_id: String,
    node: &'a Node,
    shard: &'a ShardDriver,
    session: SessionSummary,
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] = &["user"];

    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.client_id)
    }

    fn json(&self) -> Value {
        json(self.node, self.shard, &self.session)
    }

    fn field(&self, path: &str) -> Option<Value> {
        let session = &self.session;
        Some(match path {
            "name" | "client_id" => self.name().into(),
            "vhost" => text(&self.shard.name).into(),
            "user" => text(SessionOwner::decode(&session.user).name()).into(),
            "connected" => session.connection.is_some().into(),
            // These values are used only for sorting, so they are not converted to calendar time.
            "disconnected_at" => session.left_at.into(),
            "expires_at" => session.ends_at.into(),
            "subscriptions" => session.subscriptions.into(),
            "queued" => session.ready.into(),
            "queued_bytes" => session.ready_bytes.into(),
            "in_flight" => session.in_flight.into(),
            "dropped" => session.dropped.into(),
            _ => return MessageAges::field(path, || ages(self.node, self.shard, session)),
        })
    }
}

fn session_reply(request: &ReadRequest, client_id: &[u8]) -> Reply {
    let may_see = session_access(&request.node, &request.caller, Tag::Monitoring);
    let driver = request.shard()?;
    let (session, subscriptions) = or_not_found(driver.inspect(|shard| {
        let session = shard.view_session(client_id).filter(&may_see)?;
        Some((
            session,
            shard.view_subscriptions(client_id, SUBSCRIPTIONS_SHOWN_MAX)?,
        ))
    }))?;
    let mut object = json(&request.node, driver, &session);
    let details: Vec<_> = subscriptions.iter().map(describe_subscription).collect();
    let shared_queued = driver.inspect(|shard| shard.shared_backlog_of(client_id));
    extend_object(
        &mut object,
        json!({ "subscription_details": details, "shared_queued": shared_queued }),
    );
    request.query.object_response(object)
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MqttSession {
    vhost: String,
    client_id: String,
    user: String,
    anonymous: bool,
    connected: bool,
    /// The name of the client's connection.
    connection: Option<String>,
    /// Whether the session survives a restart.
    durable: bool,
    /// How long the session outlives its connection; 4294967295 means that it does not expire.
    expiry_seconds: u32,
    /// When the client disconnected, in milliseconds since 1970.
    disconnected_at: Option<u64>,
    /// When the session expires, in milliseconds since 1970.
    expires_at: Option<u64>,
    /// Whether the session's expiry is suspended because its user has lost a permission.
    on_hold: bool,
    /// Whether a will message is pending.
    will: bool,
    subscriptions: u64,
    queued: u64,
    queued_bytes: u64,
    in_flight: u64,
    #[serde(flatten)]
    ages: MessageAges,
    /// Messages dropped because of a session limit.
    dropped: u64,
    /// QoS 0 messages that were not queued because the client was offline.
    dropped_offline: u64,
    /// The number of messages in the shared subscriptions of which this session is the last member.
    /// They are deleted with the session. Lists of sessions omit this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    shared_queued: Option<u64>,
    /// The first 1000 subscriptions. Lists of sessions omit this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    subscription_details: Option<Vec<MqttSubscription>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MqttSubscription {
    filter: String,
    qos: u8,
    /// Whether delivery is suspended because the user lacks a permission.
    suspended: bool,
    no_local: bool,
    retain_as_published: bool,
    identifier: Option<u32>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletedCount {
    pub(crate) deleted: usize,
}

fn json(node: &Node, shard: &ShardDriver, session: &SessionSummary) -> Value {
    let owner = SessionOwner::decode(&session.user);
    let connection = session.connection.and_then(|id| connection(node, id));
    json!(MqttSession {
        vhost: text(&shard.name),
        client_id: text_of(&session.client_id),
        user: text(owner.name()),
        anonymous: owner.is_anonymous(),
        connected: session.connection.is_some(),
        connection: connection.map(|connection| connection.name()),
        durable: session.durable,
        expiry_seconds: session.expiry,
        disconnected_at: session.left_at.map(|at| shard.to_system_time(node, at)),
        expires_at: session.ends_at.map(|at| shard.to_system_time(node, at)),
        on_hold: shard.inspect(|shard| shard.is_session_on_hold(&session.client_id)),
        will: session.has_will,
        subscriptions: session.subscriptions,
        queued: session.ready,
        queued_bytes: session.ready_bytes,
        in_flight: session.in_flight,
        ages: ages(node, shard, session),
        dropped: session.dropped,
        dropped_offline: session.dropped_offline,
        shared_queued: None,
        subscription_details: None,
    })
}

fn ages(node: &Node, shard: &ShardDriver, session: &SessionSummary) -> MessageAges {
    // Most sessions are empty, and need no lock.
    let has_messages = session.ready + session.in_flight > 0;
    let oldest = has_messages
        .then(|| shard.inspect(|shard| shard.view_oldest_of_session(&session.client_id)));
    MessageAges::new(
        oldest.unwrap_or_default().resolve_arrival_times(),
        shard.now_ms(node),
    )
}

fn describe_subscription(subscription: &Subscription) -> MqttSubscription {
    let options = Options(subscription.options);
    MqttSubscription {
        filter: text_of(&subscription.filter),
        qos: options.qos(),
        suspended: options.is_suspended(),
        no_local: options.no_local(),
        retain_as_published: options.retain_as_published(),
        identifier: Some(subscription.id).filter(|id| *id != 0),
    }
}

const SUBSCRIPTIONS_SHOWN_MAX: usize = 1000;
