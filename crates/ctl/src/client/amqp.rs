//! Selects the broker of `menzil publish`, `menzil consume` and `menzil bench`.
//!
//! The user gives either an AMQP URL or the location of the management API, which then reports the
//! addresses of the AMQP listeners.
//!
//! Behind a port mapping or a tunnel, a reported address may belong to another broker. An address
//! is therefore used only after it is *verified*: the command opens a probe connection with a
//! random name, and the API must list that connection.

use std::fmt::Write as _;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use menzil_parse::amqp_url::{AmqpUrl, Syntax};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::local::env_var;
use super::target::percent_decode;
use super::{Client, Target, client_for_data_dir, listeners};
use crate::error::{Cause, Error, Exit};
use crate::importer::Importer;
use crate::output::{array_items, field};
use crate::verbs::poll_until;

const TIMEOUT: Duration = Duration::from_mins(1);
/// How long a new connection may be missing from the API's list.
const MENZIL_LISTING_DELAY: Duration = Duration::from_secs(1);
const RABBITMQ_LISTING_DELAY: Duration = Duration::from_secs(12);
/// The advice in errors for which no AMQP listener could be verified.
const NAME_LISTENER_HINT: &str =
    "name the AMQP listener with --url amqp://USER:PASSWORD@HOST:PORT or MENZIL_AMQP_URL";

/// The flags that select an AMQP broker.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Server")]
pub struct AmqpTarget {
    #[arg(long = "url", short = 'U', value_name = "URL")]
    #[arg(help = "amqp[s]://USER:PASSWORD@HOST:PORT/VHOST, or the\n\
                  management API's; can be repeated for failover")]
    urls: Vec<String>,
    /// Data directory of a local server
    #[arg(long, value_name = "DIR", conflicts_with = "urls")]
    data_dir: Option<PathBuf>,
    /// Virtual host [default: the URL's, or /]
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// User name [default: the URL's, or guest]
    #[arg(long, short, value_name = "NAME")]
    username: Option<String>,
    /// Password; visible in the process list
    #[arg(long, value_name = "TEXT")]
    password: Option<String>,
    /// CA certificates (PEM) [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Client certificate (PEM) for TLS
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// Client key (PEM), if it is not in --cert-file
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
}

/// The failure of a probe connection.
pub struct ProbeError {
    /// The broker's AMQP reply code, if it sent one.
    pub reply_code: Option<u16>,
    /// The description of the failure.
    pub text: String,
}

impl ProbeError {
    fn without_reply(text: String) -> Self {
        Self {
            reply_code: None,
            text,
        }
    }

    fn advice(&self) -> &'static str {
        const ACCESS_REFUSED: u16 = 403;
        const NOT_ALLOWED: u16 = 530;
        match self.reply_code {
            Some(ACCESS_REFUSED) => "log in with --username and --password, or set MENZIL_URL",
            Some(NOT_ALLOWED) => {
                "select with --vhost a virtual host in which the user has permissions"
            }
            _ => NAME_LISTENER_HINT,
        }
    }
}

/// A listener, and the login for it.
pub struct Endpoint {
    /// `HOST:PORT`, or `HOST` for the default port.
    pub address: String,
    /// Whether the listener uses TLS.
    pub is_tls: bool,
    /// The user to log in as.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The virtual host to open.
    pub vhost: String,
    /// The file of the CAs that verify the listener's certificate.
    pub ca_file: Option<String>,
}

impl Endpoint {
    /// Parses a URL that [`AmqpTarget::with_flags`] has returned.
    fn parse(text: &str) -> Option<Self> {
        let url = AmqpUrl::split(text, Syntax::WithQuery).ok()?;
        let (user, password) = url.raw_credentials();
        let vhost = url.raw_vhost();
        let ca_file = url
            .raw_parameters()
            .rev()
            .find_map(|parameter| parameter.strip_prefix("cacertfile="));
        Some(Self {
            address: url.address.to_owned(),
            is_tls: url.is_tls,
            user: percent_decode(user),
            password: percent_decode(password),
            vhost: percent_decode(if vhost.is_empty() { "/" } else { vhost }),
            ca_file: ca_file.map(percent_decode),
        })
    }
}

