//! Validates the tables of the settings file, such as `[users.ada]` and `[[ingest_rules]]`. Each
//! table is an *entry* of its setting, and a [`Rule`] describes the valid values of one key.
//!
//! Invariant: an error gives the line of the offending table or key.

use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::file::{FileError, Key, keys_of, line_number_at, locate_key};
use super::rules::{Rule, rule_for_setting};
use super::text::parse_boolean;
use super::{Settings, ingest, listeners, tls, topics};

/// One table of a setting, such as `[users.ada]`, with its position in the file.
struct Entry<'a> {
    /// The full name, such as `users.ada`. An item of a list has only the setting's name.
    name: String,
    line: usize,
    keys: Vec<Key>,
    /// `None` if the file has another kind of value in place of the table.
    values: Option<&'a Table>,
}

/// Validates every table. `file` is the parsed form of `text`.
pub(super) fn check(text: &str, file: &Table) -> Result<(), FileError> {
    let Ok(spanned) = DeTable::parse(text) else {
        // The caller has already parsed the text and reported syntax errors. This second parse only
        // adds the positions.
        return Ok(());
    };
    let entries = |setting: &str| match (spanned.get_ref().get(setting), file.get(setting)) {
        (Some(spanned), Some(value)) => entries_of(setting, spanned.get_ref(), value, text),
        _ => Vec::new(),
    };

    for entry in entries("users") {
        check_user(&entry)?;
    }

    for entry in entries("mqtt_listeners") {
        check_mqtt_listener(&entry)?;
    }

    for entry in entries("tls_listeners") {
        check_tls_listener(entry)?;
    }

    for entry in entries("ingest_rules") {
        entry.check(
            ingest::rule_for_key,
            &["collection"],
            "a minimal entry is topic = \"sensors/#\" and collection = \"readings\"",
        )?;
    }

    for entry in entries("mqtt_topics") {
        entry.check(
            topics::rule_for_key,
            &["filter", "access"],
            "a minimal entry is filter = \"a/#\" and access = \"read\"",
        )?;
    }
    Ok(())
}

fn check_user(entry: &Entry<'_>) -> Result<(), FileError> {
    if entry.short_name().contains(char::is_control) {
        return Err(error_at(
            entry.line,
            "users: a user name must not contain control characters".to_owned(),
        ));
    }
    let advice = format!(
        "`menzil hash-password {}` prints the whole entry",
        entry.short_name()
    );
    entry.check(rule_for_user_key, &["password_hash"], &advice)
}

fn check_mqtt_listener(entry: &Entry<'_>) -> Result<(), FileError> {
    // The name must be a single word in the list of listeners that the server prints when it is
    // ready.
    if entry
        .short_name()
        .contains(|c: char| !c.is_ascii_alphanumeric() && c != '_')
    {
        return Err(error_at(
            entry.line,
            format!(
                "{}: a listener name may contain only letters, digits and _",
                entry.name
            ),
        ));
    }
    entry.check(
        listeners::rule_for_key,
        &["address"],
        "a minimal entry is address = \"HOST:PORT\"",
    )
}

fn check_tls_listener(mut entry: Entry<'_>) -> Result<(), FileError> {
    // An empty string clears a setting of any type, so such keys skip the type check. Unknown
    // keys are kept, so that they are reported.
    let values = entry.values;
    entry.keys.retain(|Key { name, .. }| {
        let text = values.and_then(|table| table.get(name)?.as_str());
        text != Some("") || tls::rule_for_key(name).is_err()
    });
    entry.check(
        tls::rule_for_key,
        &[],
        "write [tls_listeners.NAME] above its keys",
    )
}

/// Replaces the other spellings of booleans, such as `"on"`, wherever a boolean is expected.
pub(super) fn normalize_booleans(file: &mut Table) {
    for (setting, value) in file {
        normalize_booleans_at(&[setting.as_str()], value);
    }
}

/// Converts the booleans in `value` recursively. `path` lists the keys that lead to `value`.
fn normalize_booleans_at(path: &[&str], value: &mut Value) {
    let parsed = match &mut *value {
        Value::Table(table) => {
            for (key, inner) in table {
                normalize_booleans_at(&[path, &[key.as_str()]].concat(), inner);
            }
            None
        }
        Value::Array(items) => {
            for item in items.iter_mut().filter(|item| item.is_table()) {
                normalize_booleans_at(path, item);
            }
            None
        }
        Value::String(text) => parse_boolean(text),
        Value::Integer(number) => parse_boolean(&number.to_string()),
        Value::Boolean(_) | Value::Float(_) | Value::Datetime(_) => None,
    };
    if let Some(parsed) = parsed
        && takes_boolean(path)
    {
        *value = parsed.into();
    }
}

fn takes_boolean(path: &[&str]) -> bool {
    let found = match *path {
        [setting] => rule_for_setting(setting),
        ["users", _, key] => rule_for_user_key(key).ok(),
        ["mqtt_listeners", _, key] => listeners::rule_for_key(key).ok(),
        ["tls_listeners", _, key] => tls::rule_for_key(key).ok(),
        ["ingest_rules", key] => ingest::rule_for_key(key).ok(),
        // The keys of other tables, such as `[ldap]`, have no rules, so try the value `true`.
        [_, _] => return try_deserialize(path, true.into()).is_ok(),
        _ => None,
    };
    matches!(found, Some(Rule::Boolean))
}

