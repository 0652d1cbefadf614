//! `/api/connections/{name}/sessions`: the sessions and links of an AMQP 1.0 connection.

use std::collections::BTreeMap;

use menzil_node::driver::connection_view::{ConnectionView, LinkView, SessionView};
use serde::Serialize;

use super::connections;
use crate::http::prelude::*;
use crate::http::request::read_request::ReadRequest;

/// A session of AMQP 1.0, with the fields of the standard's flow control.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Amqp1Session))]
struct Session {
    channel_number: u16,
    handle_max: u32,
    next_incoming_id: u32,
    incoming_window: u32,
    next_outgoing_id: u32,
    remote_incoming_window: u32,
    remote_outgoing_window: u32,
    outgoing_unsettled_deliveries: usize,
    /// The links on which the client sends.
    incoming_links: Vec<IncomingLink>,
    /// The links on which the client receives.
    outgoing_links: Vec<OutgoingLink>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Amqp1Link))]
struct Link {
    handle: u32,
    link_name: String,
    /// The name under which `/api/channels` lists the link.
    channel_name: String,
    /// The maximum size of a message in bytes, or null if there is no limit.
    max_message_size: Option<u64>,
    delivery_count: u32,
    credit: u32,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct IncomingLink {
    #[serde(flatten)]
    link: Link,
    /// The address that the client sends to, or null if each message names its own.
    target_address: Option<String>,
    snd_settle_mode: &'static str,
    unconfirmed_messages: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct OutgoingLink {
    #[serde(flatten)]
    link: Link,
    source_address: String,
    /// The queue that the link consumes from. It is empty for a management link.
    queue_name: String,
    send_settled: bool,
    /// The filters by name, each with its value if that is a text or a number.
    filter: BTreeMap<String, String>,
}

/// Lists the sessions and links of an AMQP 1.0 connection.
#[cfg_attr(test, utoipa::path(get, path = "/api/connections/{name}/sessions", tag = "connections",
    responses((status = 200, body = Vec<Session>))))]
pub(crate) async fn list(request: ReadRequest, Path(name): Path<String>) -> Reply {
    request
        .respond_with(move |request, _| {
            let connection = connections::find(request, &name)?;
            let sessions = connection
                .sessions()
                .ok_or_else(|| ApiError::bad_request("only AMQP 1.0 connections have sessions"))?;
            let sessions: Vec<_> = sessions
                .iter()
                .map(|view| session(&connection, view))
                .collect();
            request.query.object_response(json!(sessions))
        })
        .await
}

fn session(connection: &ConnectionView, view: &SessionView) -> Session {
    let common_fields = |link_view: &LinkView| Link {
        handle: link_view.handle,
        link_name: link_view.name.to_string(),
        channel_name: connection.channel_name(link_view.id),
        max_message_size: link_view.message_bytes_max,
        delivery_count: link_view.delivery_count,
        credit: link_view.credit,
    };
    let incoming = view
        .links
        .iter()
        .filter(|link_view| link_view.is_incoming)
        .map(|link_view| IncomingLink {
            link: common_fields(link_view),
            target_address: Some(link_view.address.clone()).filter(|address| !address.is_empty()),
            snd_settle_mode: link_view.sender_settle_mode,
            unconfirmed_messages: connection.unconfirmed_count(link_view.id),
        });
    let outgoing = view
        .links
        .iter()
        .filter(|link_view| !link_view.is_incoming)
        .map(|link_view| OutgoingLink {
            link: common_fields(link_view),
            source_address: link_view.address.clone(),
            queue_name: link_view.queue(),
            send_settled: link_view.sender_settle_mode == "settled",
            filter: link_view.filters.iter().cloned().collect(),
        });
    Session {
        channel_number: view.channel,
        handle_max: view.handle_max,
        next_incoming_id: view.next_incoming_id,
        incoming_window: view.incoming_window,
        next_outgoing_id: view.next_outgoing_id,
        remote_incoming_window: view.remote_incoming_window,
        remote_outgoing_window: view.remote_outgoing_window,
        outgoing_unsettled_deliveries: view.unsettled,
        incoming_links: incoming.collect(),
        outgoing_links: outgoing.collect(),
    }
}
