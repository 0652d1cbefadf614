//! Reads and writes RabbitMQ's `enabled_plugins` file, and derives the state of each plugin.
//!
//! The features of supported plugins are built into Menzil. The file affects whether the listeners
//! of plugins such as `rabbitmq_mqtt` are opened.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use menzil_ctl::Exit;
use menzil_server::config::plugins::{self, Support};
use menzil_server::config::{self, Address, Settings};

use super::{failure, supported_plugins, warn};
use crate::Failure;
use crate::aliases::Launcher;
use crate::cli::ServerArguments;

const PATH_VARIABLE: &str = "RABBITMQ_ENABLED_PLUGINS_FILE";

/// Selects the settings of a listener without and with TLS.
type Addresses = fn(&Settings) -> [&Address; 2];

/// The plugins that need a listener.
const LISTENERS: [(&str, Addresses); 7] = [
    ("rabbitmq_management", |settings| {
        [&settings.http, &settings.http_tls]
    }),
    ("rabbitmq_mqtt", |settings| {
        [&settings.mqtt, &settings.mqtt_tls]
    }),
    ("rabbitmq_stomp", |settings| {
        [&settings.stomp, &settings.stomp_tls]
    }),
    ("rabbitmq_web_stomp", |settings| {
        [&settings.stomp_ws, &settings.stomp_wss]
    }),
    ("rabbitmq_stream", |settings| {
        [&settings.stream, &settings.stream_tls]
    }),
    ("rabbitmq_web_mqtt", |settings| {
        [&settings.mqtt_ws, &settings.mqtt_wss]
    }),
    ("rabbitmq_prometheus", |settings| {
        [&settings.metrics, &settings.metrics_tls]
    }),
];

/// The content of the `enabled_plugins` file, and its effect on the listeners.
pub(super) struct EnabledPlugins {
    pub(super) path: PathBuf,
    /// The plugins that the file lists. If the file's directory does not exist, these are the
    /// implicitly enabled plugins instead.
    pub(super) names: BTreeSet<String>,
    /// The plugins for which `rabbitmq-server` would open a listener.
    listeners: BTreeSet<&'static str>,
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
        let variable = std::env::var_os(PATH_VARIABLE).filter(|path| !path.is_empty());
        let path = path
            .map(Path::to_owned)
            .or_else(|| variable.map(PathBuf::from))
            .unwrap_or_else(|| "/etc/rabbitmq/enabled_plugins".into());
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
        let mut enabled = Self {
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
        } else if plugins::support(name) == Support::BuiltIn && is_reachable {
            State::Implicit
        } else {
            State::Off
        }
    }

    /// The plugins whose listener opens or closes at the next start.
    pub(super) fn changed_listeners(&self, after: &Self) -> impl Iterator<Item = &'static str> {
        let plugins = LISTENERS.into_iter().map(|(plugin, _)| plugin);
        plugins.filter(move |name| {
            (self.state(name) == State::Off) != (after.state(name) == State::Off)
        })
    }

    /// Writes `names` as an Erlang list if they have changed, and returns the new state. The file
    /// is written in place, because it may be a mount point.
    pub(super) fn write(&self, names: &BTreeSet<String>) -> Result<Self, Failure> {
        let path = self.path.display();
        let is_changed = *names != self.names_before_change();
        // Enabling a plugin whose listener is already open changes nothing, but is still recorded.
        let needs_write = is_changed || *names != self.names;
        if needs_write && self.has_directory() {
            let atoms: Vec<_> = names.iter().map(String::as_str).collect();
            std::fs::write(&self.path, format!("[{}].\n", atoms.join(","))).map_err(|error| {
                failure(Exit::SOFTWARE, format!("cannot write {path}: {error}"))
            })?;
        } else if is_changed {
            warn(&format!(
                "the change is not recorded: create the directory of {path}, or set {PATH_VARIABLE}"
            ));
        }
        Self::read(Some(&self.path))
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
    let sources = crate::server::setting_sources(&ServerArguments::default());
    let settings = sources.ok().and_then(|mut sources| {
        sources
            .environment
            .retain(|(name, _)| name != PATH_VARIABLE);
        let file = (PATH_VARIABLE.to_owned(), path.display().to_string());
        sources.environment.push(file);
        config::load(&Launcher::rabbitmq_server().with_defaults(sources)).ok()
    });
    let settings = match settings {
        Some(settings) => settings,
        None if has_file => return BTreeSet::new(),
        None => Settings::default(),
    };
    LISTENERS
        .iter()
        .filter(|(_, addresses)| addresses(&settings) != [&Address::off(); 2])
        .map(|(plugin, _)| *plugin)
        .collect()
}
