//! `/api/backup`, which is Menzil's own.

use super::prelude::*;
use super::reply::streamed;
use crate::backup;

pub(super) fn routes() -> Routes {
    Routes::default().routes(routes!(stream))
}

/// All that is on disk, for `menzil backup`; with `follow=true` also all that comes.
#[utoipa::path(get, path = "/api/backup", tag = "service")]
async fn stream(
    State(admin): State<Admin>,
    Administrator(caller): Administrator,
    query: Query,
) -> Reply {
    let pieces = backup::start(
        admin.node,
        admin.backups,
        query.flag("follow"),
        caller.identity,
    );
    let mut pieces = pieces.map_err(ApiError::unavailable)?;
    streamed("application/octet-stream", move |cx| pieces.poll_recv(cx))
}
