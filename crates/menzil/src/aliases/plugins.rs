//! Imitates `rabbitmq-plugins`. It edits the `enabled_plugins` file, and reloads the local server.
//!
//! Menzil loads no plugins. The features of supported plugins are built in, and the file selects
//! which of their listeners open. A plugin that works without being listed is *implicitly enabled*.

mod enabled;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use menzil_base::host::RABBITMQ_VERSION;
use menzil_ctl::{Exit, NotFoundExt as _};
use menzil_server::config::plugins::{self, Support};
use serde_json::{Value, json};

use self::enabled::{EnabledPlugins, State, plugins_of_listeners};
use crate::{Failure, print};

/// List and enable the RabbitMQ plugins whose features Menzil has
#[derive(Parser)]
#[command(args_override_self = true)]
pub(super) struct Arguments {
    #[command(subcommand)]
    verb: Verb,
    /// [default: /etc/rabbitmq/enabled_plugins]
    #[expect(clippy::doc_markdown, reason = "this is help text")]
    #[arg(long, global = true, value_name = "FILE")]
    enabled_plugins_file: Option<PathBuf>,
    /// Do not print progress messages
    #[arg(
        long,
        short,
        visible_alias = "silent",
        short_alias = 's',
        global = true
    )]
    quiet: bool,
    /// Output format
    #[arg(long, global = true, value_name = "NAME", value_parser = ["json"])]
    formatter: Option<String>,
    /// Only edit the file, and leave a running server unchanged
    #[arg(long, global = true)]
    offline: bool,
    /// The local node to reload
    #[arg(long, short, global = true, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    _ignored: Ignored,
}

// Flags for reaching a node, accepted for compatibility.
#[derive(Args)]
struct Ignored {
    #[arg(long, global = true, hide = true)]
    online: bool,
    #[arg(long, short, global = true, hide = true)]
    timeout: Option<String>,
    #[arg(long, short, global = true, hide = true)]
    longnames: bool,
    #[arg(long, global = true, hide = true, allow_hyphen_values = true)]
    erlang_cookie: Option<String>,
    #[arg(long, global = true, hide = true)]
    plugins_dir: Option<String>,
}

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
enum Verb {
    /// List plugins and their state
    List(List),
    /// Enable plugins
    Enable(Selection),
    /// Disable plugins
    Disable(Selection),
    /// Enable only the given plugins
    Set { plugins: Vec<String> },
    /// Fail unless all of these plugins are enabled
    IsEnabled {
        #[arg(required = true)]
        plugins: Vec<String>,
    },
    /// Show the path of the file that lists the enabled plugins
    Directories,
    /// Show the RabbitMQ release that Menzil follows
    Version,
}

#[derive(Args)]
struct Selection {
    #[arg(required_unless_present = "all")]
    plugins: Vec<String>,
    /// Select all plugins
    #[arg(long, conflicts_with = "plugins")]
    all: bool,
}

