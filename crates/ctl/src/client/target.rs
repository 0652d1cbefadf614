//! Selects the server that a command talks to.
//!
//! Flags take precedence over environment variables. Only if neither names a server does the
//! command search this machine for one, so an unreachable server is never replaced by another. A
//! local server is reached through the control socket in its data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use clap::Args;
use percent_encoding::percent_decode_str;
use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::DefaultResolver;

use super::local::{self, CONTROL_SOCKET};
use super::socket::{UnixConnector, connect};
use super::{Client, listeners, tls};
use crate::error::{Cause, Error, Exit, NotFoundExt as _};
use crate::verbs::poll_until;

/// The flags that name a server.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Server")]
pub struct Target {
    /// Data directory of a local server; needs no login
    #[arg(long, global = true, value_name = "DIR", conflicts_with_all = ["url", "host", "port", "username"])]
    pub(super) data_dir: Option<PathBuf>,
    #[arg(long, short = 'U', alias = "base-uri", global = true, conflicts_with_all = ["host", "port"],
          help = "Management API: http[s]://[USER:PASSWORD@]HOST:PORT")]
    pub(super) url: Option<String>,
    /// Host, instead of --url [default: 127.0.0.1]
    #[arg(long, short = 'H', global = true)]
    pub(super) host: Option<String>,
    /// Port, instead of --url [default: 15672]
    #[arg(long, short = 'P', global = true)]
    pub(super) port: Option<u16>,
    /// User name [default: guest]
    #[arg(long, short, global = true, value_name = "NAME")]
    pub(super) username: Option<String>,
    #[arg(
        long,
        global = true,
        value_name = "TEXT",
        help = "Password; visible in the process list"
    )]
    pub(crate) password: Option<String>,
    /// CA certificates (PEM) [default: the system's]
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) ca_file: Option<PathBuf>,
    /// Client certificate (PEM) for https
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) cert_file: Option<PathBuf>,
    /// Client key (PEM), if it is not in --cert-file
    #[arg(long, global = true, value_name = "FILE", requires = "cert_file")]
    pub(super) key_file: Option<PathBuf>,
    /// For rabbitmqadmin's --ssl-insecure.
    #[arg(
        long,
        global = true,
        hide = true,
        overrides_with = "tls_accept_any_certificate"
    )]
    pub(super) tls_accept_any_certificate: bool,
    /// For rabbitmqadmin's --ssl-disable-hostname-verification.
    #[arg(
        long,
        global = true,
        hide = true,
        overrides_with = "tls_accept_any_name"
    )]
    pub(super) tls_accept_any_name: bool,
}

impl Target {
    /// Returns the value of `--key-file` if there is no `--cert-file`. The file is then not the key
    /// of a TLS client certificate, and the command may use it for another purpose.
    #[doc(hidden)]
    pub fn key_file_without_cert(&self) -> Option<&Path> {
        if self.cert_file.is_some() {
            return None;
        }
        self.key_file.as_deref()
    }

    /// Whether a flag or a variable gives the address of the server.
    pub(crate) fn has_address(&self) -> bool {
        let has_flag = self.url.is_some() || self.host.is_some() || self.port.is_some();
        has_flag || local::env_var("MENZIL_URL").is_some()
    }

    /// The server at a URL, which may contain a login and a path prefix.
    pub fn at(url: String, ca_file: Option<PathBuf>) -> Self {
        Self {
            url: Some(url),
            ca_file,
            ..Self::default()
        }
    }

    /// Returns a client for the server that flags or variables name, or else for a local one.
    /// `timeout` applies to connecting, and to each read and write.
    pub fn client(&self, timeout: Duration) -> Result<Client, Error> {
        if let Some(dir) = &self.data_dir {
            return Ok(client_for_data_dir(dir, timeout));
        }
        if let Some(url) = &self.url {
            return self.client_for_url(url, timeout);
        }
        if self.host.is_some() || self.port.is_some() {
            return self.client_for_url(&self.url_from_host_and_port(), timeout);
        }
        if let Some(url) = local::env_var("MENZIL_URL") {
            return self.client_for_url(&url, timeout);
        }
        if self.username.is_none() {
            return self.local(timeout);
        }
        // The control socket has no login, so a user name needs the HTTP API.
        let url = match local::data_directory_from_env()? {
            Some(dir) => self.api_url(&client_for_data_dir(&dir, timeout))?,
            None => self.url_from_host_and_port(),
        };
        self.client_for_url(&url, timeout)
    }

