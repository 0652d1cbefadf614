//! The keys and values of another broker's configuration, each with its source.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::config::{ConfigError, Size, size, text};
use crate::text_file::Text;

/// A key and its value.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
    /// The source of the entry: a file and line, or a variable.
    pub(super) place: String,
    /// The directory of the file that contains the entry. It is empty for a variable.
    pub(super) directory: PathBuf,
}

impl Entry {
    /// The same value and source under another key.
    pub(super) fn with_key(self, key: &str) -> Self {
        Self {
            key: key.to_owned(),
            ..self
        }
    }

    /// An error that names the key and its source.
    pub(super) fn error(&self, what: impl std::fmt::Display) -> ConfigError {
        ConfigError {
            place: self.place.clone(),
            what: format!("{}: {what}", self.key),
        }
    }

    /// The error for a restriction that Menzil cannot enforce.
    pub(super) fn unsupported_restriction_error(&self, advice: &str) -> ConfigError {
        self.error(format_args!(
            "this restricts access, and Menzil cannot enforce it: {advice}"
        ))
    }

    /// The value up to the first space, since mosquitto ignores any text after a number or a
    /// boolean.
    pub(super) fn first_word(&self) -> &str {
        self.value.split_whitespace().next().unwrap_or_default()
    }

    /// Returns the error for an invalid value. `expected` describes the valid values.
    pub(super) fn invalid_value_error(&self, expected: &str) -> ConfigError {
        self.error(format_args!(
            "{:?} is invalid: write {expected}",
            self.value
        ))
    }

    pub(super) fn parse_boolean(&self) -> Result<bool, ConfigError> {
        text::parse_boolean(self.first_word())
            .ok_or_else(|| self.invalid_value_error("true or false"))
    }

    pub(super) fn is_false(&self) -> bool {
        text::parse_boolean(&self.value) == Some(false)
    }

    pub(super) fn parse_size(&self) -> Result<u64, ConfigError> {
        let whole = self.value.parse().ok().map(|Size(bytes)| bytes);
        whole
            .or_else(|| self.fractional_size())
            .ok_or_else(|| self.invalid_value_error(size::SYNTAX_HINT))
    }

    /// Returns the bytes of a size such as `1.5GB`.
    pub(super) fn fractional_size(&self) -> Option<u64> {
        let (whole, rest) = self.value.split_once('.')?;
        let digits = rest.find(char::is_alphabetic)?;
        let decimals = rest.get(..digits)?.trim_end().len();
        let Size(scaled) = format!("{whole}{rest}").parse().ok()?;
        scaled.checked_div(10_u64.checked_pow(decimals.try_into().ok()?)?)
    }

    pub(super) fn parse_number(&self) -> Result<u64, ConfigError> {
        self.first_word()
            .parse()
            .map_err(|_| self.invalid_value_error("a whole number"))
    }

    /// Parses the value as a limit. Returns `u64::MAX` for 0, -1 and `infinity`, which mean no
    /// limit.
    pub(super) fn parse_limit(&self) -> Result<u64, ConfigError> {
        match self.first_word() {
            "0" | "-1" | "infinity" => Ok(u64::MAX),
            _ => self.parse_number(),
        }
    }

    /// Parses `text`, which is a part of the value, as a port. An error names this entry.
    pub(super) fn parse_port(&self, text: &str) -> Result<u16, ConfigError> {
        text.parse()
            .map_err(|_| self.invalid_value_error("a port from 0 to 65535"))
    }

    /// The value as a path. A relative path starts at the working directory, as in the other
    /// broker. If the file is missing there but exists relative to the configuration file, that
    /// path is used instead.
    pub(super) fn path(&self) -> String {
        let beside_file = self.directory.join(&self.value);
        if !Path::new(&self.value).exists() && beside_file.exists() {
            return beside_file.display().to_string();
        }
        self.value.clone()
    }
}

/// Entries by key. A later entry replaces an earlier one, and translating one removes it.
#[derive(Clone, Default)]
pub(super) struct Entries(BTreeMap<String, Entry>);

impl Entries {
    pub(super) fn insert(&mut self, entry: Entry) {
        self.0.insert(entry.key.clone(), entry);
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        self.0.get(key)
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Entry> {
        self.0.remove(key)
    }

    /// Whether any key has the form `PREFIX.NAME`.
    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        let prefix = format!("{prefix}.");
        self.0.keys().any(|key| key.starts_with(&prefix))
    }

    /// Takes a boolean; `None` if it is not set.
    pub(super) fn take_boolean(&mut self, key: &str) -> Result<Option<bool>, ConfigError> {
        self.take(key)
            .map(|entry| entry.parse_boolean())
            .transpose()
    }

    /// Takes the entries `PREFIX.NAME`, each with its name. Numeric names sort as numbers.
    pub(super) fn take_with_prefix(&mut self, prefix: &str) -> Vec<(String, Entry)> {
        let prefix = format!("{prefix}.");
        let taken = self.0.extract_if(.., |key, _| key.starts_with(&prefix));
        let mut entries: Vec<_> = taken
            .filter_map(|(key, entry)| Some((key.strip_prefix(&prefix)?.to_owned(), entry)))
            .collect();
        entries.sort_by_key(|(name, _)| name.split('.').next()?.parse::<u64>().ok());
        entries
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = Entry> {
        self.0.into_values()
    }
}

/// Where a file format allows comments.
#[derive(Clone, Copy)]
pub(super) enum Comments {
    WholeLineOnly,
    AlsoAfterValue,
}

/// Returns the lines that are neither empty nor comments, each preceded by its `FILE:LINE`.
///
/// Undecodable bytes are an error except in comments. A comment after a value remains in the
/// returned line.
pub(super) fn content_lines<'a>(
    path: &Path,
    text: &'a Text<'_>,
    comments: Comments,
) -> Result<Vec<(String, &'a str)>, ConfigError> {
    let mut lines = Vec::new();
    for (line, number) in text.as_str_lossy().lines().map(str::trim_ascii).zip(1..) {
        let place = format!("{}:{number}", path.display());
        let is_comment = line.starts_with('#');
        // After a quote, `#` may be part of the value, so the whole line must be decodable.
        let before_comment = match (line.split_once('#'), comments) {
            _ if is_comment => "",
            (Some((before, _)), Comments::AlsoAfterValue) if !before.contains('\'') => before,
            _ => line,
        };
        if !text.is_intact(before_comment) || line.contains('\0') {
            let what = crate::text_file::EncodingError { line: number }.to_string();
            return Err(ConfigError { place, what });
        }
        if !line.is_empty() && !is_comment {
            lines.push((place, line));
        }
    }
    Ok(lines)
}

/// The files in `directory` whose names end in `suffix`, in alphabetical order.
pub(super) fn files_with_suffix(directory: &Path, suffix: &str) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(suffix) && !path.is_dir() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

pub(in crate::config) fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    std::fs::read(path).map_err(|error| ConfigError {
        place: path.display().to_string(),
        what: format!("cannot read the settings file: {error}"),
    })
}
