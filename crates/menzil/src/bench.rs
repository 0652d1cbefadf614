//! `menzil bench`: turns `--url` and `MENZIL_URL` into the load generator's own flags.

use menzil_bench::BenchError;
use menzil_ctl::{AmqpTarget, Endpoint};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::Failure;
use crate::lines::broker::{Probe, selection_failure};

/// The options of a subcommand, each with its value if it takes one.
struct Options(Vec<(String, Option<String>)>);

pub(crate) fn run(words: Vec<String>) -> Result<(), Failure> {
    menzil_bench::run(expand_url_option(words)?).map_err(|error| {
        if matches!(error, BenchError::Usage(_)) {
            Failure::usage(error)
        } else {
            Failure::new(error)
        }
    })
}

/// Replaces `--url` with the flags that name the server's listener and login. The added flags come
/// first, so that the user's own flags override them. A request for help is returned unchanged.
fn expand_url_option(words: Vec<String>) -> Result<Vec<String>, Failure> {
    let command = menzil_bench::command();
    let has_url =
        |command: &&clap::Command| command.get_arguments().any(|arg| arg.get_id() == "url");
    let subcommand = words.first().and_then(|name| command.find_subcommand(name));
    let is_help = words
        .iter()
        .any(|word| matches!(word.as_str(), "help" | "--help" | "-h"));
    if is_help {
        return Ok(words);
    }
    let Some(subcommand) = subcommand.filter(has_url) else {
        return Ok(words);
    };

    let name = subcommand.get_name();
    let options = Options::parse(subcommand, words.into_iter().skip(1));
    if options.has("--url") && options.value("--url").is_none() {
        return Err(Failure::usage(
            "--url needs a value, such as http://HOST:15672",
        ));
    }

    let mut words = vec![name.to_owned()];
    if !options.has("--uri") && !options.has("--connect") {
        words.extend(server_flags(name, &options)?);
    }
    let user_options = options.0.into_iter().filter(|(name, _)| name != "--url");
    words.extend(user_options.flat_map(|(name, value)| std::iter::once(name).chain(value)));
    Ok(words)
}

/// Finds the listener for the subcommand's protocol, and returns the flags that select it. The
/// result is empty if neither `--url` nor an environment variable names a server.
fn server_flags(subcommand: &str, options: &Options) -> Result<Vec<String>, Failure> {
    let protocol = match subcommand {
        "amqp1" => "amqp",
        "mqtt" if options.has("--tls") => "mqtt/ssl",
        other => other,
    };
    let url = options.value("--url");
    let vhost = options.value("--vhost");
    let target = AmqpTarget::new(url, vhost, options.value("--ca-file"));
    let endpoint = target
        .configured_endpoint(protocol, Probe::open)
        .map_err(selection_failure)?;
    let Some(endpoint) = endpoint else {
        return Ok(Vec::new());
    };

    let mut flags = Vec::new();
    if subcommand == "amqp" {
        flags.push(format!("--uri={}", uri(&endpoint)));
    } else {
        flags.push(format!("--connect={}", endpoint.address));
        if !options.has("--user") {
            flags.push(format!("--user={}", endpoint.user));
            flags.push(format!("--password={}", endpoint.password));
        }
    }

    match (subcommand, endpoint.is_tls) {
        ("amqp1" | "stomp" | "stream", true) => {
            return Err(Failure::usage(format!(
                "the server's URL requires TLS, which menzil bench {subcommand} lacks; name a plain \
                 listener with --connect"
            )));
        }
        ("amqp1" | "stomp" | "stream", false) => flags.push(format!("--vhost={}", endpoint.vhost)),
        ("mqtt", true) => flags.push("--tls".to_owned()),
        _ => {}
    }
    if endpoint.is_tls
        && let Some(file) = endpoint.ca_file
    {
        flags.push(format!("--ca-file={file}"));
    }
    Ok(flags)
}

fn uri(endpoint: &Endpoint) -> String {
    let scheme = if endpoint.is_tls { "amqps" } else { "amqp" };
    let [user, password, vhost] = [&endpoint.user, &endpoint.password, &endpoint.vhost]
        .map(|part| utf8_percent_encode(part, NON_ALPHANUMERIC));
    format!("{scheme}://{user}:{password}@{}/{vhost}", endpoint.address)
}

impl Options {
    /// Pairs each option with its value. It validates nothing, which is left to the load generator.
    fn parse(command: &clap::Command, mut words: impl Iterator<Item = String>) -> Self {
        let takes_value = |word: &str| {
            let long = word.strip_prefix("--");
            command.get_arguments().any(|arg| {
                long.is_some() && arg.get_long() == long && arg.get_action().takes_values()
            })
        };
        let mut options = Vec::new();
        while let Some(word) = words.next() {
            options.push(match word.split_once('=') {
                Some((name, value)) if takes_value(name) => {
                    (name.to_owned(), Some(value.to_owned()))
                }
                None if takes_value(&word) => (word, words.next()),
                Some(_) | None => (word, None),
            });
        }
        Self(options)
    }

    fn has(&self, option: &str) -> bool {
        self.0.iter().any(|(name, _)| name == option)
    }

    fn value(&self, option: &str) -> Option<&str> {
        let (_, value) = self.0.iter().rfind(|(name, _)| name == option)?;
        value.as_deref()
    }
}
