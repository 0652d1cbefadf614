//! `/api/backup`, which is Menzil's own.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::prelude::*;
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
    let body = axum::body::Body::new(Pieces(pieces.map_err(ApiError::unavailable)?));
    Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

struct Pieces(mpsc::Receiver<Vec<u8>>);

impl hyper::body::Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = |piece: Vec<u8>| Ok(Frame::data(piece.into()));
        self.0.poll_recv(cx).map(|piece| piece.map(frame))
    }
}
