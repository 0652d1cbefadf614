//! Reports that a restore would not take this server's backup, or that the store has lost it.

use menzil_backup::{Relation, Rival, VANISHED_FILE};
use menzil_node::driver::Node;

use super::finding::{Finding, Kind};
use super::words::{format_duration, quoted, shell_quote};
use crate::backup_status::{BackupState, BackupStatus};

/// How long the doctor reports that `restore_if_empty` found no backup.
const STARTED_EMPTY_SECONDS: u64 = 86_400;

/// Returns the findings about the backup at `url`. `now` is the server's uptime in seconds.
pub(super) fn examine(
    node: &Node,
    status: &BackupStatus,
    url: &str,
    removable: &[String],
    now: u64,
) -> impl Iterator<Item = Finding> {
    let store = if status.encrypted {
        let file = node.settings.backup_key_file.as_os_str();
        format!(
            "{} --key-file {}",
            shell_quote(url),
            shell_quote(file.as_encoded_bytes())
        )
    } else {
        shell_quote(url)
    };
    let is_empty_start = status.started_empty && now < STARTED_EMPTY_SECONDS;
    let findings = [
        status
            .rival
            .as_ref()
            .map(|rival| rival_finding(rival, url, &store)),
        is_empty_start.then(|| no_backup_finding(url, &store, now)),
        vanished_finding(node, url),
        removable_finding(status, removable, url, &store),
    ];
    findings.into_iter().flatten()
}

/// `store` has the arguments with which a command opens the store.
fn rival_finding(rival: &Rival, url: &str, store: &str) -> Finding {
    let (kind, problem) = match rival.relation {
        Relation::Replaced => (
            Kind::BackupReplaced,
            "This server was replaced, and a restore does not take its backup",
        ),
        Relation::Diverged => (
            Kind::BackupConflict,
            "Clients have written both to this server and to another copy of its data, so a restore refuses to choose",
        ),
        Relation::RolledBack => return rollback_finding(url, store),
        Relation::StartedEmpty => (
            Kind::StartedEmpty,
            "This server started without data although there were other backups, and a restore does not take its backup by default",
        ),
        Relation::Unrelated => (
            Kind::BackupConflict,
            "This server shares its backup_url, and a restore does not take its backup by default",
        ),
    };
    let hold = if rival.relation == Relation::Replaced {
        " Unless a client has published to this server since it started, the alerts of its virtual \
         hosts are not sent to `alert_url`. Its shovels, federation links and MQTT bridges still run."
    } else {
        ""
    };
    let text = format!(
        "{problem}: {} also has {}.{hold}",
        quoted(url),
        rival.description.replace('`', "'")
    );
    let id = shell_quote(&rival.id);
    let removal = if rival.is_default {
        "Once clients have written to this server, run `menzil doctor` again for the next step."
            .to_owned()
    } else {
        format!(
            "A minute after its last upload, delete that backup with `menzil backup {store} --remove {id} --force`."
        )
    };
    let fix = format!(
        "Compare the backups with `menzil restore {store} --list`. To continue with the other one, \
         stop this server and keep its data directory; if the other server is lost, restore it with \
         `--from {id}`. To continue with this one, stop the other server, and restore from its \
         backup what you need. {removal} \
         To keep both servers, give this one a `backup_url` of its own."
    );
    let is_serious = matches!(rival.relation, Relation::Replaced | Relation::Diverged);
    Finding::new(kind, "backup_url", text, fix).serious_if(is_serious)
}

fn rollback_finding(url: &str, store: &str) -> Finding {
    let text = format!(
        "Most members were rolled back to older copies of their data. {} has backups from before and after that, so a restore refuses to choose.",
        quoted(url)
    );
    let fix = format!(
        "Give every member a new `backup_url`. To recover what the rollback discarded, choose a \
         backup from `menzil restore {store} --list`."
    );
    Finding::new(Kind::BackupConflict, "backup_url", text, fix).serious_if(true)
}

fn removable_finding(
    status: &BackupStatus,
    ids: &[String],
    url: &str,
    store: &str,
) -> Option<Finding> {
    // A replaced backup is needed for as long as this server's own cannot be restored.
    if status.state != BackupState::Current {
        return None;
    }
    let oldest = shell_quote(ids.first()?);
    let text = format!(
        "{} has replaced backups that are older than the retention, and that never expire: {}.",
        quoted(url),
        match ids.len() {
            1 => oldest.clone(),
            count => format!("{oldest} and {} more", count - 1),
        }
    );
    let fix = format!(
        "If you no longer need its restore points, run `menzil backup {store} --remove {oldest}`. \
         It shows what it would delete, and how to confirm that."
    );
    Some(Finding::new(
        Kind::BackupRemovable,
        "backup_retention_seconds",
        text,
        fix,
    ))
}

fn no_backup_finding(url: &str, store: &str, now: u64) -> Finding {
    let text = format!(
        "The server started without data {} ago, because restore_if_empty found no backup at {}.",
        format_duration(now),
        quoted(url)
    );
    let fix = format!(
        "For a new server this is expected, and the finding ends after a day or a restart. \
         Otherwise check `backup_url`; `menzil restore {store} --list` shows the backups there. To \
         restore from another URL, stop the server, move its data directory away, correct \
         `backup_url` and start it. What it has received since stays in the moved directory."
    );
    Finding::new(Kind::StartedEmpty, "restore_if_empty", text, fix)
}

fn vanished_finding(node: &Node, url: &str) -> Option<Finding> {
    let path = std::path::absolute(node.settings.data_dir.join(VANISHED_FILE)).ok()?;
    if !path.exists() {
        return None;
    }
    let text = format!(
        "This server's backup vanished from {}. The server has begun a new one there, without the earlier restore points.",
        quoted(url)
    );
    let fix = format!(
        "Check that the right volume is mounted, and that no expiry rule or other program deletes \
         objects there. Then end this finding on the server with `rm {}`.",
        shell_quote(path.as_os_str().as_encoded_bytes())
    );
    Some(Finding::new(Kind::BackupVanished, "backup_url", text, fix))
}
