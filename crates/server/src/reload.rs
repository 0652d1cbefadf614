//! Reloads users, anonymous access, TLS files, topic rules (the MQTT access control lists) and the
//! redirection of MQTT clients on SIGHUP, and turns listeners on or off. If any of them cannot be
//! loaded, nothing changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_base::config::{self, Address, Anonymous, Listener, Settings, Sources};
use menzil_base::{log, trial};
use menzil_node::auth::sessions::{TopicRules, review};
use menzil_node::driver::Node;
use menzil_node::driver::reloads::ReloadOutcome;
use toml::{Table, Value};

use crate::serving::Serving;

/// The settings that the last reload has applied, by listener. It is empty before the first reload.
pub(crate) type AppliedSettings = BTreeMap<String, Settings>;

/// Reloads the settings and logs the outcome. This reads files, so it must not run on a
/// connection's task.
pub(crate) async fn reload(
    node: &Node,
    serving: &mut Serving,
    sources: &Sources,
    applied: &mut AppliedSettings,
) -> ReloadOutcome {
    let error = try_reload(node, serving, sources, applied).await.err();
    node.unapplied_configuration
        .lock()
        .reload_error
        .clone_from(&error);
    if let Some(reason) = error {
        log::error(
            "configuration not reloaded; keeping the previous settings",
            &[("why", &reason)],
        );
        return Err(reason);
    }
    log::info("reloaded users, topic rules, redirections and TLS", &[]);
    Ok(serving.open_listener_names())
}

async fn try_reload(
    node: &Node,
    serving: &mut Serving,
    sources: &Sources,
    applied: &mut AppliedSettings,
) -> Result<(), String> {
    let mut settings = config::load(sources).map_err(|error| error.to_string())?;
    if trial::is_active() {
        crate::trial::restrict(&mut settings);
    }
    let listeners = settings_by_running_listener(&node.settings, &settings, applied)?;
    // An MQTT listener can have its own users and topic rules, which are stored under a name called
    // its scope. Running listeners keep their scopes, so after a change they would get the wrong
    // users and rules, or none.
    if scopes(&settings)? != scopes(&node.settings)? {
        let reason = "the listeners that have their own files or mount point have changed: restart";
        return Err(reason.to_owned());
    }
    let rules = TopicRules::load(&settings)?.map(Arc::new);
    let tls = node.tls.prepare(&settings)?;
    let changes = Changes::between(&node.settings, serving, &settings)?;
    let switches = Serving::prepare(&settings, &changes.switched_listeners).await?;
    let previous_users = node.users.table();

    // This is the last step that can fail, and the first that changes anything.
    node.users.reload(&settings)?;
    node.tls.replace(tls);
    menzil_base::tls::allow_expired_ca(settings.tls_allow_expired_ca);
    node.maintenance.set_redirect(settings.mqtt_redirect);
    for (name, service) in serving.services() {
        service.reload(listeners.get(name).unwrap_or(&settings), rules.clone());
    }
    *applied = listeners;

    node.topic_rules.lock().clone_from(&rules);
    for connection in node.connections.lock().values() {
        connection.request_permission_check();
    }
    // Keep the MQTT sessions of removed users from expiring, and apply the new rules to the
    // sessions that have no connection.
    review::hold_sessions_of_removed(node, &previous_users);
    review::after_reload(node, rules.as_deref());

    serving.apply(switches).await;
    for key in &changes.after_restart {
        log::warn("a changed setting needs a restart", &[("setting", key)]);
    }
    Ok(())
}

/// Returns the new settings of each running listener. A listener is found by its address, because the
/// name of one in `mosquitto.conf` depends on its options.
fn settings_by_running_listener(
    running: &Settings,
    reloaded: &Settings,
    applied: &AppliedSettings,
) -> Result<AppliedSettings, String> {
    let listeners = reloaded.listeners()?;
    let mut by_name = BTreeMap::new();
    for old in running.listeners()? {
        let same = listeners
            .iter()
            .filter(|new| new.address == old.address && new.protocol == old.protocol)
            .min_by_key(|new| new.name != old.name);
        let mut settings = match same {
            // Certificates and client CAs are stored by name.
            Some(new)
                if new.name != old.name && old.is_tls && old.address.host_and_port().is_some() =>
            {
                return Err(format!(
                    "the TLS listener on {} has changed: restart",
                    old.address
                ));
            }
            Some(new) => new.settings.clone(),
            None => listeners
                .iter()
                .find(|new| new.name == old.name)
                .map_or(reloaded, |new| &new.settings)
                .clone(),
        };
        if same.is_none_or(|new| has_other_restrictions(&old, new)) {
            limit_anonymous_access(
                &mut settings,
                applied.get(&old.name).unwrap_or(&old.settings),
            );
        }
        by_name.insert(old.name, settings);
    }
    Ok(by_name)
}

