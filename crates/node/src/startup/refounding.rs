//! Recovers a cluster from the data directory of one member, which becomes the only member of a new
//! cluster.
//!
//! Each virtual host is replicated by a Raft *group*. A group's *founders* are the nodes that
//! create it with an empty log, so a group that keeps its data has no founders.

use menzil_base::config::Settings;
use menzil_cluster::{GroupId, OfflineReplicas, Recovery};
use menzil_core::ShardSettings;
use menzil_journal::{Journal, OsDisk};
use menzil_model::{Fact, Name};
use menzil_peers::Peer;

use super::data_dir;
use crate::metadata::catalog::Catalog;

/// The forced recovery of a cluster from one member. It holds the data directory's lock.
pub struct ForcedRecovery {
    journal: Journal<OsDisk>,
    replicas: OfflineReplicas,
    catalog: Catalog,
}

impl ForcedRecovery {
    /// Reads the data directory of a stopped node.
    pub fn open(settings: &Settings) -> Result<Self, String> {
        let mut recovery = Recovery::new(ShardSettings::default());
        let journal = data_dir::open_journal(settings, &mut recovery)?;
        let replicas =
            OfflineReplicas::new(recovery.finish()).map_err(|error| error.to_string())?;
        let mut catalog = Catalog::default();
        for fact in replicas.catalog() {
            catalog.apply(&fact)?;
        }
        if catalog.members.iter().len() == 0 {
            return Err(format!(
                "{} has no replica of the cluster's catalog: use another member's data directory",
                settings.data_dir.display()
            ));
        }
        Ok(Self {
            journal,
            replicas,
            catalog,
        })
    }

    /// The virtual hosts of which the directory has no replica.
    pub fn lost_vhosts(&self) -> Vec<Name> {
        let local_groups = self.replicas.groups();
        self.catalog
            .groups
            .iter()
            .filter(|(_, group)| !local_groups.contains(&GroupId(group.id)))
            .map(|([name], _)| name.clone())
            .collect()
    }

    /// Makes `local_peer` the only member and voter. Lost virtual hosts start empty. Returns the
    /// journal, which is closed but keeps the lock.
    pub fn commit(self, local_peer: &Peer) -> Result<impl Sized + use<>, String> {
        let mut catalog = self.catalog.clone();
        let local_groups = self.replicas.groups();
        catalog.members.remove_where(|_| true);
        catalog.removed_members.remove_where(|_| true);
        catalog.tokens.remove_where(|_| true);
        catalog.member_disks.remove_where(|_| true);
        catalog.add_member(local_peer.clone());

        let mut entry = catalog.cluster_entry();
        // This node may have a replica of a group that its catalog does not list yet. Skip that ID,
        // so that no later virtual host inherits the replica.
        entry.next_group = entry
            .next_group
            .max(local_groups.last().map_or(0, |last| last.0 + 1));
        for (key, group) in self.catalog.groups.iter() {
            let mut group = group.clone();
            group.founders = Vec::new();
            group.voters = vec![local_peer.id];
            if !local_groups.contains(&GroupId(group.id)) {
                // The replica is lost, so this node creates a new, empty group in its place.
                group.id = entry.next_group;
                group.founders = vec![local_peer.id];
                entry.next_group += 1;
            }
            catalog.groups.set(key.clone(), group);
        }
        // This section has a single entry, whose key has no names.
        catalog.cluster.set([], entry);

        let change = Fact::Group(catalog.take_changes());
        self.replicas
            .force_single_voter(&self.journal, local_peer.id, &change)
            .map_err(|error| error.to_string())?;
        Ok(self.journal)
    }
}