impl AmqpTarget {
    /// Creates a target for a command that parses these flags itself.
    pub fn new(url: Option<&str>, vhost: Option<&str>, ca_file: Option<&str>) -> Self {
        Self {
            urls: url.into_iter().map(str::to_owned).collect(),
            vhost: vhost.map(str::to_owned),
            ca_file: ca_file.map(PathBuf::from),
            ..Self::default()
        }
    }

    /// Returns the listener of the server that `--url` or an environment variable names, or `None`
    /// if no server is named.
    ///
    /// `protocol` is `amqp`, or another name in the API's list of listeners, such as `mqtt/ssl`.
    /// Only AMQP listeners can be verified, so the listener of another protocol must be on the same
    /// host as the verified one. `connect` opens the probe connection, as in [`Self::urls`].
    pub fn configured_endpoint<C>(
        mut self,
        protocol: &str,
        connect: impl Fn(&str, &str) -> Result<C, ProbeError>,
    ) -> Result<Option<Endpoint>, Error> {
        let is_amqp = protocol == "amqp";
        let Some(url) = self.first_named_url(is_amqp) else {
            return Ok(None);
        };
        let malformed = || {
            Exit::Usage
                .with_message("the URL must begin with amqp://, amqps://, http:// or https://")
        };
        if is_amqp && !url.starts_with("http") {
            let endpoint = Endpoint::parse(&self.with_flags(&url));
            return endpoint.map(Some).ok_or_else(malformed);
        }
        if !is_amqp && url.starts_with("http:") {
            // With plain HTTP, `--ca-file` is meant for the other protocol's listener. Clear it, so
            // that the AMQP probe does not require TLS.
            self.ca_file = None;
        }
        let client = self.api_target(Some(&url)).client(TIMEOUT)?;
        let login = api_login(&url);
        let amqp = self.verified_url(&client, login, &connect)?;
        let mut endpoint = Endpoint::parse(&amqp).ok_or_else(malformed)?;
        let (host, port) = endpoint.address.rsplit_once(':').ok_or_else(malformed)?;
        let host = host.to_owned();
        let mut port = port.to_owned();

        if !is_amqp {
            let plain = protocol.trim_end_matches("/ssl");
            endpoint.is_tls = plain != protocol || url.starts_with("https:");
            let name = format!("{plain}{}", if endpoint.is_tls { "/ssl" } else { "" });
            port = listener_port(&client, &name, &host)?;
        }
        // The certificate is issued for the host name in the API's URL, not for an IP address.
        let host = match client.host() {
            Some(name) if endpoint.is_tls => name,
            _ => &host,
        };
        endpoint.address = format!("{host}:{port}");
        Ok(Some(endpoint))
    }

    /// Returns the first URL in `--url`, `MENZIL_AMQP_URL` (only for AMQP) or `MENZIL_URL`.
    fn first_named_url(&self, is_amqp: bool) -> Option<String> {
        if let Some(url) = self.urls.first() {
            return Some(url.clone());
        }
        if is_amqp
            && let Some(list) = env_var("MENZIL_AMQP_URL")
            && let Some(url) = list.split_whitespace().next()
        {
            return Some(url.to_owned());
        }
        env_var("MENZIL_URL")
    }