/// Whether the limits on anonymous clients have changed in a way that needs a restart.
fn has_other_restrictions(old: &Listener, new: &Listener) -> bool {
    old.is_tls != new.is_tls
        || old.settings.mqtt_anonymous_user != new.settings.mqtt_anonymous_user
        || old.settings.mqtt_virtual_host != new.settings.mqtt_virtual_host
        || old.settings.mqtt_exchange != new.settings.mqtt_exchange
        || old.settings.mqtt_certificate_login != new.settings.mqtt_certificate_login
}

/// Keeps a listener from gaining anonymous access that is meant for another address or other limits.
fn limit_anonymous_access(settings: &mut Settings, current: &Settings) {
    settings.mqtt_anonymous = match (current.mqtt_anonymous, settings.mqtt_anonymous) {
        (Anonymous::Never, _) | (_, Anonymous::Never) => Anonymous::Never,
        (Anonymous::Always, Anonymous::Always) => Anonymous::Always,
        (Anonymous::Loopback, _) | (_, Anonymous::Loopback) => Anonymous::Loopback,
    };
    settings.mqtt_unverified_users &= current.mqtt_unverified_users;
    settings.mqtt_unknown_as_anonymous &= current.mqtt_unknown_as_anonymous;
}

/// The changed settings that the services do not reload.
struct Changes {
    /// The listeners to turn on or off.
    switched_listeners: Vec<String>,
    after_restart: Vec<String>,
}

impl Changes {
    fn between(started: &Settings, serving: &Serving, reloaded: &Settings) -> Result<Self, String> {
        let mut running = restart_settings(started);
        let mut switched = Vec::new();
        let mut opened = Vec::new();
        for new in reloaded.listeners()? {
            // The listeners in `mqtt_listeners` have no setting of their own, and need a restart.
            let old = serving.listeners().find(|old| old.name == new.name);
            let (Some(old), Some(value)) = (old, running.get_mut(&new.name)) else {
                continue;
            };
            *value = old.address.to_string().into();
            match (old.address == Address::off(), new.address == Address::off()) {
                (true, false) => opened.push(new.name),
                (false, true) => switched.push(new.name),
                (true, true) | (false, false) => {}
            }
        }
        let mut after_restart: Vec<String> = restart_settings(reloaded)
            .into_iter()
            .filter(|(key, value)| running.get(key) != Some(value))
            .map(|(key, _)| key)
            .filter(|key| !switched.contains(key))
            .collect();
        // Another changed setting might restrict a new listener, which then waits for the restart.
        if after_restart.iter().all(|key| opened.contains(key)) {
            switched.append(&mut after_restart);
        }
        Ok(Self {
            switched_listeners: switched,
            after_restart,
        })
    }
}

/// Identifies an MQTT listener that has its own users, topic rules or mount point (topic prefix). A
/// reload must not change these fields.
#[derive(PartialEq)]
struct ListenerScope {
    /// The name under which the listener's own users and rules are stored.
    scope: String,
    address: String,
    mount_point: String,
}

fn scopes(settings: &Settings) -> Result<Vec<ListenerScope>, String> {
    let mut scopes = Vec::new();
    for listener in settings.scoped_listeners()? {
        scopes.push(ListenerScope {
            scope: listener.scope,
            address: listener.address.to_string(),
            mount_point: listener.mount_point,
        });
    }
    Ok(scopes)
}

/// Returns the settings that only a restart changes, as a table for comparison.
fn restart_settings(settings: &Settings) -> Table {
    let mut table = Table::try_from(settings).unwrap_or_default();
    table.retain(|key, _| !config::is_reloadable(key));
    // A listener's overrides have the names of the general settings without the prefix `mqtt_`.
    if let Some(Value::Table(listeners)) = table.get_mut("mqtt_listeners") {
        for (_, listener) in listeners {
            if let Value::Table(overrides) = listener {
                overrides.retain(|key, _| !config::is_reloadable(&format!("mqtt_{key}")));
            }
        }
    }
    table
}
