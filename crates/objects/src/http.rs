//! A blocking HTTP client for one endpoint of S3 or of the AWS Security Token Service (STS).
//!
//! Invariant: an error never contains the request URL, and quotes only the status, short
//! identifiers and the redacted message of a response. The URLs contain signatures, which a store
//! may repeat in its messages.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use menzil_parse::proxy::ProxyRule;
use menzil_tls::{Authorities, CaValidityError, ServerVerifier, Trust, https_agent};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::http::response::Parts;
use ureq::http::{Method, Request, Response};
use ureq::{Agent, AsSendBody, Body, Proxy};
use url::Url;

use crate::environment::{Environment, read_error};
use crate::{Error, ErrorKind, message, read_limited, xml};

/// How long an endpoint may take to connect, or to send or accept the next bytes.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// The assumed upload speed. The client starts to wait for the response while part of the upload is
/// still in socket buffers. The read timeout is therefore extended by the time that the upload
/// takes at this speed.
const UPLOAD_BYTES_PER_SECOND: u64 = 256 << 10;
/// The size limit of an XML response. It allows a listing of 1,000 keys of 1,024 escaped bytes.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
const IDLE_CONNECTIONS_MAX: usize = 16;
const NO_HOST: &str = "the host name was not found";
/// The longest error code or region that is quoted from a response. Signatures and tokens are
/// longer, so they cannot reach an error message.
const IDENTIFIER_BYTES_MAX: usize = 40;
/// An object of up to this size is examined for being an error document.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// The error codes of S3 and STS after which a request may succeed, whatever the status is.
const TEMPORARY_CODES: &[&str] = &[
    "BadDigest",
    "IDPCommunicationError",
    "IncompleteBody",
    "InternalError",
    "KMS.ThrottlingException",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// The body of a request, and the headers that describe it.
#[derive(Clone, Copy)]
pub(crate) struct Content<'a> {
    pub(crate) media_type: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) bytes: &'a [u8],
}

pub(crate) struct Client {
    agent: Agent,
    /// The scheme, host and port.
    origin: String,
    /// The names of the environment variables that error messages advise the user to check.
    variables: String,
    has_answered: AtomicBool,
}

/// A response that has been read as text, such as a listing or an error document.
pub(crate) struct TextResponse<'a> {
    origin: &'a str,
    head: Parts,
    pub(crate) text: String,
}

#[derive(Clone, Copy)]
enum Attempt {
    First,
    AfterDisconnection,
}

impl Client {
    /// Creates a client for the endpoint `url`, which the environment variable `variable`
    /// configures.
    pub(crate) fn new(url: &Url, variable: &str, environment: &Environment) -> Result<Self, Error> {
        let mut variables = variable.to_owned();
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .user_agent(concat!("menzil/", env!("CARGO_PKG_VERSION")))
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .timeout_resolve(Some(SILENCE_MAX))
            .timeout_connect(Some(SILENCE_MAX))
            .timeout_per_write(Some(SILENCE_MAX));
        let agent = if url.scheme() == "https" {
            let proxy = select_proxy(url, environment)?;
            if proxy.is_some() {
                variables.push_str(", HTTPS_PROXY, NO_PROXY");
            }
            https_agent(config.proxy(proxy).build(), tls_config(environment)?)
        } else {
            config.build().into()
        };
        Ok(Self {
            agent,
            origin: url.origin().ascii_serialization(),
            variables,
            has_answered: AtomicBool::new(false),
        })
    }

    /// Sends a request that is safe to repeat.
    pub(crate) fn send(
        &self,
        method: &Method,
        url: &Url,
        content: Option<Content<'_>>,
        timeout: Duration,
    ) -> Result<Response<Body>, Error> {
        self.send_with_range(method, url, content, None, timeout)
    }

    /// As [`Self::send`], with the value of a `Range` header.
    pub(crate) fn send_with_range(
        &self,
        method: &Method,
        url: &Url,
        content: Option<Content<'_>>,
        range: Option<&str>,
        timeout: Duration,
    ) -> Result<Response<Body>, Error> {
        let send_once = |attempt: Attempt| {
            let mut request = Request::builder().method(method).uri(url.as_str());
            if let Some(range) = range {
                request = request.header("range", range);
            }
            let Some(Content {
                media_type,
                headers,
                bytes,
            }) = content
            else {
                return self.run(request.body(())?, Duration::ZERO, timeout, attempt);
            };
            if matches!(attempt, Attempt::AfterDisconnection) && !bytes.is_empty() {
                request = request.header("expect", "100-continue");
            }
            for &(name, value) in headers {
                request = request.header(name, value);
            }
            let request = request.header("content-type", media_type).body(bytes)?;
            let upload_time = Duration::from_secs(bytes.len() as u64 / UPLOAD_BYTES_PER_SECOND);
            self.run(request, upload_time, timeout, attempt)
        };

        // A disconnection means that a pooled connection was stale, or that the store refused an
        // upload without reading it. The request is repeated once on a new connection, with
        // `Expect: 100-continue`, so that the store can send its reason before the body.
        match send_once(Attempt::First) {
            Err(ureq::Error::Io(error)) if is_disconnection(&error) => {
                send_once(Attempt::AfterDisconnection)
            }
            result => result,
        }
        .inspect(|_| self.has_answered.store(true, Ordering::Relaxed))
        .map_err(|error| self.convert_error(&error))
    }

