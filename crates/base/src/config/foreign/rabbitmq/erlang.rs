//! Reads configuration in Erlang's syntax: `advanced.config`, `rabbitmq.config` and runtime
//! arguments. Each option becomes the entries that it would have in `rabbitmq.conf`, and replaces them.
//!
//! An option that cannot be applied is reported, unless it is a *restriction*, which limits access.
//! That stops startup, because ignoring it could admit clients that RabbitMQ refuses.
//!
//! Invariant: a file without one of the [`RESTRICTIONS`], [`PROTECTIONS`] or [`CONFINEMENTS`] never stops
//! startup, as in release 0.3.0.

mod keys;

use std::path::{Path, PathBuf};

use menzil_parse::erlang::{self, Term};

use super::super::entry::{Entries, Entry, read};
use super::{Environment, Translation, companion_path, translate_entries};
use crate::config::ConfigError;
use crate::text_file::Text;

/// Parts of the names of options and applications that restrict access.
#[rustfmt::skip]
const RESTRICTIONS: [&str; 11] = [
    "auth", "_query", "ssl_opt", "ssl_config", "ssl_cert", "_listeners", "loopback_users",
    "default_user", "anonymous", "origins", "trust_store",
];

/// The options that are restrictions too if their file has one, such as the default user's password.
const RELATED_RESTRICTIONS: [&str; 4] = [
    "default_pass",
    "default_permissions",
    "listener",
    "tcp_config",
];

/// The options that replace the user `guest` or its permissions. They are restrictions in any file, and
/// so is each option with an `ip` address.
const PROTECTIONS: [&str; 4] = [
    "default_pass",
    "default_permissions",
    "load_definitions",
    "definitions",
];

/// The options that confine clients in other ways. A file that names one must be readable.
#[rustfmt::skip]
const CONFINEMENTS: [&str; 7] = [
    "exchange", "vhost", "default_vhost", "default_topic_exchange", "restrictions", "proxy_protocol",
    "connection_max",
];

const DEFAULT_FILE: &str = "/etc/rabbitmq/rabbitmq.conf";

const NO_KEY: &str = "rabbitmq.conf has no key for this value; use Menzil's settings for it";

/// One option of an application, such as `{heartbeat, 30}`.
struct ApplicationOption<'a> {
    /// The start of the application's keys.
    prefix: String,
    /// The option's name and source, without a value.
    source: Entry,
    value: &'a Term,
}

/// Whether a settings file is in RabbitMQ's classic format.
pub(super) fn is_classic(text: &Text<'_>) -> bool {
    let mut lines = code_lines(text).filter(|(_, line)| !line.is_empty());
    lines.next().is_some_and(|(_, line)| line.starts_with('['))
}

/// Applies the settings file if it is in the classic format, and the Erlang files beside it.
pub(super) fn read_files(
    config: &Path,
    text: &Text<'_>,
    environment: Environment<'_>,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    if is_classic(text) {
        parse_applications(config, text)?;
        read_file(config, text, environment, entries, out)?;
    }
    // RabbitMQ looks for both files, unless it is given the full name of one.
    let looks_for_both = environment.get("RABBITMQ_CONFIG_FILE").is_some_and(|name| {
        Path::new(name) == config.with_extension("") || config == Path::new(DEFAULT_FILE)
    });
    let classic = (looks_for_both || !config.exists()).then(|| config.with_extension("config"));
    let advanced = companion_path(
        config,
        "RABBITMQ_ADVANCED_CONFIG_FILE",
        "advanced.config",
        environment,
    );
    for path in classic.into_iter().chain([advanced]) {
        if path != config && path.exists() {
            read_file(
                &path,
                &Text::decode(&read(&path)?),
                environment,
                entries,
                out,
            )?;
        }
    }
    Ok(())
}

