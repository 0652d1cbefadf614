//! Moves the data to the `persistence_location` and `persistence_file` of the last reload.
//!
//! Mosquitto saves its state there. A running Menzil cannot change its directory, so the reload only
//! plans the move. It is made at the stop or, after a crash, at the next start. Mosquitto leaves its last
//! save behind, and a rollback relies on that, so the data is copied and the original stays.
//!
//! A plan has two parts: a file in the data directory that names the destination, and a link at the
//! destination that leads the next start to the data. A link without that file has no effect.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use menzil_base::log;
use menzil_ctl::CLAIM_FILE;

use super::data_dir::CONFIGURATION;
use super::warn;
use crate::aliases::claim::{Owner, PRIVATE_MODE, synced_file, with_suffix};

const PLAN_FILE: &str = ".moving-to";

/// The place that a `mosquitto.conf` with persistence gives its data.
pub(super) struct Destination {
    pub(super) owner: Owner,
    pub(super) usual: PathBuf,
}

impl Destination {
    /// Returns the place to which this data directory is to be moved.
    pub(super) fn of(directory: &Path) -> Option<Self> {
        let text = fs::read_to_string(directory.join(PLAN_FILE)).ok()?;
        let (usual, owner) = text.split_once('\n')?;
        Some(Self {
            owner: Owner::decode(owner),
            usual: usual.into(),
        })
    }

    /// Returns the data directory that is to be moved here.
    pub(super) fn awaited_directory(&self) -> Option<PathBuf> {
        let source = self.link().read_link().ok()?;
        let planned = Self::of(&source)?;
        let is_this = planned.owner == self.owner && planned.parent().ok() == self.parent().ok();
        is_this.then_some(source)
    }

    /// Returns the directory that was to be moved here, if it no longer exists.
    pub(super) fn missing_directory(&self) -> Option<PathBuf> {
        let source = self.link().read_link().ok()?;
        (!source.exists() && !self.owner.directory(&self.usual).exists()).then_some(source)
    }

    fn link(&self) -> PathBuf {
        with_suffix(&self.owner.directory_beside(&self.usual), ".moving")
    }

    fn parent(&self) -> io::Result<PathBuf> {
        let usual = std::path::absolute(&self.usual)?;
        usual.parent().unwrap_or(&usual).canonicalize()
    }
}

/// Whether the data in this directory is still to be moved.
pub(super) fn is_planned(directory: &Path) -> bool {
    Destination::of(directory).is_some()
}

/// Plans the move of the running server's directory, unless the next start would use it anyway.
pub(super) fn plan(current: &Path, destination: &Destination) {
    if is_same(current, &destination.owner.directory(&destination.usual)) {
        return;
    }
    let from = current.display();
    let to = destination.usual.display();
    match write_plan(current, destination) {
        Ok(()) => log::warn(
            "the data will be copied when the server stops",
            &[("from", &from), ("to", &to)],
        ),
        Err(error) => log::error(
            "the next start will not find the data: make the new location writable, and reload again",
            &[("from", &from), ("to", &to), ("why", &error)],
        ),
    }
}

fn write_plan(current: &Path, destination: &Destination) -> io::Result<()> {
    let usual = std::path::absolute(&destination.usual)?;
    fs::create_dir_all(usual.parent().unwrap_or(&usual))?;
    let link = destination.link();
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(current.canonicalize()?, &link)?;
    sync(&destination.parent()?)?;
    let text = format!("{}\n{}", usual.display(), destination.owner.encode());
    synced_file(current, &text)?.persist(current.join(PLAN_FILE))?;
    sync(current)
}

pub(super) fn cancel(directory: &Path) {
    if let Some(destination) = Destination::of(directory) {
        // Either removal cancels the plan.
        let _ = fs::remove_file(destination.link());
        let _ = fs::remove_file(directory.join(PLAN_FILE));
    }
}

/// Makes the move that is planned for this directory, if any. Returns `false` if it has failed.
pub(crate) fn finish(source: &Path) -> bool {
    let Some(destination) = Destination::of(source) else {
        return true;
    };
    let outcome = move_data(source, &destination);
    if let Err(error) = &outcome {
        warn(&format!(
            "the data stays in {}, because it cannot be moved to {}: {error}",
            source.display(),
            destination.usual.display()
        ));
    }
    outcome.is_ok()
}

fn move_data(source: &Path, destination: &Destination) -> io::Result<()> {
    let Destination { owner, usual } = destination;
    let source = &source.canonicalize()?;
    let _lock = menzil_server::lock_directory(source).map_err(io::Error::other)?;
    let is_without_persistence =
        Owner::of(source).is_ok_and(|earlier| earlier.is_of_kind(CONFIGURATION));
    if is_without_persistence && is_same(source, usual) {
        synced_file(source, &owner.encode())?.persist(source.join(CLAIM_FILE))?;
        cancel(source);
        return sync(source);
    }

    let beside = &owner.directory_beside(usual);
    let is_usual_free = !usual.exists() || Owner::of(usual).is_ok_and(|other| other == *owner);
    let target = if is_usual_free { usual } else { beside };
    let partial = &with_suffix(target, ".partial");
    if partial.exists() {
        fs::remove_dir_all(partial)?;
    }
    copy_directory(source, partial).inspect_err(|_| drop(fs::remove_dir_all(partial)))?;
    fs::remove_file(partial.join(PLAN_FILE))?;
    synced_file(partial, &owner.encode())?.persist(partial.join(CLAIM_FILE))?;
    sync(partial)?;

    // Mosquitto overwrites what an earlier run has left there.
    for earlier in [beside, target] {
        if earlier.exists() && !is_same(source, earlier) {
            set_aside(earlier)?;
        }
    }
    fs::rename(partial, target)?;
    let parent = &destination.parent()?;
    sync(parent)?;
    cancel(source);
    sync(parent)?;
    sync(source)
}

fn set_aside(directory: &Path) -> io::Result<()> {
    let _lock = menzil_server::lock_directory(directory).map_err(io::Error::other)?;
    let aside = (1..=u16::MAX)
        .map(|number| with_suffix(directory, &format!(".replaced-{number}")))
        .find(|path| !path.exists())
        .ok_or(ErrorKind::AlreadyExists)?;
    fs::rename(directory, &aside)?;
    warn(&format!(
        "the earlier data in {} is now in {}",
        directory.display(),
        aside.display()
    ));
    Ok(())
}

/// Copies and syncs everything but sockets.
fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    DirBuilder::new().mode(PRIVATE_MODE).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        let kind = entry.file_type()?;
        if kind.is_dir() {
            copy_directory(&entry.path(), &copy)?;
        } else if kind.is_symlink() {
            symlink(entry.path().read_link()?, &copy)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), &copy)?;
            sync(&copy)?;
        }
    }
    sync(to)
}

fn is_same(one: &Path, other: &Path) -> bool {
    let one = one.canonicalize().ok();
    one.is_some() && one == other.canonicalize().ok()
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
