//! Looks up the host names of clients, for the setting `reverse_dns_lookups`.
//!
//! Invariant: a name is only displayed. No client waits for it, and no access depends on it.

use std::sync::Arc;

use menzil_node::driver::connection::ConnectionHandle;
use tokio::sync::Semaphore;

/// Limits the lookups that wait or run. Further clients are shown by their addresses.
static PENDING: Semaphore = Semaphore::const_new(1024);
/// Limits the running lookups, because each blocks a thread.
static RUNNING: Semaphore = Semaphore::const_new(8);

/// Sets the connection's `peer_name` in the background, if its address has a name.
pub(crate) fn look_up(connection: &Arc<ConnectionHandle>) {
    let Ok(pending_permit) = PENDING.try_acquire() else {
        return;
    };
    let address = connection.peer.ip().to_canonical();
    let weak = Arc::downgrade(connection);
    tokio::spawn(async move {
        let _permits = (pending_permit, RUNNING.acquire().await);
        // The connection has ended while the lookup waited.
        if weak.strong_count() == 0 {
            return;
        }
        let found = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
        if let Ok(Ok(name)) = found
            && let Some(connection) = weak.upgrade()
        {
            connection.peer_name.get_or_init(|| name.into());
        }
    });
}
