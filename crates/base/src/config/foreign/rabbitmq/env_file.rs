//! Reads `rabbitmq-env.conf`, a shell script that sets RabbitMQ's variables.
//!
//! Plain assignments are parsed here. Any other script is run by `/bin/sh`, as in RabbitMQ, if Menzil
//! stands in for RabbitMQ. A command of root does not run a script that others can change, but lets
//! its owner do so, because the server may have fewer rights than that command.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::super::entry::{Comments, content_lines, read};
use super::variables::PREFIX;
use super::{Environment, RabbitMqVariables, companion_path};
use crate::config::ConfigError;
use crate::text_file::Text;

const SHELL: &str = "/bin/sh";
const NOBODY: u32 = 65_534;

type Variables = Vec<(String, String)>;

/// Returns the file's variables together with the environment. Of two with one name, the later applies.
pub(super) fn with_env_file(
    config: &Path,
    environment: Environment<'_>,
) -> Result<Variables, ConfigError> {
    let path = companion_path(
        config,
        "RABBITMQ_CONF_ENV_FILE",
        "rabbitmq-env.conf",
        environment,
    );
    let bytes = if path.exists() {
        read(&path)?
    } else {
        Vec::new()
    };
    let text = Text::decode(&bytes);
    let lines = content_lines(&path, &text, Comments::AlsoAfterValue)?;
    let assigned = if lines.iter().any(|(_, line)| needs_shell(line))
        && environment.get("RABBITMQ_CONFIG_FILE").is_some()
        && Path::new(SHELL).exists()
    {
        run(&path, environment)?
    } else {
        parse(lines)?
    };
    Ok(merge(assigned, environment))
}

/// As in RabbitMQ, a name without the prefix is a default for the name with it, and the file overrides the
/// environment otherwise. The environment still selects the data directory, as in earlier releases.
fn merge(mut assigned: Variables, environment: Environment<'_>) -> Variables {
    let mut variables: Variables = assigned
        .iter()
        .map(|(name, value)| (with_prefix(name), value.clone()))
        .collect();
    variables.extend_from_slice(environment.0);
    assigned.retain(|(name, _)| {
        !name.starts_with("RABBITMQ_MNESIA_") || environment.get(name).is_none()
    });
    variables.extend(assigned);
    variables
}

fn needs_shell(line: &str) -> bool {
    let is_command = [". ", "source ", "if ", "case ", "unset ", "[ ", "test "]
        .iter()
        .any(|start| line.starts_with(start));
    let mut later_words = line
        .trim_start_matches("export ")
        .split_whitespace()
        .skip(1);
    let has_second_assignment =
        later_words.any(|word| word.split_once('=').is_some_and(|(name, _)| is_name(name)));
    is_command
        || has_second_assignment
        || line.contains(['$', '`', ';'])
        || line.contains("=~")
        || line.contains("<<")
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Returns the shell. For a command, it has no more rights than those who can change the script.
fn shell_for(script: &Path, environment: Environment<'_>) -> Command {
    const WRITABLE_BY_OTHERS: u32 = 0o002;
    let mut shell = Command::new(SHELL);
    if rustix::process::geteuid().is_root()
        && environment
            .get(RabbitMqVariables::COMMAND_VARIABLE)
            .is_some()
        && let Ok(file) = script.metadata()
    {
        if file.uid() != 0 {
            shell
                .uid(file.uid())
                .gid(if file.gid() == 0 { NOBODY } else { file.gid() });
        } else if file.mode() & WRITABLE_BY_OTHERS != 0 {
            shell.uid(NOBODY).gid(NOBODY);
        }
    }
    shell
}

/// Runs the script, and returns the variables that it has changed.
fn run(path: &Path, environment: Environment<'_>) -> Result<Variables, ConfigError> {
    let error = |reason: &str| ConfigError {
        place: path.display().to_string(),
        what: format!("cannot run this file with {SHELL}: {}", reason.trim()),
    };
    let output = shell_for(path, environment)
        .args(["-c", r#"set -a; . "$0" >&2; exec /usr/bin/env -0"#])
        .arg(Path::new(".").join(path))
        .env_clear()
        .envs(environment.0.iter().cloned())
        .stdin(Stdio::null())
        .output()
        .map_err(|reason| error(&reason.to_string()))?;
    if !output.status.success() || output.stdout.is_empty() {
        return Err(error(&String::from_utf8_lossy(&output.stderr)));
    }

    let listing = String::from_utf8_lossy(&output.stdout);
    let changed = listing
        .split('\0')
        .filter_map(|assignment| assignment.split_once('='))
        .filter(|(name, value)| environment.get(name).unwrap_or_default() != *value)
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    Ok(changed.collect())
}

fn with_prefix(name: &str) -> String {
    format!("{PREFIX}{}", name.strip_prefix(PREFIX).unwrap_or(name))
}

/// Parses the assignments among the lines, each of which comes with its place.
fn parse(lines: Vec<(String, &str)>) -> Result<Variables, ConfigError> {
    let mut variables = Vec::new();
    let mut lines = lines.into_iter();
    while let Some((place, line)) = lines.next() {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let Some((name, value)) = line.split_once('=').filter(|(name, _)| is_name(name)) else {
            continue;
        };
        let full_name = name.to_owned();
        let name = name.strip_prefix(PREFIX).unwrap_or(name);
        let Some(value) = shell_value(value, lines.by_ref().map(|(_, line)| line)) else {
            let what = format!("{name}: close the quotation mark");
            return Err(ConfigError { place, what });
        };
        let is_path = name.starts_with("MNESIA_") || name.ends_with("_FILE");
        if (is_path || name.starts_with("NODE_")) && value.contains(['$', '`']) {
            let what =
                format!("{name}: Menzil does not run this file in a shell here: write the value");
            return Err(ConfigError { place, what });
        }
        variables.push((full_name, value));
    }
    Ok(variables)
}

/// Removes the quotation marks, escapes and comment from a value, which may continue on the
/// `following` lines. Returns `None` if a quotation does not end.
fn shell_value<'a>(first: &'a str, mut following: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut value = String::new();
    let mut quote = None;
    let mut characters = first.trim_start().chars();
    loop {
        match (characters.next(), quote) {
            (None, None) => break,
            (Some('#'), None) if value.ends_with([' ', '\t']) => break,
            (None, Some(_)) => {
                value.push(' ');
                characters = following.next()?.chars();
            }
            (Some(mark @ ('"' | '\'')), None) => quote = Some(mark),
            (Some(mark), Some(open)) if mark == open => quote = None,
            (Some('\\'), None | Some('"')) => match characters.next() {
                None => characters = following.next().unwrap_or_default().chars(),
                Some(escaped @ ('"' | '\\')) => value.push(escaped),
                Some(escaped) if quote.is_none() => value.push(escaped),
                Some(other) => value.extend(['\\', other]),
            },
            (Some(character), _) => value.push(character),
        }
    }
    Some(value.trim_end().to_owned())
}
