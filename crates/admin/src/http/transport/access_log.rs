//! Collects what `log_http_file` records of a request.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use axum::body::HttpBody as _;
use axum::http::{HeaderValue, Request, header};
use axum::response::Response;
use menzil_base::log::http;

/// A request's extension, which gets the user's name once the login has succeeded.
#[derive(Clone, Default)]
pub(crate) struct LoggedUser(pub(crate) Arc<OnceLock<String>>);

/// A request that waits for its response.
pub(super) struct AccessEntry {
    request: http::Request,
    user: LoggedUser,
}

impl AccessEntry {
    /// Starts the log entry of a request. Returns `None` if the access log is off.
    pub(super) fn start<B>(peer: IpAddr, request: &mut Request<B>) -> Option<Box<Self>> {
        if !http::is_enabled() {
            return None;
        }
        let user = LoggedUser::default();
        request.extensions_mut().insert(user.clone());
        let header_bytes = |name| {
            request
                .headers()
                .get(name)
                .map_or(&[][..], HeaderValue::as_bytes)
        };
        // The query strings of the referrer and of the request are left out.
        let referer = header_bytes(header::REFERER)
            .split(|byte| *byte == b'?')
            .next();
        let method = request.method();
        let path = request.uri().path();
        let request = http::Request {
            peer,
            line: format!("{method} {path} {:?}", request.version()),
            referer: referer.unwrap_or_default().to_vec(),
            agent: header_bytes(header::USER_AGENT).to_vec(),
        };
        Some(Box::new(Self { request, user }))
    }

    /// Writes the log entry. As in RabbitMQ, a streamed body is logged with the size 0.
    pub(super) fn finish(&self, response: &Response) {
        let bytes = response.body().size_hint().exact().unwrap_or(0);
        let user = self.user.0.get().map(String::as_str);
        self.request.log(user, response.status().as_u16(), bytes);
    }
}
