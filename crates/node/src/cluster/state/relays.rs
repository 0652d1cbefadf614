//! The registry of this node's clients that another leader can resume (ADR 0037).
//!
//! A *relay* forwards one client's bytes through a tunnel to the leader of its virtual host. After
//! a change of leader, the new leader sends an *offer* to continue the connection.
//!
//! Invariant: a client is registered, under a random number, before any leader learns that number,
//! and stays registered until its task ends. An offer for an unknown number can therefore be
//! refused, because the client is gone.

use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use menzil_base::log;
use menzil_base::trunk::Substream;
use menzil_cluster::NodeId;
use menzil_core::resume::Progress;
use menzil_model::Name;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// How often to check whether clients still wait after a leader change. Once none does, the change
/// is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Relays {
    clients: Mutex<HashMap<u64, Client>>,
    /// The leader changes that are not logged yet, by virtual host.
    leader_changes: Mutex<HashMap<Name, LeaderChange>>,
    /// How many clients have delayed input, by virtual host and MQTT client identifier.
    delayed_inputs: Mutex<HashMap<(Name, Bytes), usize>>,
    /// The memory of all relays and their tunnels.
    pub bytes: AtomicU64,
    /// Clients that wait for a leader.
    pub waiting: AtomicU64,
    /// How often a client has continued on another leader.
    pub resumed: AtomicU64,
    /// Clients that were closed because no leader resumed them.
    pub not_resumed: AtomicU64,
}

/// A leader's offer to take over a client. Dropping it tells the leader that the client is gone.
pub struct Offer {
    pub leader: NodeId,
    pub term: u64,
    /// How much of the client's input is committed. It is `None` after a planned move, which
    /// repeats no input.
    pub progress: Option<Progress>,
    pub substream: Substream,
}

/// A client's entry in [`Relays`]. Dropping it removes the entry.
pub struct Registration {
    relays: Arc<Relays>,
    number: u64,
    vhost: Name,
    notifier: Arc<Notify>,
    bytes: u64,
    is_waiting: bool,
    is_stranded: bool,
    /// The MQTT client identifier, which is empty in other protocols.
    client_id: Bytes,
    has_delayed_input: bool,
}

/// The clients of one virtual host that wait for a leader on this node.
#[derive(Clone, Copy, Default)]
pub struct WaitingClients {
    pub count: u64,
    /// When a client last resumed during this change of leader, or 0 if none has.
    pub last_resumed_ms: u64,
}

/// A waiting client whose tunnel no longer reaches a leader.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StrandedClient {
    pub(crate) number: u64,
    /// A term whose leader has served the client. Earlier leaders may not know it.
    pub(crate) term: u64,
}

struct Client {
    notifier: Arc<Notify>,
    offer: Option<Box<Offer>>,
    /// The client's user, which is known once the leader has reported the login.
    user: Option<Name>,
    /// The reason, if an operator has closed the user's connections.
    close_reason: Option<Box<str>>,
    /// Whether a leader has confirmed that the client's record is gone.
    is_dropped: bool,
}

/// The clients that one leader change has affected. Their counts make a single log line.
#[derive(Default)]
struct LeaderChange {
    waiting: WaitingClients,
    /// The terms of the stranded clients, by their numbers.
    stranded: HashMap<u64, u64>,
    resumed: u64,
    not_resumed: u64,
    /// Why the first client was not resumed.
    reason: Option<String>,
}

impl Relays {
    /// Registers a client under `number`, which the caller has chosen at random.
    pub fn register(self: &Arc<Self>, number: u64, vhost: &Name) -> Registration {
        let notifier = Arc::new(Notify::new());
        let client = Client {
            notifier: Arc::clone(&notifier),
            offer: None,
            user: None,
            close_reason: None,
            is_dropped: false,
        };
        self.clients.lock().insert(number, client);
        Registration {
            relays: Arc::clone(self),
            number,
            vhost: vhost.clone(),
            notifier,
            bytes: 0,
            is_waiting: false,
            is_stranded: false,
            client_id: Bytes::new(),
            has_delayed_input: false,
        }
    }

