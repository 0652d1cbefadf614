//! Translates a command line of `rabbitmqadmin` into one of `menzil ctl`.
//!
//! Version 1 has the form `declare queue name=q`, which `menzil ctl` shares. Version 2 has
//! `declare queue --name q` and `queues declare --name q`.

mod defaults;

use std::collections::VecDeque;

const JOINABLE_SWITCHES: [&str; 4] = ["-s", "-k", "-q", "-R"];

/// The options of both versions that take a value, each with its name in `menzil ctl`. That command
/// does not get the first three.
#[rustfmt::skip]
const OPTIONS: [(&[&str], &str); 14] = [
    (&["-c", "--config"], "--config"),
    (&["-N", "--node"], "--node"),
    (&["--declare-vhost"], "--declare-vhost"),
    (&["-H", "--host"], "--host"),
    (&["-P", "--port"], "--port"),
    (&["-U", "--base-uri"], "--url"),
    (&["-V", "--vhost"], "--vhost"),
    (&["-u", "--username"], "--username"),
    (&["-p", "--password"], "--password"),
    (&["-f", "--format"], "--formatter"),
    (&["-t", "--request-timeout", "--timeout"], "--timeout"),
    (&["--ssl-ca-cert-file", "--tls-ca-cert-file"], "--ca-file"),
    (&["--ssl-cert-file", "--tls-cert-file"], "--cert-file"),
    (&["--ssl-key-file", "--tls-key-file"], "--key-file"),
];

/// The command groups of version 2, each with the name of one of its objects.
const GROUPS: [(&str, &str); 13] = [
    ("bindings", "binding"),
    ("channels", "channel"),
    ("connections", "connection"),
    ("consumers", "consumer"),
    ("exchanges", "exchange"),
    ("nodes", "node"),
    ("operator_policies", "operator_policy"),
    ("parameters", "parameter"),
    ("permissions", "permission"),
    ("policies", "policy"),
    ("queues", "queue"),
    ("users", "user"),
    ("vhosts", "vhost"),
];

/// Puts the options of the configuration file and the variables before the command line.
pub(super) fn add_defaults(words: Vec<String>) -> Result<Vec<String>, defaults::FileError> {
    let mut line = CommandLine::parse(words.clone());
    let mut defaults = defaults::read(line.take_option("--config"), line.take_option("--node"))?;
    if line.has_option("--host") || line.has_option("--port") {
        defaults.retain(|word| !word.starts_with("--base-uri="));
    }
    Ok([defaults, words].concat())
}

/// Returns the arguments for `menzil ctl`.
pub(super) fn translate(words: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut line = CommandLine::parse(words);
    line.take_option("--config");
    line.take_option("--node");
    line.translate_command();
    line.translate_vhost();
    line.translate_address();
    line.translate_output();
    line.into_words()
}

#[derive(Default)]
struct CommandLine {
    /// The command and its arguments in the form of version 1.
    command: Vec<String>,
    /// The options that have a value, by their names in `menzil ctl`.
    options: Vec<(&'static str, String)>,
    /// The options of a command of version 2, such as `--name q`, by their names in the API.
    fields: Vec<(String, String)>,
    /// The options that `menzil ctl` gets after the command.
    flags: Vec<String>,
    unknown_options: Vec<String>,
    path_prefix: String,
    uses_tls: bool,
    is_quiet: bool,
}

impl CommandLine {
    fn parse(words: impl IntoIterator<Item = String>) -> Self {
        let mut line = Self::default();
        let words: Vec<_> = words.into_iter().collect();
        let is_version_1 = words.iter().any(|word| word.starts_with("name="));
        let has_assignment = words.iter().any(|word| {
            word.split_once('=').is_some_and(|(key, _)| {
                key.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            })
        });
        let mut words = VecDeque::from(words);
        while let Some(mut word) = words.pop_front() {
            // Switches can be joined with the next option, as in `-qf tsv`.
            if word.len() > 2
                && JOINABLE_SWITCHES
                    .iter()
                    .any(|switch| word.starts_with(switch))
            {
                words.push_front(format!("-{}", word.split_off(2)));
            }
            if word == "-" || !word.starts_with('-') {
                line.command.push(word);
                continue;
            }
            let (mut name, attached_value) = split_option(&word);
            // After the command, version 2 has options such as `--user` with another meaning.
            if line.command.is_empty() || has_assignment {
                name = expand_abbreviation(name);
            }
            let mut value = || {
                attached_value
                    .map(str::to_owned)
                    .or_else(|| words.pop_front())
                    .unwrap_or_default()
            };
            if name == "--password" && !is_version_1 && line.declares_user() {
                line.fields.push((api_name("password"), value()));
                continue;
            }
            if let Some((_, own)) = OPTIONS.iter().find(|(names, _)| names.contains(&name)) {
                line.set_option(own, value());
                continue;
            }
            match name {
                "-s" | "--ssl" | "--use-tls" => line.uses_tls = true,
                "-k" | "--ssl-insecure" | "--insecure" => {
                    line.flags.push("--tls-accept-any-certificate".to_owned());
                }
                "--ssl-disable-hostname-verification" => {
                    line.flags.push("--tls-accept-any-name".to_owned());
                }
                "-q" | "--quiet" => line.is_quiet = true,
                "--non-interactive" => {
                    line.is_quiet = true;
                    line.set_option("--formatter", "tsv".to_owned());
                }
                "--path-prefix" => line.path_prefix = value(),
                "-d" | "--depth" | "--table-style" => drop(value()),
                "--stdin" | "--stdout" => line.fields.push(("file".to_owned(), "-".to_owned())),
                "-S" | "--sort" => line.flags.push(format!("--sort={}", value())),
                "-R" | "--sort-reverse" => line.flags.push("--sort-reverse".to_owned()),
                "-h" | "--help" | "--idempotently" => line.flags.push(word.clone()),
                _ => match name.strip_prefix("--") {
                    Some(field) if !line.command.is_empty() => {
                        line.fields.push((api_name(field), value()));
                    }
                    Some(_) | None => line.unknown_options.push(word.clone()),
                },
            }
        }
        line
    }