fn read_file(
    path: &Path,
    text: &Text<'_>,
    environment: Environment<'_>,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let source = |key: &str, place| Entry {
        key: key.to_owned(),
        value: String::new(),
        place,
        directory: path.parent().unwrap_or(path).to_owned(),
    };
    let at_line = |key: &str, term: &Term| source(key, format!("{}:{}", path.display(), term.line));
    let has_restrictions =
        code_lines(text).any(|(_, line)| is_restriction(&line.replace("{loopback_users,[]}", "")));
    let applications = match parse_applications(path, text) {
        Ok(applications) => applications,
        Err(error) if has_restrictions || mentions_protection(text) => return Err(error),
        Err(error) => {
            if code_lines(text).any(|(_, line)| line.contains('{')) {
                out.report_ignored(&source("the file", error.place), &error.what);
            }
            return Ok(());
        }
    };

    let mut options = Vec::new();
    for application in &applications {
        let Some((name, list)) = application.as_property() else {
            continue;
        };
        let Some(prefix) = keys::prefix_of(name) else {
            out.report_ignored(&at_line(name, application), "Menzil does not run on Erlang");
            continue;
        };
        if prefix == "auth_ldap." && !may_use_ldap(text, environment, entries) {
            out.report_ignored(
                &at_line(name, application),
                "auth_backends does not list ldap",
            );
            continue;
        }
        for item in list.as_list().unwrap_or_default() {
            options.extend(item.as_property().map(|(name, value)| ApplicationOption {
                prefix: prefix.clone(),
                source: at_line(name, item),
                value,
            }));
        }
    }
    apply(options, has_restrictions, entries, out)
}

/// Parses a file of the form `[{APPLICATION, [{OPTION, VALUE}, …]}, …].`
fn parse_applications(path: &Path, text: &Text<'_>) -> Result<Vec<Term>, ConfigError> {
    let error = |line, what: &dyn std::fmt::Display| ConfigError {
        place: format!("{}:{line}", path.display()),
        what: format!("invalid Erlang terms: {what}"),
    };
    if let Some((line, _)) = code_lines(text).find(|(_, line)| !text.is_intact(line)) {
        return Err(error(line, &"save the whole file as UTF-8"));
    }
    let term = erlang::parse(text.as_str_lossy()).map_err(|found| error(found.line, &found))?;
    let is_valid = |application: &&Term| {
        let options = application
            .as_property()
            .and_then(|(_, list)| list.as_list());
        options.is_some_and(|options| options.iter().all(|item| item.as_property().is_some()))
    };
    let invalid = |term: &Term| error(term.line, &"expected [{APPLICATION, [{KEY, VALUE}]}].");
    let applications = term.as_list().ok_or_else(|| invalid(&term))?;
    match applications.iter().find(|item| !is_valid(item)) {
        Some(application) => Err(invalid(application)),
        None => Ok(applications.to_vec()),
    }
}

/// Adds the entries of the restrictions, which are validated later, and then those of each other option
/// that proves to be valid.
fn apply(
    options: Vec<ApplicationOption<'_>>,
    has_restrictions: bool,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let (restrictions, others): (Vec<_>, Vec<_>) = options.into_iter().partition(|option| {
        option.is_protection() || (has_restrictions && option.is_restriction())
    });
    for option in restrictions {
        if option.replace_entries(entries).is_none() {
            return Err(option.source.unsupported_restriction_error(NO_KEY));
        }
    }
    for option in others {
        match option.try_on(entries) {
            Ok(changed) => *entries = changed,
            Err(reason) => out.report_ignored(&option.source, &reason),
        }
    }
    Ok(())
}

impl ApplicationOption<'_> {
    fn is_protection(&self) -> bool {
        let mut items = self.value.as_list().into_iter().flatten();
        (matches!(self.prefix.as_str(), "" | "management.")
            && PROTECTIONS.contains(&self.source.key.as_str()))
            || items.any(|item| matches!(item.as_property(), Some(("ip" | "ifaddr", _))))
    }

    fn is_restriction(&self) -> bool {
        let name = format!("{}{}", self.prefix, self.source.key);
        is_restriction(&name) || RELATED_RESTRICTIONS.iter().any(|part| name.contains(part))
    }

    /// Returns the new entries, or `None` if the value has no form in `rabbitmq.conf`.
    fn replace_entries(&self, entries: &mut Entries) -> Option<Vec<Entry>> {
        let key = keys::key_of(&self.prefix, &self.source.key);
        let pairs = keys::convert(&key, self.value)?;
        entries.take(&key);
        // The parts of `key_config` have no common prefix of their own.
        if !self.prefix.starts_with(&key) {
            entries.take_with_prefix(&key);
        }
        let entry = |(key, value)| Entry {
            key,
            value,
            ..self.source.clone()
        };
        let added: Vec<_> = pairs.into_iter().map(entry).collect();
        for entry in &added {
            entries.insert(entry.clone());
        }
        Some(added)
    }

    /// Returns the entries with this option, or the reason why they would stop startup.
    fn try_on(&self, entries: &Entries) -> Result<Entries, String> {
        let mut changed = entries.clone();
        for entry in self.replace_entries(&mut changed).ok_or(NO_KEY)? {
            if entry.key == "motd_file" && !Path::new(&entry.path()).exists() {
                return Err(format!("{} does not exist", entry.value));
            }
        }
        let translate =
            |entries: &Entries| translate_entries(entries.clone(), Translation::default());
        match translate(&changed) {
            Err(error) if translate(entries).is_ok() => Err(error.what),
            Ok(_) | Err(_) => Ok(changed),
        }
    }
}