#[derive(Args)]
struct List {
    /// Regular expression for names
    #[arg(default_value = ".*")]
    pattern: String,
    /// List only explicitly enabled plugins
    #[arg(long, short = 'E')]
    enabled: bool,
    /// List explicitly and implicitly enabled plugins
    #[arg(long, short = 'e')]
    implicitly_enabled: bool,
    /// Print only the names
    #[arg(long, short)]
    minimal: bool,
    /// Accepted for compatibility; ignored
    #[arg(long = "verbose", short = 'v', hide = true)]
    _verbose: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Failure> {
    super::rabbitmq_server::select_node(arguments.node.as_deref());
    let before = EnabledPlugins::read(arguments.enabled_plugins_file.as_deref())?;
    let mut names = before.names_before_change();
    match &arguments.verb {
        Verb::List(list) => return arguments.print_list(list, &before),
        Verb::IsEnabled { plugins } => return arguments.require_enabled(plugins, &before),
        Verb::Version => {
            let value = json!({"result": "ok", "value": RABBITMQ_VERSION});
            arguments.print_result(&value, &format!("{RABBITMQ_VERSION}\n"));
            return Ok(());
        }
        Verb::Directories => {
            let path = before.path.display().to_string();
            let line = format!("Enabled plugins file: {path}\n");
            arguments.print_result(&json!({ "enabled_plugins_file": path }), &line);
            return Ok(());
        }
        Verb::Enable(Selection { all: true, .. }) => {
            let built_in =
                supported_plugins().filter(|name| plugins::support(name) == Support::BuiltIn);
            names.extend(built_in.map(str::to_owned));
        }
        Verb::Enable(Selection { plugins, .. }) => names.extend(require_supported(plugins)?),
        Verb::Disable(Selection { all: true, .. }) => names.clear(),
        Verb::Disable(Selection { plugins, .. }) => {
            names.retain(|name| !plugins.iter().any(|other| depends_on(name, other)));
        }
        Verb::Set { plugins } => names = require_supported(plugins)?,
    }
    arguments.apply_change(&before, &names)
}

impl Arguments {
    /// Writes the new set of plugins, applies it to the local server, and prints the difference.
    fn apply_change(
        &self,
        before: &EnabledPlugins,
        names: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        let named = if let Verb::Disable(selection) = &self.verb {
            selection.plugins.as_slice()
        } else {
            &[]
        };
        let after = before.write(names, &before.disabled_after(names, named))?;
        let added: Vec<_> = names.difference(&before.names).collect();
        let mut names_before_change = before.names_before_change();
        names_before_change.extend(
            after
                .disabled
                .difference(&before.disabled)
                .map(|name| (*name).to_owned()),
        );
        let removed: Vec<_> = names_before_change.difference(names).collect();
        let mut text = String::new();
        for (change, names) in [("enabled", &added), ("disabled", &removed)] {
            if !names.is_empty() {
                text.extend(["The following plugins have been ", change, ":\n"]);
                text.extend(names.iter().flat_map(|name| ["  ", name.as_str(), "\n"]));
            }
        }
        if text.is_empty() {
            text.push_str("Plugin configuration unchanged.\n");
        }

        let changed: Vec<_> = before.changed_listeners(&after).collect();
        // An earlier change of the file may not have reached the server.
        let running = if self.offline {
            None
        } else {
            reload_local_server(self.node.clone())?
        };
        for name in changed {
            let is_wanted = after.state(name) != State::Off;
            let is_open = running.as_ref().map(|running| running.contains(name));
            if is_open != Some(is_wanted) {
                let verb = if is_wanted { "open" } else { "close" };
                warn(&format!(
                    "restart the server to {verb} the listener of {name}"
                ));
            }
        }
        if running.is_none() && after.disabled != before.disabled {
            warn("reload or restart a running server to change the logins that it accepts");
        }
        for name in &removed {
            if after.state(name) != State::Off {
                warn(&format!("{name} is built into Menzil and stays available"));
            }
        }

        let mode = running.map_or("offline", |_| "online");
        let value = json!({"mode": mode, "enabled": added, "disabled": removed, "set": names});
        self.print_result(&value, &text);
        Ok(())
    }

    fn print_list(&self, list: &List, enabled: &EnabledPlugins) -> Result<(), Failure> {
        let pattern = regex_lite::Regex::new(&list.pattern)
            .map_err(|error| failure(Exit::Usage, format!("invalid pattern: {error}")))?;
        let is_wanted = |state| match state {
            State::Explicit => true,
            State::Implicit => list.implicitly_enabled || !list.enabled,
            State::Off => !list.implicitly_enabled && !list.enabled,
        };
        let mut names: BTreeSet<&str> = enabled.names.iter().map(String::as_str).collect();
        for name in supported_plugins() {
            names.insert(name);
        }
        names.retain(|name| pattern.is_match(name) && is_wanted(enabled.state(name)));

        let mut lines = Vec::new();
        if !self.quiet {
            lines.push(format!(
                "Listing plugins with pattern {:?} ...\n",
                list.pattern
            ));
            if !list.minimal {
                lines.push(LEGEND.to_owned());
            }
        }

        let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
        let mut objects = Vec::new();
        for name in names {
            let state = enabled.state(name);
            let (mark, state_name) = match state {
                State::Explicit => ('E', "enabled"),
                State::Implicit => ('e', "implicit"),
                State::Off => (' ', "not_enabled"),
            };
            let is_running = state != State::Off && plugins::support(name) == Support::BuiltIn;
            let star = if is_running { '*' } else { ' ' };
            lines.push(if list.minimal {
                format!("{name}\n")
            } else {
                format!("[{mark}{star}] {name:width$} {RABBITMQ_VERSION}\n")
            });
            objects.push(
                json!({"name": name, "enabled": state_name, "running": is_running, "version": RABBITMQ_VERSION}),
            );
        }
        self.print_result(&json!({ "plugins": objects }), &lines.concat());
        Ok(())
    }

