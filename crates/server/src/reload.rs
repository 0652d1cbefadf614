//! Reloads users, TLS files, topic rules and redirections on SIGHUP: all of them, or none.

use std::sync::Arc;

use menzil_base::config::{self, Settings, Sources};
use menzil_base::log;
use menzil_node::auth::sessions::{TopicRules, review};
use menzil_node::driver::Node;

use toml::{Table, Value};

use crate::listeners::Services;

/// Logs the outcome. It reads files, so it must not run on a connection's task.
pub(crate) fn reload(node: &Node, services: &Services, sources: &Sources) {
    match try_reload(node, services, sources) {
        Ok(()) => log::info("reloaded users, topic rules, redirections and TLS", &[]),
        Err(why) => log::error(
            "configuration not reloaded; keeping the previous settings",
            &[("why", &why)],
        ),
    }
}

fn try_reload(node: &Node, services: &Services, sources: &Sources) -> Result<(), String> {
    let settings = config::load(sources).map_err(|error| error.to_string())?;
    let listeners = settings.listeners()?;
    // A running listener would otherwise get another listener's users and rules, or none.
    if scopes(&settings)? != scopes(&node.settings)? {
        let why = "the listeners that have their own files or mount point have changed: restart";
        return Err(why.to_owned());
    }
    let rules = TopicRules::load(&settings)?.map(Arc::new);
    let tls = node.tls.prepare(&settings)?;
    let previous_users = node.users.table();
    // This is the last step that can fail, and the first that changes anything.
    node.users.reload(&settings)?;
    node.tls.replace(tls);
    menzil_base::tls::allow_expired_ca(settings.tls_allow_expired_ca);
    node.maintenance.set_redirect(settings.mqtt_redirect);
    for (name, service) in services {
        let own = listeners
            .iter()
            .find(|one| one.name == *name)
            .map_or(&settings, |one| &one.settings);
        service.reload(own, rules.clone());
    }
    node.topic_rules.lock().clone_from(&rules);
    for link in node.connections.lock().values() {
        link.request_permission_check();
    }
    review::hold_sessions_of_removed(node, &previous_users);
    review::after_reload(node, rules.as_deref());
    let running = fixed(&node.settings);
    for (key, value) in fixed(&settings) {
        if running.get(&key) != Some(&value) {
            log::warn("a changed setting needs a restart", &[("setting", &key)]);
        }
    }
    Ok(())
}

fn scopes(settings: &Settings) -> Result<Vec<(String, String, String)>, String> {
    let all = settings.scoped_listeners()?.into_iter();
    Ok(all
        .map(|one| (one.scope, one.address.to_string(), one.mount_point))
        .collect())
}

/// The settings that only a restart changes.
fn fixed(settings: &Settings) -> Table {
    let mut all = Table::try_from(settings).unwrap_or_default();
    all.retain(|key, _| !RELOADED.contains(&key));
    let listeners = all.get_mut("mqtt_listeners").and_then(Value::as_table_mut);
    for own in listeners
        .into_iter()
        .flatten()
        .filter_map(|(_, own)| own.as_table_mut())
    {
        own.retain(|key, _| !RELOADED.contains(&format!("mqtt_{key}").as_str()));
    }
    all
}

const RELOADED: &[&str] = &[
    "users",
    "guest",
    "loopback_users",
    "mqtt_password_file",
    "mqtt_topics",
    "mqtt_acl_file",
    "mqtt_dynamic_security_file",
    "mqtt_redirect",
    "mqtt_server_reference",
    "tls_certificate",
    "tls_key",
    "tls_key_password",
    "tls_client_ca",
    "tls_client_certificates",
    "tls_client_crl",
    "tls_client_depth",
    "tls_allow_expired_ca",
    "tls_client_id_from",
    "tls_client_optional",
    "tls_versions",
    "tls_ciphers",
    "tls_login_from",
    "tls_login_san_type",
    "tls_login_san_index",
    "tls_listeners",
];
