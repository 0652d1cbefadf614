//! Finds the listeners that a reload opens or closes, and the changed settings that it cannot apply.

use std::collections::BTreeSet;

use menzil_base::config::{self, Listener, Settings};
use toml::Table;

use super::successors::{Outcome, Succession, is_built_in, is_on};

#[derive(Default)]
pub(super) struct Changes {
    /// The listeners to turn on or off.
    pub(super) switched_listeners: Vec<String>,
    pub(super) after_restart: BTreeSet<String>,
}

impl Changes {
    pub(super) fn between(
        started: &Settings,
        reloaded: &Settings,
        successions: &[Succession<'_>],
        listeners: &[Listener],
    ) -> Self {
        let mut changes = Self::default();
        changes.compare(started, reloaded, listeners);
        let mut opened = Vec::new();
        let mut served = Vec::new();
        for Succession { running, outcome } in successions {
            let name = running.name.clone();
            match outcome {
                Outcome::Continues(new) if is_on(running) => {
                    changes.compare(&running.settings, &new.settings, listeners);
                    served.push(&new.name);
                }
                Outcome::Opens(new) if is_built_in(running) => {
                    opened.push(name);
                    served.push(&new.name);
                }
                Outcome::Closes if is_on(running) => changes.switched_listeners.push(name),
                Outcome::Outdated => changes.after_restart.extend([name]),
                Outcome::Continues(_) | Outcome::Opens(_) | Outcome::Closes => {}
            }
        }
        let added = listeners
            .iter()
            .filter(|new| is_on(new) && !served.contains(&&new.name));
        changes
            .after_restart
            .extend(added.map(|new| new.name.clone()));

        // Another changed setting might restrict a new listener, which then waits for the restart.
        if changes.after_restart.is_empty() {
            changes.switched_listeners.append(&mut opened);
        }
        changes.after_restart.extend(opened);
        changes
    }

    /// Adds the settings that differ and need a restart, except those that define listeners.
    fn compare(&mut self, old: &Settings, new: &Settings, listeners: &[Listener]) {
        let old = Table::try_from(old).unwrap_or_default();
        for (key, value) in Table::try_from(new).unwrap_or_default() {
            let defines_listeners =
                key == "mqtt_listeners" || listeners.iter().any(|listener| listener.name == key);
            if old.get(&key) != Some(&value) && !config::is_reloadable(&key) && !defines_listeners {
                self.after_restart.insert(key);
            }
        }
    }
}
