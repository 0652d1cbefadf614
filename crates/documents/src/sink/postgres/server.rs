//! Parses the URL of a PostgreSQL server. Invariant: no error quotes the URL, because a mistake in
//! it can put the password in any of its parts.

use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};

use super::tls::{Tls, Verification};
use crate::Error;
use crate::sink::Identity;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The TCP keepalive settings, with which the kernel notices a lost host in about 30 seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_RETRIES: u32 = 2;

/// Where and how to connect.
pub(in crate::sink) struct Server {
    pub(super) config: Config,
    /// The second attempt, if `pg_hba.conf` rejects the first one's choice of encryption.
    pub(super) fallback: Option<Config>,
    pub(super) tls: Tls,
    /// The broker's identity as an owner of schemas, or `None` if another program uses this
    /// library.
    pub(in crate::sink) identity: Option<Identity>,
    /// If this is set, every attempt to connect fails with this reason.
    pub(in crate::sink) refusal: Option<&'static str>,
}

impl Server {
    pub(in crate::sink) fn from_url(url: &str) -> Result<Self, Error> {
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(invalid("it must begin with postgres://"));
        }
        let (base, query) = url.split_once('?').unwrap_or((url, ""));
        if base.matches('@').count() > 1 || query.contains('@') {
            return Err(invalid(
                "in a name or password, write @ as %40 and ? as %3F",
            ));
        }

        // tokio-postgres knows neither `sslrootcert` nor the `verify-*` values of `sslmode`, so
        // both parameters are removed from the URL and interpreted here.
        let mut mode = None;
        let mut root_certificates = None;
        let mut other_parameters = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=') {
                Some(("sslmode", value)) => mode = Some(value),
                Some(("sslrootcert", path)) => {
                    root_certificates = Some(percent_decode_str(path).decode_utf8_lossy());
                }
                _ => other_parameters.push(parameter),
            }
        }

        let (first_mode, verification) = tls_mode(mode, root_certificates.as_deref())?;
        let mut config = parse(&format!("{base}?{}", other_parameters.join("&")))?;
        // As in libpq, a Unix socket is never encrypted.
        let is_unix = |host: &Host| matches!(host, Host::Unix(_));
        let is_unix_socket =
            config.get_hosts().iter().all(is_unix) && config.get_hostaddrs().is_empty();
        config.ssl_mode(if is_unix_socket {
            SslMode::Disable
        } else {
            first_mode
        });
        check_usable(&config)?;

        let fallback_mode = if is_unix_socket {
            None
        } else {
            fallback_ssl_mode(mode, first_mode)
        };
        let fallback = fallback_mode.map(|fallback_mode| {
            let mut config = config.clone();
            config.ssl_mode(fallback_mode);
            config
        });
        let tls = Tls::new(verification, root_certificates.as_deref())?;
        Ok(Self {
            config,
            fallback,
            tls,
            identity: None,
            refusal: None,
        })
    }

    /// The time limit of a login. It is long enough to try every host in the URL.
    pub(super) fn connect_timeout(&self) -> Duration {
        let hosts = u32::try_from(self.config.get_hosts().len()).unwrap_or(1);
        let per_host = self
            .config
            .get_connect_timeout()
            .unwrap_or(&CONNECT_TIMEOUT);
        per_host.saturating_mul(hosts.max(1))
    }

    /// The database and its first host.
    pub(in crate::sink) fn location(&self) -> String {
        let database = self
            .config
            .get_dbname()
            .or_else(|| self.config.get_user())
            .unwrap_or_default();
        let address = self.address();
        format!("PostgreSQL database {database:?} at {address}")
    }

    /// The first host and port, for errors.
    pub(super) fn address(&self) -> String {
        let port = self.config.get_ports().first().unwrap_or(&5432);
        match self.config.get_hosts().first() {
            Some(Host::Tcp(host)) => format!("{host}:{port}"),
            Some(Host::Unix(directory)) => format!("{}:{port}", directory.display()),
            None => format!("port {port}"),
        }
    }
}

