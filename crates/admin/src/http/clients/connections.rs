//! `/api/connections`: lists, shows and closes client connections of every protocol.
//!
//! `ReadRequest` holds the caller, the query options and the shards (virtual hosts) that a request
//! covers.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use axum::http::HeaderMap;
use menzil_base::{host, log, tls};
use menzil_model::text_of;
use menzil_node::auth::users::Tag;
use menzil_node::driver::connection_view::{ClientInfo, ConnectionView};
use menzil_node::monitoring::views;

use crate::definitions::json_of;
use crate::history::Reading;
use crate::http::access::caller::allowed;
use crate::http::audit::pending::PendingRecord;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, extend, found, text};
use crate::http::response::list::Listed;
use crate::http::response::rates::Rates;

/// Lists connections. Users without the `monitoring` tag see only their own.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections", tag = "connections",
    responses((status = 200, body = Listing<schemas::Connection>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    request
        .answer(|request, rates| listed(request, rates, seen(request)))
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
    request
        .answer(move |request, rates| listed(request, rates, of_user(request, &user)))
        .await
}

/// Returns a connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections/{name}", tag = "connections",
    responses((status = 200, body = schemas::Connection))))]
pub(crate) async fn show(request: ReadRequest, Path(name): Path<String>) -> Reply {
    request
        .answer(move |request, rates| {
            request
                .query
                .object(json(request, &find(request, &name)?, rates))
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
    request
        .answer(move |request, _| {
            let connection = find(request, &name)?;
            allowed(may_close(&request.caller, &connection), ACCESS_DENIED)?;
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
    allowed(
        request.caller.has(Tag::Administrator) || request.caller.name() == user,
        ACCESS_DENIED,
    )?;
    request
        .answer(move |request, _| {
            // This node relays some clients to the leader of their virtual host. Those that still
            // wait for a leader are not among the listed connections, so they are closed
            // separately.
            if let Some(cluster) = &request.node.cluster
                && request.caller.has(Tag::Administrator)
            {
                cluster
                    .relays
                    .close_of_user(user.as_bytes(), &close_reason(&headers));
            }
            close_all(&request.caller, of_user(request, &user), &headers)
        })
        .await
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
        record.add_detail("user", text_of(connection.opened.user.as_bytes()));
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
    caller.has(Tag::Administrator) || caller.owns(connection)
}

/// Returns the connections that are visible to the caller.
pub(crate) fn seen(request: &ReadRequest) -> impl Iterator<Item = ConnectionView> {
    views::connections(&request.node).filter(|connection| request.sees(connection))
}

fn of_user(request: &ReadRequest, user: &str) -> impl Iterator<Item = ConnectionView> {
    seen(request).filter(|connection| connection.opened.user.as_bytes() == user.as_bytes())
}

/// Returns the connection with this name. Fails with 404 if there is none, and with 401 if the
/// caller may not see it.
pub(crate) fn find(request: &ReadRequest, name: &str) -> Result<ConnectionView, ApiError> {
    // A name begins with the peer's address. Comparing that first avoids formatting every name.
    let peer = name.split(' ').next().and_then(|peer| peer.parse().ok());
    let mut connections = views::connections(&request.node);
    let connection = found(
        connections
            .find(|connection| Some(connection.handle.peer) == peer && connection.name() == name),
    )?;
    allowed(request.sees(&connection), ACCESS_DENIED)?;
    Ok(connection)
}

/// Responds with a list of the given connections, ordered by name.
pub(crate) fn listed(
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
    request.query.list(items)
}

struct Item<'a> {
    name: String,
    connection: ConnectionView,
    request: &'a ReadRequest,
    rates: &'a Rates<'a>,
}

impl Listed for Item<'_> {
    const SEARCHED: &'static [&'static str] = &["user", "client_name"];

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
            opened,
        } = &self.connection;
        Some(match path {
            "name" => self.name().into(),
            "client_name" => self.connection.client_name().into(),
            "vhost" => text(&shard.name).into(),
            "user" => text(&opened.user).into(),
            "protocol" => self.connection.protocol().into(),
            "state" => self.request.node.alarms.state_of(&handle.flow).into(),
            "connected_at" => opened.at_ms.into(),
            "peer_host" => handle.peer_host().into(),
            "ssl" => handle.tls().is_some().into(),
            "timeout" => opened.handshake.timeout_seconds.into(),
            "send_pend" => handle.pending_bytes.load(Ordering::Relaxed).into(),
            "channels" => shard.inspect(|shard| shard.channel_count(handle.id)).into(),
            _ => match path.strip_prefix("client_properties.") {
                Some(key) => client_property(&self.connection, key)?,
                None => self
                    .rates
                    .field(&Reading::of_connection(&self.connection), path)?,
            },
        })
    }
}

/// Looks up a client property without building the connection's JSON. Returns the property if it is
/// a string, and null if it is absent. For a nested path or another type it returns `None`, so that
/// the list falls back to the complete JSON.
fn client_property(connection: &ConnectionView, key: &str) -> Option<Value> {
    match &connection.opened.handshake.client {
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
        opened,
    } = connection;
    let mut object = json!({
        "node": host::node_name(),
        "type": "network",
        "client_name": connection.client_name(),
        "protocol": connection.protocol(),
        "state": request.node.alarms.state_of(&handle.flow),
        "vhost": text(&shard.name),
        "user": text(&opened.user),
        "host": opened.local.ip(),
        "port": opened.local.port(),
        "connected_at": opened.at_ms,
        "send_pend": handle.pending_bytes.load(Ordering::Relaxed),
        "recv_cnt": handle.reads.load(Ordering::Relaxed),
        "send_cnt": handle.writes.load(Ordering::Relaxed),
    });
    let handshake = &opened.handshake;
    if let Some(channels) = &handshake.channels {
        let negotiated = json!({
            "auth_mechanism": channels.auth_mechanism,
            "channels": shard.inspect(|shard| shard.channel_count(handle.id)),
            "channel_max": channels.channel_max,
            "frame_max": channels.frame_max,
        });
        extend(&mut object, negotiated);
    }
    let properties = match &handshake.client {
        ClientInfo::Properties(properties) => json_of(properties),
        ClientInfo::Container(container, properties) => {
            extend(&mut object, json!({ "container_id": text(container) }));
            json_of(properties)
        }
        ClientInfo::Id(client_id) => json!({ "client_id": text_of(client_id) }),
    };
    let client = json!({ "timeout": handshake.timeout_seconds, "client_properties": properties });
    extend(&mut object, client);
    extend(&mut object, tls_fields(handle.tls()));
    extend(&mut object, details(connection));
    rates.add(&mut object, Reading::of_connection(connection));
    object
}

fn tls_fields(tls: Option<&tls::Details>) -> Value {
    let peer = tls.and_then(|tls| tls.peer.as_ref());
    let time = |seconds: u64| log::timestamp(seconds * 1000).replace(".000", "");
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
