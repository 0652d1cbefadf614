//! Reads the JSON of a definitions file in any encoding, and finds the lines of its entries.

use std::fmt;

use menzil_base::text_file::Text;
use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

use super::ImportError;
use super::file::DefinitionsFile;

pub(super) fn read(bytes: &[u8]) -> Result<DefinitionsFile, ImportError> {
    let text = Text::decode(bytes)
        .into_valid_text()
        .map_err(|error| ImportError::new(format!("line {}", error.line), error.to_string()))?;
    if text.trim_ascii_start().starts_with('[') {
        let reason = "expected a JSON object, as exported by RabbitMQ";
        return Err(ImportError::new("line 1, column 1", reason));
    }
    serde_json::from_str(&text).map_err(|error| {
        let place = format!("line {}, column {}", error.line(), error.column());
        let message = error.to_string();
        let reason = message.split(" at line ").next().unwrap_or_default();
        // Parse again to find the path of the error. Tracking it would slow down the first pass.
        let mut deserializer = serde_json::Deserializer::from_str(&text);
        let reason = match serde_path_to_error::deserialize::<_, DefinitionsFile>(&mut deserializer)
        {
            Err(found) if error.is_data() => format!("{reason} (in {})", found.path()),
            Ok(_) | Err(_) => format!("{reason}; {}", syntax_advice(&text, &error, reason)),
        };
        ImportError::new(place, reason)
    })
}

/// How to correct a syntax error.
fn syntax_advice(text: &str, error: &serde_json::Error, reason: &str) -> &'static str {
    let line = text.lines().nth(error.line().saturating_sub(1));
    let found = line.and_then(|line| line.as_bytes().get(error.column().checked_sub(1)?));
    match found {
        _ if text.trim_ascii().is_empty() => "the file is empty: write {} for no definitions",
        _ if error.is_eof() => "the file is incomplete: add the missing end, or export it again",
        _ if reason == "trailing comma" => "remove the comma before this bracket",
        _ if reason == "invalid escape" => r"write a backslash as \\",
        Some(b'/' | b'#') => "JSON has no comments: remove this one",
        _ if reason == "trailing characters" => {
            "a file holds one JSON object: remove what follows it"
        }
        _ => "check the commas, brackets and double quotes here",
    }
}

/// A section of a file, and an index into it.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryLocation(pub(super) &'static str, pub(super) usize);

impl EntryLocation {
    /// Returns the line on which the entry starts. If the section has too few entries, the error is
    /// their number, so that the caller can continue in the next file.
    pub(super) fn line_in(self, file: &[u8]) -> Result<usize, usize> {
        let Self(section, index) = self;
        let text = Text::decode(file);
        let mut json = serde_json::Deserializer::from_str(text.as_str_lossy());
        let entries = json
            .deserialize_map(SectionVisitor(section))
            .unwrap_or_default();
        let entry = entries.get(index).ok_or(entries.len())?;
        // The raw entry is a slice of the text, so the difference of the addresses is its offset.
        let offset = entry.get().as_ptr().addr() - text.as_str_lossy().as_ptr().addr();
        let before = text.as_str_lossy().get(..offset).unwrap_or_default();
        Ok(before.matches('\n').count() + 1)
    }
}

/// Collects the entries of a section, which a file may have more than once.
struct SectionVisitor(&'static str);

impl<'de> Visitor<'de> for SectionVisitor {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(section) = map.next_key::<String>()? {
            if section == self.0 {
                entries.append(&mut map.next_value()?);
            } else {
                map.next_value::<&RawValue>()?;
            }
        }
        Ok(entries)
    }
}