fn mentions_protection(text: &Text<'_>) -> bool {
    let code: String = code_lines(text).map(|(_, line)| line).collect();
    let mut names = PROTECTIONS
        .iter()
        .chain(&["ip", "ifaddr"])
        .chain(&CONFINEMENTS);
    names.any(|name| code.contains(&format!("{{{name},")))
}

/// Whether the files or variables may select the LDAP backend. Otherwise its options restrict nothing.
fn may_use_ldap(text: &Text<'_>, environment: Environment<'_>, entries: &Entries) -> bool {
    let names_ldap = |text: &str| text.contains("ldap");
    let mut variables = environment.0.iter();
    code_lines(text).any(|(_, line)| line.contains("rabbit_auth_backend_ldap"))
        || variables.any(|(name, value)| {
            (name.starts_with("MENZIL_") || name.starts_with("RABBITMQ_")) && names_ldap(value)
        })
        || entries
            .clone()
            .into_values()
            .any(|entry| entry.key.contains("backend") && names_ldap(&entry.value))
}

fn is_restriction(text: &str) -> bool {
    RESTRICTIONS.iter().any(|part| text.contains(part))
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

/// Reads arguments such as `-rabbit heartbeat 30 -rabbitmq_management load_definitions "FILE"`, and the
/// files that `-config` names.
pub(super) fn read_arguments(
    variable: &Entry,
    environment: Environment<'_>,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    // The prefix of the current application's keys, or `None` after a flag of the Erlang runtime.
    let mut prefix = None;
    let mut words = split_words(&variable.value).into_iter();
    while let Some(word) = words.next() {
        if word == "-config" {
            let name = words.next().unwrap_or_default().trim_matches(['"', '\'']);
            let path = PathBuf::from(format!("{}.config", name.trim_end_matches(".config")));
            let text = read(&path)?;
            read_file(&path, &Text::decode(&text), environment, entries, out)?;
            prefix = None;
            continue;
        }
        if word.starts_with(['-', '+']) {
            prefix = word.strip_prefix('-').and_then(keys::prefix_of);
        }
        let Some(prefix) = &prefix else {
            out.report_ignored(
                variable,
                "Menzil has no Erlang runtime; only -rabbit arguments apply",
            );
            continue;
        };
        // Otherwise, this word names the application. Its keys and values follow.
        if !word.starts_with('-') {
            let source = variable.clone().with_key(word);
            add_argument(prefix, source, &read_term(&mut words), entries, out)?;
        }
    }
    Ok(())
}

/// Adds the entries for one argument, whose name is the key of `source`.
fn add_argument(
    prefix: &str,
    source: Entry,
    term: &str,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let name = source.key.as_str();
    let entry = Entry {
        key: format!("{prefix}{name}"),
        value: term.trim_matches(['"', '\'', '\\', '<', '>']).to_owned(),
        ..source.clone()
    };
    let is_restricting = is_restriction(&entry.key) || PROTECTIONS.contains(&entry.key.as_str());
    if term.starts_with(['[', '{']) {
        match erlang::parse(&term.replace("\\\"", "\"")) {
            Ok(value) => {
                let option = ApplicationOption {
                    prefix: prefix.to_owned(),
                    source,
                    value: &value,
                };
                apply(vec![option], is_restricting, entries, out)?;
            }
            Err(error) if is_restricting => return Err(entry.error(error)),
            Err(error) => out.report_ignored(&entry, &error.to_string()),
        }
    } else if matches!(name, "disk_free_limit" | "vm_memory_high_watermark") {
        entries.insert(super::variables::watermark_entry(name, entry));
    } else {
        entries.insert(entry);
    }
    Ok(())
}

/// Splits a text at the spaces that are outside double quotes.
fn split_words(text: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"';
        c.is_whitespace() && !is_quoted
    };
    text.split(is_separator)
        .filter(|word| !word.is_empty())
        .collect()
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
