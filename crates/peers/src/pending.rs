//! The accept loop, and the limit on connections that have not authenticated yet.
//!
//! At the limit, a new connection replaces the oldest one of the host that has the most. Idle
//! connections therefore cannot keep a member out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use crate::report::Reporter;

const PENDING_MAX: usize = 512;
/// The time limit for the TLS handshake, and for the first message.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// The pending connections, numbered in the order of their arrival.
type Pending = BTreeMap<u64, PendingConnection>;

struct PendingConnection {
    host: IpAddr,
    task: AbortHandle,
}

/// Counts a connection as pending until it is dropped.
pub(crate) struct PendingSlot {
    pending: Arc<Mutex<Pending>>,
    number: u64,
}

impl Drop for PendingSlot {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.number);
    }
}

/// Accepts connections, and runs `handle` for each in a task. This must run on a single-threaded
/// runtime, so that a task starts only after it has been listed as pending.
pub(crate) async fn accept_all<F>(
    listener: std::net::TcpListener,
    reporter: Arc<Reporter>,
    handle: impl Fn(TcpStream, PendingSlot) -> F,
) -> io::Result<()>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::from_std(listener)?;
    let pending = Arc::new(Mutex::new(Pending::new()));
    for number in 0..u64::MAX {
        let (socket, from) = accept_with_retry(&listener, &reporter).await;
        let evicted = evict_if_full(&mut pending.lock());
        if let Some(PendingConnection { host, task }) = evicted {
            task.abort();
            let reason = format!("{PENDING_MAX} connections are waiting to authenticate");
            // Only the host is logged, so the port is a placeholder.
            reporter.report_failure(SocketAddr::new(host, 0), &io::Error::other(reason));
        }

        let slot = PendingSlot {
            pending: Arc::clone(&pending),
            number,
        };
        let connection = Box::pin(handle(socket, slot));
        let reporter = reporter.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = connection.await {
                reporter.report_failure(from, &error);
            }
        });
        pending.lock().insert(
            number,
            PendingConnection {
                host: from.ip(),
                task: task.abort_handle(),
            },
        );
        // Lets handshakes advance during a flood of new connections.
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn accept_with_retry(listener: &TcpListener, reporter: &Reporter) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                reporter.warn(
                    "cannot accept on the cluster port",
                    "any",
                    &error.to_string(),
                );
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }
}

/// At the limit, removes and returns the oldest connection of the host that has the most.
fn evict_if_full(pending: &mut Pending) -> Option<PendingConnection> {
    struct HostConnections {
        count: usize,
        oldest: u64,
    }

    if pending.len() < PENDING_MAX {
        return None;
    }
    let mut hosts = HashMap::new();
    for (&number, connection) in &*pending {
        let host = hosts.entry(connection.host).or_insert(HostConnections {
            count: 0,
            oldest: number,
        });
        host.count += 1;
    }
    let busiest = hosts
        .into_values()
        .max_by_key(|host| (host.count, Reverse(host.oldest)))?;
    pending.remove(&busiest.oldest)
}
