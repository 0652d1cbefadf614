//! Parses the settings file.
//!
//! Invariant: an error gives the line, the setting and the values that are valid there.
//!
//! A *rule* describes the valid values of a setting. A *place* is the file and line at which a
//! setting is written. The `entries` module checks the tables inside a setting, such as
//! `[users.ada]`.

use std::path::Path;

use toml::de::{DeString, DeTable};
use toml::{Spanned, Table};

use super::foreign::Translation;
use super::layers::unknown_key_error;
use super::rules::rule_for_setting;
use super::{ConfigError, Settings, entries};
use crate::text_file::{EncodingError, Text};

/// An error in the settings file, with its line number if that is known.
#[derive(Debug)]
pub(super) struct FileError {
    pub(super) line: Option<usize>,
    pub(super) what: String,
}

/// A key of the file, with its line number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) line: usize,
    pub(super) name: String,
}

/// Reads a TOML file into a [`Translation`], the form in which the files of all supported formats
/// are merged. It has the settings and the line of each. Undecodable bytes are allowed only in
/// comments.
pub(super) fn translate(path: &Path, decoded: &Text<'_>) -> Result<Translation, ConfigError> {
    let text = decoded.as_str_lossy();
    let format_place = |line: usize| format!("{}:{line}", path.display());
    let mut translation = Translation::default();
    // A syntax error is ignored here, because `parse` reports it below with its line.
    translation.table = toml::from_str(text).unwrap_or_default();
    entries::normalize_booleans(&mut translation.table);

    // The serialised table has no comments, so an undecodable byte in it comes from a key or value.
    if text.contains('\0') || !decoded.is_intact(&translation.table.to_string()) {
        let error = decoded
            .content_lines()
            .find_map(Result::err)
            .unwrap_or(EncodingError { line: 1 });
        return Err(ConfigError {
            place: format_place(error.line),
            what: error.to_string(),
        });
    }

    // This call only validates. The translation keeps the table, which has only the keys that the
    // file sets.
    parse(text).map_err(|error| ConfigError {
        place: error
            .line
            .map_or_else(|| path.display().to_string(), format_place),
        what: error.what,
    })?;
    translation.places = keys(text)
        .into_iter()
        .map(|key| (key.name, format_place(key.line)))
        .collect();
    Ok(translation)
}

/// Validates each setting as it is written, in file order, and then deserialises the file.
pub(super) fn parse(text: &str) -> Result<Settings, FileError> {
    let mut table: Table = toml::from_str(text).map_err(|error| syntax_error(&error, text))?;
    entries::normalize_booleans(&mut table);

    for Key { line, name } in keys(text) {
        let error_here = |what| FileError {
            line: Some(line),
            what,
        };
        let (Some(rule), Some(value)) = (rule_for_setting(&name), table.get(&name)) else {
            let known = Table::try_from(Settings::default()).unwrap_or_default();
            return Err(error_here(unknown_key_error(&name, &known)));
        };
        rule.check(&name, value).map_err(error_here)?;
    }

    entries::check(text, &table)?;
    // Deserialising the whole table would give no line, so look for type errors key by key first.
    for (setting, value) in &table {
        if let Some((path, what)) = entries::find_invalid_key(&[setting.as_str()], value) {
            let line = line_of_path(text, &path);
            return Err(FileError { line, what });
        }
    }

    Settings::from_table(table).map_err(|error| FileError {
        line: None,
        what: error.message().to_owned(),
    })
}

/// Returns the line of a key. `path` is the names of the enclosing tables, followed by the key.
fn line_of_path(text: &str, path: &[&str]) -> Option<usize> {
    let file = DeTable::parse(text).ok()?;
    let (name, tables) = path.split_last()?;
    let table = tables.iter().try_fold(file.get_ref(), |outer, name| {
        outer.get(*name)?.get_ref().as_table()
    })?;
    keys_of(table, text)
        .into_iter()
        .find(|key| key.name == *name)
        .map(|key| key.line)
}

/// Returns the top-level keys in the order of their lines, or no keys if the TOML is invalid.
pub(super) fn keys(text: &str) -> Vec<Key> {
    let Ok(table) = DeTable::parse(text) else {
        return Vec::new();
    };
    keys_of(table.get_ref(), text)
}

pub(super) fn keys_of(table: &DeTable<'_>, text: &str) -> Vec<Key> {
    let mut keys: Vec<Key> = table.keys().map(|key| locate_key(key, text)).collect();
    keys.sort_unstable();
    keys
}

pub(super) fn locate_key(key: &Spanned<DeString<'_>>, text: &str) -> Key {
    Key {
        line: line_number_at(text, key.span().start),
        name: key.get_ref().to_string(),
    }
}

/// Returns the number of the line that contains the byte at `offset`, counting from 1.
pub(super) fn line_number_at(text: &str, offset: usize) -> usize {
    let before = text.get(..offset).unwrap_or_default();
    before.matches('\n').count() + 1
}

