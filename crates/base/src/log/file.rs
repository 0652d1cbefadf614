//! The file that gets a copy of the log, and its rotation.
//!
//! Invariant: the file is opened for each line, so another program may rename or remove it.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::config::Settings;

pub(super) struct LogFile {
    path: PathBuf,
    bytes_max: u64,
    files_kept: u16,
    writing: Mutex<()>,
}

impl LogFile {
    /// Creates the file and its directory. `None` if the settings name no file.
    pub(super) fn open(settings: &Settings) -> io::Result<Option<Self>> {
        let Some(directory) = settings.log_file.parent() else {
            return Ok(None);
        };
        fs::create_dir_all(directory)?;
        let file = Self {
            path: settings.log_file.clone(),
            bytes_max: settings.log_file_bytes_max.0,
            files_kept: settings.log_files_kept,
            writing: Mutex::new(()),
        };
        file.append("").map(|()| Some(file))
    }

    pub(super) fn append(&self, line: &str) -> io::Result<()> {
        let _writing = self.writing.lock();
        let is_full = |found: fs::Metadata| {
            found.is_file() && found.len() > 0 && found.len() + line.len() as u64 > self.bytes_max
        };
        if self.bytes_max > 0 && fs::symlink_metadata(&self.path).is_ok_and(is_full) {
            self.rotate()?;
        }
        let mut options = OpenOptions::new();
        let mut file = (options.create(true).append(true).mode(0o640)).open(&self.path)?;
        file.write_all(line.as_bytes())
    }

    /// As in RabbitMQ, the newest of the rotated files ends in `.0`.
    fn rotate(&self) -> io::Result<()> {
        if self.files_kept == 0 {
            return fs::remove_file(&self.path);
        }
        for number in (1..self.files_kept).rev() {
            // It is missing until the log has been rotated that often.
            let _ = fs::rename(
                numbered(&self.path, number - 1),
                numbered(&self.path, number),
            );
        }
        fs::rename(&self.path, numbered(&self.path, 0))
    }
}

fn numbered(path: &Path, number: u16) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}