    /// Calls [`client`](Self::client) with a timeout that is long enough for slow commands, such as
    /// `definitions import`.
    pub fn named_or_local(&self) -> Result<Client, Error> {
        self.client(COMMAND_TIMEOUT)
    }

    /// Returns a client for the local server that an environment variable names, or else for the
    /// first server that a search of this machine finds.
    pub(super) fn local(&self, timeout: Duration) -> Result<Client, Error> {
        match local::data_directory_from_env()? {
            Some(dir) => Ok(client_for_data_dir(&dir, timeout)),
            None => self
                .search_this_machine(timeout)
                .inspect(local::warn_unused_variable),
        }
    }

    /// The URL of the HTTP API of the server behind a control socket.
    fn api_url(&self, socket: &Client) -> Result<String, Error> {
        let scheme = self.scheme();
        let overview = socket.get(&["overview"])?;
        let address = listeners::addresses(&overview, scheme, None);
        let address = address.first().ok_or_else(|| {
            Exit::Unavailable.with_message(format!(
                "{}: the server has no {scheme} listener; omit --username, or pass --url",
                socket.display_address
            ))
        })?;
        Ok(format!("{scheme}://{address}"))
    }

    /// As [`client`](Self::client), but first waits until the server responds.
    pub(crate) fn await_server(&self, timeout: Duration) -> Result<Client, Error> {
        poll_until(timeout, || {
            // Stop polling once the server responds, or on an error that waiting cannot fix. A
            // denied login during the search may come from another server, so polling continues.
            Ok(match self.client(timeout) {
                Ok(client) => !client
                    .get(&["whoami"])
                    .is_err_and(|error| error.exit == Exit::Unavailable),
                Err(error) => !matches!(error.exit, Exit::Unavailable | Exit::Denied),
            })
        })?;
        // Polling discards the errors, so try once more to get the client or the error.
        let client = self.client(timeout)?;
        client.get(&["whoami"]).map(|_| client)
    }

    /// Searches this machine for a server. It tries the control sockets in the usual data
    /// directories, then the default HTTP port, and then a running `menzil demo`.
    fn search_this_machine(&self, timeout: Duration) -> Result<Client, Error> {
        let mut failures = Vec::new();
        for dir in local::default_data_directories() {
            let socket = dir.join(CONTROL_SOCKET);
            match connect(&socket) {
                Ok(_) => return Ok(client_for_data_dir(&dir, timeout)),
                Err(error) => {
                    let text = format!("cannot reach {}: {error}", socket.display());
                    failures.push(Error::unanswered(text).with_cause(Cause::from_io_error(&error)));
                }
            }
        }

        let client = self.client_for_url(&self.url_from_host_and_port(), timeout)?;
        // RabbitMQ uses the same port, and must not be changed by mistake. RabbitMQ lacks the route
        // `maintenance`, so a successful response identifies Menzil.
        let response = client.get(&["maintenance"]).optional();
        if matches!(response, Ok(Some(_))) {
            // If `menzil demo` owns the port, prefer its control socket, because the `stop` command
            // works only through the socket.
            let demo = local::demo_data_directory()
                .ok()
                .flatten()
                .map(|dir| client_for_data_dir(&dir, timeout));
            let owns_port = |demo: &Client| {
                self.api_url(demo)
                    .is_ok_and(|url| url == self.url_from_host_and_port())
            };
            return Ok(demo.filter(owns_port).unwrap_or(client));
        }
        if let Some(dir) = local::demo_data_directory()? {
            return Ok(client_for_data_dir(&dir, timeout));
        }
        failures.push(match response {
            Ok(_) => Exit::Unavailable
                .with_message(format!(
                    "{}: the server is not Menzil",
                    client.display_address
                ))
                .with_cause(Cause::NoServer),
            Err(error) if error.exit == Exit::Denied => {
                return Err(Exit::Denied.with_message(format!(
                    "{error}\nLog in with --url or MENZIL_URL, or use --data-dir as root \
                     or as the directory's owner."
                )));
            }
            Err(error) => error,
        });
        Err(no_server_error(&failures))
    }

