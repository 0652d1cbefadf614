//! `/api/explain`: how a message would be routed.

use super::prelude::*;
use crate::definitions::CONTENT_BYTES_MAX;
use crate::explain::{Question, of_server};

pub(super) fn routes() -> Routes {
    Routes::default().routes(routes!(route))
}

/// Explains which queues a message would reach, without publishing it.
#[utoipa::path(post, path = "/api/explain", tag = "exchanges", request_body = Question, responses(
    (status = 200, description = "`text` is the explanation; `failure` is null if every key reaches a queue"),
))]
async fn route(
    State(node): State<Arc<Node>>,
    _: Administrator,
    request: axum::extract::Request,
) -> Reply {
    // A list of keys may be longer than other bodies.
    let body = read_body(&node, request, CONTENT_BYTES_MAX).await?;
    blocking(move || ok(&of(&node, &super::body::parse(&body)?)?)).await
}

pub(super) fn of(node: &Node, question: &Question) -> Result<Value, ApiError> {
    let answer = of_server(node, question).map_err(ApiError::bad_request)?;
    Ok(json!(answer))
}
