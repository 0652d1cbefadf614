//! The state of a standby that survives a restart, in the file `mirrors`.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use menzil_base::clock::system_ms;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::format::ClusterState;
use crate::history::Summary;
use crate::mirror::Mirror;
use crate::target::{TargetDirectory, write_json};

const FILE: &str = "mirrors";

/// The mirrors of one history, by writer ID.
pub(super) type Mirrors = BTreeMap<String, Mirror>;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredState {
    pub(super) url: String,
    /// The ID of the cluster or single server whose backup is followed.
    pub(super) source: String,
    /// The copy that a promotion installs.
    pub(super) mirrors: Mirrors,
    /// Whether the copy was followed with a key, which a later process may lack.
    pub(super) is_encrypted: bool,
    /// The ID of the history that is being downloaded to replace the copy.
    pub(super) incoming_source: String,
    pub(super) incoming: Mirrors,
    /// The value of `standby_from` for which `obstacle` holds.
    chosen_with: Option<String>,
    /// Why the copy may be of the wrong history.
    pub(super) obstacle: Option<String>,
    /// When the copy last had everything in the store, in milliseconds since 1970.
    pub(super) up_to_date_ms: Option<u64>,
    /// The ID of a newer backup, which release 0.3.0 stores instead of `obstacle`.
    #[serde(skip_serializing)]
    newer: Option<String>,
}

impl StoredState {
    /// Reads the state for a process whose `standby_from` is `from`.
    pub(super) fn load(target: &TargetDirectory, from: Option<&str>) -> Self {
        let json = fs::read(target.download_dir.join(FILE)).unwrap_or_default();
        let mut stored: Self = serde_json::from_slice(&json).unwrap_or_default();
        if let Some(newer) = stored.newer.take() {
            stored.obstacle = Some(format!("{} has the newer backup {newer}", stored.url));
        }
        // A changed setting takes effect even if the store never answers again.
        if let Some(id) = from
            && from != stored.chosen_with.as_deref()
        {
            stored.obstacle = (!stored.is_copy_of(id)).then(|| {
                format!("the standby has no copy of backup {id}, which standby_from names")
            });
        }
        stored.chosen_with = from.map(str::to_owned);
        stored.up_to_date_ms = stored.up_to_date_ms.or_else(|| stored.time_ms());
        stored
    }

    pub(super) fn write(&self, target: &TargetDirectory) -> Result<(), Error> {
        write_json(&target.download_dir.join(FILE), self)
    }

    /// Whether `id` names the copy's history or one of its writers.
    pub(super) fn is_copy_of(&self, id: &str) -> bool {
        self.source == id || self.mirrors.contains_key(id)
    }

    pub(super) fn lag(&self) -> Duration {
        let lag_ms = self.up_to_date_ms.map(|time| system_ms().abs_diff(time));
        Duration::from_millis(lag_ms.unwrap_or_default())
    }

    /// The time of the copy's data, in milliseconds since 1970.
    pub(super) fn time_ms(&self) -> Option<u64> {
        self.mirrors
            .values()
            .map(|mirror| mirror.state.time_ms)
            .max()
    }
}

pub(super) fn summarize(mirrors: &Mirrors) -> Summary {
    Summary::of_states(mirrors.values().map(|mirror| (&*mirror.id, &mirror.state)))
}

pub(super) fn cluster_states(mirrors: &Mirrors) -> Vec<&ClusterState> {
    mirrors
        .values()
        .filter_map(|mirror| mirror.state.cluster.as_ref())
        .collect()
}
