//! Constraints between the settings of the continuous backup and of a standby, which is a server
//! that follows the backup of another server.

use super::Settings;
use super::constraints::SettingError;

impl Settings {
    pub(super) fn check_backup(&self) -> Result<(), SettingError> {
        if self.restore_if_empty {
            let is_member = !self.cluster.is_empty()
                || !self.cluster_join.is_empty()
                || !self.cluster_peers.is_empty();
            let conflict = if self.backup_url.is_empty() {
                "needs backup_url: set that to the backup's URL or directory"
            } else if is_member {
                "cannot be used in a cluster, because a restore founds a new one: remove it. A \
                 member that has lost its data joins again, and `menzil restore` restores a whole \
                 cluster"
            } else if !self.standby.is_empty() {
                "cannot be used with standby: remove one of them"
            } else {
                return Ok(());
            };
            return Err(SettingError::new(
                "restore_if_empty",
                format!("restore_if_empty {conflict}"),
            ));
        }
        if self.standby.is_empty() && !self.standby_from.is_empty() {
            let message = "standby_from needs standby: set that to the backup's URL or directory";
            return Err(SettingError::new("standby_from", message));
        }
        Ok(())
    }
}
