//! Reads and writes RabbitMQ's `enabled_plugins` file, and derives the state of each plugin.
//!
//! The features of supported plugins are built into Menzil. The file affects whether the listeners
//! of plugins such as `rabbitmq_mqtt` are opened, and its comments record the disabled ways to log in.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use menzil_ctl::Exit;
use menzil_server::config::plugins::{self, Support};
use menzil_server::config::{self, Address, Settings};

use super::{failure, supported_plugins, warn};
use crate::Failure;
use crate::aliases::rabbitmq_server;

const PATH_VARIABLE: &str = "RABBITMQ_ENABLED_PLUGINS_FILE";

/// The plugins that need a listener, each with its settings without and with TLS.
const LISTENERS: [(&str, [&str; 2]); 7] = [
    ("rabbitmq_management", ["http", "http_tls"]),
    ("rabbitmq_mqtt", ["mqtt", "mqtt_tls"]),
    ("rabbitmq_stomp", ["stomp", "stomp_tls"]),
    ("rabbitmq_web_stomp", ["stomp_ws", "stomp_wss"]),
    ("rabbitmq_stream", ["stream", "stream_tls"]),
    ("rabbitmq_web_mqtt", ["mqtt_ws", "mqtt_wss"]),
    ("rabbitmq_prometheus", ["metrics", "metrics_tls"]),
];

/// The content of the `enabled_plugins` file, and its effect on the listeners.
pub(super) struct EnabledPlugins {
    pub(super) path: PathBuf,
    /// The plugins that the file lists. If the file's directory does not exist, these are the
    /// implicitly enabled plugins instead.
    pub(super) names: BTreeSet<String>,
    /// The plugins for which `rabbitmq-server` would open a listener.
    listeners: BTreeSet<&'static str>,
    /// The plugins for logins that are recorded as disabled.
    pub(super) disabled: BTreeSet<&'static str>,
    has_file: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The plugin is listed in the file.
    Explicit,
    /// The plugin works without being listed in the file.
    Implicit,
    Off,
}

