//! Limits the number of connections to one HTTP listener.
//!
//! Each open connection holds one slot. Connections are numbered in the order of their arrival.
//!
//! When all slots are taken, a new connection replaces an unauthenticated one: the oldest from the
//! address that has the most unauthenticated connections. Unauthenticated clients therefore cannot
//! lock users out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use menzil_node::auth::users::address_group;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The slots of one listener.
#[derive(Default)]
pub(crate) struct Slots(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The eviction signals of the connections that have not logged in, by address and connection
    /// number. No inner map is empty.
    unauthenticated: HashMap<IpAddr, BTreeMap<u64, Arc<Notify>>>,
    /// The address of every connection, by its number.
    addresses: HashMap<u64, IpAddr>,
    last_number: u64,
}

impl Slots {
    /// Reserves a slot. Returns `None` if every slot belongs to a connection that has logged in.
    pub(crate) fn reserve(self: &Arc<Self>, peer: IpAddr) -> Option<Arc<Slot>> {
        let mut table = self.0.lock();
        if table.addresses.len() >= CONNECTIONS_MAX {
            let candidate = table.eviction_candidate()?;
            table.remove_unauthenticated(candidate)?.notify_one();
            table.addresses.remove(&candidate);
        }
        table.last_number += 1;
        let number = table.last_number;
        // All IPv6 addresses of one /64 network count as one address.
        let address = address_group(peer);
        let eviction_signal = Arc::<Notify>::default();
        table.addresses.insert(number, address);
        let unauthenticated = table.unauthenticated.entry(address).or_default();
        unauthenticated.insert(number, Arc::clone(&eviction_signal));
        Some(Arc::new(Slot {
            slots: Arc::clone(self),
            number,
            eviction_signal,
        }))
    }
}

impl Table {
    /// Returns the number of the oldest unauthenticated connection from the address that has the
    /// most such connections.
    fn eviction_candidate(&self) -> Option<u64> {
        let (_, Reverse(number)) = self
            .unauthenticated
            .values()
            .filter_map(|connections| {
                let (number, _) = connections.first_key_value()?;
                Some((connections.len(), Reverse(*number)))
            })
            .max()?;
        Some(number)
    }

    /// Removes a connection from the candidates for eviction, and returns its eviction signal.
    fn remove_unauthenticated(&mut self, number: u64) -> Option<Arc<Notify>> {
        let address = self.addresses.get(&number)?;
        let connections = self.unauthenticated.get_mut(address)?;
        let eviction_signal = connections.remove(&number);
        if connections.is_empty() {
            self.unauthenticated.remove(address);
        }
        eviction_signal
    }
}

/// One connection's slot, until it is dropped.
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
    eviction_signal: Arc<Notify>,
}

impl Slot {
    /// Runs the connection's work, unless it is evicted first.
    pub async fn run_until_evicted(&self, work: impl Future<Output = ()>) {
        tokio::select! {
            () = work => {}
            () = self.eviction_signal.notified() => {}
        }
    }

    /// Marks the connection as authenticated, so that no new connection replaces it.
    pub(crate) fn mark_authenticated(&self) {
        self.slots.0.lock().remove_unauthenticated(self.number);
    }

    /// Closes the connection.
    pub(crate) fn evict(&self) {
        self.eviction_signal.notify_one();
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.slots.0.lock();
        table.remove_unauthenticated(self.number);
        table.addresses.remove(&self.number);
    }
}

const CONNECTIONS_MAX: usize = 1024;
