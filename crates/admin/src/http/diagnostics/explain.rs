//! `/api/explain`: how a message would be routed.
//!
//! A link is a shovel, a federation link or an MQTT bridge.
//!
//! A collection stores messages as JSON documents. The type `Owner` represents a user with the
//! current permissions, which here is the caller.

use menzil_core::{Right, Subject};
use menzil_links::Link;
use menzil_node::auth::access::Owner;
use menzil_node::auth::users::Tag;

use crate::definitions::CONTENT_BYTES_MAX;
use crate::explain::{Explained, Question, ServerContext, from_server};
use crate::http::prelude::*;
use crate::http::request::body::{JSON_BYTES_MAX, parse};
use crate::http::request::read_request::ReadRequest;

/// The maximum number of lines in `keys` for a caller who is not an administrator.
const KEYS_MAX: usize = 1000;

/// Explains which queues, streams, collections and links a message would reach, without publishing
/// it.
///
/// Any user who can see the virtual host may ask. More than 1,000 `keys`, or a body over 1 MiB,
/// needs the `administrator` tag.
#[cfg_attr(test, utoipa::path(post, path = "/api/explain", tag = "exchanges", request_body = Question, responses(
    (status = 200, description = "The explanation", body = Explained),
)))]
pub(crate) async fn route(
    State(admin): State<Admin>,
    read_request: ReadRequest,
    request: axum::extract::Request,
) -> Reply {
    let is_administrator = read_request.caller.has_tag(Tag::Administrator);
    let bytes_max = if is_administrator {
        CONTENT_BYTES_MAX
    } else {
        JSON_BYTES_MAX
    };
    let body = read_body(&read_request.node, request, bytes_max).await?;
    admin.links.refresh().await;
    let links = admin.links.list();
    // An administrator's question may be very large, so it does not hold one of the few permits
    // that `ReadRequest::respond_with` shares among all reads.
    if is_administrator {
        return run_blocking(move || {
            ok(&explain_with_links(
                &read_request.node,
                &read_request.caller,
                links,
                &parse(&body)?,
            )?)
        })
        .await;
    }
    read_request
        .respond_with(move |read_request, _| {
            let question: Question = parse(&body)?;
            let key_count = question
                .keys
                .as_ref()
                .map_or(0, |keys| keys.lines().count());
            if key_count > KEYS_MAX {
                return Err(ApiError::bad_request(format_args!(
                    "keys: more than {KEYS_MAX} lines need the administrator tag; split the list"
                )));
            }
            ok(&explain_with_links(
                &read_request.node,
                &read_request.caller,
                links,
                &question,
            )?)
        })
        .await
}

/// Explains a route without considering links. Only administrators may call this.
pub(crate) fn explain_without_links(
    node: &Node,
    caller: &Caller,
    question: &Question,
) -> Result<Value, ApiError> {
    Ok(json!(explain_with_links(
        node,
        caller,
        Vec::new(),
        question
    )?))
}

fn explain_with_links(
    node: &Node,
    caller: &Caller,
    links: Vec<Arc<Link>>,
    question: &Question,
) -> Result<Explained, ApiError> {
    let shard = caller.visible_shard(node, &question.vhost).ok();
    let vhosts = caller.visible_vhosts(node);
    with_server_context(node, caller, question.vhost.as_bytes(), links, |context| {
        from_server(shard.as_deref(), &vhosts, context, question)
    })
    .map_err(ApiError::bad_request)
}

/// Calls `work` with the links and the collections of a virtual host that the caller may see.
/// Blocks the thread.
pub(super) fn with_server_context<T>(
    node: &Node,
    caller: &Caller,
    vhost: &[u8],
    mut links: Vec<Arc<Link>>,
    work: impl FnOnce(&ServerContext<'_>) -> T,
) -> T {
    links.retain(|link| caller.can_see_vhost(&link.key.vhost));
    let user = Owner::from_identity(&node.users, &caller.identity);
    let may_read = |name: &str| {
        let subject = Subject::Queue(name.as_bytes(), Right::Read);
        user.check(vhost, subject).is_ok()
    };
    work(&ServerContext {
        settings: &node.settings,
        links,
        may_read_collection: &may_read,
    })
}
