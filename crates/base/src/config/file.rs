//! Parses the settings file.
//!
//! Invariant: an error gives the line, the setting and the values that are valid there.

use std::path::Path;

use toml::de::{DeString, DeTable};
use toml::{Spanned, Table};

use super::foreign::Translation;
use super::layers::unknown;
use super::rules::rule;
use super::{ConfigError, Settings, entries};
use crate::text_file::{NotText, Text};

/// What is wrong in a file, and in which line.
#[derive(Debug)]
pub(super) struct Complaint {
    pub(super) line: Option<usize>,
    pub(super) what: String,
}

/// A key of the file, and where it stands.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) line: usize,
    pub(super) name: String,
}

/// The settings that a TOML file has. Only its comments may be in another encoding.
pub(super) fn translate(path: &Path, decoded: &Text<'_>) -> Result<Translation, ConfigError> {
    let text = decoded.lossy();
    let at = |line: usize| format!("{}:{line}", path.display());
    let mut layer = Translation::default();
    layer.table = toml::from_str(text).unwrap_or_default();
    entries::read_booleans(&mut layer.table);
    if text.contains('\0') || !decoded.is_intact(&layer.table.to_string()) {
        let error = decoded
            .entries()
            .find_map(Result::err)
            .unwrap_or(NotText { line: 1 });
        let place = at(error.line);
        let what = error.to_string();
        return Err(ConfigError { place, what });
    }
    parse(text).map_err(|complaint| ConfigError {
        place: complaint
            .line
            .map_or_else(|| path.display().to_string(), at),
        what: complaint.what,
    })?;
    let places = keys(text).into_iter();
    layer.places = places.map(|key| (key.name, at(key.line))).collect();
    Ok(layer)
}

/// Looks at each setting as it stands there, from the top down, before it becomes a field.
pub(super) fn parse(text: &str) -> Result<Settings, Complaint> {
    let mut table: Table = toml::from_str(text).map_err(|error| no_toml(&error, text))?;
    entries::read_booleans(&mut table);
    for Key { line, name } in keys(text) {
        let complain = |what| Complaint {
            line: Some(line),
            what,
        };
        let (Some(rule), Some(value)) = (rule(&name), table.get(&name)) else {
            let known = Table::try_from(Settings::default()).unwrap_or_default();
            return Err(complain(unknown(&name, &known)));
        };
        rule.check(&name, value).map_err(complain)?;
    }
    entries::check(text, &table)?;
    for (setting, value) in &table {
        if let Some((path, what)) = entries::find_mistake(&[setting.as_str()], value) {
            let line = line_of_path(text, &path);
            return Err(Complaint { line, what });
        }
    }
    Settings::from_table(table).map_err(|error| Complaint {
        line: None,
        what: error.message().to_owned(),
    })
}

/// The line of a key, given with the tables that contain it.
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

/// The keys of the file, in its order.
pub(super) fn keys(text: &str) -> Vec<Key> {
    let Ok(table) = DeTable::parse(text) else {
        return Vec::new();
    };
    keys_of(table.get_ref(), text)
}

pub(super) fn keys_of(table: &DeTable<'_>, text: &str) -> Vec<Key> {
    let mut keys: Vec<Key> = table.keys().map(|key| placed(key, text)).collect();
    keys.sort_unstable();
    keys
}

pub(super) fn placed(key: &Spanned<DeString<'_>>, text: &str) -> Key {
    Key {
        line: line_of(text, key.span().start),
        name: key.get_ref().to_string(),
    }
}

pub(super) fn line_of(text: &str, offset: usize) -> usize {
    let before = text.get(..offset).unwrap_or_default();
    before.matches('\n').count() + 1
}

fn no_toml(error: &toml::de::Error, text: &str) -> Complaint {
    let place = error.span().map_or(text.len(), |span| span.start);
    if let Some((line, key)) = unclosed_list(text, place) {
        return Complaint {
            line: Some(line),
            what: format!("{key}: the list that begins here has no closing ]"),
        };
    }
    let line = error.span().map(|span| line_of(text, span.start));
    let written = line.and_then(|line| text.lines().nth(line - 1));
    let key = written
        .and_then(|line| line.split_once('='))
        .map(|(key, _)| key.trim());
    let what = if error.message() == "duplicate key" {
        let twice = "set twice; remove one of the two";
        key.map_or_else(|| twice.to_owned(), |key| format!("{key}: {twice}"))
    } else if let Some((key, rule)) = key.and_then(|key| Some((key, rule(key)?))) {
        format!("{key} has a malformed value: it must be {rule}")
    } else {
        format!(
            "invalid TOML ({}): write NAME = VALUE, with text in quotes",
            error.message()
        )
    };
    Complaint { line, what }
}

/// The line and the key of a list that is open where the next setting begins, or the file ends:
/// there its reader stumbles, whatever the next setting is.
fn unclosed_list(text: &str, place: usize) -> Option<(usize, &str)> {
    let mut open = None;
    let mut offset = 0;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let key = line.split_once('=').map(|(key, _)| key.trim());
        let key = key.filter(|key| {
            key.bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        });
        let is_reached = offset > place || (offset + line.len() > place && open.is_some());
        if is_reached && (key.is_some() || line.starts_with('[')) {
            break;
        }
        if let Some(key) = key {
            let value = line.split_once('=').map_or("", |(_, value)| value.trim());
            open = value.starts_with('[').then_some((number + 1, key));
        }
        if line
            .split('#')
            .next()
            .is_some_and(|line| line.contains(']'))
        {
            open = None;
        }
        offset += line.len();
    }
    open
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What serde and the reader of TOML call things, which say nothing to who writes a file.
    const FOREIGN: &[&str] = &[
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
    fn every_complaint_has_line_setting_and_way_out_and_no_word_of_a_programmers() {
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
            let complaint = parse(&format!("# a comment\n{lines}\n")).unwrap_err();
            assert_eq!(complaint.line, Some(line), "{lines}: {complaint:?}");
            for part in parts {
                assert!(complaint.what.contains(part), "{lines}: {complaint:?}");
            }
            for word in FOREIGN {
                assert!(!complaint.what.contains(word), "{lines}: {complaint:?}");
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
