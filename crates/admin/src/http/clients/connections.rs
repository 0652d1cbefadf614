//! `/api/connections`: lists, shows and closes client connections of every protocol.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::HeaderMap;
use menzil_base::{host, log, tls};
use menzil_model::text_of;
use menzil_node::auth::users::Tag;
use menzil_node::driver::connection_view::{ClientInfo, ConnectionView};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use tokio::time::{Instant, sleep};

use crate::definitions::table_to_json;
use crate::history::ObjectMetrics;
use crate::http::access::caller::require_allowed;
use crate::http::audit::pending::PendingRecord;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, extend_object, or_not_found, text};
use crate::http::response::list::ListItem;
use crate::http::response::rates::Rates;

/// How long a request waits for the idle clients of a planned change of leader.
const RESTORATION_TIMEOUT: Duration = Duration::from_secs(10);
const RESTORATION_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Lists connections. Users without the `monitoring` tag see only their own.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections", tag = "connections",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    await_detached_clients(&request).await?;
    request
        .respond_with(|request, rates| list_response(request, rates, visible_connections(request)))
        .await
}

/// Lists the connections of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/vhosts/{vhost}/connections", tag = "connections",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Lists the connections of a user.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections/username/{user}", tag = "connections",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list_of_user(request: ReadRequest, Path(user): Path<String>) -> Reply {
    await_detached_clients(&request).await?;
    request
        .respond_with(move |request, rates| {
            list_response(request, rates, user_connections(request, &user))
        })
        .await
}

/// Returns a connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections/{name}", tag = "connections",
    responses((status = 200, body = schemas::Connection))))]
pub(crate) async fn show(request: ReadRequest, Path(name): Path<String>) -> Reply {
    request
        .respond_with(move |request, rates| {
            request
                .query
                .object_response(json(request, &find(request, &name)?, rates))
        })
        .await
}

/// Closes a connection.
#[cfg_attr(test, utoipa::path(delete, path = "/api/connections/{name}", tag = "connections", params(
    ("X-Reason" = Option<String>, Header, description = "The close reason sent to an AMQP client"),
)))]
pub(crate) async fn close(
    request: ReadRequest,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Reply {
    let is_moving = request
        .shards
        .iter()
        .any(|shard| shard.detached_count() > 0);
    if is_moving && find(&request, &name).is_err() {
        await_detached_clients(&request).await?;
    }
    request
        .respond_with(move |request, _| {
            let connection = find(request, &name)?;
            require_allowed(may_close(&request.caller, &connection), ACCESS_DENIED)?;
            // A connection that a move has already exported would never see the request.
            let shard = &connection.shard;
            let _admission = shard.admit_request().ok_or_else(|| moving_error(shard))?;
            record_close(request, &connection);
            close_all(&request.caller, [connection], &headers)
        })
        .await
}

/// Closes all connections of a user.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/connections/username/{user}", tag = "connections")
)]
pub(crate) async fn close_of_user(
    request: ReadRequest,
    Path(user): Path<String>,
    headers: HeaderMap,
) -> Reply {
    require_allowed(
        request.caller.has_tag(Tag::Administrator) || request.caller.name() == user,
        ACCESS_DENIED,
    )?;
    // This node relays some clients to the leader of their virtual host. Relayed clients that still
    // wait for a leader are not among the listed connections, so they are closed separately.
    if let Some(cluster) = &request.node.cluster
        && request.caller.has_tag(Tag::Administrator)
    {
        cluster
            .relays
            .close_user_clients(user.as_bytes(), &close_reason(&headers));
        // A client may be restored before its entry node gets this request. That node closes the
        // clients that stay detached.
        let _ = await_detached_clients(&request).await;
    } else {
        await_detached_clients(&request).await?;
    }
    request
        .respond_with(move |request, _| {
            close_all(&request.caller, user_connections(request, &user), &headers)
        })
        .await
}

/// Waits until the idle clients that a move has detached are restored, because until then they can
/// be neither listed nor closed. A live stream does not wait, because it repeats its request.
async fn await_detached_clients(request: &ReadRequest) -> Result<(), ApiError> {
    if request.live_request.is_some() {
        return Ok(());
    }
    let deadline = Instant::now() + RESTORATION_TIMEOUT;
    while let Some(shard) = request
        .shards
        .iter()
        .find(|shard| shard.detached_count() > 0)
    {
        if shard.commit_progress.has_ended() || Instant::now() >= deadline {
            return Err(moving_error(shard));
        }
        sleep(RESTORATION_CHECK_INTERVAL).await;
    }
    Ok(())
}