/// Explains an error of the TOML parser.
fn syntax_error(error: &toml::de::Error, text: &str) -> FileError {
    let error_offset = error.span().map_or(text.len(), |span| span.start);
    if let Some((line, key)) = find_unclosed_list(text, error_offset) {
        return FileError {
            line: Some(line),
            what: format!("{key}: the list that begins here has no closing ]"),
        };
    }

    let line = error.span().map(|span| line_number_at(text, span.start));
    let line_text = line.and_then(|line| text.lines().nth(line - 1));
    let key = line_text
        .and_then(|line| line.split_once('='))
        .map(|(key, _)| key.trim());
    let what = if error.message() == "duplicate key" {
        let twice = "set twice; remove one of the two";
        key.map_or_else(|| twice.to_owned(), |key| format!("{key}: {twice}"))
    } else if let Some((key, rule)) = key.and_then(|key| Some((key, rule_for_setting(key)?))) {
        format!("{key} has a malformed value: it must be {rule}")
    } else {
        format!(
            "invalid TOML ({}): write NAME = VALUE, with text in quotes",
            error.message()
        )
    };
    FileError { line, what }
}

/// Finds a list without a closing bracket, and returns its first line and its key.
///
/// The parser reports such a list at the next setting or at the end of the file, so `error_offset`
/// alone would point to the wrong line.
fn find_unclosed_list(text: &str, error_offset: usize) -> Option<(usize, &str)> {
    // The line number and key of the list that is still open, if there is one.
    let mut open_list = None;
    let mut offset = 0;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let key = assigned_key(line);
        let starts_after_error = offset > error_offset;
        let ends_after_error = offset + line.len() > error_offset;
        let has_reached_error = starts_after_error || (ends_after_error && open_list.is_some());
        // Stop at the first setting or table header after the error: an open list should end before
        // it.
        if has_reached_error && (key.is_some() || line.starts_with('[')) {
            break;
        }

        if let Some(key) = key {
            let value = line.split_once('=').map_or("", |(_, value)| value.trim());
            open_list = value.starts_with('[').then_some((number + 1, key));
        }
        let before_comment = line.split('#').next().unwrap_or_default();
        if before_comment.contains(']') {
            open_list = None;
        }
        offset += line.len();
    }
    open_list
}

