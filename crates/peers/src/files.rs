//! The files in `DATA_DIR/cluster`. Only their owner can read them, and every write is synced.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const CREDENTIALS: &str = "credentials.json";
pub(crate) const MEMBERS: &str = "members.json";
/// The random value from which a joining node's ID is derived.
pub(crate) const SEED: &str = "join-seed";
/// The marker file that exists if a member has refused this directory as a copy.
pub(crate) const COPY_MARKER: &str = "refused-as-copy";
const STARTS: &str = "starts";

#[derive(Clone)]
pub(crate) struct ClusterFiles {
    directory: PathBuf,
}

impl ClusterFiles {
    pub(crate) fn in_data_dir(data_dir: &Path) -> Self {
        Self {
            directory: data_dir.join("cluster"),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Reads a JSON file. Returns `None` if it does not exist.
    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, String> {
        let path = self.path(name);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
                format!(
                    "{} is damaged: {error}; join the cluster again with an empty data directory",
                    path.display()
                )
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }

    pub(crate) fn write(&self, name: &str, value: &impl Serialize) -> Result<(), String> {
        let bytes = serde_json::to_vec_pretty(value)
            .map_err(|error| self.write_error(name, &error.into()))?;
        self.replace(name, &bytes)
            .map_err(|error| self.write_error(name, &error))
    }

    /// Increments and returns the start counter. Its file has a fixed size and is overwritten in
    /// place, which also works on a full disk.
    pub(crate) fn increment_start_count(&self) -> Result<u64, String> {
        let previous_starts = self.read::<u64>(STARTS)?;
        let starts = previous_starts.unwrap_or(0).saturating_add(1);
        // The width of 20 digits fits every `u64`.
        let text = format!("{starts:20}\n");
        let result = match previous_starts {
            Some(_) => write_synced(&self.path(STARTS), text.as_bytes(), WriteMode::InPlace),
            None => self.replace(STARTS, text.as_bytes()),
        };
        result.map_err(|error| self.write_error(STARTS, &error))?;
        Ok(starts)
    }

    /// Replaces a file atomically, and syncs its directory and that directory's parent.
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        let temporary = self.path(&format!("{name}.new"));
        write_synced(&temporary, bytes, WriteMode::Truncate)?;
        fs::rename(temporary, self.path(name))?;
        File::open(&self.directory)?.sync_all()?;
        File::open(self.path(".."))?.sync_all()
    }

    fn write_error(&self, name: &str, error: &io::Error) -> String {
        format!("cannot write {}: {error}", self.path(name).display())
    }
}

#[derive(Clone, Copy)]
enum WriteMode {
    InPlace,
    Truncate,
}

fn write_synced(path: &Path, bytes: &[u8], mode: WriteMode) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(matches!(mode, WriteMode::Truncate))
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