fn moving_error(shard: &ShardDriver) -> ApiError {
    ApiError::unavailable(format_args!(
        "the connections of vhost '{}' are moving to another leader; try again",
        shard.name
    ))
}

/// Writes the audit record of a close. Every node gets the request, but only the node that has the
/// connection records it. Blocks the thread.
fn record_close(request: &ReadRequest, connection: &ConnectionView) {
    let vhost = text_of(connection.shard.name.as_bytes());
    let name = connection.name();
    let record = PendingRecord::new(
        &request.node,
        &request.caller,
        "connection.closed",
        Some(&vhost),
        name.as_bytes(),
    );
    if let Some(mut record) = record {
        record.add_detail("user", text_of(connection.info.user.as_bytes()));
        tokio::runtime::Handle::current().block_on(record.finish());
    }
}

fn close_all(
    caller: &Caller,
    connections: impl IntoIterator<Item = ConnectionView>,
    headers: &HeaderMap,
) -> Reply {
    let reason = close_reason(headers);
    for ConnectionView { handle, .. } in connections
        .into_iter()
        .filter(|connection| may_close(caller, connection))
    {
        log::info(
            "connection closed by an operator",
            &[("connection", &handle.id), ("by", &caller.name())],
        );
        handle.close(&reason);
    }
    no_content()
}

fn close_reason(headers: &HeaderMap) -> String {
    let reason = headers
        .get("x-reason")
        .map(axum::http::HeaderValue::as_bytes);
    text_of(reason.unwrap_or(b"Closed via management plugin"))
}

fn may_close(caller: &Caller, connection: &ConnectionView) -> bool {
    caller.has_tag(Tag::Administrator) || caller.owns_connection(connection)
}

/// Returns the connections that are visible to the caller.
pub(crate) fn visible_connections(request: &ReadRequest) -> impl Iterator<Item = ConnectionView> {
    views::connections(&request.node).filter(|connection| request.can_see_connection(connection))
}

fn user_connections(request: &ReadRequest, user: &str) -> impl Iterator<Item = ConnectionView> {
    visible_connections(request)
        .filter(|connection| connection.info.user.as_bytes() == user.as_bytes())
}

/// Returns the connection with this name. Fails with 404 if there is none, and with 401 if the
/// caller may not see it.
pub(crate) fn find(request: &ReadRequest, name: &str) -> Result<ConnectionView, ApiError> {
    // A name begins with the peer's address. Comparing that first avoids formatting every name.
    let peer = name.split(' ').next().and_then(|peer| peer.parse().ok());
    let mut connections = views::connections(&request.node);
    let connection = or_not_found(
        connections
            .find(|connection| Some(connection.handle.peer) == peer && connection.name() == name),
    )?;
    require_allowed(request.can_see_connection(&connection), ACCESS_DENIED)?;
    Ok(connection)
}

/// Responds with a list of the given connections, ordered by name.
pub(crate) fn list_response(
    request: &ReadRequest,
    rates: &Rates<'_>,
    connections: impl Iterator<Item = ConnectionView>,
) -> Reply {
    let mut items: Vec<_> = connections
        .map(|connection| Item {
            name: connection.name(),
            connection,
            request,
            rates,
        })
        .collect();
    items.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    request.query.list_response(items)
}

struct Item<'a> {
    name: String,
    connection: ConnectionView,
    request: &'a ReadRequest,
    rates: &'a Rates<'a>,
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] = &["user", "client_name"];

    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.name)
    }

    fn json(&self) -> Value {
        json(self.request, &self.connection, self.rates)
    }

    fn field(&self, path: &str) -> Option<Value> {
        let ConnectionView {
            handle,
            shard,
            info,
        } = &self.connection;
        Some(match path {
            "name" => self.name().into(),
            "client_name" => self.connection.client_name().into(),
            "vhost" => text(&shard.name).into(),
            "user" => text(&info.user).into(),
            "protocol" => self.connection.protocol().into(),
            "state" => self
                .request
                .node
                .alarms
                .connection_state(&handle.flow)
                .into(),
            "connected_at" => info.connected_at_ms.into(),
            "peer_host" => handle.peer_host().into(),
            "ssl" => handle.tls().is_some().into(),
            "timeout" => info.handshake.timeout_seconds.into(),
            "send_pend" => handle.pending_bytes.load(Ordering::Relaxed).into(),
            "channels" => shard.inspect(|shard| shard.channel_count(handle.id)).into(),
            _ => match path.strip_prefix("client_properties.") {
                Some(key) => client_property(&self.connection, key)?,
                None => self
                    .rates
                    .field(&ObjectMetrics::from_connection(&self.connection), path)?,
            },
        })
    }
}

