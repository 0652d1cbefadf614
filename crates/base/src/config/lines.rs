//! Reads files with one entry per line, such as mosquitto's password and ACL files.
//!
//! Invariant: an error gives the file and line number but not the line, which may hold a secret.

use std::path::Path;

use crate::text_file::Text;

/// Hands `take` each line that is neither empty nor a comment, without spaces around it. An empty
/// path is no file. An error names the file and the line, but never shows it: it may be a secret.
pub fn read_lines(
    setting: &str,
    path: &Path,
    mut take: impl FnMut(&str) -> Result<(), String>,
) -> Result<(), String> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        format!("{file}: cannot read the file: {error}; set {setting} to a readable file")
    })?;
    for entry in Text::decode(&bytes).entries() {
        let (number, line) = entry.map_err(|error| format!("{file}:{}: {error}", error.line))?;
        take(line).map_err(|what| format!("{file}:{number}: {what}"))?;
    }
    Ok(())
}
