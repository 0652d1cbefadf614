//! The `format` file, which holds the format version of a data directory.

/// The content of the format file.
pub(crate) fn format_file_content(version: u64) -> String {
    format!("{FORMAT_NAME}{version}\n")
}

pub(crate) const FORMAT_NAME: &str = "menzil journal ";
pub(crate) const FORMAT_VERSION: u64 = 3;
/// The format version of release 0.1.0 and of backups, which have no `inventory` file.
pub(crate) const FORMAT_WITHOUT_INVENTORY: u64 = 2;
