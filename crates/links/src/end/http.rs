//! The HTTP destination of a shovel. Each message is one POST, and a 2xx status is its confirm.
//!
//! Invariants: no redirect is followed, and no error contains text from a response, which could
//! repeat the request's secrets. Dropping the destination cancels its requests.

mod connection;
mod half_duplex;
mod request;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, StatusCode};
use jiff::fmt::rfc2822;
use menzil_base::clock;
use menzil_base::http_client::HttpClient;
use menzil_core::Publish;
use menzil_model::Name;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Event, LinkError};
use crate::uri::Uri;
use crate::webhook::Webhook;
use connection::Connection;

const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);
/// The statuses that refuse one message, and not every request.
const PERMANENT_STATUSES: [StatusCode; 5] = [
    StatusCode::BAD_REQUEST,
    StatusCode::PAYLOAD_TOO_LARGE,
    StatusCode::UNSUPPORTED_MEDIA_TYPE,
    StatusCode::UNPROCESSABLE_ENTITY,
    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
];

pub(crate) struct HttpDestination {
    webhook: Arc<Webhook>,
    client: Arc<HttpClient>,
    /// The requests in flight. The link's window limits them to the concurrency, which therefore
    /// also limits the idle connections.
    requests: JoinSet<(Event, Option<Connection>)>,
    idle: Vec<Connection>,
    last_sequence: u64,
}

/// Why a request did not deliver its message.
pub(crate) struct RequestFailure {
    pub(crate) text: String,
    /// Whether the same message would be refused again.
    pub(crate) is_permanent: bool,
    pub(crate) retry_after: Duration,
}

impl HttpDestination {
    /// Loads the trusted CAs. Connections are opened when messages need them.
    pub(super) async fn open(uri: &Uri) -> Result<Self, LinkError> {
        Ok(Self {
            webhook: uri.webhook.clone().ok_or("the URI is not an HTTP URL")?,
            client: Arc::new(uri.load_http_client().await?),
            requests: JoinSet::new(),
            idle: Vec::new(),
            last_sequence: 0,
        })
    }

    /// Starts the request for a message whose idempotency key is `key`.
    pub(crate) fn post(&mut self, shovel: &Name, key: u128, message: &Publish) {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let request = request::build(&self.webhook, shovel, key, message);
        let webhook = Arc::clone(&self.webhook);
        let client = Arc::clone(&self.client);
        let mut reusable = self.idle.pop();
        self.requests.spawn(async move {
            let started_at = Instant::now();
            let attempt = async {
                let request = request.ok_or_else(RequestFailure::too_many_headers)?;
                let head = connection::send(&client, &webhook, &mut reusable, request).await?;
                check_status(head.status, &head.headers)
            };
            let event = match attempt.await {
                Ok(()) => Event::Confirm {
                    sequence,
                    multiple: false,
                    is_accepted: true,
                },
                Err(failure) => Event::RequestFailed {
                    sequence,
                    started_at,
                    failure,
                },
            };
            (event, reusable)
        });
    }

    /// Waits until requests have ended, and appends their outcomes. It is cancel safe.
    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        if self.requests.is_empty() {
            return std::future::pending().await;
        }
        let mut next = self.requests.join_next().await;
        while let Some(ended) = next {
            let (event, connection) = ended.map_err(|_| "a request was cancelled")?;
            events.push(event);
            self.idle.extend(connection);
            next = self.requests.try_join_next();
        }
        Ok(())
    }
}

impl RequestFailure {
    fn temporary(text: String) -> Self {
        Self {
            text,
            is_permanent: false,
            retry_after: Duration::ZERO,
        }
    }

    fn too_many_headers() -> Self {
        Self {
            text: format!("a message has more than {} headers", request::HEADERS_MAX),
            is_permanent: true,
            retry_after: Duration::ZERO,
        }
    }
}

fn check_status(status: StatusCode, headers: &HeaderMap) -> Result<(), RequestFailure> {
    let advice = match status.as_u16() {
        200..=299 => return Ok(()),
        300..=399 => "; redirects are not followed: put the final URL in dest-uri",
        401 | 403 => "; check the login in dest-uri, dest-headers and dest-signature-secret",
        404 | 405 | 410 => "; check the path in dest-uri",
        _ => "",
    };
    let retry_after = headers
        .get(RETRY_AFTER)
        .and_then(|value| parse_retry_after(value.to_str().ok()?, clock::system_seconds()));
    Err(RequestFailure {
        text: format!("the server responded with {status}{advice}"),
        is_permanent: PERMANENT_STATUSES.contains(&status),
        retry_after: retry_after.unwrap_or_default(),
    })
}

/// Parses a number of seconds or a date (RFC 9110 §10.2.3). Some services send fractions of seconds,
/// or the looser dates of e-mail.
fn parse_retry_after(text: &str, now_seconds: u32) -> Option<Duration> {
    if let Ok(seconds) = text.parse::<f64>() {
        return Duration::try_from_secs_f64(seconds.clamp(-1.0, RETRY_AFTER_MAX.as_secs_f64()))
            .ok();
    }
    let seconds = if let Ok(date) = httpdate::parse_http_date(text) {
        date.duration_since(UNIX_EPOCH).ok()?.as_secs()
    } else {
        let date = rfc2822::parse(&text.replace("UTC", "GMT")).ok()?;
        u64::try_from(date.timestamp().as_second()).ok()?
    };
    Some(Duration::from_secs(seconds.checked_sub(now_seconds.into())?).min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        for (text, seconds) in [
            ("7", Some(7)),
            ("18446744073709551615", Some(3600)),
            ("Thu, 01 Jan 1970 00:02:00 GMT", Some(20)),
            ("Thu, 01 Jan 1970 00:01:00 GMT", None),
            ("Thursday, 01-Jan-70 00:02:00 GMT", Some(20)),
            ("Thu Jan  1 00:02:00 1970", Some(20)),
            ("Thu, 1 Jan 1970 00:02:00 UTC", Some(20)),
            ("Thu, 01 Jan 1970 01:02:00 +0100", Some(20)),
            ("7.0", Some(7)),
            ("-1", None),
            ("NaN", None),
        ] {
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(parse_retry_after(text, 100), expected, "{text}");
        }
    }
}
