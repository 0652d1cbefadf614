//! Counts of open connections and channels by virtual host and by user, for their limits.
//!
//! Invariant: a count of zero has no entry.

use std::collections::HashMap;

use menzil_model::Name;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

/// The open connections and channels, for checking the limits of users and virtual hosts.
#[derive(Default)]
pub(crate) struct ConnectionCounts(Mutex<OpenCounts>);

impl ConnectionCounts {
    pub(crate) fn lock(&self) -> MutexGuard<'_, OpenCounts> {
        self.0.lock()
    }
}

#[derive(Default)]
pub(crate) struct OpenCounts {
    /// Connections by virtual host.
    pub(crate) vhosts: Counts,
    /// Connections by user.
    pub(crate) users: Counts,
    /// Channels by user.
    pub(crate) channels: Counts,
    /// In a cluster: what users with limits have on the other nodes, as those last reported.
    pub(crate) remote_usage: HashMap<Name, Usage>,
}

/// The open connections and channels of one user.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) connections: u64,
    pub(crate) channels: u64,
}

impl OpenCounts {
    pub(crate) fn local_usage(&self, user: &Name) -> Usage {
        Usage {
            connections: self.users.get(user),
            channels: self.channels.get(user),
        }
    }

    pub(crate) fn remote_usage(&self, user: &Name) -> Usage {
        self.remote_usage.get(user).copied().unwrap_or_default()
    }
}

/// Counts by name. A count of zero has no entry.
#[derive(Default)]
pub(crate) struct Counts(HashMap<Name, u64>);

impl Counts {
    pub(crate) fn get(&self, name: &Name) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Fails with the limit if the count has reached it.
    pub(crate) fn check_limit(&self, name: &Name, limit: Option<u64>) -> Result<(), u64> {
        match limit {
            Some(limit) if self.get(name) >= limit => Err(limit),
            _ => Ok(()),
        }
    }

    pub(crate) fn add(&mut self, name: &Name) {
        *self.0.entry(name.clone()).or_default() += 1;
    }

    pub(crate) fn subtract(&mut self, name: &Name, amount: u64) {
        match self.0.get_mut(name) {
            Some(count) if *count > amount => *count -= amount,
            _ => {
                self.0.remove(name);
            }
        }
    }
}
