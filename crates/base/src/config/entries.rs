//! Validates the tables of the settings file: users, additional listeners, rules and backends.
//!
//! Invariant: an error gives the line of the offending table or key.

use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::file::{Complaint, Key, keys_of, line_of, placed};
use super::rules::{Rule, rule};
use super::text::boolean;
use super::{Settings, ingest, listeners, tls, topics};

/// One of them, and where it and its keys stand.
struct Entry<'a> {
    /// With the setting before it.
    name: String,
    line: usize,
    keys: Vec<Key>,
    values: Option<&'a Table>,
}

/// Looks at all of them; `file` is what `text` reads as.
pub(super) fn check(text: &str, file: &Table) -> Result<(), Complaint> {
    let Ok(placed) = DeTable::parse(text) else {
        return Ok(());
    };
    let entries = |setting: &str| {
        placed
            .get_ref()
            .get(setting)
            .zip(file.get(setting))
            .map_or_else(Vec::new, |(written, read)| {
                entries(setting, written.get_ref(), read, text)
            })
    };
    for entry in entries("users") {
        if entry.own_name().contains(char::is_control) {
            return Err(at(
                entry.line,
                "users: a user name must not contain control characters".to_owned(),
            ));
        }
        let way_out = format!(
            "`menzil hash-password {}` prints the whole entry",
            entry.own_name()
        );
        entry.check(rule_of_user, &["password_hash"], &way_out)?;
    }
    for entry in entries("mqtt_listeners") {
        // It is a word of the line that says where the server listens.
        if entry
            .own_name()
            .contains(|one: char| !one.is_ascii_alphanumeric() && one != '_')
        {
            return Err(at(
                entry.line,
                format!(
                    "{}: a listener name may contain only letters, digits and _",
                    entry.name
                ),
            ));
        }
        entry.check(
            listeners::rule_of,
            &["address"],
            "a minimal entry is address = \"HOST:PORT\"",
        )?;
    }
    for mut entry in entries("tls_listeners") {
        // An empty string clears a setting of any type.
        let values = entry.values;
        entry.keys.retain(|Key { name, .. }| {
            let text = values.and_then(|all| all.get(name)?.as_str());
            text != Some("") || tls::rule_of(name).is_err()
        });
        entry.check(
            tls::rule_of,
            &[],
            "write [tls_listeners.NAME] above its keys",
        )?;
    }
    for entry in entries("ingest_rules") {
        entry.check(
            ingest::rule_of,
            &["collection"],
            "a minimal entry is topic = \"sensors/#\" and collection = \"readings\"",
        )?;
    }
    for entry in entries("mqtt_topics") {
        entry.check(
            topics::rule_of,
            &["filter", "access"],
            "a minimal entry is filter = \"a/#\" and access = \"read\"",
        )?;
    }
    Ok(())
}

/// Replaces the other spellings of booleans, such as `"on"`, wherever a boolean is expected.
pub(super) fn read_booleans(file: &mut Table) {
    for (setting, value) in file {
        read_booleans_at(&[setting.as_str()], value);
    }
}

fn read_booleans_at(path: &[&str], value: &mut Value) {
    let spelt = match &mut *value {
        Value::Table(table) => {
            for (key, inner) in table {
                read_booleans_at(&[path, &[key.as_str()]].concat(), inner);
            }
            None
        }
        Value::Array(items) => {
            for item in items.iter_mut().filter(|item| item.is_table()) {
                read_booleans_at(path, item);
            }
            None
        }
        Value::String(text) => boolean(text),
        Value::Integer(number) => boolean(&number.to_string()),
        Value::Boolean(_) | Value::Float(_) | Value::Datetime(_) => None,
    };
    if let Some(spelt) = spelt.filter(|_| takes_boolean(path)) {
        *value = spelt.into();
    }
}

fn takes_boolean(path: &[&str]) -> bool {
    let found = match *path {
        [setting] => rule(setting),
        ["users", _, key] => rule_of_user(key).ok(),
        ["mqtt_listeners", _, key] => listeners::rule_of(key).ok(),
        ["tls_listeners", _, key] => tls::rule_of(key).ok(),
        ["ingest_rules", key] => ingest::rule_of(key).ok(),
        [_, _] => return try_value(path, true.into()).is_ok(),
        _ => None,
    };
    matches!(found, Some(Rule::Truth))
}

/// Reads a file that has only this value.
fn try_value(path: &[&str], value: Value) -> Result<(), String> {
    let nest = |inner, key: &&str| Value::Table(Table::from_iter([((*key).to_owned(), inner)]));
    let Value::Table(table) = path.iter().rev().fold(value, nest) else {
        return Err("the value has no key".to_owned());
    };
    Settings::from_table(table)
        .map(drop)
        .map_err(|error| error.message().to_owned())
}

