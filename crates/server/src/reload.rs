//! Reloads users, anonymous access, TLS files, topic rules (the MQTT access control lists), the
//! limits and redirection of MQTT clients and the log's settings on SIGHUP, and turns listeners on or
//! off. If any of them except a destination of the log cannot be loaded, nothing changes.

mod changes;
mod successors;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use menzil_base::config::{self, Anonymous, FileKind, Listener, Protocol, Settings, Sources};
use menzil_base::{log, trial};
use menzil_node::auth::login;
use menzil_node::auth::sessions::{TopicRules, review};
use menzil_node::driver::Node;
use menzil_node::driver::reloads::{self, ReloadOutcome, Reloaded};

use self::changes::Changes;
use self::successors::{Succession, is_on, limit_anonymous_access};
use crate::serving::Serving;

/// What the start or the last reload has applied.
pub(crate) struct Applied {
    settings: Settings,
    /// The listeners by their names at the start. It is empty before the first reload.
    listeners: BTreeMap<String, Listener>,
    file_at_start: FileKind,
}

impl Applied {
    pub(crate) fn at_start(settings: &Settings, sources: &Sources) -> Self {
        Self {
            settings: settings.clone(),
            listeners: BTreeMap::new(),
            file_at_start: sources.file_kind(),
        }
    }