    fn require_enabled(&self, names: &[String], enabled: &EnabledPlugins) -> Result<(), Failure> {
        let mut lines = Vec::new();
        for name in
            require_supported(names).map_err(|error| failure(Exit::Unavailable, error.text))?
        {
            if enabled.state(&name) == State::Off {
                let text = format!("plugin {name} is not enabled");
                return Err(failure(Exit::Unavailable, text));
            }
            lines.push(format!("Plugin {name} is enabled\n"));
        }
        self.print_result(&json!({"result": "ok"}), &lines.concat());
        Ok(())
    }

    /// Prints `value` if a formatter is selected, which can only be JSON, and otherwise `text`.
    fn print_result(&self, value: &Value, text: &str) {
        match self.formatter {
            Some(_) => print(&format!("{value}\n")),
            None => print(text),
        }
    }
}

/// Returns the plugins whose listeners are open after the reload, or `None` if no server can be
/// asked for one.
fn reload_local_server(node: Option<String>) -> Result<Option<BTreeSet<&'static str>>, Failure> {
    let client = menzil_ctl::client_for_data_dir(&menzil_ctl::usual_folder(), RELOAD_TIMEOUT);
    let is_local_server = |node: String| {
        let words = ["--silent", "--node", &node, "await_startup"].map(Into::into);
        super::rabbitmqctl("rabbitmqctl", words.into()).is_ok()
    };
    let node = node.or_else(super::rabbitmq_server::default_node);
    if client.get(&["whoami"]).is_err() || !node.is_none_or(is_local_server) {
        return Ok(None);
    }
    match client.post(&["reload"], &json!({})).optional() {
        Ok(None) => Ok(None),
        Ok(Some(response)) => {
            let listeners = response.get("listeners").and_then(Value::as_array);
            let names: Vec<_> = listeners
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .collect();
            Ok(Some(plugins_of_listeners(&names)))
        }
        Err(error) => Err(failure(
            Exit::SOFTWARE,
            format!(
                "the file was changed, but the server was not: {error}\nCorrect that, and run \
                 `menzil ctl reload`."
            ),
        )),
    }
}

/// Whether a plugin is another one or needs it, so that it is disabled with it.
fn depends_on(name: &str, other: &str) -> bool {
    let Some(feature) = other.strip_prefix("rabbitmq_") else {
        return name == other;
    };
    name == other
        || name.starts_with(&format!("rabbitmq_web_{feature}"))
        || name == format!("{other}_management")
        || name == format!("{other}_examples")
        || (name == "rabbitmq_prometheus" && matches!(feature, "management_agent" | "web_dispatch"))
        || (matches!(feature, "management" | "management_agent" | "web_dispatch")
            && (name.ends_with("_management")
                || name == "rabbitmq_top"
                || name == "rabbitmq_tracing"))
}

/// The plugins that can be enabled.
fn supported_plugins() -> impl Iterator<Item = &'static str> {
    plugins::all().filter(|name| plugins::support(name) != Support::Missing)
}

/// Fails if Menzil lacks one of the plugins, and warns about those that are inactive.
fn require_supported(names: &[String]) -> Result<BTreeSet<String>, Failure> {
    for name in names {
        match plugins::support(name) {
            Support::BuiltIn => {}
            Support::Inactive => warn(&format!(
                "{name} is inactive: it can be enabled and configured, but has no effect in Menzil"
            )),
            Support::Missing if name == plugins::TRUST_STORE_PLUGIN => warn(&format!(
                "{name} needs trust_store.directory in rabbitmq.conf, and applies after a restart"
            )),
            Support::Missing => {
                let text = format!(
                    "plugin {name:?} is not available: Menzil cannot load plugins, and \
                     `rabbitmq-plugins list` shows those that are built in"
                );
                return Err(failure(Exit::SOFTWARE, text));
            }
        }
    }
    Ok(names.iter().cloned().collect())
}

fn failure(exit: Exit, text: String) -> Failure {
    Failure {
        text,
        code: exit as u8,
    }
}

fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "menzil: warning: {text}");
}

const RELOAD_TIMEOUT: Duration = Duration::from_mins(1);

const LEGEND: &str = concat!(
    " Configured: E = explicitly enabled; e = implicitly enabled\n",
    " | Status: * = provided by Menzil\n",
    " |/\n",
);
