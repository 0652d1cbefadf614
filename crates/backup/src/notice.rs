//! The file that marks a restore or a promotion until the receiver of alerts has been told of it.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::target::write_json;

const FILE: &str = "restore-notice";

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct RestoreNotice {
    /// The time of the restored state in milliseconds since 1970, if it is known.
    pub until_ms: Option<u64>,
}

impl RestoreNotice {
    pub fn write(self, data_dir: &Path) -> Result<(), Error> {
        write_json(&data_dir.join(FILE), &self)
    }

    /// Returns the waiting notice. An unreadable file is a notice without a time.
    pub fn read(data_dir: &Path) -> Option<Self> {
        match fs::read(data_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            bytes => Some(serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()),
        }
    }

    pub fn remove(data_dir: &Path) -> io::Result<()> {
        fs::remove_file(data_dir.join(FILE))
    }
}