    fn url_from_host_and_port(&self) -> String {
        let host = self.host.as_deref().unwrap_or("127.0.0.1");
        format!("{}://{host}:{}", self.scheme(), self.port.unwrap_or(15672))
    }

    fn scheme(&self) -> &'static str {
        let has_tls = self.ca_file.is_some() || self.cert_file.is_some();
        if has_tls { "https" } else { "http" }
    }

    fn client_for_url(&self, url: &str, timeout: Duration) -> Result<Client, Error> {
        let Some((scheme @ ("http" | "https"), rest)) = url.split_once("://") else {
            return Err(Exit::Usage.with_message(
                "the URL must have the form http://HOST:15672 or https://HOST:15671",
            ));
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("guest", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, "guest"));
        let user = self
            .username
            .clone()
            .unwrap_or_else(|| percent_decode(user));
        let password = self
            .password
            .clone()
            .unwrap_or_else(|| percent_decode(password));
        let login = Base64::encode_string(format!("{user}:{password}").as_bytes());
        let rest = rest.trim_end_matches('/').trim_end_matches("/api");
        let config = agent_config(timeout).build();
        let agent = if scheme == "https" {
            menzil_tls::https_agent(config, tls::config(self)?)
        } else {
            config.into()
        };
        Ok(Client {
            agent,
            base_url: format!("{scheme}://{rest}"),
            display_address: format!("{scheme}://{user}@{rest}"),
            authorization: Some(format!("Basic {login}")),
            folder: None,
        })
    }
}

/// Combines the failures of a search. The result shows that no server is running only if each
/// failure does.
fn no_server_error(failures: &[Error]) -> Error {
    let cause = if failures.iter().all(Error::is_server_not_running) {
        Cause::NoServer
    } else {
        Cause::Other
    };
    let reasons: Vec<_> = failures.iter().map(Error::to_string).collect();
    Exit::Unavailable
        .with_message(format!(
            "no server was found\n  {}\nSelect one with --url, or with --data-dir as root or as \
             the directory's owner.",
            reasons.join("\n  ")
        ))
        .with_cause(cause)
}

pub(super) fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Returns a client for the control socket in a data directory. `timeout` applies to each read
/// and write.
pub fn client_for_data_dir(dir: &Path, timeout: Duration) -> Client {
    let socket = dir.join(CONTROL_SOCKET);
    Client {
        display_address: socket.display().to_string(),
        agent: Agent::with_parts(
            agent_config(timeout).build(),
            UnixConnector(socket),
            DefaultResolver::default(),
        ),
        // The connector ignores the host, but a request needs a valid URL.
        base_url: "http://127.0.0.1".to_owned(),
        authorization: None,
        folder: Some(dir.to_owned()),
    }
}

/// Configures an agent without proxies and redirects, so that only the named server gets the
/// password.
fn agent_config(timeout: Duration) -> ConfigBuilder<AgentScope> {
    Agent::config_builder()
        .http_status_as_error(false)
        .proxy(None)
        .max_redirects(0)
        .max_idle_age(IDLE_TIME_MAX)
        .timeout_connect(Some(timeout))
        .timeout_per_read(Some(timeout))
        .timeout_per_write(Some(timeout))
}

/// A connection is not reused after this time, so that a request does not coincide with the server
/// closing it. By default, Menzil closes an idle connection after 10 seconds.
const IDLE_TIME_MAX: Duration = Duration::from_secs(2);

/// A large import may wait long for a slow disk.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);
