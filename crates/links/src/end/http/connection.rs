//! One HTTP/1.1 connection of a shovel, and the limits on its responses.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::Request;
use hyper::body::Body as _;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::http::response::Parts;
use menzil_base::http_client::{HttpClient, RequestError};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::RequestFailure;
use super::half_duplex::HalfDuplex;
use crate::webhook::Webhook;

/// The limit for the head of a response, and the least limit for its body.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 << 10;
const RESPONSE_HEADERS_MAX: usize = 500;
/// A longer request can still be in the socket when its response begins.
const SHORT_REQUEST_BYTES_MAX: usize = 64 << 10;
/// After a short request, the body is read only so that the connection can be reused.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection may be idle and still be reused. Firewalls silently drop idle connections.
const IDLE_MAX: Duration = Duration::from_secs(30);

pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    task: JoinHandle<hyper::Result<()>>,
    idle_since: Instant,
}

impl Connection {
    async fn reuse_or_open(
        idle: Option<Self>,
        client: &HttpClient,
        webhook: &Webhook,
    ) -> Result<Self, RequestError> {
        if let Some(mut connection) = idle
            && connection.idle_since.elapsed() < IDLE_MAX
            && connection.sender.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let stream = client.connect(&webhook.origin).await?;
        let (sender, driver) = Builder::new()
            .title_case_headers(true)
            .max_buf_size(RESPONSE_BYTES_MAX)
            .max_headers(RESPONSE_HEADERS_MAX)
            // A response that cannot be parsed makes the shovel repeat an accepted message.
            .ignore_invalid_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(HalfDuplex::new(stream))
            .await?;
        Ok(Self {
            sender,
            task: tokio::spawn(driver),
            idle_since: Instant::now(),
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A server can respond to a request piece by piece. Closing the connection before the end of that
/// response would discard the rest of the request.
pub(super) fn response_body_bytes_max(request_bytes: usize) -> usize {
    RESPONSE_BYTES_MAX + 2 * request_bytes
}

/// Sends a request once, and returns the head of its response. It takes the connection from
/// `reusable` or opens one, and leaves it there if another request can follow.
pub(super) async fn send(
    client: &HttpClient,
    webhook: &Webhook,
    reusable: &mut Option<Connection>,
    request: Request<Full<Bytes>>,
) -> Result<Parts, RequestFailure> {
    let request_bytes = usize::try_from(request.body().size_hint().lower()).unwrap_or(0);
    let idle = reusable.take();
    let exchange = async {
        let mut connection = Connection::reuse_or_open(idle, client, webhook)
            .await
            .map_err(|error| format!("cannot connect: {error}"))?;
        match connection.sender.send_request(request).await {
            Ok(response) => Ok((connection, response)),
            Err(error) => Err(format!("the request failed: {error}")),
        }
    };
    let limit = webhook.timeout;
    let (mut connection, response) = timeout(limit, exchange)
        .await
        .unwrap_or_else(|_| Err(format!("no response within dest-timeout ({limit:?})")))
        .map_err(RequestFailure::temporary)?;

    let (head, body) = response.into_parts();
    let body = Limited::new(body, response_body_bytes_max(request_bytes)).collect();
    let may_be_reading = head.status.is_success() && request_bytes > SHORT_REQUEST_BYTES_MAX;
    let body_timeout = if may_be_reading { limit } else { BODY_TIMEOUT };
    if matches!(timeout(body_timeout, body).await, Ok(Ok(_))) {
        connection.idle_since = Instant::now();
        *reusable = Some(connection);
    }
    Ok(head)
}
