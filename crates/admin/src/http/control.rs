//! `/api/control`: what Menzil's own commands ask.

use super::prelude::*;
use crate::control::{self, CONTENT_BYTES_MAX};

pub(super) fn routes() -> Routes {
    Routes::default().routes(routes!(ask))
}

/// What `menzil stats`, `explain`, `delays`, `policy` and `definitions` ask.
///
/// Questions and answers may change with a release: scripts use those commands with `--json`.
#[utoipa::path(post, path = "/api/control/{question}", tag = "node")]
async fn ask(
    State(node): State<Arc<Node>>,
    Administrator(caller): Administrator,
    Path(question): Path<String>,
    query: Query,
    request: axum::extract::Request,
) -> Reply {
    let content = read_body(&node, request, CONTENT_BYTES_MAX).await?;
    blocking(move || {
        let answer = control::answer(
            &node,
            &caller.identity.name,
            &question,
            query.text("vhost"),
            &content,
        );
        ok(&answer.map_err(ApiError::bad_request)?)
    })
    .await
}
