//! Reads files with one entry per line, such as mosquitto's password and ACL files.
//!
//! Invariant: an error gives the file and line number but not the line, which may hold a secret.

use std::path::Path;

use crate::log;
use crate::text_file::Text;

/// A line of a file.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    file: &'a Path,
    line: usize,
}

impl Place<'_> {
    /// Logs a warning about the line. Text from the file belongs in `fields`.
    pub fn warn(self, message: &str, fields: &[log::Field<'_>]) {
        let file = self.file.display();
        let place: [log::Field<'_>; 2] = [("file", &file), ("line", &self.line)];
        log::warn(message, &[&place, fields].concat());
    }
}

/// Passes `take` each trimmed line that is neither empty nor a comment. An empty path is no file.
pub fn read_lines<'a>(
    setting: &str,
    path: &'a Path,
    mut take: impl FnMut(&str, Place<'a>) -> Result<(), String>,
) -> Result<(), String> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        format!("{file}: cannot read the file: {error}; set {setting} to a readable file")
    })?;
    for entry in Text::decode(&bytes).entries() {
        let (line, text) = entry.map_err(|error| format!("{file}:{}: {error}", error.line))?;
        take(text, Place { file: path, line }).map_err(|what| format!("{file}:{line}: {what}"))?;
    }
    Ok(())
}

/// The first character that looks like a space or like nothing, as `U+00A0`. Between two visible
/// non-ASCII characters it is taken as intended, because scripts and emoji need joiners.
pub fn invisible_character(text: &str) -> Option<String> {
    let is_script =
        |one: Option<char>| one.is_some_and(|one| !one.is_ascii() && !is_invisible(one));
    let mut invisible = text.match_indices(is_invisible);
    let (_, found) = invisible.find(|(at, found)| {
        let before = text.get(..*at).and_then(|part| part.chars().next_back());
        let after = text
            .get(at + found.len()..)
            .and_then(|part| part.chars().next());
        !(is_script(before) && is_script(after))
    })?;
    found
        .chars()
        .next()
        .map(|one| format!("U+{:04X}", u32::from(one)))
}

fn is_invisible(character: char) -> bool {
    let is_format = matches!(
        character,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{feff}'
    );
    let is_blank = character.is_whitespace() || character.is_control();
    is_format || is_blank && !matches!(character, ' ' | '\t')
}
