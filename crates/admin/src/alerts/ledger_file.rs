//! The file for the open and unsent alerts that the catalog does not have yet.
//!
//! It has one line of JSON for each, and is padded with spaces to a fixed size. It is overwritten in
//! place, which needs no free disk space. A reader skips the lines that a crash has damaged.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use menzil_base::log;

const NAME: &str = "menzil.alerts";
const BYTES: usize = 256 << 10;

/// Reading and writing block the thread.
pub(super) struct LedgerFile {
    path: PathBuf,
    /// The lines of the last write, if it succeeded.
    content: Option<String>,
    has_failed: bool,
}

impl LedgerFile {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join(NAME),
            content: None,
            has_failed: false,
        }
    }

    /// Joins as many lines as the file can hold.
    pub(super) fn encode<'a>(lines: impl Iterator<Item = &'a str>) -> String {
        let mut content = String::new();
        for line in lines {
            if content.len() + line.len() < BYTES {
                content.extend([line, "\n"]);
            }
        }
        content
    }

    pub(super) fn read(&self) -> String {
        match fs::read(&self.path) {
            Ok(bytes) => return String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.warn(&error),
        }
        String::new()
    }

    pub(super) fn write(&mut self, content: String) {
        if self.content.as_ref() == Some(&content) {
            return;
        }
        let result = self.overwrite(&content);
        if let Err(error) = &result
            && !self.has_failed
        {
            self.warn(error);
        }
        self.has_failed = result.is_err();
        self.content = result.is_ok().then_some(content);
    }

    fn overwrite(&self, content: &str) -> io::Result<()> {
        let mut bytes = content.as_bytes().to_vec();
        bytes.resize(BYTES, b' ');
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        file.write_all(&bytes)?;
        file.sync_data()
    }

    fn warn(&self, error: &io::Error) {
        log::warn(
            "cannot use the file of open alerts; an alert that is sent with a full disk or without \
             a quorum may get no end after a restart",
            &[
                ("path", &self.path.display().to_string()),
                ("error", &error.to_string()),
            ],
        );
    }
}
