//! The opening handshake (RFC 6455 §4.2) for MQTT and STOMP clients.
//!
//! Invariant: at most 8 KiB of a request are buffered, and input after it is left unconsumed.

use std::net::IpAddr;
use std::sync::Arc;

use base64ct::{Base64, Encoding as _};
use menzil_model::text_of;
use sha1::{Digest as _, Sha1};

use crate::Secret;
use crate::host::is_own_host;
use crate::transport::PROXY_HEADERS;

/// Buffers an upgrade request until it is complete.
#[derive(Debug, Default)]
pub(super) struct Handshake {
    request: Vec<u8>,
    options: Arc<Options>,
}

/// Which requests a listener accepts. The default accepts all MQTT clients.
#[derive(Debug, Default)]
pub struct Options {
    /// Whether the listener serves STOMP, whose clients need no subprotocol and may send text
    /// messages.
    pub is_stomp: bool,
    /// The only allowed path. If it is empty, all paths are allowed.
    pub path: String,
    /// The allowed values of the `Origin` header. If empty, all are allowed.
    pub origins: Vec<String>,
    /// Whether Basic credentials are read from the request.
    pub reads_credentials: bool,
}

/// The user name and password of HTTP's Basic scheme (RFC 7617).
#[derive(Debug, PartialEq, Eq)]
pub struct Credentials {
    pub user: Vec<u8>,
    pub password: Secret,
}

/// The result of an accepted upgrade request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AcceptedUpgrade {
    pub(super) response: Vec<u8>,
    /// Describes the request header, if any, which shows that the client may be on another machine
    /// even if it connects from a loopback address.
    pub(super) non_local_reason: Option<String>,
    pub(super) credentials: Option<Box<Credentials>>,
}

/// The result of a refused upgrade request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RefusedUpgrade {
    pub(super) reason: &'static str,
    pub(super) response: Vec<u8>,
}

impl Handshake {
    pub(super) fn new(options: Arc<Options>) -> Self {
        Self {
            request: Vec::new(),
            options,
        }
    }

    pub(super) fn is_stomp(&self) -> bool {
        self.options.is_stomp
    }

    /// Consumes input up to the end of the request, and returns the response. Returns `None` if
    /// more input is needed.
    pub(super) fn read_request(
        &mut self,
        input: &mut &mut [u8],
    ) -> Option<Result<AcceptedUpgrade, RefusedUpgrade>> {
        let buffered = self.request.len();
        let free_bytes = REQUEST_BYTES_MAX - buffered.min(REQUEST_BYTES_MAX);
        let count = input.len().min(free_bytes);
        self.request.extend_from_slice(input.get(..count)?);

        // The empty line that ends the request may have begun in the previous input.
        let search_start = buffered.saturating_sub(REQUEST_END.len() - 1);
        let tail = self.request.get(search_start..).unwrap_or_default();
        let end = tail
            .windows(REQUEST_END.len())
            .position(|window| window == REQUEST_END);
        let Some(end) = end.map(|end| search_start + end + REQUEST_END.len()) else {
            *input = std::mem::take(input).get_mut(count..)?;
            if self.request.len() >= REQUEST_BYTES_MAX {
                return Some(Err(refuse("431 Request Header Fields Too Large", TOO_LONG)));
            }
            return None;
        };
        // Leave the bytes after the request in `input`, because they belong to the first frames.
        *input = std::mem::take(input).get_mut(end - buffered..)?;
        let request = std::mem::take(&mut self.request);
        Some(respond(
            request.get(..end).unwrap_or_default(),
            &self.options,
        ))
    }
}