    /// Whether a connection of this MQTT client has input that its leader has yet to execute.
    pub fn has_delayed_input(&self, vhost: &Name, client_id: &Bytes) -> bool {
        let key = (vhost.clone(), client_id.clone());
        self.delayed_inputs.lock().contains_key(&key)
    }

    /// Passes an offer to a client's task. Of the offers that it has not taken, the one with the
    /// highest term is kept.
    pub fn deliver_offer(&self, number: u64, offer: Offer) {
        // The offer that is left in `discarded` is dropped after the lock is released.
        let mut discarded = Some(Box::new(offer));
        let term = |offer: &Option<Box<Offer>>| offer.as_ref().map(|offer| offer.term);
        if let Some(client) = self.clients.lock().get_mut(&number)
            && term(&discarded) > term(&client.offer)
        {
            std::mem::swap(&mut client.offer, &mut discarded);
            client.notifier.notify_one();
        }
    }

    /// Closes the user's clients that wait for another leader. A client that has a leader is
    /// closed by that leader.
    pub fn close_user_clients(&self, user: &[u8], reason: &str) {
        for client in self.clients.lock().values_mut() {
            if client
                .user
                .as_ref()
                .is_some_and(|name| name.as_bytes() == user)
            {
                client.close_reason = Some(reason.into());
                client.notifier.notify_one();
            }
        }
    }

    /// Returns the virtual hosts in which clients wait, and none has resumed since `since_ms`.
    pub(crate) fn stalled_vhosts(&self, since_ms: u64) -> Vec<Name> {
        self.leader_changes
            .lock()
            .iter()
            .filter(|(_, change)| change.waiting.last_resumed_ms < since_ms)
            .map(|(vhost, _)| vhost.clone())
            .collect()
    }

    pub(crate) fn stranded_clients(&self, vhost: &Name) -> Vec<StrandedClient> {
        self.leader_changes
            .lock()
            .get(vhost)
            .into_iter()
            .flat_map(|change| &change.stranded)
            .map(|(&number, &term)| StrandedClient { number, term })
            .collect()
    }

    /// Tells these clients that no leader will resume them.
    pub(crate) fn mark_dropped(&self, numbers: &[u64]) {
        for number in numbers {
            if let Some(client) = self.clients.lock().get_mut(number) {
                client.is_dropped = true;
                client.notifier.notify_one();
            }
        }
    }

    /// Updates the counts of a virtual host's leader change. The first update starts the task that
    /// logs them.
    fn update_leader_change(
        self: &Arc<Self>,
        vhost: &Name,
        update: impl FnOnce(&mut LeaderChange),
    ) {
        match self.leader_changes.lock().entry(vhost.clone()) {
            Entry::Occupied(change) => update(change.into_mut()),
            Entry::Vacant(entry) => {
                update(entry.insert(LeaderChange::default()));
                tokio::spawn(Arc::clone(self).log_when_finished(vhost.clone()));
            }
        }
    }

    async fn log_when_finished(self: Arc<Self>, vhost: Name) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let finished = match self.leader_changes.lock().entry(vhost.clone()) {
                Entry::Occupied(change) if change.get().waiting.count == 0 => Some(change.remove()),
                Entry::Occupied(_) | Entry::Vacant(_) => None,
            };
            if let Some(change) = finished {
                return change.log(&vhost);
            }
        }
    }
}

impl LeaderChange {
    fn log(&self, vhost: &Name) {
        if let Some(reason) = &self.reason {
            log::warn(
                "connections were closed because no leader resumed them",
                &[
                    ("virtual_host", vhost),
                    ("resumed", &self.resumed),
                    ("closed", &self.not_resumed),
                    ("why", reason),
                ],
            );
        } else if self.resumed > 0 {
            log::info(
                "connections continue after a leader change",
                &[("virtual_host", vhost), ("resumed", &self.resumed)],
            );
        }
    }
}

impl Registration {
    pub fn vhost(&self) -> &Name {
        &self.vhost
    }

    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the signal that is notified when an offer arrives, or the client is to be closed.
    pub fn notifier(&self) -> Arc<Notify> {
        Arc::clone(&self.notifier)
    }

