//! The stored list of members, which lets a node find its peers before it has the catalog.

use std::collections::{BTreeMap, BTreeSet};

use menzil_base::log;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::credentials::{Credentials, Peer};
use crate::files::{self, ClusterFiles};
use crate::hello::Boot;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Roster {
    cluster_id: String,
    pub(crate) members: Vec<Peer>,
    /// The IDs of removed nodes. The set only grows, because node IDs are never reused.
    pub(crate) removed: BTreeSet<u64>,
    /// The last process that was accepted for each node ID.
    pub(crate) boots: BTreeMap<u64, Boot>,
}

impl Roster {
    pub(crate) fn new(credentials: &Credentials, members: Vec<Peer>) -> Self {
        Self {
            cluster_id: credentials.cluster_id().to_owned(),
            members,
            removed: BTreeSet::new(),
            boots: BTreeMap::new(),
        }
    }
}

pub(crate) struct StoredRoster {
    pub(crate) files: ClusterFiles,
    roster: Mutex<Roster>,
    /// Orders the writes, so that readers of `roster` never wait for the disk.
    write_lock: Mutex<()>,
}

impl StoredRoster {
    /// Loads the stored list. The list of another cluster, which forced recovery leaves, is
    /// ignored.
    pub(crate) fn load(files: ClusterFiles, credentials: &Credentials) -> Result<Self, String> {
        let roster = files
            .read::<Roster>(files::MEMBERS)?
            .filter(|roster| roster.cluster_id == credentials.cluster_id())
            .unwrap_or_else(|| Roster::new(credentials, vec![credentials.peer()]));
        Ok(Self {
            files,
            roster: Mutex::new(roster),
            write_lock: Mutex::new(()),
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock()
    }

    /// Writes the list. A failure is only logged: a node with a full disk must still reach its
    /// peers.
    pub(crate) fn store(&self) {
        let _write_guard = self.write_lock.lock();
        let roster = self.lock().clone();
        if let Err(error) = self.files.write(files::MEMBERS, &roster) {
            log::error(
                "cannot store the list of cluster members",
                &[("error", &error)],
            );
        }
    }
}