/// The innermost key whose value does not fit its type, and the error. The error does not show the
/// value, which may be a password.
pub(super) fn find_mistake<'a>(
    path: &[&'a str],
    value: &'a Value,
) -> Option<(Vec<&'a str>, String)> {
    let message = try_value(path, value.clone()).err()?;
    let is_table = try_value(path, Table::new().into()).is_ok();
    let mut inner = value.as_table().filter(|_| is_table).into_iter().flatten();
    let of_inner =
        |(key, one): (&'a String, &'a Value)| find_mistake(&[path, &[key.as_str()]].concat(), one);
    inner.find_map(of_inner).or_else(|| {
        let is_list = value.is_array() && try_value(path, Value::Array(Vec::new())).is_ok();
        let what = in_plain_words(&path.join("."), is_list, &message);
        Some((path.to_vec(), what))
    })
}

/// Rewrites a message of `serde`.
fn in_plain_words(key: &str, is_list: bool, message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else {
        return format!("{key}: {message}");
    };
    if found.starts_with("unknown field") {
        return format!("unknown setting {key}: write {expected}");
    }
    let expected = match expected {
        "a boolean" => "true or false",
        "a string" | "path string" => "text in quotes",
        "a sequence" => "a list, such as [\"a\", \"b\"]",
        "i64" => "a whole number",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number that is not negative",
        other if other == "a map" || other.starts_with("struct ") => "a table",
        other => other,
    };
    let each = if is_list { "each item of " } else { "" };
    format!("{each}{key} must be {expected}")
}

/// Those of one setting, a table or a list of them, from the top down.
fn entries<'a>(
    setting: &str,
    written: &DeValue<'_>,
    read: &'a Value,
    text: &str,
) -> Vec<Entry<'a>> {
    let entry = |name, line, written: &DeValue<'_>, read: Option<&'a Value>| Entry {
        name,
        line,
        keys: written
            .as_table()
            .map_or_else(Vec::new, |keys| keys_of(keys, text)),
        values: read.and_then(Value::as_table),
    };
    let mut all = Vec::new();
    for (key, one) in written.as_table().into_iter().flatten() {
        let Key { line, name } = placed(key, text);
        all.push(entry(
            format!("{setting}.{name}"),
            line,
            one.get_ref(),
            read.get(&name),
        ));
    }
    for (index, one) in written.as_array().into_iter().flatten().enumerate() {
        let line = line_of(text, one.span().start);
        all.push(entry(
            setting.to_owned(),
            line,
            one.get_ref(),
            read.get(index),
        ));
    }
    all.sort_by_key(|entry| entry.line);
    all
}

impl Entry<'_> {
    fn own_name(&self) -> &str {
        self.name.split_once('.').map_or("", |(_, name)| name)
    }

    fn check(
        &self,
        rule_of: fn(&str) -> Result<Rule, String>,
        needed: &[&str],
        way_out: &str,
    ) -> Result<(), Complaint> {
        let entry = &self.name;
        let Some(values) = self.values else {
            return Err(at(self.line, format!("{entry} is not a table; {way_out}")));
        };
        for Key { line, name } in &self.keys {
            let own = rule_of(name).map_err(|mut hint| {
                if rule(name).is_some() {
                    hint += "; if you mean the top-level setting, move it above the first table";
                }
                at(
                    *line,
                    format!("unknown setting `{name}` of {entry}: {hint}"),
                )
            })?;
            if let Some(value) = values.get(name) {
                own.check(&format!("{entry}.{name}"), value)
                    .map_err(|what| at(*line, what))?;
            }
        }
        match needed.iter().find(|key| !values.contains_key(**key)) {
            Some(key) => Err(at(self.line, format!("{entry} has no {key}; {way_out}"))),
            None => Ok(()),
        }
    }
}

fn rule_of_user(key: &str) -> Result<Rule, String> {
    match key {
        "password_hash" => Ok(Rule::Hash),
        "scram_sha_256" => Ok(Rule::Scram),
        "mqtt_only" => Ok(Rule::Truth),
        "tags" => Ok(Rule::Names),
        _ => Err(
            "valid user settings are password_hash, scram_sha_256, mqtt_only and tags; `menzil \
             hash-password` prints the whole entry"
                .to_owned(),
        ),
    }
}

fn at(line: usize, what: String) -> Complaint {
    Complaint {
        line: Some(line),
        what,
    }
}
