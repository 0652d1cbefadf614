//! `/api/explain`: how a message would be routed.

use menzil_node::users::Tag;

use crate::definitions::CONTENT_BYTES_MAX;
use crate::explain::{Explained, Question, of_server};
use crate::http::prelude::*;
use crate::http::request::body::{JSON_BYTES_MAX, parse};
use crate::http::request::read_request::ReadRequest;

/// Lines in `keys`, for a caller that is not an administrator.
const KEYS_MAX: usize = 1000;

/// Explains which queues a message would reach, without publishing it.
///
/// Any user who can see the virtual host may ask. More than 1,000 `keys`, or a body over 1 MiB,
/// needs the `administrator` tag.
#[cfg_attr(test, utoipa::path(post, path = "/api/explain", tag = "exchanges", request_body = Question, responses(
    (status = 200, description = "The explanation", body = Explained),
)))]
pub(crate) async fn route(read: ReadRequest, request: axum::extract::Request) -> Reply {
    let is_administrator = read.caller.has(Tag::Administrator);
    let bytes_max = if is_administrator {
        CONTENT_BYTES_MAX
    } else {
        JSON_BYTES_MAX
    };
    let body = read_body(&read.node, request, bytes_max).await?;
    if is_administrator {
        return blocking(move || ok(&among(&read.node, &read.caller, &parse(&body)?)?)).await;
    }
    read.answer(move |read, _| {
        let question: Question = parse(&body)?;
        if question
            .keys
            .as_ref()
            .is_some_and(|keys| keys.lines().count() > KEYS_MAX)
        {
            return Err(ApiError::bad_request(format_args!(
                "keys: more than {KEYS_MAX} lines need the administrator tag; split the list"
            )));
        }
        ok(&among(&read.node, &read.caller, &question)?)
    })
    .await
}

/// For an administrator.
pub(crate) fn of(node: &Node, caller: &Caller, question: &Question) -> Result<Value, ApiError> {
    Ok(json!(among(node, caller, question)?))
}

fn among(node: &Node, caller: &Caller, question: &Question) -> Result<Explained, ApiError> {
    let shard = caller.seen_shard(node, &question.vhost).ok();
    of_server(shard.as_deref(), &caller.seen_vhosts(node), question).map_err(ApiError::bad_request)
}