    /// Sends a request once, and waits for the head of the response.
    fn run(
        &self,
        request: Request<impl AsSendBody>,
        upload_time: Duration,
        timeout: Duration,
        attempt: Attempt,
    ) -> Result<Response<Body>, ureq::Error> {
        let mut config = self
            .agent
            .configure_request(request)
            .timeout_global(Some(timeout))
            .timeout_per_read(Some(SILENCE_MAX + upload_time));
        if matches!(attempt, Attempt::AfterDisconnection) {
            // An idle age of zero excludes all pooled connections, so the agent opens a new one.
            config = config.max_idle_age(Duration::ZERO);
        }
        self.agent.run(config.build())
    }

    /// Reads an object. If the body is an error document instead, the response is returned.
    pub(crate) fn read_object(
        &self,
        response: Response<Body>,
        bytes_max: u64,
        into: &mut Vec<u8>,
    ) -> Result<Option<TextResponse<'_>>, Error> {
        let (head, body) = response.into_parts();
        self.read_body(body, bytes_max, into)?;
        if into.len() <= ERROR_BYTES_MAX
            && let Ok(text) = str::from_utf8(into)
            && xml::root(text) == "Error"
        {
            return Ok(Some(TextResponse {
                origin: &self.origin,
                head,
                text: text.to_owned(),
            }));
        }
        Ok(None)
    }

    fn read_body(&self, body: Body, bytes_max: u64, into: &mut Vec<u8>) -> Result<(), Error> {
        let length = body.content_length().unwrap_or(0);
        read_limited(body.into_reader(), length, bytes_max, into).map_err(|error| {
            if error.kind() == io::ErrorKind::FileTooLarge {
                return Error::too_large(bytes_max);
            }
            self.convert_error(&error.into())
        })
    }

    /// Reads a response as text. The text is left empty if the body exceeds the size limit.
    pub(crate) fn read_text(&self, response: Response<Body>) -> Result<TextResponse<'_>, Error> {
        let (head, body) = response.into_parts();
        let mut bytes = Vec::new();
        match self.read_body(body, DOCUMENT_BYTES_MAX, &mut bytes) {
            Err(error) if error.kind == ErrorKind::TooLarge => bytes.clear(),
            result => result?,
        }
        let origin = self.origin.as_str();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Ok(TextResponse { origin, head, text })
    }

    /// Converts a transport error to the store's error, without revealing the signed URL.
    fn convert_error(&self, error: &ureq::Error) -> Error {
        let Self {
            origin, variables, ..
        } = self;
        let tls_error = as_tls_error(error);
        if let Some(rustls::Error::InvalidCertificate(reason)) = tls_error {
            if let Some(invalid_ca) = CaValidityError::from_certificate_error(reason) {
                return Error::refused(format!(
                    "the certificate of {origin} is refused: {invalid_ca}"
                ));
            }
            return Error::refused(format!(
                "the certificate of {origin} is not accepted ({reason}); check {variables}, or \
                 set AWS_CA_BUNDLE to a PEM file with the certificate of its CA"
            ));
        }

        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "other errors may contain the URL"
        )]
        let reason = match error {
            _ if tls_error.is_some() => "TLS failed, so the endpoint may need http://".to_owned(),
            ureq::Error::Timeout(_) => "the request timed out".to_owned(),
            ureq::Error::HostNotFound => NO_HOST.to_owned(),
            ureq::Error::ConnectProxyFailed(_) => "the proxy refused the connection".to_owned(),
            ureq::Error::Protocol(_) => "the answer is not valid HTTP".to_owned(),
            ureq::Error::Io(error) if is_disconnection(error) => {
                "the connection closed before the answer was complete".to_owned()
            }
            // The standard library has no stable error kind for a failed DNS lookup.
            ureq::Error::Io(error) if error.to_string().contains("lookup address") => {
                NO_HOST.to_owned()
            }
            ureq::Error::Io(error) => error.kind().to_string(),
            _ => "the connection failed".to_owned(),
        };
        let text = format!("{origin} is unavailable: {reason}; check {variables} and the network");
        let mut error = Error::new(ErrorKind::Unavailable, text);
        error.is_first_contact = !self.has_answered.load(Ordering::Relaxed);
        error
    }
}

