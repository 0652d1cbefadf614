//! Creates a new cluster from the data of one member, which is called *refounding*. This happens in
//! two cases: an operator forces a recovery with `menzil cluster recover`, or the backup of a
//! member is restored.
//!
//! Invariant: a marker file keeps the server from using the directory until both its credentials
//! and its journal belong to the new cluster.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_model::Name;
use menzil_node::startup::ForcedRecovery;
use menzil_peers::Credentials;

/// The marker file of a forced recovery that is in progress.
const RECOVERING_MARKER: &str = "recovering";
/// The marker file of a directory that was restored from a member's backup.
const RESTORED_MARKER: &str = "restored";
/// The marker files of the old cluster, which must not apply to the new one. The first marks an
/// unfinished creation of the cluster, and the second a directory that was refused as a copy of
/// another member's directory.
const OBSOLETE_MARKERS: [&str; 2] = ["founding", "refused-as-copy"];

/// The data directory of a stopped member, locked for a forced recovery.
pub struct Recovery {
    data_dir: PathBuf,
    credentials: Credentials,
    journal: ForcedRecovery,
}

impl Recovery {
    /// Locks and reads the directory. It remains a member of its old cluster until
    /// [`Recovery::run`] is called.
    pub fn open(data_dir: &Path) -> Result<Self, String> {
        let credentials = Credentials::load(data_dir)?.ok_or_else(|| {
            format!(
                "{} is not the data directory of a cluster member",
                data_dir.display()
            )
        })?;
        crate::member::check_directory_owner(data_dir)?;
        let settings = Settings {
            data_dir: data_dir.to_owned(),
            ..Settings::default()
        };
        Ok(Self {
            journal: ForcedRecovery::open(&settings)?,
            data_dir: settings.data_dir,
            credentials,
        })
    }

    /// The virtual hosts of which the directory has no replica.
    pub fn lost_vhosts(&self) -> Vec<Name> {
        self.journal.lost_vhosts()
    }

    /// Makes the node the only member of a new cluster. Returns the node's name.
    pub fn run(self) -> Result<String, String> {
        let data_dir = &self.data_dir;
        let credentials = self.credentials.refound()?;
        create_marker(data_dir, RECOVERING_MARKER)
            .map_err(|error| describe_io_error(data_dir, &error))?;
        credentials.store(data_dir)?;
        // The directory stays locked until the marker is removed.
        let _lock = self.journal.commit(&credentials.peer())?;
        remove_markers(data_dir, RECOVERING_MARKER)
            .map_err(|error| describe_io_error(data_dir, &error))?;
        Ok(credentials.peer().name)
    }
}

/// Whether the directory has the credentials that identify a cluster member. Credentials that
/// cannot be read count too.
pub fn is_member(data_dir: &Path) -> bool {
    !matches!(Credentials::load(data_dir), Ok(None))
}

/// Creates the marker that says that the directory's journal comes from a member's backup.
pub fn mark_restored(data_dir: &Path) -> io::Result<()> {
    create_marker(data_dir, RESTORED_MARKER)
}

/// Completes the refounding of a directory that was restored from a member's backup. This is called
/// at every start. It fails if a recovery was interrupted, or if a restored directory has no new
/// credentials yet.
pub(crate) fn complete(settings: &Settings) -> Result<(), String> {
    let data_dir = &settings.data_dir;
    let dir = settings.data_dir.display();
    if data_dir.join("cluster").join(RECOVERING_MARKER).exists() {
        return Err(format!(
            "the recovery of {dir} was interrupted: run `menzil cluster recover` again"
        ));
    }
    if !data_dir.join("cluster").join(RESTORED_MARKER).exists() {
        return Ok(());
    }
    let credentials = Credentials::load(data_dir)?.ok_or_else(|| {
        format!(
            "{dir} was restored from the backup of a cluster: make it the first member of a new \
             cluster with `menzil cluster init --data-dir {dir} --cluster ADDR`"
        )
    })?;
    let journal = ForcedRecovery::open(settings)?;
    for name in journal.lost_vhosts() {
        log::warn(
            "the backup has no replica of a virtual host, which starts empty",
            &[("virtual_host", &name)],
        );
    }
    let _lock = journal.commit(&credentials.peer())?;
    remove_markers(data_dir, RESTORED_MARKER)
        .map_err(|error| describe_io_error(data_dir, &error))?;
    log::info("cluster founded", &[("cluster", &credentials.cluster_id())]);
    Ok(())
}

/// Creates a marker file durably.
fn create_marker(data_dir: &Path, marker: &str) -> io::Result<()> {
    let directory = data_dir.join("cluster");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)?;
    File::create(directory.join(marker))?.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Removes the obsolete files of the old cluster, and then the marker.
fn remove_markers(data_dir: &Path, marker: &str) -> io::Result<()> {
    let directory = data_dir.join("cluster");
    for name in OBSOLETE_MARKERS.iter().chain([&marker]) {
        let path = directory.join(name);
        if path.exists() {
            fs::remove_file(path)?;
            File::open(&directory)?.sync_all()?;
        }
    }
    Ok(())
}

fn describe_io_error(data_dir: &Path, error: &io::Error) -> String {
    format!("{}: {error}", data_dir.join("cluster").display())
}