    /// After such a command, version 2 takes `--password` for that of the new user.
    fn declares_user(&self) -> bool {
        self.command == ["users", "declare"] || self.command == ["declare", "user"]
    }

    fn set_option(&mut self, name: &'static str, value: String) {
        self.take_option(name);
        self.options.push((name, value));
    }

    fn has_option(&self, name: &str) -> bool {
        self.options.iter().any(|(own, _)| *own == name)
    }

    fn take_option(&mut self, name: &str) -> Option<String> {
        let index = self.options.iter().position(|(own, _)| *own == name)?;
        Some(self.options.remove(index).1)
    }

    fn take_field(&mut self, name: &str) -> Option<String> {
        let index = self.fields.iter().position(|(own, _)| own == name)?;
        Some(self.fields.remove(index).1)
    }

    /// Rewrites a command of version 2.
    fn translate_command(&mut self) {
        let words: Vec<&str> = self.command.iter().map(String::as_str).collect();
        let Some(command) = version_1_command(&words) else {
            return self.translate_fields();
        };
        // Version 2 removes the messages by default, and version 1 requeues them.
        if command == ["get"] && !self.fields.iter().any(|(name, _)| name == "ackmode") {
            let mode = "ack_requeue_false".to_owned();
            self.fields.push(("ackmode".to_owned(), mode));
        }
        self.command = command.into_iter().map(str::to_owned).collect();
        self.translate_fields();
    }

    fn translate_fields(&mut self) {
        if let Some(file) = self.take_field("file") {
            self.command.push(file);
        }
        if self.command == ["declare", "user"] && self.fields.iter().all(|(name, _)| name != "tags")
        {
            self.fields.push(("tags".to_owned(), String::new()));
        }
        if self.command == ["declare", "queue"]
            && let Some(kind) = self.take_field("type")
        {
            self.fields.push(("queue_type".to_owned(), kind));
        }
    }

    /// The key `declare_vhost` applies to the commands for single objects.
    fn translate_vhost(&mut self) {
        let verb = self.command.first().map(String::as_str);
        let applies = matches!(
            verb,
            Some("declare" | "delete" | "purge" | "publish" | "get")
        );
        if let Some(vhost) = self.take_option("--declare-vhost")
            && applies
            && !self.has_option("--vhost")
        {
            self.set_option("--vhost", vhost);
        }
    }

    /// Selects the HTTP API if the line has a login, TLS or a path. Otherwise `menzil ctl` uses
    /// the local server's socket.
    fn translate_address(&mut self) {
        let has_url = self.has_option("--url");
        if self.has_option("--password") && !self.has_option("--username") && !has_url {
            self.set_option("--username", "guest".to_owned());
        }
        if has_url {
            self.take_option("--host");
            self.take_option("--port");
            return;
        }
        if !self.uses_tls && self.path_prefix.is_empty() {
            return;
        }
        let scheme = if self.uses_tls { "https" } else { "http" };
        let host = self.take_option("--host");
        let host = host.as_deref().unwrap_or("localhost");
        let port = self.take_option("--port");
        let port = port.as_deref().unwrap_or("15672");
        let path = self.path_prefix.trim_matches('/');
        self.set_option("--url", format!("{scheme}://{host}:{port}/{path}"));
    }

