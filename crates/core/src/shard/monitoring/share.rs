//! Shares half of what leaves a blocked backlog among its publishers, once a consumer has been found to
//! wait (ADR 0022). This serves workers that cannot keep a turn, such as those that connect for each job.
//!
//! A connection must leave as much of the balance as it has used, so a flood cannot take the part of a
//! lighter publisher. Invariant: what is shared never exceeds the amount by which the backlog has shrunk.

use std::collections::BTreeMap;

use menzil_model::ConnectionId;

const CONNECTIONS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct SharedCredit {
    /// The largest size of the backlog so far.
    bytes_max: u64,
    balance_bytes: u64,
    used_bytes: u64,
    /// What the heaviest publishers have used.
    used_by_connection: BTreeMap<ConnectionId, u64>,
}

impl SharedCredit {
    /// Returns whether the connection may publish `bytes`, and deducts them if so.
    pub(super) fn try_use(&mut self, connection: ConnectionId, bytes: u64) -> bool {
        let users = &mut self.used_by_connection;
        let own_bytes = users.get(&connection).copied().unwrap_or_default() + bytes;
        if own_bytes + bytes >= self.balance_bytes {
            return false;
        }
        if users.len() >= CONNECTIONS_MAX
            && let Some((&lightest, _)) = users.iter().min_by_key(|(_, bytes)| **bytes)
        {
            users.remove(&lightest);
        }
        users.insert(connection, own_bytes);
        self.balance_bytes -= bytes;
        self.used_bytes += bytes;
        true
    }

    pub(super) fn is_used_by(&self, connection: ConnectionId) -> bool {
        self.used_by_connection.contains_key(&connection)
    }

    /// Takes the backlog's size, and returns whether the balance has grown. Half of `remaining_bytes` is
    /// left for turns.
    pub(super) fn review(&mut self, bytes: u64, remaining_bytes: u64) -> bool {
        self.bytes_max = self.bytes_max.max(bytes);
        let unshared_bytes = (self.bytes_max - bytes).saturating_sub(self.used_bytes);
        let previous_bytes = self.balance_bytes;
        self.balance_bytes = unshared_bytes.min(remaining_bytes) / 2;
        self.balance_bytes > previous_bytes
    }
}