    /// The AMQP URLs to connect to. `connect` takes a URL and a connection name, and returns a
    /// connection that stays open until it is dropped.
    pub fn urls<C>(
        &self,
        connect: impl Fn(&str, &str) -> Result<C, ProbeError>,
    ) -> Result<Vec<String>, Error> {
        if let Some(dir) = &self.data_dir {
            return Ok(vec![self.verified_url(
                &client_for_data_dir(dir, TIMEOUT),
                None,
                &connect,
            )?]);
        }
        let named_urls = self.named_urls();
        if named_urls.is_empty() {
            let client = self.api_target(None).local(TIMEOUT)?;
            return Ok(vec![self.verified_url(&client, None, &connect)?]);
        }
        let mut urls = Vec::new();
        let mut unreachable = None;
        for url in &named_urls {
            if !url.starts_with("http://") && !url.starts_with("https://") {
                urls.push(self.with_flags(url));
                continue;
            }
            let client = self.api_target(Some(url)).client(TIMEOUT)?;
            let login = api_login(url);
            match self.verified_url(&client, login, &connect) {
                Ok(url) => urls.push(url),
                // The URLs are alternatives for failover, so one reachable server is enough.
                Err(error) if error.is_unanswered => unreachable = unreachable.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        match unreachable {
            Some(error) if urls.is_empty() => Err(error),
            _ => Ok(urls),
        }
    }

    /// Returns an importer that uses the control socket, if the flags select a local server and
    /// name no user.
    pub fn local_importer(&self, queue: &str, timeout: Duration) -> Option<Importer> {
        let client = match &self.data_dir {
            _ if self.username.is_some() => return None,
            Some(dir) => client_for_data_dir(dir, timeout),
            None if self.named_urls().is_empty() => self.api_target(None).local(timeout).ok()?,
            None => return None,
        };
        // The search may have found an HTTP listener instead of a control socket.
        client.folder()?;
        let vhost = self.vhost.as_deref().unwrap_or("/");
        Some(Importer::new(client, vhost, queue, timeout))
    }

    fn named_urls(&self) -> Vec<String> {
        let mut named_urls = self.urls.clone();
        if named_urls.is_empty() {
            let list = env_var("MENZIL_AMQP_URL").unwrap_or_default();
            named_urls.extend(list.split_whitespace().map(str::to_owned));
        }
        if named_urls.is_empty() {
            named_urls.extend(env_var("MENZIL_URL"));
        }
        named_urls
    }

    /// Returns the target for the management API, with the same login and certificates. Without
    /// `url`, the target names no server.
    fn api_target(&self, url: Option<&str>) -> Target {
        Target {
            url: url.map(str::to_owned),
            username: self.username.clone(),
            password: self.password.clone(),
            ca_file: self.ca_file.clone(),
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
            ..Target::default()
        }
    }

    /// Probes the AMQP listeners of the server behind `client`, and returns the URL of the first
    /// that is verified. `login` is the `USER:PASSWORD` part of the API's URL.
    fn verified_url<C>(
        &self,
        client: &Client,
        login: Option<&str>,
        connect: &impl Fn(&str, &str) -> Result<C, ProbeError>,
    ) -> Result<String, Error> {
        let overview = fetch_overview(client)?;
        let (scheme, addresses) = self.probe_candidates(client, &overview);
        let login = login.unwrap_or("guest");
        let (user, password) = login.split_once(':').unwrap_or((login, "guest"));
        let user = reencode_for_amqp(user);
        let password = reencode_for_amqp(password);
        // The certificate is issued for the host name in the API's URL, not for an IP address.
        let query = match client.host() {
            Some(host) if scheme == "amqps" => {
                format!("?server_name_indication={}", host.trim_matches(['[', ']']))
            }
            _ => String::new(),
        };

        let mut failure = None;
        for address in addresses {
            let url = self.with_flags(&format!("{scheme}://{user}:{password}@{address}/{query}"));
            let name = format!("menzil probe {:016x}", RandomState::new().hash_one(()));
            let error = match connect(&url, &name) {
                Ok(_connection) if lists_connection(client, &overview, &name)? => return Ok(url),
                Ok(_) => ProbeError::without_reply(format!(
                    "{address} belongs to another broker, so it is not used"
                )),
                Err(error) => ProbeError {
                    text: format!("cannot connect to {address}: {}", error.text),
                    reply_code: error.reply_code,
                },
            };
            failure.get_or_insert(error);
        }

        let failure = failure.unwrap_or_else(|| {
            ProbeError::without_reply(format!("the server has no {scheme} listener"))
        });
        let fix = failure.advice();
        let reason = failure.text;
        Err(Exit::Unavailable.with_message(format!("{}: {reason}; {fix}", client.display_address)))
    }

    /// Returns the URL scheme and the addresses to probe. If the user asked for TLS, no plain
    /// listener is returned.
    fn probe_candidates(&self, client: &Client, overview: &Value) -> (&'static str, Vec<String>) {
        let wants_tls = client.base_url.starts_with("https:")
            || self.ca_file.is_some()
            || self.cert_file.is_some();
        let addresses_of = |protocol| listeners::addresses(overview, protocol, client.host());
        let plain = addresses_of("amqp");
        let tls = addresses_of("amqp/ssl");
        let has_only_tls = plain.is_empty() && !tls.is_empty();
        match client.host() {
            // Only users with the monitoring tag see the listeners, so assume the default port.
            Some(host) if array_items(field(overview, "listeners")).is_empty() => {
                let (scheme, port) = if wants_tls {
                    ("amqps", 5671)
                } else {
                    ("amqp", 5672)
                };
                (scheme, vec![format!("{host}:{port}")])
            }
            _ if wants_tls || has_only_tls => ("amqps", tls),
            _ => ("amqp", plain),
        }
    }

    /// Replaces the parts of an AMQP URL that flags set. A malformed URL stays malformed.
    fn with_flags(&self, text: &str) -> String {
        let Ok(original) = AmqpUrl::split(text, Syntax::WithQuery) else {
            return text.to_owned();
        };
        let AmqpUrl { address, query, .. } = original;
        let scheme = original.scheme();
        let (user, password) = original.raw_credentials();
        let part = |flag: &Option<String>, from_url: &str| {
            flag.as_deref()
                .map_or_else(|| from_url.to_owned(), percent_encode)
        };
        let mut url = format!(
            "{scheme}://{}:{}@{address}/{}?{query}",
            part(&self.username, user),
            part(&self.password, password),
            part(&self.vhost, original.raw_vhost())
        );
        for (name, file) in [
            ("cacertfile", &self.ca_file),
            ("certfile", &self.cert_file),
            ("keyfile", &self.key_file),
        ] {
            if let Some(file) = file {
                let _ = write!(url, "&{name}={}", percent_encode(&file.to_string_lossy()));
            }
        }
        url
    }
}

/// Fetches `/api/overview`, which lists the server's listeners.
fn fetch_overview(client: &Client) -> Result<Value, Error> {
    client.get(&["overview"]).map_err(|error| {
        if error.cause == Cause::NoManagementTag {
            let address = &client.display_address;
            Exit::Denied.with_message(format!(
                "{address}: the user has no management tag; {NAME_LISTENER_HINT}"
            ))
        } else {
            error
        }
    })
}

/// Returns the port of the server's listener at `host` for the protocol `name`, such as `mqtt/ssl`.
fn listener_port(client: &Client, name: &str, host: &str) -> Result<String, Error> {
    let addresses = listeners::addresses(&client.get(&["overview"])?, name, client.host());
    let port = addresses
        .iter()
        .find_map(|address| address.strip_prefix(host)?.strip_prefix(':'));
    let port = port.ok_or_else(|| {
        Exit::Unavailable.with_message(format!(
            "{}: the server shows no {name} listener at {host}; log in with the monitoring \
                     tag, or name the listener with --connect",
            client.display_address
        ))
    })?;
    Ok(port.to_owned())
}

/// Whether the server has, or soon gets, a connection whose client-provided name is `name`.
fn lists_connection(client: &Client, overview: &Value, name: &str) -> Result<bool, Error> {
    const COLUMN: &str = "client_properties.connection_name";
    // Menzil reports an empty Erlang version, which distinguishes it from RabbitMQ.
    let delay = if field(overview, "erlang_version") == "" {
        MENZIL_LISTING_DELAY
    } else {
        RABBITMQ_LISTING_DELAY
    };
    poll_until(delay, || {
        let (connections, _) = client.get_partial(&format!("connections?columns={COLUMN}"))?;
        Ok(array_items(&connections)
            .iter()
            .any(|connection| field(connection, COLUMN) == name))
    })
}

/// The login in the URL of the HTTP API.
fn api_login(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let (login, _) = rest.rsplit_once('@')?;
    Some(login)
}

fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Escapes a part of the API's URL, which may contain characters that an AMQP URL forbids.
fn reencode_for_amqp(part: &str) -> String {
    percent_encode(&percent_decode(part))
}