    fn translate_output(&mut self) {
        let format = self.take_option("--formatter");
        let formatter = match format.as_deref() {
            None | Some("table") => "bordered_table",
            Some(other) => other,
        };
        self.set_option("--formatter", formatter.to_owned());
        if self.is_quiet {
            self.flags.push("--silent".to_owned());
        }
    }

    fn into_words(self) -> Vec<String> {
        let options = self.options.iter();
        let fields = self.fields.iter();
        // An unknown option comes before the command, so that the error names it and not its value.
        self.unknown_options
            .into_iter()
            .chain(options.map(|(name, value)| format!("{name}={value}")))
            .chain(self.command)
            .chain(fields.map(|(name, value)| format!("{name}={value}")))
            .chain(self.flags)
            .collect()
    }
}

/// Version 1 accepts any unambiguous beginning of a long option, such as `--user`.
fn expand_abbreviation(name: &str) -> &str {
    let all = OPTIONS.iter().flat_map(|(names, _)| names.iter());
    let mut matching = all.filter(|full| name.len() > "--".len() && full.starts_with(name));
    match (matching.next(), matching.next()) {
        (Some(full), None) => full,
        _ => name,
    }
}

/// Splits `--name=VALUE` and `-nVALUE`.
fn split_option(word: &str) -> (&str, Option<&str>) {
    if word.starts_with("--") {
        return match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
    }
    match word.split_at_checked(2) {
        Some((name, value)) if !value.is_empty() => (name, Some(value)),
        Some(_) | None => (word, None),
    }
}

fn api_name(option: &str) -> String {
    match option {
        "apply-to" => option.to_owned(),
        "ack-mode" => "ackmode".to_owned(),
        _ => option.replace('-', "_"),
    }
}

/// Returns `None` if the words are no command that only version 2 has.
fn version_1_command<'a>(words: &[&'a str]) -> Option<Vec<&'a str>> {
    Some(match *words {
        ["definitions", action @ ("import" | "export")] => vec![action],
        ["publish", "message"] => vec!["publish"],
        ["get", "messages"] => vec!["get"],
        ["health_check", "local_alarms"] => vec!["check_local_alarms"],
        ["health_check", "cluster_wide_alarms"] => vec!["check_alarms"],
        ["health_check", "node_is_quorum_critical"] => vec!["check_if_node_is_quorum_critical"],
        ["exchanges", "bind"] => vec!["declare", "binding"],
        [action @ ("declare" | "delete"), "permissions"] => vec![action, "permission"],
        [group, action] => {
            let (_, kind) = GROUPS.iter().find(|(name, _)| *name == group)?;
            match action {
                "list" => vec![action, group],
                "set" => vec!["declare", kind],
                "clear" => vec!["delete", kind],
                _ => vec![action, kind],
            }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_become_commands_of_ctl() {
        for (line, expected) in [
            (
                "-V shop -q -ftsv list queues name",
                "--vhost=shop --formatter=tsv list queues name --silent",
            ),
            (
                "declare queue name=q -p -secret-",
                "--password=-secret- --username=guest --formatter=bordered_table declare queue name=q",
            ),
            (
                "--vhost=shop queues declare --name q --type quorum --auto-delete false",
                "--vhost=shop --formatter=bordered_table declare queue name=q auto_delete=false \
                 queue_type=quorum",
            ),
            (
                "--ssl -H mq -P 15671 --path-prefix /api definitions export --stdout",
                "--url=https://mq:15671/api --formatter=bordered_table export -",
            ),
            (
                "-u ada --password a users declare --name y --password b",
                "--username=ada --password=a --formatter=bordered_table declare user name=y password=b tags=",
            ),
            (
                "declare user --password=a name=y password=b",
                "--password=a --username=guest --formatter=bordered_table declare user name=y password=b",
            ),
            (
                "-qRf tsv list queues",
                "--formatter=tsv list queues --sort-reverse --silent",
            ),
            (
                "--user=ada --pass a list queues",
                "--username=ada --password=a --formatter=bordered_table list queues",
            ),
            (
                "--non-interactive get messages --queue q",
                "--formatter=tsv get queue=q ackmode=ack_requeue_false --silent",
            ),
        ] {
            let words = translate(line.split(' ').map(str::to_owned));
            assert_eq!(words.join(" "), expected);
        }
    }
}