impl TextResponse<'_> {
    pub(crate) fn status(&self) -> u16 {
        self.head.status.as_u16()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// The error code of S3 or STS, or an empty string.
    pub(crate) fn error_code(&self) -> String {
        xml::text(&self.text, "Code")
            .filter(|code| is_identifier(code))
            .unwrap_or_default()
    }

    /// The region that the store says the bucket is in.
    pub(crate) fn region(&self) -> Option<String> {
        let header = self.header("x-amz-bucket-region").map(str::to_owned);
        header
            .or_else(|| xml::text(&self.text, "Region"))
            .filter(|name| is_identifier(name))
    }

    /// The store's explanation, which may contain secrets.
    pub(crate) fn message(&self) -> String {
        xml::text(&self.text, "Message").unwrap_or_default()
    }

    /// The time in a header such as `Date`.
    pub(crate) fn time(&self, header: &str) -> Option<Timestamp> {
        Some(
            jiff::fmt::rfc2822::parse(self.header(header)?)
                .ok()?
                .timestamp(),
        )
    }

    /// Converts this response to an error that contains none of `secrets`. `advice` is included
    /// unless the failure is temporary.
    pub(crate) fn to_error(&self, advice: &str, secrets: &[&str]) -> Error {
        let (kind, advice) = if self.is_temporary() {
            (
                ErrorKind::Unavailable,
                "the service is failing or overloaded; check its status",
            )
        } else {
            (ErrorKind::Refused, advice)
        };
        let answer = format!(
            "{} answered {} {}",
            self.origin,
            self.status(),
            self.error_code()
        );
        let answer = answer.trim_end();
        let message = message::redact(&self.message(), secrets);
        let text = if message.contains(char::is_alphanumeric) {
            format!("{answer} ({message}): {advice}")
        } else {
            format!("{answer}: {advice}")
        };
        let mut error = Error::new(kind, text);
        error.retry_after = self.retry_after().unwrap_or_default();
        error
    }

    fn is_temporary(&self) -> bool {
        match (self.status(), xml::root(&self.text)) {
            // A retry does not solve 501 Not Implemented or 507 Insufficient Storage.
            (501 | 507, _) => false,
            // A store can fail after it has sent the status 200.
            (408 | 429 | 500.., _) | (200, "Error" | "ErrorResponse") => true,
            (200, "ListBucketResult" | "DeleteResult" | "AssumeRoleWithWebIdentityResponse") => {
                !xml::is_complete(&self.text)
            }
            _ => TEMPORARY_CODES.contains(&self.error_code().as_str()),
        }
    }

    /// Parses `Retry-After`, which has a number of seconds or a time.
    fn retry_after(&self) -> Option<Duration> {
        if let Ok(seconds) = self.header("retry-after")?.parse() {
            return Some(Duration::from_secs(seconds));
        }
        let now = self.time("date").unwrap_or_else(Timestamp::now);
        self.time("retry-after")?
            .duration_since(now)
            .try_into()
            .ok()
    }
}

fn as_tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    if let ureq::Error::Rustls(error) = error {
        Some(error)
    } else if let ureq::Error::Io(error) = error {
        error.get_ref()?.downcast_ref()
    } else {
        None
    }
}

fn is_identifier(text: &str) -> bool {
    (1..=IDENTIFIER_BYTES_MAX).contains(&text.len())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn is_disconnection(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof
    )
}

/// The proxy for an HTTPS URL, or `None` for a direct connection.
fn select_proxy(url: &Url, environment: &Environment) -> Result<Option<Proxy>, Error> {
    let lookup = |name: &str| environment.get(name).map(str::to_owned);
    let Some(rule) = ProxyRule::from_variables(&lookup) else {
        return Ok(None);
    };
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    if !rule.applies_to(host, port) {
        return Ok(None);
    }
    match Proxy::new(&rule.url) {
        Ok(proxy) if !rule.url.starts_with("socks") => Ok(Some(proxy)),
        Ok(_) | Err(_) => Err(Error::refused(format!(
            "{} is malformed; set it to http://[USER:PASSWORD@]HOST:PORT",
            rule.variable
        ))),
    }
}

fn tls_config(environment: &Environment) -> Result<ClientConfig, Error> {
    let authorities = match environment.get("AWS_CA_BUNDLE").map(Path::new) {
        Some(file) => {
            read_ca_bundle(file).map_err(|error| read_error(file, "AWS_CA_BUNDLE", &error))?
        }
        None => Authorities::system(),
    };
    ServerVerifier::new(Trust::Authorities(authorities), "AWS_CA_BUNDLE")
        .into_config()
        .map_err(|error| Error::refused(format!("cannot set up TLS: {error}")))
}

fn read_ca_bundle(file: &Path) -> io::Result<Authorities> {
    let pem = std::fs::read(file)?;
    let roots =
        Authorities::from_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    if roots.is_empty() {
        return Err(io::Error::other("it contains no PEM certificate"));
    }
    Ok(roots)
}
