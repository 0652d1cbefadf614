//! Reads files with one entry per line, such as mosquitto's password and ACL files.
//!
//! Invariant: an error gives the file and line number but not the line, which may hold a secret.

use std::path::Path;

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
    let text = std::fs::read_to_string(path).map_err(|error| {
        format!("{file}: cannot read the file: {error}; set {setting} to a readable file")
    })?;
    for (line, number) in text.lines().map(str::trim_ascii).zip(1_u64..) {
        if !line.is_empty() && !line.starts_with('#') {
            take(line).map_err(|what| format!("{file}:{number}: {what}"))?;
        }
    }
    Ok(())
}
