//! Checks configuration in Erlang's syntax: `advanced.config`, `rabbitmq.config` and runtime
//! arguments.
//!
//! Menzil does not evaluate Erlang terms. It searches them for *restrictions*, which are keys that
//! limit access. A restriction stops startup, because ignoring it could admit clients that RabbitMQ
//! refuses.

use std::path::{Path, PathBuf};

use super::super::entry::{Entries, Entry, read};
use super::{Environment, Translation};
use crate::config::ConfigError;
use crate::text_file::Text;

/// Parts of the names of keys and applications that restrict access.
const RESTRICTIONS: [&str; 9] = [
    "auth_",
    "_query",
    "ssl_opt",
    "ssl_config",
    "_listeners",
    "loopback_users",
    "default_user",
    "allow_anonymous",
    "trust_store",
];
const ADVICE: &str = "Menzil does not read Erlang terms; write it in rabbitmq.conf, or in TOML";

/// Checks that the settings file is not in Erlang's syntax, and that the Erlang files beside it
/// have no restrictions.
pub(super) fn check_files(
    config: &Path,
    text: &Text<'_>,
    environment: Environment<'_>,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    if is_erlang_list(text) {
        return Err(ConfigError {
            place: config.display().to_string(),
            what: "this is RabbitMQ's classic format, which Menzil does not read: write the \
                   settings as rabbitmq.conf, with KEY = VALUE"
                .to_owned(),
        });
    }

    let advanced = environment
        .get("RABBITMQ_ADVANCED_CONFIG_FILE")
        .map_or_else(|| config.with_file_name("advanced.config"), PathBuf::from);
    let classic = config.with_extension("config");
    if !config.exists() && classic.exists() {
        check_file(&classic, out)?;
    }
    if advanced.exists() {
        check_file(&advanced, out)?;
    }
    Ok(())
}

fn is_erlang_list(text: &Text<'_>) -> bool {
    let mut lines = code_lines(text).filter(|(_, line)| !line.is_empty());
    lines.next().is_some_and(|(_, line)| line.starts_with('['))
}

/// Returns each line with its number, and without comments and spaces.
fn code_lines<'a>(text: &'a Text<'_>) -> impl Iterator<Item = (u64, String)> + 'a {
    (1..).zip(text.as_str_lossy().lines().map(strip_comment_and_spaces))
}

fn strip_comment_and_spaces(line: &str) -> String {
    let mut stripped = String::new();
    let mut in_string = false;
    for c in line.chars() {
        if c == '"' {
            in_string = !in_string;
        } else if c == '%' && !in_string {
            break;
        }
        if !c.is_whitespace() {
            stripped.push(c);
        }
    }
    stripped
}

/// Fails if the file has a restriction, and reports any other terms as having no effect.
fn check_file(path: &Path, out: &mut Translation) -> Result<(), ConfigError> {
    let bytes = read(path)?;
    let text = Text::decode(&bytes);
    let entry = |key: &str, place| Entry {
        key: key.to_owned(),
        value: String::new(),
        place,
        directory: PathBuf::new(),
    };

    let mut has_terms = false;
    for (number, line) in code_lines(&text) {
        has_terms |= line.contains('{');
        // An empty list of loopback users restricts nothing, so it only gets a notice and is left
        // out of the search below.
        if line.contains("{loopback_users,[]}") {
            let entry = entry("loopback_users", format!("{}:{number}", path.display()));
            out.report_ignored(&entry, "write loopback_users = none in rabbitmq.conf");
        }
        let line = line.replace("{loopback_users,[]}", "");
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        if let Some(word) = words.find(|word| is_restriction(word)) {
            return Err(entry(word, format!("{}:{number}", path.display()))
                .unsupported_restriction_error(ADVICE));
        }
    }
    if has_terms {
        out.report_ignored(&entry("the file", path.display().to_string()), ADVICE);
    }
    Ok(())
}

fn is_restriction(key: &str) -> bool {
    RESTRICTIONS.iter().any(|part| key.contains(part))
}

/// Reads arguments such as `-rabbit heartbeat 30 -rabbitmq_management load_definitions "FILE"`.
pub(super) fn read_arguments(
    variable: &Entry,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    // The prefix of the current application's keys, or `None` after a flag of the Erlang runtime.
    let mut prefix = None;
    let mut words = variable.value.split_whitespace();
    while let Some(word) = words.next() {
        if word.starts_with(['-', '+']) {
            prefix = match word.strip_prefix("-rabbitmq_") {
                Some(plugin) => Some(format!("{plugin}.")),
                None if word == "-rabbit" => Some(String::new()),
                None => None,
            };
        }
        let Some(prefix) = &prefix else {
            out.report_ignored(
                variable,
                "Menzil has no Erlang runtime; only -rabbit arguments apply",
            );
            continue;
        };
        // This word names the application. Its keys and values follow.
        if word.starts_with('-') {
            continue;
        }

        let value = read_term(&mut words);
        let entry = Entry {
            key: format!("{prefix}{word}"),
            value: value.trim_matches(['"', '\'', '\\', '<', '>']).to_owned(),
            ..variable.clone()
        };
        add_argument(word, &value, entry, entries, out)?;
    }
    Ok(())
}

/// Adds the `entry` for one argument. `name` and `term` are its key and value as they were written.
fn add_argument(
    name: &str,
    term: &str,
    entry: Entry,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    // Simple values become entries, as if they were in `rabbitmq.conf`. Lists and tuples cannot be
    // translated, except for an empty `loopback_users`.
    if matches!(name, "disk_free_limit" | "vm_memory_high_watermark") && !term.contains('{') {
        entries.insert(super::variables::watermark_entry(name, entry));
    } else if name == "loopback_users" && term == "[]" {
        entries.insert(Entry {
            value: "none".to_owned(),
            ..entry
        });
    } else if !term.starts_with(['[', '{']) {
        entries.insert(entry);
    } else if is_restriction(&entry.key) {
        return Err(entry.unsupported_restriction_error(ADVICE));
    } else {
        out.report_ignored(&entry, ADVICE);
    }
    Ok(())
}

/// Reads one Erlang term, by joining words until all of their brackets are closed.
fn read_term<'a>(words: &mut impl Iterator<Item = &'a str>) -> String {
    let mut term = String::new();
    for word in words {
        term += word;
        if term.matches(['[', '{']).count() <= term.matches([']', '}']).count() {
            break;
        }
    }
    term
}