/// Looks up a client property without building the connection's JSON. Returns the property if it is
/// a string, and null if it is absent. For a nested path or another type it returns `None`, so that
/// the list falls back to the complete JSON.
fn client_property(connection: &ConnectionView, key: &str) -> Option<Value> {
    match &connection.info.handshake.client {
        ClientInfo::Id(id) => Some((key == "client_id").then(|| text_of(id)).into()),
        ClientInfo::Properties(properties) | ClientInfo::Container(_, properties) => {
            match properties.find(key.as_bytes()) {
                Some(menzil_model::Value::LongString(value)) => Some(text_of(value).into()),
                None if !key.contains('.') => Some(Value::Null),
                Some(_) | None => None,
            }
        }
    }
}

/// Returns the fields that identify a connection in other objects.
pub(crate) fn details(connection: &ConnectionView) -> Value {
    let handle = &connection.handle;
    json!({ "name": connection.name(), "peer_host": handle.peer_host(), "peer_port": handle.peer.port() })
}

fn json(request: &ReadRequest, connection: &ConnectionView, rates: &Rates<'_>) -> Value {
    let ConnectionView {
        handle,
        shard,
        info,
    } = connection;
    let mut object = json!({
        "node": host::node_name(),
        "type": "network",
        "client_name": connection.client_name(),
        "protocol": connection.protocol(),
        "state": request.node.alarms.connection_state(&handle.flow),
        "vhost": text(&shard.name),
        "user": text(&info.user),
        "host": info.local_address.ip(),
        "port": info.local_address.port(),
        "connected_at": info.connected_at_ms,
        "send_pend": handle.pending_bytes.load(Ordering::Relaxed),
        "recv_cnt": handle.reads.load(Ordering::Relaxed),
        "send_cnt": handle.writes.load(Ordering::Relaxed),
    });
    let handshake = &info.handshake;
    if let Some(channels) = &handshake.channels {
        let negotiated = json!({
            "auth_mechanism": channels.auth_mechanism,
            "channels": shard.inspect(|shard| shard.channel_count(handle.id)),
            "channel_max": channels.channel_max,
            "frame_max": channels.frame_max,
        });
        extend_object(&mut object, negotiated);
    }
    let properties = match &handshake.client {
        ClientInfo::Properties(properties) => table_to_json(properties),
        ClientInfo::Container(container, properties) => {
            extend_object(&mut object, json!({ "container_id": text(container) }));
            table_to_json(properties)
        }
        ClientInfo::Id(client_id) => json!({ "client_id": text_of(client_id) }),
    };
    let client = json!({ "timeout": handshake.timeout_seconds, "client_properties": properties });
    extend_object(&mut object, client);
    extend_object(&mut object, tls_fields(handle.tls()));
    extend_object(&mut object, details(connection));
    rates.add_fields(&mut object, ObjectMetrics::from_connection(connection));
    object
}

fn tls_fields(tls: Option<&tls::TlsDetails>) -> Value {
    let peer = tls.and_then(|tls| tls.peer_certificate.as_ref());
    let time = |seconds: u64| log::format_timestamp(seconds * 1000).replace(".000", "");
    let validity = peer.map(|certificate| {
        format!(
            "{} - {}",
            time(certificate.not_before),
            time(certificate.not_after)
        )
    });
    json!({
        "ssl": tls.is_some(),
        "ssl_protocol": tls.map(|tls| tls.protocol),
        "ssl_key_exchange": tls.map(|tls| &tls.key_exchange),
        "ssl_cipher": tls.map(|tls| &tls.cipher),
        "ssl_hash": tls.map(|tls| &tls.hash),
        "peer_cert_subject": peer.map(|certificate| &certificate.subject),
        "peer_cert_issuer": peer.map(|certificate| &certificate.issuer),
        "peer_cert_validity": validity,
    })
}

const ACCESS_DENIED: &str = "User not authorised to access object";