/// Validates a complete request, and builds its response.
fn respond(request: &[u8], options: &Options) -> Result<AcceptedUpgrade, RefusedUpgrade> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut headers);
    match parsed.parse(request) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) => return Err(bad_request("incomplete HTTP request")),
        Err(_) => return Err(bad_request("malformed HTTP request")),
    }

    check_upgrade_request(&parsed)?;
    let key = single_value(parsed.headers, "sec-websocket-key");
    let Some(key) = key.filter(|key| is_valid_key(key)) else {
        return Err(bad_request("Sec-WebSocket-Key must be 16 bytes in base64"));
    };
    check_path_and_origin(&parsed, options)?;

    let protocol = match select_subprotocol(parsed.headers, options)? {
        Some(name) => format!("Sec-WebSocket-Protocol: {name}\r\n"),
        None => String::new(),
    };
    let accept = accept_value(key);
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accept}\r\n{protocol}\r\n"
    );
    let credentials = if options.reads_credentials {
        single_value(parsed.headers, "authorization").and_then(basic_credentials)
    } else {
        None
    };
    Ok(AcceptedUpgrade {
        response: response.into_bytes(),
        non_local_reason: non_local_reason(parsed.headers),
        credentials,
    })
}

/// Checks that the request asks for an upgrade to the supported version of WebSocket.
fn check_upgrade_request(request: &httparse::Request<'_, '_>) -> Result<(), RefusedUpgrade> {
    let is_http_1_1 = request.version == Some(1);
    if request.method != Some("GET") || !is_http_1_1 {
        return Err(bad_request("expected an HTTP/1.1 GET request"));
    }
    let asks_for_upgrade = has_token(request.headers, "upgrade", "websocket")
        && has_token(request.headers, "connection", "upgrade");
    if !asks_for_upgrade {
        return Err(refuse(
            "426 Upgrade Required",
            "expected a WebSocket upgrade request",
        ));
    }
    if single_value(request.headers, "sec-websocket-version") != Some(b"13") {
        return Err(refuse(
            "426 Upgrade Required",
            "only WebSocket version 13 is supported",
        ));
    }
    Ok(())
}

/// Selects one of the client's subprotocols. If none is supported, the result is `None` for STOMP
/// and an error for MQTT.
fn select_subprotocol(
    headers: &[httparse::Header<'_>],
    options: &Options,
) -> Result<Option<&'static str>, RefusedUpgrade> {
    let offered = tokens(headers, "sec-websocket-protocol");
    if options.is_stomp {
        return Ok(STOMP_PROTOCOLS
            .into_iter()
            .find(|name| offered.contains(&name.as_bytes())));
    }

    // MQTT uses the first known name that the client offers (MQTT-6.0.0-3, -4).
    for token in offered {
        if let Some(name) = MQTT_PROTOCOLS
            .into_iter()
            .find(|name| name.as_bytes() == token)
        {
            return Ok(Some(name));
        }
    }
    Err(bad_request(
        "Sec-WebSocket-Protocol must include mqtt or mqttv3.1",
    ))
}

fn check_path_and_origin(
    request: &httparse::Request<'_, '_>,
    options: &Options,
) -> Result<(), RefusedUpgrade> {
    let (wrong_path, wrong_origin) = if options.is_stomp {
        (
            "the path is not stomp_ws_path, which is /ws by default",
            "the page's Origin is not in stomp_ws_origins",
        )
    } else {
        (
            "the path is not mqtt_ws_path",
            "the page's Origin is not in mqtt_ws_origins",
        )
    };
    let path = request.path.and_then(|target| target.split('?').next());
    let is_served =
        |path: &str| path == options.path || path.strip_suffix('/') == Some(&options.path);
    if !options.path.is_empty() && !path.is_some_and(is_served) {
        return Err(refuse("404 Not Found", wrong_path));
    }
    let is_allowed = |origin: &&[u8]| {
        options
            .origins
            .iter()
            .any(|allowed| allowed.as_bytes() == *origin)
    };
    // The check restricts only web pages. Browsers always send `Origin`, so a request without it
    // does not come from a page and is allowed.
    if !options.origins.is_empty() && !tokens(request.headers, "origin").iter().all(is_allowed) {
        return Err(refuse("403 Forbidden", wrong_origin));
    }
    Ok(())
}

fn basic_credentials(authorization: &[u8]) -> Option<Box<Credentials>> {
    let (scheme, encoded) = str::from_utf8(authorization).ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = Secret::new(Base64::decode_vec(encoded.trim()).ok()?);
    let mut parts = decoded.reveal().splitn(2, |byte| *byte == b':');
    Some(Box::new(Credentials {
        user: parts.next()?.to_vec(),
        password: Secret::new(parts.next()?),
    }))
}