impl EnabledPlugins {
    pub(super) fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let path = match path {
            Some(path) => path.to_owned(),
            None => {
                menzil_base::config::enabled_plugins_path(&rabbitmq_server::sources()?.environment)
                    .map_err(|error| failure(Exit::Data, error.to_string()))?
            }
        };
        let names = plugins::read(&path).map_err(|error| failure(Exit::Data, error.to_string()))?;
        // `MENZIL_DEFAULTS` is set in Menzil's container image. The image has no plugins file, but
        // replaces a RabbitMQ image in which these plugins are enabled.
        let image_plugins = || {
            ["rabbitmq_management", "rabbitmq_prometheus"]
                .map(str::to_owned)
                .to_vec()
        };
        let has_file = names.is_some();
        let names = names.or_else(|| std::env::var_os("MENZIL_DEFAULTS").map(|_| image_plugins()));
        let disabled = plugins::read_disabled(&path, names.as_deref().unwrap_or_default());
        let mut enabled = Self {
            disabled: disabled.into_iter().map(|(plugin, _)| plugin).collect(),
            names: names.into_iter().flatten().collect(),
            listeners: plugins_with_listeners(&path, has_file),
            has_file,
            path,
        };
        if !enabled.has_directory() {
            let working = supported_plugins().filter(|name| enabled.state(name) == State::Implicit);
            enabled.names = working.map(str::to_owned).collect();
        }
        Ok(enabled)
    }

    /// Returns the plugins that count as enabled when a command starts to edit the list. If there
    /// is no file yet, they include the plugins with open listeners, because a new file that
    /// omitted them would close those listeners.
    pub(super) fn names_before_change(&self) -> BTreeSet<String> {
        let mut names = self.names.clone();
        if !self.has_file {
            names.extend(self.listeners.iter().map(|name| (*name).to_owned()));
        }
        names
    }

    pub(super) fn state(&self, name: &str) -> State {
        let needs_listener = LISTENERS.iter().any(|(plugin, _)| *plugin == name);
        let is_reachable = !needs_listener || self.listeners.contains(name);
        if self.names.contains(name) {
            State::Explicit
        } else if plugins::support(name) == Support::BuiltIn
            && is_reachable
            && !self.disabled.contains(name)
        {
            State::Implicit
        } else {
            State::Off
        }
    }

    /// The plugins whose listener the change opens or closes.
    pub(super) fn changed_listeners(&self, after: &Self) -> impl Iterator<Item = &'static str> {
        let plugins = LISTENERS.into_iter().map(|(plugin, _)| plugin);
        plugins.filter(move |name| {
            (self.state(name) == State::Off) != (after.state(name) == State::Off)
        })
    }

    /// Returns the plugins for logins that are disabled if the list becomes `names`, by a command that
    /// also disables `named`.
    pub(super) fn disabled_after(
        &self,
        names: &BTreeSet<String>,
        named: &[String],
    ) -> BTreeSet<&'static str> {
        let is_disabled = |plugin: &&str| {
            let is_named = named.iter().any(|name| name == plugin);
            !names.contains(*plugin)
                && (is_named || self.names.contains(*plugin) || self.disabled.contains(plugin))
        };
        plugins::LOGIN_PLUGINS
            .into_iter()
            .map(|(plugin, _)| plugin)
            .filter(is_disabled)
            .collect()
    }

    /// Writes `names` as an Erlang list if anything has changed, and returns the new state. The file
    /// is written in place, because it may be a mount point.
    pub(super) fn write(
        &self,
        names: &BTreeSet<String>,
        disabled: &BTreeSet<&'static str>,
    ) -> Result<Self, Failure> {
        let path = self.path.display();
        let is_changed = *names != self.names_before_change() || *disabled != self.disabled;
        // Enabling a plugin whose listener is already open changes nothing, but is still recorded.
        let needs_write = is_changed || *names != self.names;
        if needs_write && self.has_directory() {
            let atoms: Vec<_> = names.iter().map(String::as_str).collect();
            let is_new = !self.path.exists();
            let mut text = format!("[{}].\n", atoms.join(","));
            text.extend(
                disabled
                    .iter()
                    .flat_map(|name| [plugins::DISABLED_COMMENT, name, "\n"]),
            );
            std::fs::write(&self.path, text).map_err(|error| {
                failure(Exit::SOFTWARE, format!("cannot write {path}: {error}"))
            })?;
            if is_new {
                self.give_to_owner_of_directory();
            }
        } else if is_changed {
            warn(&format!(
                "the change is not recorded: create the directory of {path}, or set {PATH_VARIABLE}"
            ));
        }
        Self::read(Some(&self.path))
    }

    /// Lets the server's user read and change a file that root has created. Other users cannot do this.
    fn give_to_owner_of_directory(&self) {
        if let Some(Ok(directory)) = self.path.parent().map(std::fs::metadata) {
            let _ = lchown(&self.path, Some(directory.uid()), Some(directory.gid()));
        }
    }

    fn has_directory(&self) -> bool {
        let directory = self.path.parent();
        directory.is_some_and(|directory| directory.as_os_str().is_empty() || directory.is_dir())
    }
}

/// Returns the plugins whose listeners the server would open with the plugins file at `path`.
///
/// Loading the settings can fail, for example while an image is built before its secrets exist. The
/// result is then empty if the file exists, and otherwise has the default listeners.
fn plugins_with_listeners(path: &Path, has_file: bool) -> BTreeSet<&'static str> {
    if !has_file && rabbitmq_server::is_further_node_selected() {
        return BTreeSet::new();
    }
    let settings = rabbitmq_server::sources().ok().and_then(|mut sources| {
        sources
            .environment
            .retain(|(name, _)| name != PATH_VARIABLE);
        let file = (PATH_VARIABLE.to_owned(), path.display().to_string());
        sources.environment.push(file);
        config::load(&sources).ok()
    });
    let settings = match settings {
        Some(settings) => settings,
        None if has_file => return BTreeSet::new(),
        None => Settings::default(),
    };
    let listeners = settings.listeners().unwrap_or_default();
    let open: Vec<_> = listeners
        .iter()
        .filter(|listener| listener.address != Address::off())
        .map(|listener| listener.name.as_str())
        .collect();
    plugins_of_listeners(&open)
}

/// Returns the plugins to which the named listeners belong.
pub(super) fn plugins_of_listeners(names: &[&str]) -> BTreeSet<&'static str> {
    LISTENERS
        .iter()
        .filter(|(_, settings)| settings.iter().any(|setting| names.contains(setting)))
        .map(|(plugin, _)| *plugin)
        .collect()
}
