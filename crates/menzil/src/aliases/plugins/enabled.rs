//! The `enabled_plugins` file, and which plugins work with it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use menzil_ctl::Exit;
use menzil_server::config::plugins::{self, Support};
use menzil_server::config::{self, Address, Settings};

use super::{failure, known, warn};
use crate::Failure;
use crate::aliases::Launcher;
use crate::cli::ServerArguments;

const VARIABLE: &str = "RABBITMQ_ENABLED_PLUGINS_FILE";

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

pub(super) struct Enabled {
    pub(super) path: PathBuf,
    /// The plugins in the file. Where there can be no file, those that work without one.
    pub(super) names: BTreeSet<String>,
    /// The plugins for which `rabbitmq-server` would open a listener.
    listeners: BTreeSet<&'static str>,
    has_file: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It is in the file.
    Explicit,
    /// It works without being in the file.
    Implicit,
    Off,
}

impl Enabled {
    pub(super) fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let variable = std::env::var_os(VARIABLE).filter(|path| !path.is_empty());
        let path = path
            .map(Path::to_owned)
            .or_else(|| variable.map(PathBuf::from))
            .unwrap_or_else(|| "/etc/rabbitmq/enabled_plugins".into());
        let names = plugins::read(&path).map_err(|error| failure(Exit::Data, error.to_string()))?;
        // The image has no file, but stands in for one of RabbitMQ's that has these plugins.
        let of_image = || {
            ["rabbitmq_management", "rabbitmq_prometheus"]
                .map(str::to_owned)
                .to_vec()
        };
        let has_file = names.is_some();
        let names = names.or_else(|| std::env::var_os("MENZIL_DEFAULTS").map(|_| of_image()));
        let mut enabled = Self {
            names: names.into_iter().flatten().collect(),
            listeners: listeners(&path, has_file),
            has_file,
            path,
        };
        if !enabled.has_directory() {
            let working = known().filter(|name| enabled.state(name) == State::Implicit);
            enabled.names = working.map(str::to_owned).collect();
        }
        Ok(enabled)
    }

    /// The names that a change starts from. A file closes the listeners of the plugins that it does
    /// not list, so a new one lists those that are open.
    pub(super) fn kept(&self) -> BTreeSet<String> {
        let mut names = self.names.clone();
        if !self.has_file {
            names.extend(self.listeners.iter().map(|name| (*name).to_owned()));
        }
        names
    }

    pub(super) fn state(&self, name: &str) -> State {
        let needs_listener = LISTENERS.iter().any(|(plugin, _)| *plugin == name);
        if self.names.contains(name) {
            State::Explicit
        } else if plugins::support(name) == Support::BuiltIn
            && (!needs_listener || self.listeners.contains(name))
        {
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

    /// Writes in place, since the file may be a mount point, and only if something changes.
    pub(super) fn write(&self, names: &BTreeSet<String>) -> Result<Self, Failure> {
        let path = self.path.display();
        let is_changed = *names != self.kept();
        if (is_changed || *names != self.names) && self.has_directory() {
            let atoms: Vec<_> = names.iter().map(String::as_str).collect();
            std::fs::write(&self.path, format!("[{}].\n", atoms.join(","))).map_err(|error| {
                failure(Exit::SOFTWARE, format!("cannot write {path}: {error}"))
            })?;
        } else if is_changed {
            warn(&format!(
                "the change is not recorded: create the directory of {path}, or set {VARIABLE}"
            ));
        }
        Self::read(Some(&self.path))
    }

    fn has_directory(&self) -> bool {
        let directory = self.path.parent();
        directory.is_some_and(|directory| directory.as_os_str().is_empty() || directory.is_dir())
    }
}

/// The settings may not load, as when an image is built before its secrets exist. Without a file,
/// the default listeners are then assumed to be open.
fn listeners(path: &Path, has_file: bool) -> BTreeSet<&'static str> {
    let sources = crate::server::sources(&ServerArguments::default());
    let settings = sources.ok().and_then(|mut sources| {
        sources.environment.retain(|(name, _)| name != VARIABLE);
        let file = (VARIABLE.to_owned(), path.display().to_string());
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
