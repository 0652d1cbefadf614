//! Limits the number of connections to one HTTP listener.
//!
//! When all slots are taken, a new connection replaces an unauthenticated one: the oldest from the
//! address that has the most. Unauthenticated clients therefore cannot lock users out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use menzil_node::auth::users::lane_of;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The slots of one listener.
#[derive(Default)]
pub(crate) struct Slots(Mutex<Taken>);

#[derive(Default)]
struct Taken {
    /// Connections that have not logged in, by address and age. No inner map is empty.
    strangers: HashMap<IpAddr, BTreeMap<u64, Arc<Notify>>>,
    /// The address of every connection, by its number.
    all: HashMap<u64, IpAddr>,
    last_number: u64,
}

impl Slots {
    /// `None` if every slot belongs to a connection that has logged in.
    pub(crate) fn take(self: &Arc<Self>, peer: IpAddr) -> Option<Arc<Slot>> {
        let mut taken = self.0.lock();
        if taken.all.len() >= CONNECTIONS_MAX {
            taken.evict_stranger()?;
        }
        taken.last_number += 1;
        let number = taken.last_number;
        let lane = lane_of(peer);
        let evicted = Arc::<Notify>::default();
        taken.all.insert(number, lane);
        let strangers = taken.strangers.entry(lane).or_default();
        strangers.insert(number, Arc::clone(&evicted));
        Some(Arc::new(Slot {
            slots: Arc::clone(self),
            number,
            evicted,
        }))
    }
}

impl Taken {
    fn evict_stranger(&mut self) -> Option<()> {
        let (_, Reverse(number)) = self
            .strangers
            .values()
            .filter_map(|of_address| {
                let (number, _) = of_address.first_key_value()?;
                Some((of_address.len(), Reverse(*number)))
            })
            .max()?;
        self.remove_stranger(number)?.notify_one();
        self.all.remove(&number).map(drop)
    }

    fn remove_stranger(&mut self, number: u64) -> Option<Arc<Notify>> {
        let lane = self.all.get(&number)?;
        let of_address = self.strangers.get_mut(lane)?;
        let evicted = of_address.remove(&number);
        if of_address.is_empty() {
            self.strangers.remove(lane);
        }
        evicted
    }
}

/// One connection's slot, until it is dropped.
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
    evicted: Arc<Notify>,
}

impl Slot {
    /// Runs the connection's work, unless it is evicted first.
    pub async fn hold(&self, work: impl Future<Output = ()>) {
        tokio::select! {
            () = work => {}
            () = self.evicted.notified() => {}
        }
    }

    /// The client has logged in: no new connection replaces this one.
    pub(crate) fn keep(&self) {
        self.slots.0.lock().remove_stranger(self.number);
    }

    /// Closes the connection.
    pub(crate) fn evict(&self) {
        self.evicted.notify_one();
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.slots.0.lock();
        taken.remove_stranger(self.number);
        taken.all.remove(&self.number);
    }
}

const CONNECTIONS_MAX: usize = 1024;
