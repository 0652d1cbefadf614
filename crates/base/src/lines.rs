//! Reads files with one entry per line, such as mosquitto's password and ACL files.
//!
//! Invariant: an error gives the file and line number but not the line, which may hold a secret.

use std::path::Path;

use crate::log;
use crate::text_file::Text;

/// A line of a file.
#[derive(Clone, Copy, Debug)]
pub struct LineLocation<'a> {
    file: &'a Path,
    line: usize,
}

impl LineLocation<'_> {
    /// Logs a warning about the line. Text from the file belongs in `fields`.
    pub fn warn(self, message: &str, fields: &[log::Field<'_>]) {
        let file = self.file.display();
        let place: [log::Field<'_>; 2] = [("file", &file), ("line", &self.line)];
        log::warn(message, &[&place, fields].concat());
    }
}

/// Calls `visit` with each trimmed line that is neither empty nor a comment. Does nothing if the
/// path is empty.
pub fn read_lines<'a>(
    setting: &str,
    path: &'a Path,
    mut visit: impl FnMut(&str, LineLocation<'a>) -> Result<(), String>,
) -> Result<(), String> {
    read_decoded_lines(setting, path, |text, location| visit(text?, location))
}

/// Like [`read_lines`], but `visit` also gets the error of each line that cannot be decoded.
#[doc(hidden)]
pub fn read_decoded_lines<'a>(
    setting: &str,
    path: &'a Path,
    mut visit: impl FnMut(Result<&str, String>, LineLocation<'a>) -> Result<(), String>,
) -> Result<(), String> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| {
        format!("{file}: cannot read the file: {error}; set {setting} to a readable file")
    })?;
    for entry in Text::decode(&bytes).content_lines() {
        let (line, text) = match entry {
            Ok((line, text)) => (line, Ok(text)),
            Err(error) => (error.line, Err(error.to_string())),
        };
        visit(text, LineLocation { file: path, line })
            .map_err(|what| format!("{file}:{line}: {what}"))?;
    }
    Ok(())
}

/// Finds the first invisible or space-like character, and returns its code, such as `U+00A0`. Such
/// a character is ignored between two visible non-ASCII characters, because emoji and some writing
/// systems need invisible joiners there.
pub fn find_invisible_character(text: &str) -> Option<String> {
    let mut characters = text.chars().peekable();
    let mut previous = None;
    while let Some(character) = characters.next() {
        let next = characters.peek().copied();
        let may_be_joiner =
            previous.is_some_and(is_visible_non_ascii) && next.is_some_and(is_visible_non_ascii);
        if is_invisible(character) && !may_be_joiner {
            return Some(format!("U+{:04X}", u32::from(character)));
        }
        previous = Some(character);
    }
    None
}

fn is_visible_non_ascii(character: char) -> bool {
    !character.is_ascii() && !is_invisible(character)
}

fn is_invisible(character: char) -> bool {
    let is_format = matches!(
        character,
        '\u{ad}' // Soft hyphen
        | '\u{34f}' // Combining grapheme joiner
        | '\u{61c}' // Arabic letter mark
        | '\u{180e}' // Mongolian vowel separator
        | '\u{200b}'..='\u{200f}' // Zero-width characters and direction marks
        | '\u{202a}'..='\u{202e}' // Direction controls
        | '\u{2060}'..='\u{206f}' // Word joiner and other format characters
        | '\u{3164}' // Hangul filler
        | '\u{feff}' // Byte order mark
    );
    let is_blank = character.is_whitespace() || character.is_control();
    let is_ordinary_space = matches!(character, ' ' | '\t');
    is_format || (is_blank && !is_ordinary_space)
}