/// Returns the text before `=`, if it consists of lowercase letters and underscores.
fn assigned_key(line: &str) -> Option<&str> {
    let (key, _) = line.split_once('=')?;
    let key = key.trim();
    let is_setting_name = key
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    is_setting_name.then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Terms of `serde` and the TOML parser that mean nothing to the author of a settings file.
    const JARGON: &[&str] = &[
        "u8",
        "u16",
        "u32",
        "u64",
        "i64",
        "i128",
        "usize",
        "f64",
        "invalid type",
        "invalid value",
        "sequence",
        "variant",
        "a map",
        "path string",
        "field",
        "integer",
        "floating",
    ];

    #[test]
    fn errors_give_the_line_the_setting_and_a_fix_without_jargon() {
        for (lines, line, parts) in [
            (
                "heartbeat_seconds = \"soon\"",
                2,
                &["heartbeat_seconds is \"soon\"", "from 0 to 65535"][..],
            ),
            (
                "heartbeat_seconds = 3.5",
                2,
                &["heartbeat_seconds is 3.5", "whole number"],
            ),
            (
                "heartbeat_seconds = 70000",
                2,
                &["heartbeat_seconds is 70000", "from 0 to"],
            ),
            (
                "heartbeat_seconds =",
                2,
                &["heartbeat_seconds", "whole number"],
            ),
            (
                "channel_max = 99999999999999999999",
                2,
                &["channel_max", "from 1 to 65535"],
            ),
            ("guest = 2", 2, &["guest is 2", "true or false"]),
            (
                "[oauth2]\njwks_refresh_seconds = \"x\"",
                3,
                &["oauth2.jwks_refresh_seconds must be a whole number"],
            ),
            (
                "[ldap]\nservers = []\nuse_starttls = \"maybe\"",
                4,
                &["ldap.use_starttls must be true or false"],
            ),
            (
                "[ldap]\nservers = \"a\"",
                3,
                &["ldap.servers must be a list"],
            ),
            (
                "[default_users.ada]\ntag = []",
                3,
                &["unknown setting default_users.ada.tag", "`tags`"],
            ),
            ("guest = maybe", 2, &["guest", "true or false"]),
            (
                "stop_seconds = 1\nstop_seconds = 2",
                3,
                &["stop_seconds", "twice"],
            ),
            (
                "segment_bytes = \"64 miles\"",
                2,
                &["segment_bytes is \"64 miles\"", "MiB"],
            ),
            ("segment_bytes = -5", 2, &["segment_bytes is -5", "MiB"]),
            (
                "log_format = 5",
                2,
                &["log_format is 5", "\"text\" or \"json\""],
            ),
            (
                "log_level = \"loud\"",
                2,
                &["log_level is \"loud\"", "\"warn\""],
            ),
            ("amqp = 5672", 2, &["amqp is 5672", "HOST:PORT"]),
            (
                "virtual_hosts = [\n1,\n]",
                2,
                &["virtual_hosts is [1]", "list of names"],
            ),
            (
                "virtual_hosts = [\n\"/\",\nheartbeat_seconds = 5",
                2,
                &["virtual_hosts", "no closing ]"],
            ),
            (
                "frame_max = 5000\nvirtual_hosts = [\"/\"\n\nguest = true\n",
                3,
                &["virtual_hosts", "no closing ]"],
            ),
            (
                "virtual_hosts = [\"/\",\n",
                2,
                &["virtual_hosts", "no closing ]"],
            ),
            ("data_dir = 5", 2, &["data_dir is 5", "in quotes"]),
            (
                "frame_max = 10",
                2,
                &["frame_max is 10 B", "from 4 KiB to 16 MiB"],
            ),
            ("product = \"X\"", 2, &["product is \"X\"", "\"RabbitMQ\""]),
            (
                "heartbeat = 3",
                2,
                &["unknown setting heartbeat", "did you mean"],
            ),
            (
                "[server]\nframe_max = 5",
                2,
                &["unknown setting server", "--print-config"],
            ),
            (
                "[users.a]\namqp_tls = 'off'",
                3,
                &["unknown setting `amqp_tls` of users.a", "move it above"],
            ),
            ("this is nonsense", 2, &["NAME = VALUE"]),
            (
                "[mqtt_listeners.a]",
                2,
                &["mqtt_listeners.a has no address"],
            ),
            ("[mqtt_listeners.\"a b\"]", 2, &["letters, digits and _"]),
            (
                "[mqtt_listeners.a]\nqos_max = 3",
                3,
                &["mqtt_listeners.a.qos_max is 3", "0 to 2"],
            ),
            (
                "[mqtt_listeners.a]\nmqtt_retain = true",
                3,
                &["is named retain"],
            ),
            (
                "[mqtt_listeners.a]\nqueue_qos0 = true",
                3,
                &["applies to all listeners"],
            ),
            ("[mqtt_topics]", 2, &["[[mqtt_topics]]"]),
            ("[[mqtt_topics]]\nfilter = \"a\"", 2, &["has no access"]),
            (
                "[[mqtt_topics]]\nfilter = \"a#\"",
                3,
                &["not a valid topic filter"],
            ),
            ("[[mqtt_topics]]\nfilter = \"{user}\"", 3, &["{username}"]),
            ("[[mqtt_topics]]\nuser = \"ada\"", 3, &["`user`", "users"]),
            ("[[mqtt_topics]]\ncode = 1", 3, &["0x80"]),
            ("[users.ada]\nscram_sha_256 = \"x\"", 3, &["--scram"]),
            ("users = 5", 2, &["users is 5", "[users.NAME]"]),
            ("[users]\nada = 5", 3, &["users.ada", "hash-password ada"]),
            (
                "[users.ada]",
                2,
                &["users.ada has no password_hash", "hash-password ada"],
            ),
            (
                "[users.ada]\n\npassword_hash = 5",
                4,
                &["users.ada.password_hash is 5", "hash-password"],
            ),
            (
                "[users.ada]\npassword_hash = \"x\"",
                3,
                &["users.ada.password_hash", "hash-password"],
            ),
            (
                "[users.ada]\ntags = \"x\"",
                3,
                &["users.ada.tags is \"x\"", "list of names"],
            ),
        ] {
            let error = parse(&format!("# a comment\n{lines}\n")).unwrap_err();
            assert_eq!(error.line, Some(line), "{lines}: {error:?}");
            for part in parts {
                assert!(error.what.contains(part), "{lines}: {error:?}");
            }
            for word in JARGON {
                assert!(!error.what.contains(word), "{lines}: {error:?}");
            }
        }
    }

    #[test]
    fn booleans_and_sizes_have_the_same_spellings_in_every_table() {
        let settings = parse(
            "guest = 'FALSE'\nmqtt_retain = 0\nstream_frame_max = '2MB'\n[ldap]\n\
             use_starttls = 'on'\nbind_password = 'yes'\n[[ingest_rules]]\ncollection = 'c'\n\
             max_bytes = '1 GiB'\nsplit = 'yes'",
        )
        .unwrap();
        assert!(!settings.guest && !settings.mqtt_retain && settings.ldap.use_starttls);
        assert_eq!(settings.ldap.bind_password.as_deref(), Some("yes"));
        assert_eq!(settings.stream_frame_max.0, 2_000_000);
        let rule = &settings.ingest_rules[0];
        assert_eq!((rule.max_bytes, rule.split), (Some(1 << 30), Some(true)));
    }

    #[test]
    fn every_size_takes_units() {
        let settings = parse("frame_max = \"64 KiB\"\nsegment_bytes = 1048576").unwrap();
        assert_eq!(settings.frame_max.0, 64 << 10);
        assert_eq!(settings.segment_bytes.0, 1 << 20);
    }
}
