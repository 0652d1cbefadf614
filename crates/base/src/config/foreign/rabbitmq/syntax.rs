//! Parses `rabbitmq.conf`, the files that it includes, and `conf.d`.
//!
//! ```text
//! KEY = VALUE      # a comment; $(NAME) is a variable and $(< FILE) the content of a file
//! KEY = 'VALUE'    # may contain #
//! include PATH     # the file name may contain one *
//! ```

use std::io::ErrorKind;
use std::path::Path;

use super::super::entry::{Comments, Entries, Entry, content_lines, files_with_suffix, read};
use super::{Environment, companion_path};
use crate::config::ConfigError;
use crate::text_file::Text;

const INCLUDE_DEPTH_MAX: usize = 4;

/// Parses the main file, at include depth 0, and then the files of `conf.d`, at depth 1. A later
/// value of a key replaces an earlier one.
pub(super) fn read_all(
    path: &Path,
    text: &Text<'_>,
    environment: Environment<'_>,
) -> Result<Entries, ConfigError> {
    let mut parser = Parser {
        environment,
        entries: Entries::default(),
    };
    parser.parse(path, text, 0)?;
    let extra_files = companion_path(path, "RABBITMQ_CONFIG_FILES", "conf.d", environment);
    // The path may not exist, so a name that looks like a directory also counts as one.
    let is_directory = extra_files.is_dir()
        || extra_files
            .extension()
            .is_none_or(|extension| extension == "d");
    let pattern = if is_directory {
        extra_files.join("*.conf")
    } else {
        extra_files
    };
    parser.include(&pattern, 1)?;
    Ok(parser.entries)
}

struct Parser<'a> {
    environment: Environment<'a>,
    entries: Entries,
}

impl Parser<'_> {
    /// Parses the files that match `pattern`. `depth` is the number of includes that led to them.
    fn include(&mut self, pattern: &Path, depth: usize) -> Result<(), ConfigError> {
        let name = pattern.file_name().unwrap_or_default().to_string_lossy();
        let Some((prefix, suffix)) = name.split_once('*') else {
            return self.parse(pattern, &Text::decode(&read(pattern)?), depth);
        };
        // The dot makes a bare file name refer to the working directory. In any other path,
        // `components` removes the dot again.
        let directory = pattern.with_file_name(".");
        let files = match files_with_suffix(directory.components().as_path(), suffix) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|error| ConfigError {
                place: pattern.display().to_string(),
                what: format!("cannot list the directory: {error}"),
            })?,
        };
        for file in files {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(prefix) {
                self.parse(&file, &Text::decode(&read(&file)?), depth)?;
            }
        }
        Ok(())
    }

    fn parse(&mut self, path: &Path, text: &Text<'_>, depth: usize) -> Result<(), ConfigError> {
        let directory = path.parent().unwrap_or(path);
        for (place, line) in content_lines(path, text, Comments::AlsoAfterValue)? {
            let error = |what: &str| ConfigError {
                place: place.clone(),
                what: what.to_owned(),
            };
            if let Some(included) = line.strip_prefix("include ") {
                if depth == INCLUDE_DEPTH_MAX {
                    return Err(error("includes are nested too deeply: remove the cycle"));
                }
                self.include(&directory.join(before_comment(included)), depth + 1)?;
                continue;
            }
            let (key, value) = split_assignment(line).map_err(error)?;
            let mut entry = Entry {
                key: key.replace("\\.", "."),
                value: String::new(),
                place,
                directory: directory.to_owned(),
            };
            entry.value = self.expand(value).map_err(|what| entry.error(what))?;
            self.entries.insert(entry);
        }
        Ok(())
    }

    /// Replaces each `$(NAME)` and `$(< FILE)` in a value.
    fn expand(&self, value: &str) -> Result<String, String> {
        if value.starts_with("encrypted:") {
            return Err("Menzil cannot decrypt values: write the value, or $(VARIABLE)".to_owned());
        }
        let mut expanded = String::new();
        let mut rest = value;
        while let Some((before, after)) = rest.split_once("$(")
            && let Some((name, after)) = after.split_once(')')
        {
            expanded += before;
            expanded += &self.substitute(name)?;
            rest = after;
        }
        Ok(expanded + rest)
    }

    /// The value of `$(name)`: the content of a file, a variable, or an earlier key.
    fn substitute(&self, name: &str) -> Result<String, String> {
        if let Some(file) = name.strip_prefix('<') {
            return super::variables::read_value_file(file.trim());
        }
        let value = self
            .environment
            .get(name)
            .map(str::to_owned)
            .or_else(|| Some(self.entries.get(name)?.value.clone()));
        value.ok_or_else(|| format!("the variable {name:?} is not set: set it, or write the value"))
    }
}

/// Splits a line into its key and value. The error omits the line, which may hold a password.
fn split_assignment(line: &str) -> Result<(&str, &str), &'static str> {
    let (key, value) = line.split_once('=').unwrap_or((line, ""));
    let key = key.trim_end();
    let value = value.trim_start();
    let is_key_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.\\".contains(&byte);
    let quoted = value.strip_prefix('\'');
    let value = match quoted.and_then(|rest| rest.split_once('\'')) {
        Some((value, after)) if before_comment(after).is_empty() => value,
        Some(_) | None => before_comment(value),
    };
    let lacks_value = value.is_empty() && quoted.is_none();
    let is_valid_key = !key.is_empty() && key.bytes().all(is_key_byte);
    if !is_valid_key || lacks_value {
        return Err("expected KEY = VALUE, as in rabbitmq.conf; a comment starts with #");
    }
    Ok((key, value))
}

fn before_comment(text: &str) -> &str {
    text.split('#').next().unwrap_or_default().trim_ascii()
}
