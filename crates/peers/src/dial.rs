//! Outgoing connections to members.
//!
//! A *lane* is a lasting connection for replication frames. On every connection, each side
//! *screens* the other: it refuses a node that is removed, is incompatible, or runs from a copy of
//! a data directory.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;

use crate::frame::{read_json, write_json};
use crate::hello::{Boot, Purpose, Verdict};
use crate::lane::Lane;
use crate::link::Link;
use crate::peers::Peers;
use crate::refusal::Refusal;
use crate::screening::Direction;
use crate::socket::{self, with_timeout};
use crate::{PeerStream, files, tls};

/// The time limit for connecting, including the other side's screening of this process.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// How long failures to connect are not logged, because a new peer may still be opening its port.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

impl Peers {
    /// Connects one outgoing lane and writes its frames, reconnecting after every failure.
    pub(crate) async fn keep_connected(&self, link: &Link, lane: Lane) {
        let started_at = Instant::now();
        loop {
            let dialed = self.dial(link, Purpose::Lane(lane)).await;
            if lane == Lane::Control {
                link.state.lock().is_port_closed = dialed
                    .as_ref()
                    .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            }
            let retry_delay = match dialed {
                Ok(stream) => {
                    log_if_control_lane(link, lane, "connected to a cluster node");
                    let _ = Box::pin(link.outboxes.get(lane).drain_into(stream)).await;
                    log_if_control_lane(link, lane, "lost the connection to a cluster node");
                    RETRY_AFTER
                }
                Err(error)
                    if may_be_starting(&error) && started_at.elapsed() < STARTUP_GRACE_PERIOD =>
                {
                    RETRY_AFTER
                }
                Err(error) => self.report_failure(link, &error),
            };
            tokio::time::sleep(retry_delay).await;
        }
    }

    /// Logs a failed attempt to connect. Returns how long to wait before the next one.
    fn report_failure(&self, link: &Link, error: &io::Error) -> Duration {
        // A refusal has been logged where it was made or received.
        if let Some(cause) = error.get_ref()
            && cause.is::<Refusal>()
        {
            return RETRY_AFTER_REFUSAL;
        }
        let (reason, retry_delay) = match tls::describe_error(error) {
            Some(reason) => (reason, RETRY_AFTER_REFUSAL),
            None => (error.to_string(), RETRY_AFTER),
        };
        let peer = link.peer();
        let description = format!("{} at {}", peer.name, peer.address);
        self.reporter
            .warn("cannot connect to a cluster node", &description, &reason);
        retry_delay
    }

    /// Connects to the peer. This succeeds only if each side accepts the other's process.
    pub(crate) async fn dial(&self, link: &Link, purpose: Purpose) -> io::Result<PeerStream> {
        let (stream, verdict) =
            with_timeout(DIAL_TIMEOUT, self.exchange_hellos(link, purpose)).await?;
        match verdict {
            Verdict::Accepted(hello) => {
                self.is_accepted.store(true, Ordering::Relaxed);
                Box::pin(self.verify_peer(&hello, Direction::Outgoing))
                    .await
                    .map_err(refusal_error)?;
                Ok(stream)
            }
            Verdict::Refused { refusal, uptime_ms } => {
                self.handle_refusal(link, &refusal, uptime_ms);
                Err(refusal_error(refusal))
            }
            Verdict::UnknownService => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the node does not offer this service",
            )),
        }
    }

    /// Returns the identity of the process that answers at the peer's address, if one does.
    pub(crate) async fn probe(&self, link: &Link) -> Option<Boot> {
        let (_, verdict) = with_timeout(PROBE_TIMEOUT, self.exchange_hellos(link, Purpose::Probe))
            .await
            .ok()?;
        match verdict {
            Verdict::Accepted(hello) => Some(hello.boot),
            Verdict::Refused { .. } | Verdict::UnknownService => None,
        }
    }

    /// Opens a TLS connection, sends this node's hello and reads the verdict.
    async fn exchange_hellos(
        &self,
        link: &Link,
        purpose: Purpose,
    ) -> io::Result<(PeerStream, Verdict)> {
        let name = tls::server_name(&self.credentials, link.id)?;
        let socket = socket::connect(&link.peer().address).await?;
        let mut stream = self.connector.connect(name, socket).await?.into();
        write_json(&mut stream, &(self.hello(), purpose)).await?;
        let verdict = read_json(&mut stream).await?;
        if matches!(&verdict, Verdict::Accepted(hello) if hello.peer.id != link.id) {
            return Err(io::Error::other("its hello does not match its certificate"));
        }
        Ok((stream, verdict))
    }

    /// Logs a member's refusal of this node, and calls the `on_refused` hook if this node must
    /// stop.
    fn handle_refusal(&self, link: &Link, refusal: &Refusal, member_uptime_ms: u64) {
        let reason = refusal.to_string();
        self.reporter.warn(
            "a cluster member refused this node",
            &link.peer().name,
            &reason,
        );
        match refusal {
            Refusal::Removed => {}
            // Each data directory counts its starts, and members recognize an old copy by its lower
            // count. The marker file prevents further starts of the copy, which would raise that
            // count above the original's.
            Refusal::Copy | Refusal::OldCopy => self.mark_as_copy(refusal),
            // Incompatible nodes refuse each other, but only one must stop. This node continues if
            // a member has accepted it, or if it has run for longer than the refusing member.
            Refusal::Incompatible { .. } => {
                if self.is_accepted.load(Ordering::Relaxed) || self.uptime_ms() > member_uptime_ms {
                    return;
                }
            }
        }
        let hook = self.hooks.lock().on_refused.take();
        if let Some(hook) = hook {
            hook(refusal.clone());
        }
    }

    fn mark_as_copy(&self, refusal: &Refusal) {
        let cluster_files = &self.roster.files;
        if !cluster_files.path(files::COPY_MARKER).exists()
            && let Err(error) = cluster_files.write(files::COPY_MARKER, refusal)
        {
            log::error(
                "cannot mark the data directory as a copy",
                &[("error", &error)],
            );
        }
    }
}

/// Whether the error may come from a peer that is still starting. A node that joins with the
/// cluster secret closes its port, and opens it again as a member.
fn may_be_starting(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        ConnectionRefused | ConnectionReset | UnexpectedEof
    ) || tls::has_not_joined(error)
}

fn refusal_error(refusal: Refusal) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, refusal)
}

fn log_if_control_lane(link: &Link, lane: Lane, message: &str) {
    if lane == Lane::Control {
        log::info(message, &[("peer", &link.peer().name)]);
    }
}
