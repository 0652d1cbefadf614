//! `/api/connections`, of AMQP and of MQTT.

use std::sync::atomic::Ordering;

use axum::http::HeaderMap;
use menzil_base::{host, log, tls};
use menzil_model::text_of;
use menzil_node::driver::connection_view::{ClientInfo, ConnectionView};
use menzil_node::users::Tag;
use menzil_node::views;

use super::caller::allowed;
use super::figures::Figures;
use super::list::Lazy;
use super::prelude::*;
use super::survey::{Survey, extend, found, text};
use crate::definitions::json_of;
use crate::history::Reading;

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(list))
        .routes(routes!(list_in))
        .routes(routes!(show, close))
        .routes(routes!(list_of_user, close_of_user))
}

/// Connections; without the tag `monitoring`, the caller's own.
#[utoipa::path(get, path = "/api/connections", tag = "connections")]
async fn list(survey: Survey) -> Reply {
    survey
        .answer(|survey, figures| listed(survey, figures, seen(survey)))
        .await
}

/// Connections of one virtual host.
#[utoipa::path(get, path = "/api/vhosts/{vhost}/connections", tag = "connections")]
async fn list_in(survey: Survey) -> Reply {
    list(survey).await
}

/// Connections of one user.
#[utoipa::path(get, path = "/api/connections/username/{user}", tag = "connections")]
async fn list_of_user(survey: Survey, Path(user): Path<String>) -> Reply {
    survey
        .answer(move |survey, figures| listed(survey, figures, of_user(survey, &user)))
        .await
}

/// One connection.
#[utoipa::path(get, path = "/api/connections/{name}", tag = "connections")]
async fn show(survey: Survey, Path(name): Path<String>) -> Reply {
    survey
        .answer(move |survey, figures| {
            survey
                .query
                .one(json(survey, &find(survey, &name)?, figures))
        })
        .await
}

/// Closes a connection.
#[utoipa::path(delete, path = "/api/connections/{name}", tag = "connections", params(
    ("X-Reason" = Option<String>, Header, description = "What a client of AMQP is told"),
))]
async fn close(survey: Survey, Path(name): Path<String>, headers: HeaderMap) -> Reply {
    survey
        .answer(move |survey, _| {
            let connection = find(survey, &name)?;
            allowed(may_close(&survey.caller, &connection), NOT_OWN)?;
            close_all(&survey.caller, [connection], &headers)
        })
        .await
}

/// Closes the connections of one user.
#[utoipa::path(delete, path = "/api/connections/username/{user}", tag = "connections")]
async fn close_of_user(survey: Survey, Path(user): Path<String>, headers: HeaderMap) -> Reply {
    allowed(
        survey.caller.has(Tag::Administrator) || survey.caller.name() == user,
        NOT_OWN,
    )?;
    survey
        .answer(move |survey, _| close_all(&survey.caller, of_user(survey, &user), &headers))
        .await
}

fn close_all(
    caller: &Caller,
    all: impl IntoIterator<Item = ConnectionView>,
    headers: &HeaderMap,
) -> Reply {
    let reason = headers
        .get("x-reason")
        .map(axum::http::HeaderValue::as_bytes);
    let reason = text_of(reason.unwrap_or(b"Closed via management plugin"));
    for ConnectionView { link, .. } in all.into_iter().filter(|one| may_close(caller, one)) {
        log::info(
            "connection closed by an operator",
            &[("connection", &link.id), ("by", &caller.name())],
        );
        link.close(&reason);
    }
    no_content()
}

fn may_close(caller: &Caller, connection: &ConnectionView) -> bool {
    caller.has(Tag::Administrator) || caller.owns(connection)
}

pub(super) fn seen(survey: &Survey) -> impl Iterator<Item = ConnectionView> {
    views::connections(&survey.node).filter(|one| survey.sees(one))
}

fn of_user(survey: &Survey, user: &str) -> impl Iterator<Item = ConnectionView> {
    seen(survey).filter(|one| one.opened.user.as_bytes() == user.as_bytes())
}

pub(super) fn find(survey: &Survey, name: &str) -> Result<ConnectionView, ApiError> {
    let peer = name.split(' ').next().and_then(|peer| peer.parse().ok());
    let mut all = views::connections(&survey.node);
    let connection = found(all.find(|one| Some(one.link.peer) == peer && one.name() == name))?;
    allowed(survey.sees(&connection), NOT_OWN).map(|()| connection)
}

fn listed(
    survey: &Survey,
    figures: &Figures<'_>,
    all: impl Iterator<Item = ConnectionView>,
) -> Reply {
    let mut items: Vec<_> = all
        .map(|one| Lazy(one.name(), move || json(survey, &one, figures)))
        .collect();
    items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    survey.query.list(items)
}

/// What other objects say of their connection.
pub(super) fn details(connection: &ConnectionView) -> Value {
    let peer = connection.link.peer;
    json!({ "name": connection.name(), "peer_host": peer.ip(), "peer_port": peer.port() })
}

fn json(survey: &Survey, connection: &ConnectionView, figures: &Figures<'_>) -> Value {
    let ConnectionView {
        link,
        shard,
        opened,
    } = connection;
    let mut object = json!({
        "node": host::node_name(),
        "type": "network",
        "protocol": connection.protocol(),
        "state": survey.node.alarms.state_of(&link.flow),
        "vhost": text(&shard.name),
        "user": text(&opened.user),
        "host": opened.local.ip(),
        "port": opened.local.port(),
        "connected_at": opened.at_ms,
        "send_pend": link.pending_bytes.load(Ordering::Relaxed),
    });
    let handshake = &opened.handshake;
    if let Some(channels) = &handshake.channels {
        let negotiated = json!({
            "auth_mechanism": channels.auth_mechanism,
            "channels": shard.look(|shard| shard.channel_count(link.id)),
            "channel_max": channels.channel_max,
            "frame_max": channels.frame_max,
        });
        extend(&mut object, negotiated);
    }
    let properties = match &handshake.client {
        ClientInfo::Properties(properties) => json_of(properties),
        ClientInfo::Id(client_id) => json!({ "client_id": text_of(client_id) }),
    };
    let client = json!({ "timeout": handshake.timeout_seconds, "client_properties": properties });
    extend(&mut object, client);
    extend(&mut object, of_tls(link.tls()));
    extend(&mut object, details(connection));
    figures.add(&mut object, Reading::of_connection(connection));
    object
}

fn of_tls(tls: Option<&tls::Details>) -> Value {
    let peer = tls.and_then(|tls| tls.peer.as_ref());
    let time = |seconds: u64| log::timestamp(seconds * 1000).replace(".000", "");
    let validity = peer.map(|one| format!("{} - {}", time(one.not_before), time(one.not_after)));
    json!({
        "ssl": tls.is_some(),
        "ssl_protocol": tls.map(|tls| tls.protocol),
        "ssl_key_exchange": tls.map(|tls| &tls.key_exchange),
        "ssl_cipher": tls.map(|tls| &tls.cipher),
        "ssl_hash": tls.map(|tls| &tls.hash),
        "peer_cert_subject": peer.map(|one| &one.subject),
        "peer_cert_issuer": peer.map(|one| &one.issuer),
        "peer_cert_validity": validity,
    })
}

const NOT_OWN: &str = "User not authorised to access object";
