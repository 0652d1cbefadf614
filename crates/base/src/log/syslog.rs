//! Sends the log to a syslog server over UDP or a local socket (RFC 3164 and RFC 5424).
//!
//! Invariant: sending never waits. A line that the socket does not take is not sent again.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::net::UnixDatagram;

use super::Date;
use crate::config::options::logging::SyslogOptions;
use crate::config::{LogLevel, Settings};

/// The default limit of rsyslog. Longer datagrams are cut.
const DATAGRAM_BYTES_MAX: usize = 8 << 10;

pub(super) struct Syslog {
    server: Server,
    options: SyslogOptions,
    /// The most verbose level that is sent. A more verbose level compares as greater.
    level: LogLevel,
}

enum Server {
    Udp(UdpSocket, SocketAddr),
    /// Each datagram names the path, because the daemon may start later or be restarted.
    Local(UnixDatagram, String),
}

impl Server {
    /// Looks up the server's address, once.
    fn open(options: &SyslogOptions) -> io::Result<Self> {
        if let Some(path) = &options.path {
            let socket = UnixDatagram::unbound()?;
            socket.set_nonblocking(true)?;
            return Ok(Self::Local(socket, path.clone()));
        }
        let addresses = (options.host.as_str(), options.port).to_socket_addrs()?;
        // Prefer an IPv4 address.
        let server = addresses
            .min_by_key(SocketAddr::is_ipv6)
            .ok_or_else(|| io::Error::other("the host has no address"))?;

        let local_address: IpAddr = match (server.is_ipv4(), server.ip().is_loopback()) {
            (true, true) => Ipv4Addr::LOCALHOST.into(),
            (true, false) => Ipv4Addr::UNSPECIFIED.into(),
            (false, true) => Ipv6Addr::LOCALHOST.into(),
            (false, false) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((local_address, 0))?;
        socket.set_nonblocking(true)?;
        Ok(Self::Udp(socket, server))
    }

    fn send(&self, datagram: &[u8]) -> io::Result<usize> {
        match self {
            Self::Udp(socket, address) => socket.send_to(datagram, address),
            Self::Local(socket, path) => socket.send_to(datagram, path),
        }
    }
}

impl Syslog {
    /// Returns `None` if `log_syslog` is empty.
    pub(super) fn open(settings: &Settings) -> io::Result<Option<Self>> {
        if settings.log_syslog.is_empty() {
            return Ok(None);
        }
        let options = SyslogOptions::parse(&settings.log_syslog).map_err(io::Error::other)?;
        Ok(Some(Self {
            server: Server::open(&options)?,
            options,
            level: settings.log_level_for("syslog").unwrap_or(LogLevel::Debug),
        }))
    }

    pub(super) fn send(&self, time: &str, level: LogLevel, line: &str) {
        if level > self.level {
            return;
        }
        // RFC 5424 §6.2.1 defines the severity codes and the formula for the priority.
        let severity = match level {
            LogLevel::Error => 3,
            LogLevel::Warn => 4,
            LogLevel::Info => 6,
            LogLevel::Debug => 7,
        };
        let priority = self.options.facility * 8 + severity;
        let host = crate::host::name();
        let identity = &self.options.identity;
        let pid = std::process::id();
        // The syslog header has its own timestamp.
        let line = line.trim_start_matches(time).trim();

        let mut datagram = if self.options.is_rfc5424 {
            format!("<{priority}>1 {time} {host} {identity} {pid} - - {line}")
        } else {
            let Date {
                month,
                day,
                time_of_day,
                ..
            } = Date::from_timestamp(time);
            // A local daemon adds the host's name itself.
            let sender = match self.server {
                Server::Udp(..) => format!("{host} {identity}"),
                Server::Local(..) => identity.clone(),
            };
            format!("<{priority}>{month} {day:2} {time_of_day} {sender}[{pid}]: {line}")
        };
        datagram.truncate(datagram.floor_char_boundary(DATAGRAM_BYTES_MAX));
        let _ = self.server.send(datagram.as_bytes());
    }
}
