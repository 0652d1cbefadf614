//! The client of the management API.
//!
//! It reaches a server over HTTP or HTTPS, or over the control socket, which is a Unix socket in
//! the server's data directory and needs no login. In the methods below, `names` are the unencoded
//! segments of the path after `/api/`, and a body of `&[]` is empty.

mod amqp;
mod listeners;
mod local;
mod release;
mod socket;
mod target;
mod tls;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Once;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rustls::{CertificateError, InvalidMessage};
use serde_json::Value;
use ureq::http::{HeaderMap, Request, Response, StatusCode, request::Builder};
use ureq::{Agent, Body};

pub use amqp::{AmqpTarget, Endpoint, ProbeError};
pub use local::{set_env_file_reader, set_settings_reader, usual_folder};
pub use target::{Target, client_for_data_dir};

use crate::error::{Cause, Error, Exit};
use crate::output::{array_items, escape_controls, field, join, print_warning, value_text};

/// A client for one server, with the credentials for its requests.
#[derive(Clone)]
pub struct Client {
    agent: Agent,
    /// The URL up to `/api`.
    base_url: String,
    /// The server's URL or socket path, as error messages show it. It contains no password.
    display_address: String,
    authorization: Option<String>,
    /// The server's data directory, if the client uses its control socket.
    pub(crate) folder: Option<PathBuf>,
}

/// Percent-encodes the names, and joins them into a path.
pub(crate) fn encode_path(names: &[&str]) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    let encoded = names.iter().map(|name| match *name {
        // Without an escape, these names of users or virtual hosts would select other routes, such
        // as `users/bulk-delete`. `%64` is the letter `d`.
        "detailed" => "%64etailed".to_owned(),
        "bulk-delete" | "without-permissions" => name.replace('-', "%2D"),
        _ => utf8_percent_encode(name, RESERVED).to_string(),
    });
    encoded.collect::<Vec<_>>().join("/")
}

/// Describes the virtual hosts and nodes that a cluster's response leaves out, such as `virtual
/// hosts a, b`. Returns `None` if the response is complete.
fn describe_missing_parts(headers: &HeaderMap) -> Option<String> {
    let missing = [
        ("menzil-missing-vhosts", "virtual hosts"),
        ("menzil-missing-nodes", "nodes"),
    ];
    let missing = missing.into_iter().filter_map(|(header, kind)| {
        let names = headers.get(header)?.to_str().ok()?.replace(',', ", ");
        Some(format!(
            "{kind} {}",
            percent_decode_str(&names).decode_utf8_lossy()
        ))
    });
    Some(join(missing, " and ")).filter(|missing| !missing.is_empty())
}