/// Tries to deserialise settings that consist only of `value` at the key `path`.
fn try_deserialize(path: &[&str], mut value: Value) -> Result<(), String> {
    for &key in path.iter().rev() {
        value = Value::Table(Table::from_iter([(key.to_owned(), value)]));
    }
    let Value::Table(table) = value else {
        return Err("the value has no key".to_owned());
    };
    Settings::from_table(table).map_err(|error| error.message().to_owned())?;
    Ok(())
}

/// The innermost key whose value does not fit its type, and the error. The error does not show the
/// value, which may be a password.
pub(super) fn find_invalid_key<'a>(
    path: &[&'a str],
    value: &'a Value,
) -> Option<(Vec<&'a str>, String)> {
    let message = try_deserialize(path, value.clone()).err()?;

    // An empty table or list is accepted only by a key of that type, which reveals the type.
    let expects_table = try_deserialize(path, Table::new().into()).is_ok();
    if expects_table && let Some(table) = value.as_table() {
        for (key, inner) in table {
            let inner_path = [path, &[key.as_str()]].concat();
            if let Some(mistake) = find_invalid_key(&inner_path, inner) {
                return Some(mistake);
            }
        }
    }

    let is_list = value.is_array() && try_deserialize(path, Value::Array(Vec::new())).is_ok();
    let explanation = reword_serde_error(&path.join("."), is_list, &message);
    Some((path.to_vec(), explanation))
}

/// Rewrites an error message of `serde` without the names of Rust types.
fn reword_serde_error(key: &str, is_list: bool, message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else {
        return format!("{key}: {message}");
    };
    if is_list && let Some(name) = found.strip_prefix("unknown field ") {
        return format!("unknown setting {name} in {key}: write {expected}");
    }
    if found.starts_with("unknown field") {
        return format!("unknown setting {key}: write {expected}");
    }
    let expected = match expected {
        "a boolean" => "true or false",
        "a string" | "path string" => "text in quotes",
        "a sequence" => "a list, such as [\"a\", \"b\"]",
        "i64" => "a whole number",
        other if other.starts_with("a list item of ") => return format!("{key}: expected {other}"),
        "a JSON number" => {
            return format!(
                "{key} has {} where a number is expected",
                found.trim_start_matches("invalid type: ")
            );
        }
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number that is not negative",
        other if other == "a map" || other.starts_with("struct ") => "a table",
        other => other,
    };
    let each = if is_list { "each item of " } else { "" };
    format!("{each}{key} must be {expected}")
}

/// The entries of a setting that is a table or a list of tables, in file order. `spanned` is
/// `value` with its positions in `text`.
fn entries_of<'a>(
    setting: &str,
    spanned: &DeValue<'_>,
    value: &'a Value,
    text: &str,
) -> Vec<Entry<'a>> {
    let entry = |name, line, spanned: &DeValue<'_>, value: Option<&'a Value>| Entry {
        name,
        line,
        keys: spanned
            .as_table()
            .map_or_else(Vec::new, |keys| keys_of(keys, text)),
        values: value.and_then(Value::as_table),
    };

    let mut entries = Vec::new();
    for (key, item) in spanned.as_table().into_iter().flatten() {
        let Key { line, name } = locate_key(key, text);
        entries.push(entry(
            format!("{setting}.{name}"),
            line,
            item.get_ref(),
            value.get(&name),
        ));
    }
    for (index, item) in spanned.as_array().into_iter().flatten().enumerate() {
        let line = line_number_at(text, item.span().start);
        entries.push(entry(
            setting.to_owned(),
            line,
            item.get_ref(),
            value.get(index),
        ));
    }
    entries.sort_by_key(|entry| entry.line);
    entries
}

impl Entry<'_> {
    /// Returns the name without the setting: `ada` for `users.ada`.
    fn short_name(&self) -> &str {
        self.name.split_once('.').map_or("", |(_, name)| name)
    }

    /// Checks that each key follows its rule, and that the `required` keys are present.
    ///
    /// `rule_for_key` returns a key's valid values, or a hint if the key is unknown. `advice` is
    /// added to the error if the entry is not a table or lacks a required key.
    fn check(
        &self,
        rule_for_key: fn(&str) -> Result<Rule, String>,
        required: &[&str],
        advice: &str,
    ) -> Result<(), FileError> {
        let entry = &self.name;
        let Some(values) = self.values else {
            return Err(error_at(
                self.line,
                format!("{entry} is not a table; {advice}"),
            ));
        };
        for Key { line, name } in &self.keys {
            let key_rule = rule_for_key(name).map_err(|mut hint| {
                if rule_for_setting(name).is_some() {
                    hint += "; if you mean the top-level setting, move it above the first table";
                }
                error_at(
                    *line,
                    format!("unknown setting `{name}` of {entry}: {hint}"),
                )
            })?;
            if let Some(value) = values.get(name) {
                key_rule
                    .check(&format!("{entry}.{name}"), value)
                    .map_err(|what| error_at(*line, what))?;
            }
        }
        match required.iter().find(|key| !values.contains_key(**key)) {
            Some(key) => Err(error_at(
                self.line,
                format!("{entry} has no {key}; {advice}"),
            )),
            None => Ok(()),
        }
    }
}

fn rule_for_user_key(key: &str) -> Result<Rule, String> {
    match key {
        "password_hash" => Ok(Rule::Hash),
        "scram_sha_256" => Ok(Rule::Scram),
        "mqtt_only" => Ok(Rule::Boolean),
        "tags" => Ok(Rule::Names),
        _ => Err(
            "valid user settings are password_hash, scram_sha_256, mqtt_only and tags; `menzil \
             hash-password` prints the whole entry"
                .to_owned(),
        ),
    }
}

fn error_at(line: usize, what: String) -> FileError {
    FileError {
        line: Some(line),
        what,
    }
}