    pub fn take_offer(&self) -> Option<Box<Offer>> {
        self.relays
            .clients
            .lock()
            .get_mut(&self.number)?
            .offer
            .take()
    }

    pub fn set_user(&self, user: Option<Name>) {
        if let Some(client) = self.relays.clients.lock().get_mut(&self.number) {
            client.user = user;
        }
    }

    /// Returns the reason, if [`Relays::close_user_clients`] has asked to close this client.
    pub fn close_reason(&self) -> Option<Box<str>> {
        self.relays
            .clients
            .lock()
            .get(&self.number)?
            .close_reason
            .clone()
    }

    /// Sets this client's part of [`Relays::bytes`], and returns the total.
    pub fn set_bytes(&mut self, bytes: u64) -> u64 {
        let total = &self.relays.bytes;
        // With wrapping arithmetic, the addition also applies a decrease.
        let delta = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        if delta != 0 {
            total.fetch_add(delta, Ordering::Relaxed);
        }
        total.load(Ordering::Relaxed)
    }

    /// Whether a leader has confirmed that none will resume this client.
    pub fn is_dropped(&self) -> bool {
        self.relays
            .clients
            .lock()
            .get(&self.number)
            .is_some_and(|client| client.is_dropped)
    }

    /// Has this node ask the leader about a waiting client that was served in `term`. `None` ends
    /// that, as does the end of the wait.
    pub fn set_stranded(&mut self, term: Option<u64>) {
        if self.is_stranded == term.is_some() {
            return;
        }
        self.is_stranded = term.is_some();
        self.relays.update_leader_change(&self.vhost, |change| {
            match term {
                Some(term) => change.stranded.insert(self.number, term),
                None => change.stranded.remove(&self.number),
            };
        });
    }

    pub fn set_waiting(&mut self, is_waiting: bool) {
        if self.is_waiting == is_waiting {
            return;
        }
        self.is_waiting = is_waiting;
        self.set_stranded(None);
        let relays = &self.relays;
        let vhost = &self.vhost;
        if is_waiting {
            relays.waiting.fetch_add(1, Ordering::Relaxed);
            relays.update_leader_change(vhost, |change| change.waiting.count += 1);
        } else {
            relays.waiting.fetch_sub(1, Ordering::Relaxed);
            relays.update_leader_change(vhost, |change| change.waiting.count -= 1);
        }
    }

    /// Sets the MQTT client identifier. Call it before [`Self::set_delayed_input`].
    pub fn set_client_id(&mut self, client_id: Bytes) {
        self.client_id = client_id;
    }

    /// Sets this client's part of [`Relays::has_delayed_input`].
    pub fn set_delayed_input(&mut self, has_delayed_input: bool) {
        if self.has_delayed_input == has_delayed_input || self.client_id.is_empty() {
            return;
        }
        self.has_delayed_input = has_delayed_input;
        let key = (self.vhost.clone(), self.client_id.clone());
        let mut counts = self.relays.delayed_inputs.lock();
        if has_delayed_input {
            *counts.entry(key).or_default() += 1;
        } else if let Some(count @ 2..) = counts.remove(&key) {
            counts.insert(key, count - 1);
        }
    }

    pub fn waiting_clients(&self) -> WaitingClients {
        let changes = self.relays.leader_changes.lock();
        changes
            .get(&self.vhost)
            .map_or_default(|change| change.waiting)
    }

    pub fn count_resumed(&self, now_ms: u64) {
        self.relays.resumed.fetch_add(1, Ordering::Relaxed);
        self.relays.update_leader_change(&self.vhost, |change| {
            change.resumed += 1;
            change.waiting.last_resumed_ms = now_ms;
        });
    }

    pub fn count_not_resumed(&self, reason: &str) {
        self.relays.not_resumed.fetch_add(1, Ordering::Relaxed);
        self.relays.update_leader_change(&self.vhost, |change| {
            change.not_resumed += 1;
            change.reason.get_or_insert_with(|| reason.to_owned());
        });
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.set_bytes(0);
        self.set_waiting(false);
        self.set_delayed_input(false);
        // The binding delays the drop until the lock is released, because dropping a pending offer
        // resets its substream.
        let _client = self.relays.clients.lock().remove(&self.number);
    }
}