/// Describes the header, if any, which shows that the client may not be on this machine.
fn non_local_reason(headers: &[httparse::Header<'_>]) -> Option<String> {
    let truncated = |value: &[u8]| text_of(value.get(..SHOWN_BYTES_MAX).unwrap_or(value));
    let is_present = |name: &&str| !tokens(headers, name).is_empty();
    if let Some(name) = PROXY_HEADERS.into_iter().find(is_present) {
        return Some(format!(
            "the header {name} shows that a proxy forwarded the request"
        ));
    }
    if let Some(origin) = values(headers, "origin").find(|origin| !is_local_origin(origin)) {
        let origin = truncated(origin);
        return Some(format!(
            "the page's Origin is {origin}, not localhost or a loopback address"
        ));
    }
    values(headers, "host")
        .find(|host| !str::from_utf8(host).is_ok_and(is_own_host))
        .map(truncated)
        .map(|host| format!("the request's Host is {host}, not a name of this machine"))
}

fn bad_request(reason: &'static str) -> RefusedUpgrade {
    refuse("400 Bad Request", reason)
}

fn refuse(status: &str, reason: &'static str) -> RefusedUpgrade {
    // A 426 response tells the client which protocol and version to use.
    let version = if status.starts_with("426") {
        "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    } else {
        ""
    };
    // The body is the reason and a newline.
    let length = reason.len() + 1;
    let response = format!(
        "HTTP/1.1 {status}\r\n{version}Connection: close\r\nContent-Type: text/plain\r\n\
         Content-Length: {length}\r\n\r\n{reason}\n"
    );
    RefusedUpgrade {
        reason,
        response: response.into_bytes(),
    }
}

/// The trimmed value of a header. Returns `None` if the header is missing or repeated.
fn single_value<'header>(
    headers: &[httparse::Header<'header>],
    name: &str,
) -> Option<&'header [u8]> {
    let mut matching = values(headers, name);
    let value = matching.next()?;
    matching.next().is_none().then_some(value)
}

/// The trimmed values of all headers with this name.
fn values<'header>(
    headers: &[httparse::Header<'header>],
    name: &str,
) -> impl Iterator<Item = &'header [u8]> {
    headers
        .iter()
        .filter(move |header| header.name.eq_ignore_ascii_case(name))
        .map(|header| header.value.trim_ascii())
}

/// The comma-separated tokens of all headers with this name.
fn tokens<'header>(headers: &[httparse::Header<'header>], name: &str) -> Vec<&'header [u8]> {
    values(headers, name)
        .flat_map(|value| value.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .collect()
}

fn has_token(headers: &[httparse::Header<'_>], name: &str, token: &str) -> bool {
    let tokens = tokens(headers, name);
    tokens
        .iter()
        .any(|found| found.eq_ignore_ascii_case(token.as_bytes()))
}

/// Whether `key` is 16 bytes in base64, which take 22 digits and two padding characters.
fn is_valid_key(key: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    match key.strip_suffix(b"==") {
        Some(digits) => digits.len() == 22 && digits.iter().all(is_digit),
        None => false,
    }
}

/// Computes `Sec-WebSocket-Accept` from the client's key.
fn accept_value(key: &[u8]) -> String {
    let mut hash = Sha1::new();
    hash.update(key);
    hash.update(GUID);
    Base64::encode_string(&hash.finalize())
}

/// Whether a page of that origin was loaded from this machine (RFC 6454 §6.1).
fn is_local_origin(origin: &[u8]) -> bool {
    let Ok(origin) = std::str::from_utf8(origin) else {
        return false;
    };
    let Some((_, host)) = origin.split_once("://") else {
        return false;
    };
    let host = match host.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => host.split(':').next(),
    };
    let host = host.unwrap_or_default();
    host.eq_ignore_ascii_case("localhost")
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.to_canonical().is_loopback())
}

