//! The accept loop, and the limit on connections that have not authenticated yet.
//!
//! At the limit, a new connection replaces the oldest one of the host that has the most. Idle
//! connections therefore cannot keep a member out.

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
/// For the TLS handshake and the first message.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

type Pending = BTreeMap<u64, (IpAddr, AbortHandle)>;

/// Counts a connection as pending until it is dropped.
pub(crate) struct Slot(Arc<Mutex<Pending>>, u64);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

/// Must run on a single-threaded runtime, so that a task starts only after it has been listed.
pub(crate) async fn accept_all<F>(
    listener: std::net::TcpListener,
    reporter: Arc<Reporter>,
    handle: impl Fn(TcpStream, Slot) -> F,
) -> io::Result<()>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::from_std(listener)?;
    let pending = Arc::new(Mutex::new(Pending::new()));
    for number in 0..u64::MAX {
        let (socket, from) = next(&listener, &reporter).await;
        let evicted = make_room(&mut pending.lock());
        if let Some((host, task)) = evicted {
            task.abort();
            let reason = format!("{PENDING_MAX} connections are waiting to authenticate");
            reporter.failed(SocketAddr::new(host, 0), &io::Error::other(reason));
        }
        let connection = Box::pin(handle(socket, Slot(pending.clone(), number)));
        let reporter = reporter.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = connection.await {
                reporter.failed(from, &error);
            }
        });
        pending
            .lock()
            .insert(number, (from.ip(), task.abort_handle()));
        // Lets handshakes advance during a flood of new connections.
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn next(listener: &TcpListener, reporter: &Reporter) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                reporter.warn(
                    "cannot accept on the cluster port",
                    "any",
                    &error.to_string(),
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

fn make_room(pending: &mut Pending) -> Option<(IpAddr, AbortHandle)> {
    if pending.len() < PENDING_MAX {
        return None;
    }
    let mut hosts = HashMap::new();
    for (&number, (host, _)) in &*pending {
        hosts
            .entry(*host)
            .or_insert((0, std::cmp::Reverse(number)))
            .0 += 1;
    }
    let (_, oldest) = hosts.into_values().max()?;
    pending.remove(&oldest.0)
}