impl Client {
    /// Returns the server's data directory, if the client uses its control socket.
    pub fn folder(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    /// The host in the API's URL, with the brackets of an IPv6 address. `None` for a socket.
    fn host(&self) -> Option<&str> {
        if self.folder.is_some() {
            return None;
        }
        let (_, rest) = self.base_url.split_once("://")?;
        let address = rest.split('/').next()?;
        match address.rsplit_once(':') {
            Some((host, _port)) if !address.ends_with(']') => Some(host),
            _ => Some(address),
        }
    }

    /// Sends a `GET` request, and returns a reader of the body. `path` is what follows `/api/`.
    pub fn stream(&self, path: &str) -> Result<impl Read + use<>, Error> {
        self.send_streaming(self.request("GET", path), &[])
    }

    /// Calls an operation of `/api/control`. `vhost` is the default virtual host of an import.
    pub fn control(
        &self,
        operation: &str,
        vhost: Option<&str>,
        content: &[u8],
    ) -> Result<Value, Error> {
        let path = format!(
            "control/{operation}?vhost={}",
            encode_path(vhost.as_slice())
        );
        self.send(self.request("POST", &path), content)
    }

    /// Sends a `GET` request, and returns the parsed response.
    pub fn get(&self, names: &[&str]) -> Result<Value, Error> {
        self.send(self.request("GET", &encode_path(names)), &[])
    }

    /// Sends a `PUT` request.
    pub fn put(&self, names: &[&str], body: &Value) -> Result<(), Error> {
        self.send(
            self.request("PUT", &encode_path(names)),
            body.to_string().as_bytes(),
        )
        .map(drop)
    }

    /// Creates an object. Returns false, and changes nothing, if the object exists.
    pub(crate) fn create(&self, names: &[&str], body: &Value) -> Result<bool, Error> {
        let request = self
            .request("PUT", &encode_path(names))
            .header("if-none-match", "*");
        match self.send(request, body.to_string().as_bytes()) {
            Err(error) if error.status == Some(412) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Changes some fields of an object in one step. RabbitMQ has no `PATCH`: there the object is
    /// read and written back with the changes and the `preserved_fields`, which is not atomic.
    pub(crate) fn update(
        &self,
        names: &[&str],
        changes: &Value,
        preserved_fields: &[&str],
    ) -> Result<(), Error> {
        match self.send(
            self.request("PATCH", &encode_path(names)),
            changes.to_string().as_bytes(),
        ) {
            Err(error) if error.status == Some(405) => {}
            other => return other.map(drop),
        }
        let mut object = self.get(names)?.as_object().cloned().unwrap_or_default();
        object.retain(|key, _| preserved_fields.contains(&key.as_str()));
        object.extend(changes.as_object().cloned().unwrap_or_default());
        self.put(names, &object.into())
    }

    /// Posts JSON to the path made of `names`, and returns the response.
    pub fn post(&self, names: &[&str], body: &Value) -> Result<Value, Error> {
        self.send(
            self.request("POST", &encode_path(names)),
            body.to_string().as_bytes(),
        )
    }

    /// Returns a token that identifies the current leadership of a queue's virtual host. The token
    /// changes with every restart and every change of leader.
    ///
    /// The method sends a request to import zero messages, which stores nothing. The token is the
    /// second of the hyphen-separated parts of the response's `import_position`.
    #[doc(hidden)]
    pub fn leadership_token(&self, vhost: &str, queue: &str) -> Result<String, Error> {
        let request = self.request("POST", &encode_path(&["queues", vhost, queue, "import"]));
        let response: Value = self.send(request, &[])?;
        response
            .get("import_position")
            .and_then(|position| position.as_str()?.split('-').nth(1))
            .map(str::to_owned)
            .ok_or_else(|| {
                Exit::SOFTWARE.with_message("the server's response has no import_position")
            })
    }

    /// Sends a `DELETE` request.
    pub fn delete(&self, names: &[&str]) -> Result<(), Error> {
        self.send(self.request("DELETE", &encode_path(names)), &[])
            .map(drop)
    }

    /// The node's metrics, in Prometheus's text format.
    pub(crate) fn metrics(&self) -> Result<String, Error> {
        let request = self.request("GET", "");
        let body = self.send_streaming(request.uri(format!("{}/metrics", self.base_url)), &[])?;
        std::io::read_to_string(body).map_err(|error| self.transport_error(&error.into()))
    }

    /// Starts a request with the client's credentials. `path` is the encoded text after `/api/`.
    pub(crate) fn request(&self, method: &str, path: &str) -> Builder {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}/api/{path}", self.base_url))
            .header("content-type", "application/json");
        match &self.authorization {
            Some(authorization) => request.header("authorization", authorization),
            None => request,
        }
    }

    /// Sends a request and parses the response. An empty response is null. If the server sends
    /// progress reports before the result, only the result is returned.
    pub(crate) fn send(&self, request: Builder, body: &[u8]) -> Result<Value, Error> {
        self.read_last_json_value(self.send_streaming(request, body)?)
    }

    /// Sends a `GET` request. Returns the parsed response and, if it is incomplete, a description
    /// of the missing virtual hosts and nodes. Unlike [`Client::send`], it prints no warning.
    pub(crate) fn get_partial(&self, path: &str) -> Result<(Value, Option<String>), Error> {
        let response = self.execute(self.request("GET", path), &[])?;
        let missing = describe_missing_parts(response.headers());
        Ok((
            self.read_last_json_value(response.into_body().into_reader())?,
            missing,
        ))
    }

    /// The headers of a successful `GET`, and its body as it arrives.
    pub(crate) fn get_with_headers(
        &self,
        path: &str,
    ) -> Result<(HeaderMap, impl Read + use<>), Error> {
        let (head, body) = self.execute(self.request("GET", path), &[])?.into_parts();
        Ok((head.headers, body.into_reader()))
    }

    /// Reads a sequence of JSON values, and returns the last one, or null if the body is empty.
    fn read_last_json_value(&self, mut body: impl Read) -> Result<Value, Error> {
        let mut bytes = Vec::new();
        let read = body.read_to_end(&mut bytes);
        read.map_err(|error| self.transport_error(&error.into()))?;
        let mut values = serde_json::Deserializer::from_slice(&bytes).into_iter();
        values.try_fold(Value::Null, |_, value| value).map_err(|_| {
            Exit::Unavailable.with_message(format!(
                "{}: the response is not from a management API",
                self.display_address
            ))
        })
    }

    /// Sends a request, and returns a reader that streams the body of the successful response.
    pub(crate) fn send_streaming(
        &self,
        request: Builder,
        body: &[u8],
    ) -> Result<impl Read + use<>, Error> {
        let response = self.execute(request, body)?;
        self.warn_if_incomplete(response.headers());
        Ok(response.into_body().into_reader())
    }

    /// Sends a request, and turns any status other than 2xx into an error.
    fn execute(&self, request: Builder, body: &[u8]) -> Result<Response<Body>, Error> {
        let request = request
            .body(body)
            .map_err(|error| Exit::Usage.with_message(error))?;
        let path = request.uri().path().to_owned();
        // An empty name would select another route, usually one that affects more objects.
        if path.ends_with('/') || path.contains("//") {
            return Err(Exit::Usage.with_message("a name must not be empty"));
        }

        let mut response = self
            .agent
            .run(request)
            .map_err(|error| self.transport_error(&error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let bytes = response.body_mut().read_to_vec().unwrap_or_default();
        let error_body = serde_json::from_slice(&bytes).unwrap_or_default();
        let mut error = self.refusal_error(response.status(), &path, &error_body);
        error.status = Some(response.status().as_u16());
        Err(error)
    }

    /// Warns if a cluster's response is incomplete, at most once in a process.
    fn warn_if_incomplete(&self, headers: &HeaderMap) {
        static WARNED: Once = Once::new();
        if let Some(missing) = describe_missing_parts(headers) {
            WARNED.call_once(|| {
                print_warning(&format!(
                    "menzil: warning: the answer of {} is incomplete, because it lacks the \
                     {missing}; see `menzil ctl cluster_status`",
                    self.display_address
                ));
            });
        }
    }

    /// Converts an error response into an error with an exit code and, where possible, advice.
    fn refusal_error(&self, status: StatusCode, path: &str, error_body: &Value) -> Error {
        let reason = match field(error_body, "reason").as_str() {
            // A refused promotion has a line for each choice and for its command.
            Some(text) if path.ends_with("standby/promote") => {
                join(text.lines().map(escape_controls), "\n")
            }
            Some(_) | None => refusal_reason(status, error_body),
        };
        let alarms = array_items(field(error_body, "alarms"));
        let kind = field(error_body, "error").as_str();
        let cause = Cause::from_response(status.as_u16(), kind, &reason);
        let mut error = match status.as_u16() {
            503 if cause == Cause::NoQuorum => Exit::Unavailable.with_message(format!(
                "{reason}; start the stopped nodes, or see `menzil ctl cluster_status`"
            )),
            401 if cause == Cause::NoManagementTag => Exit::Denied.with_message(format!(
                "{}: {reason}; an administrator can grant access with `menzil ctl set_user_tags USER management`",
                self.display_address
            )),
            401 | 403 | 429 => Exit::Denied.with_message(format!("{}: {reason}", self.display_address)),
            404 if cause == Cause::UnexplainedNotFound => {
                Exit::Data.with_message(format!("{path}: {reason}"))
            }
            404 => Exit::Data.with_message(reason),
            503 if !alarms.is_empty() => {
                let names = alarms
                    .iter()
                    .map(|alarm| escape_controls(&value_text(field(alarm, "resource"))));
                Exit::Unavailable.with_message(format!("{reason}: {}", join(names, ", ")))
            }
            _ => Exit::Unavailable.with_message(reason),
        };
        error.cause = cause;
        error
    }

    /// Converts a transport failure into an error that suggests the likely fix.
    fn transport_error(&self, error: &ureq::Error) -> Error {
        let address = &self.display_address;
        if matches!(error, ureq::Error::Timeout(_)) {
            return Exit::Timeout.with_message(format!(
                "{address}: timed out waiting for a response; the operation may still complete"
            ));
        }
        if let ureq::Error::Io(error) = error
            && let Some(reason) = menzil_tls::CaValidityError::from_io_error(error)
        {
            return Error::unanswered(format!("the certificate of {address} is refused: {reason}"));
        }
        let reason = error.to_string();
        let reason = reason.trim_start_matches("io: ");
        let cause = if let ureq::Error::Io(error) = error {
            Cause::from_io_error(error)
        } else {
            Cause::Other
        };
        let advice = self.transport_advice(error, cause);
        Error::unanswered(format!("cannot reach {address}: {reason}{advice}")).with_cause(cause)
    }

    /// Returns the advice to append to the message of a transport failure, or an empty string.
    fn transport_advice(&self, error: &ureq::Error, cause: Cause) -> &'static str {
        let uses_control_socket = self.folder.is_some();
        match tls_error(error) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                "; pass the CA certificate with --ca-file"
            }
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                "; this port does not use TLS: try http://, or the port of http_tls"
            }
            _ if is_http_parse_error(error) => {
                "; this is not a plain HTTP port: try https://, or the port of http (default 15672)"
            }
            _ if uses_control_socket && cause == Cause::PermissionDenied => {
                "; run this command as root or as the owner of the data directory"
            }
            _ if uses_control_socket => "; is a server running on this data directory?",
            _ => "",
        }
    }
}

/// Returns the reason in an error response on one line, or the status if there is no reason.
fn refusal_reason(status: StatusCode, error_body: &Value) -> String {
    let reason = field(error_body, "reason");
    if reason.is_null() {
        status.to_string()
    } else {
        // RabbitMQ's reasons have a heading, followed by an empty line.
        escape_controls(
            &value_text(reason)
                .trim_end()
                .replacen("\n\n", ": ", 1)
                .replace('\n', "; "),
        )
    }
}

/// Returns the cause of a failed TLS handshake, which rustls wraps in an I/O error.
fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    let ureq::Error::Io(error) = error else {
        return None;
    };
    error.get_ref()?.downcast_ref()
}

/// Whether the response was not HTTP. ureq does not export the type of its protocol errors, so only
/// their text distinguishes them.
fn is_http_parse_error(error: &ureq::Error) -> bool {
    matches!(error, ureq::Error::Protocol(error) if error.to_string().starts_with("http parse fail"))
}
