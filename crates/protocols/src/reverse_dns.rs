//! Looks up the host names of clients, for the setting `reverse_dns_lookups`.
//!
//! Invariant: a name is only displayed. No client waits for it, and no access depends on it.

use std::sync::Arc;

use menzil_node::driver::link::ConnectionHandle;
use tokio::sync::Semaphore;

/// The lookups that wait or run. Further clients keep their addresses.
static PENDING: Semaphore = Semaphore::const_new(1024);
/// Each running lookup blocks a thread.
static RUNNING: Semaphore = Semaphore::const_new(8);

/// Sets the connection's `peer_name` in the background, if its address has a name.
pub(crate) fn look_up(link: &Arc<ConnectionHandle>) {
    let Ok(place) = PENDING.try_acquire() else {
        return;
    };
    let address = link.peer.ip().to_canonical();
    let link = Arc::downgrade(link);
    tokio::spawn(async move {
        let _permits = (place, RUNNING.acquire().await);
        if link.strong_count() == 0 {
            return;
        }
        let found = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
        if let (Ok(Ok(name)), Some(link)) = (found, link.upgrade()) {
            link.peer_name.get_or_init(|| name.into());
        }
    });
}