fn parse(url: &str) -> Result<Config, Error> {
    let mut config: Config = url.parse().map_err(|_| {
        invalid(
            "write postgres://USER:PASSWORD@HOST:PORT/DATABASE, optionally with the parameters \
             sslmode, sslrootcert, connect_timeout, application_name and options",
        )
    })?;
    if config.get_hosts().is_empty() {
        return Err(invalid("it names no host"));
    }
    if config.get_password().is_none()
        && let Some(password) = std::env::var_os("PGPASSWORD")
    {
        config.password(password.as_encoded_bytes());
    }
    if config.get_application_name().is_none() {
        config.application_name("menzil");
    }
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(CONNECT_TIMEOUT);
    }
    if config.get_keepalives_interval().is_none() {
        config
            .keepalives_idle(KEEPALIVE_INTERVAL)
            .keepalives_interval(KEEPALIVE_INTERVAL);
        config.keepalives_retries(KEEPALIVE_RETRIES);
    }
    Ok(config)
}

/// Refuses parameters with which no connection could succeed.
fn check_usable(config: &Config) -> Result<(), Error> {
    let hosts = config.get_hosts().len();
    let ports = config.get_ports().len();
    let addresses = config.get_hostaddrs().len();
    let has_wrong_port_count = ports > 1 && ports != hosts;
    let has_wrong_address_count = addresses > 0 && addresses != hosts;
    if config.get_channel_binding() == ChannelBinding::Require {
        Err(invalid(
            "channel_binding=require is not supported: remove it, and use sslmode=verify-full",
        ))
    } else if config.get_ssl_negotiation() == SslNegotiation::Direct
        && config.get_ssl_mode() == SslMode::Prefer
    {
        Err(invalid("sslnegotiation=direct needs sslmode=require"))
    } else if has_wrong_port_count || has_wrong_address_count {
        Err(invalid("port and hostaddr need one value for each host"))
    } else {
        Ok(())
    }
}

/// Interprets `sslmode` and `sslrootcert` as libpq does. Returns the mode of the first attempt to
/// connect, and the checks of the certificate.
fn tls_mode(
    mode: Option<&str>,
    root_certificates: Option<&str>,
) -> Result<(SslMode, Verification), Error> {
    let verification = if root_certificates.is_some() {
        Verification::Issuer
    } else {
        Verification::None
    };
    match (mode, root_certificates) {
        (Some("disable"), _) => Ok((SslMode::Disable, Verification::None)),
        (Some("verify-full"), _) | (None, Some("system")) => {
            Ok((SslMode::Require, Verification::IssuerAndName))
        }
        // Anybody can get a certificate from one of the system's authorities, so the name must be
        // checked too.
        (Some(_), Some("system")) => Err(invalid("sslrootcert=system needs sslmode=verify-full")),
        (Some("verify-ca"), None) => Err(invalid("sslmode=verify-ca needs sslrootcert=FILE")),
        (Some("require" | "verify-ca"), _) => Ok((SslMode::Require, verification)),
        (Some("allow"), _) => Ok((SslMode::Disable, verification)),
        (Some("prefer") | None, _) => Ok((SslMode::Prefer, verification)),
        (Some(_), _) => Err(invalid(
            "sslmode must be disable, allow, prefer, require, verify-ca or verify-full",
        )),
    }
}

/// Returns the mode of the second attempt to connect. Only `allow` and `prefer` make one.
fn fallback_ssl_mode(mode: Option<&str>, first_mode: SslMode) -> Option<SslMode> {
    if mode == Some("allow") {
        Some(SslMode::Require)
    } else if first_mode == SslMode::Prefer {
        Some(SslMode::Disable)
    } else {
        None
    }
}

fn invalid(reason: &str) -> Error {
    Error::Invalid(format!("the PostgreSQL URL is not valid: {reason}"))
}