const REQUEST_END: &[u8] = b"\r\n\r\n";
/// The constant that is appended to the client's key before hashing (RFC 6455 §1.3).
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const MQTT_PROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];
/// The subprotocols of STOMP, in order of preference.
const STOMP_PROTOCOLS: [&str; 3] = ["v12.stomp", "v11.stomp", "v10.stomp"];
const TOO_LONG: &str = "the request is larger than 8 KiB";
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// The length to which a header's value is truncated in a message.
const SHOWN_BYTES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 6455 §1.2, asking for MQTT.
    const REQUEST: &str = "GET /mqtt HTTP/1.1\r\nHost: localhost:15672\r\n\
        Upgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
        Sec-WebSocket-Protocol: chat, mqtt\r\nSec-WebSocket-Version: 13\r\n\r\n";

    fn read_in_pieces(
        bytes: &[u8],
        piece: usize,
    ) -> (Option<Result<AcceptedUpgrade, RefusedUpgrade>>, usize) {
        let mut handshake = Handshake::default();
        let mut unconsumed_bytes = bytes.len();
        for piece in bytes.chunks(piece) {
            let mut copy = piece.to_vec();
            let mut rest = copy.as_mut_slice();
            let result = handshake.read_request(&mut rest);
            unconsumed_bytes -= piece.len() - rest.len();
            if result.is_some() {
                return (result, unconsumed_bytes);
            }
        }
        (None, unconsumed_bytes)
    }

    #[test]
    fn the_rfc_example_is_accepted_however_it_is_split() {
        let bytes = format!("{REQUEST}after");
        for piece in [1, 5, 100, bytes.len()] {
            let (result, unconsumed_bytes) = read_in_pieces(bytes.as_bytes(), piece);
            let accepted = result.unwrap().unwrap();
            let response = String::from_utf8(accepted.response).unwrap();
            assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
            for header in [
                "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n",
                "Sec-WebSocket-Protocol: mqtt\r\n",
            ] {
                assert!(response.contains(header), "{response}");
            }
            assert_eq!(accepted.non_local_reason, None);
            assert_eq!(unconsumed_bytes, 5, "what follows is not the request's");
        }
    }

    #[test]
    fn invalid_requests_are_refused_with_a_reason() {
        for (from, to, status) in [
            ("GET", "POST", "400"),
            ("HTTP/1.1", "HTTP/1.0", "400"),
            ("Upgrade: websocket", "Upgrade: h2c", "426"),
            ("keep-alive, Upgrade", "keep-alive", "426"),
            ("Version: 13", "Version: 8", "426"),
            ("dGhlIHNhbXBsZSBub25jZQ==", "short", "400"),
            ("chat, mqtt", "chat", "400"),
            ("Host:", "Ho st:", "400"),
        ] {
            let request = REQUEST.replace(from, to);
            let (result, _) = read_in_pieces(request.as_bytes(), request.len());
            let response = String::from_utf8(result.unwrap().unwrap_err().response).unwrap();
            let expected = format!("HTTP/1.1 {status} ");
            assert!(response.starts_with(&expected), "{from}: {response}");
        }
        let (result, _) = read_in_pieces(&[b'x'; 2 * REQUEST_BYTES_MAX], 100);
        assert_eq!(result.unwrap().unwrap_err().reason, TOO_LONG);
    }

    #[test]
    fn a_page_of_another_machine_is_known_by_its_origin() {
        for (origin, is_foreign) in [
            ("http://localhost:3000", false),
            ("https://127.0.0.1", false),
            ("http://[::1]:80", false),
            ("https://example.com", true),
            ("http://localhost.example.com", true),
            ("null", true),
        ] {
            let request = REQUEST.replace("Host:", &format!("Origin: {origin}\r\nHost:"));
            let (result, _) = read_in_pieces(request.as_bytes(), request.len());
            let reason = result.unwrap().unwrap().non_local_reason;
            assert_eq!(reason.is_some(), is_foreign, "{origin}");
        }
    }

    #[test]
    fn every_value_of_a_repeated_origin_or_host_is_checked() {
        for (headers, is_foreign) in [
            (
                "Origin: http://localhost\r\nOrigin: https://example.com",
                true,
            ),
            ("Host: example.com", true),
            ("Host: localhost", false),
        ] {
            let request = REQUEST.replace("Host:", &format!("{headers}\r\nHost:"));
            let (result, _) = read_in_pieces(request.as_bytes(), request.len());
            let reason = result.unwrap().unwrap().non_local_reason;
            assert_eq!(reason.is_some(), is_foreign, "{headers}");
        }
    }
}