    /// Returns the reloaded form of each running listener, by its name.
    fn reload_listeners(
        &self,
        successions: &[Succession<'_>],
        reloaded: &[Listener],
        file: FileKind,
    ) -> BTreeMap<String, Listener> {
        let mut by_name = BTreeMap::new();
        for succession in successions {
            let running = succession.running;
            let current = self.listeners.get(&running.name).unwrap_or(running);
            let mut listener = succession.reloaded_listener(current, reloaded);
            // Without any listener, mosquitto admits anonymous clients, but only from its start.
            let is_implicit = file == FileKind::Mosquitto
                && listener.settings.mqtt_anonymous == Anonymous::Loopback;
            if is_implicit {
                limit_anonymous_access(&mut listener, running);
            }
            if file == FileKind::Empty {
                limit_anonymous_access(&mut listener, current);
            }
            by_name.insert(running.name.clone(), listener);
        }
        by_name
    }

    /// Keeps the limits on `guest` and on the loopback users, which apply to every listener.
    fn keep_login_limits(&self, settings: &mut Settings) {
        settings.guest &= self.settings.guest;
        for user in &self.settings.loopback_users {
            if !settings.loopback_users.contains(user) {
                settings.loopback_users.push(user.clone());
            }
        }
    }

    /// Fails if other users or rules would replace those of an open listener that the settings no
    /// longer describe. They were meant for another address.
    fn check_kept_rules(
        &self,
        settings: &Settings,
        successions: &[Succession<'_>],
        listeners: &BTreeMap<String, Listener>,
        file: FileKind,
    ) -> Result<(), String> {
        let loses_topics = settings.mqtt_topics.is_empty() && !self.settings.mqtt_topics.is_empty();
        for succession in successions {
            let running = succession.running;
            let current = self.listeners.get(&running.name).unwrap_or(running);
            let is_undescribed =
                succession.is_outdated() || (file == FileKind::Empty && is_on(running));
            if is_undescribed
                && (running.protocol.accepts_mqtt() || running.protocol == Protocol::Resp)
                && let Some(new) = listeners.get(&running.name)
                && (loses_topics || replaces_restrictions(&current.settings, &new.settings))
            {
                return Err(format!(
                    "the listener on {} is no longer in the settings, and would lose its users or rules: restart",
                    running.address
                ));
            }
        }
        Ok(())
    }

    /// An MQTT listener can have its own users and topic rules, which are stored under a name called
    /// its scope. If the scopes change, a listener without a successor would get the wrong ones.
    fn check_scopes(
        &self,
        settings: &Settings,
        successions: &[Succession<'_>],
    ) -> Result<(), String> {
        let have_changed = scopes(settings)? != scopes(&self.settings)?;
        for succession in successions {
            let running = succession.running;
            let may_continue = match succession.successor() {
                Some(new) => new.mount_point == running.mount_point,
                None => !have_changed,
            };
            if running.protocol.accepts_mqtt() && !may_continue {
                return Err(format!(
                    "the listener on {} has another mount point, or was changed together with the \
                     files of listeners: restart",
                    running.address
                ));
            }
        }
        Ok(())
    }
}

/// Reloads the settings and logs the outcome. This reads files, so it must not run on a
/// connection's task.
pub(crate) async fn reload(
    node: &Node,
    serving: &mut Serving,
    sources: &Sources,
    applied: &mut Applied,
) -> ReloadOutcome {
    let outcome = Box::pin(try_reload(node, serving, sources, applied)).await;
    node.unapplied_configuration.lock().reload_error = outcome.as_ref().err().cloned();
    match &outcome {
        Ok(_) => log::info("reloaded users, topic rules, redirections and TLS", &[]),
        Err(reason) => log::error(
            "configuration not reloaded; keeping the previous settings",
            &[("why", reason)],
        ),
    }
    outcome
}

async fn try_reload(
    node: &Node,
    serving: &mut Serving,
    sources: &Sources,
    applied: &mut Applied,
) -> ReloadOutcome {
    check_copied_files(sources)?;
    let mut settings = config::load(sources).map_err(|error| error.to_string())?;
    if trial::is_active() {
        crate::trial::restrict(&mut settings);
    }
    let file = match sources.file_kind() {
        // Menzil's own file is empty once its last setting is removed.
        FileKind::Empty if applied.file_at_start != FileKind::Mosquitto => FileKind::Other,
        kind @ (FileKind::Empty | FileKind::Mosquitto | FileKind::Other) => kind,
    };
    let reloaded = settings.listeners()?;
    let running: Vec<_> = serving.listeners().collect();
    let successions = successors::match_listeners(&running, &reloaded, file);
    applied.check_scopes(&settings, &successions)?;
    // An empty mosquitto.conf is usually the result of a failed template.
    if file == FileKind::Empty || successions.iter().any(Succession::is_outdated) {
        applied.keep_login_limits(&mut settings);
    }
    let listeners = applied.reload_listeners(&successions, &reloaded, file);
    applied.check_kept_rules(&settings, &successions, &listeners, file)?;
    let rules = TopicRules::load(&settings)?.map(Arc::new);
    let disabled_logins = login::disabled_logins(&settings).map_err(|error| error.to_string())?;
    let tls_names = successors::tls_names(&successions);
    let tls = node.tls.prepare(&settings, &tls_names)?;
    let changes = Changes::between(&node.settings, &settings, &successions, &reloaded);
    let switches = Serving::prepare(&settings, &changes.switched_listeners).await?;
    let previous_users = node.users.table();

    // This is the last step that can fail, and the first that changes anything.
    node.users.reload(&settings)?;
    login::disable_logins(node, disabled_logins);
    node.tls.replace(tls);
    menzil_base::tls::allow_expired_ca(settings.tls_allow_expired_ca);
    node.maintenance.set_redirect(settings.mqtt_redirect);
    reloads::apply_to_vhosts(node, &settings);
    for (name, service) in serving.services() {
        if let Some(listener) = listeners.get(name) {
            service.reload(listener, rules.clone());
        }
    }
    log::reload(&applied.settings, &settings);
    applied.settings = settings;
    applied.listeners = listeners;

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
    if node.cluster.is_some() {
        log::info(
            "MQTT clients get the users and rules of their virtual host's leader, so reload every node",
            &[],
        );
    }
    Ok(Reloaded {
        listeners: serving.open_listener_names(),
        after_restart: changes.after_restart.into_iter().collect(),
    })
}

fn replaces_restrictions(old: &Settings, new: &Settings) -> bool {
    let is_replaced = |old: &Path, new: &Path| !old.as_os_str().is_empty() && old != new;
    is_replaced(&old.mqtt_password_file, &new.mqtt_password_file)
        || is_replaced(&old.mqtt_acl_file, &new.mqtt_acl_file)
        || is_replaced(
            &old.mqtt_dynamic_security_file,
            &new.mqtt_dynamic_security_file,
        )
        || !new
            .mqtt_client_id_prefix
            .starts_with(&old.mqtt_client_id_prefix)
}

/// The drop-in image gives the server copies of the files that only root can read. It lists each
/// original and its copy in a variable, one path on a line.
fn check_copied_files(sources: &Sources) -> Result<(), String> {
    let variable = sources
        .environment
        .iter()
        .find(|(name, _)| name == "MENZIL_COPIED_FILES");
    let paths: Vec<_> = variable.iter().flat_map(|(_, list)| list.lines()).collect();
    let modified = |path| {
        std::fs::metadata(path)
            .and_then(|file| file.modified())
            .ok()
    };
    for [original, copy] in paths.as_chunks().0 {
        if modified(original) != modified(copy) {
            return Err(format!(
                "{original} may have changed, but the server has only a copy: restart, or let its user read the files"
            ));
        }
    }
    Ok(())
}

/// Identifies an MQTT listener that has its own users, topic rules or mount point (topic prefix).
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
