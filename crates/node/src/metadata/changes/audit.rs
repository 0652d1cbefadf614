//! Logs catalog changes and their authors under RabbitMQ's event names.
//!
//! Invariant: password hashes and parameter values are never reported.

use menzil_base::log::{self, Field};
use menzil_model::{Name, text_of};

use crate::driver::Node;
use crate::metadata::catalog::{Catalog, link};

/// Logs each change in `changed`, and raises its event.
pub(super) fn log_changes(node: &Node, by: &Name, before: &Catalog, changed: &Catalog) {
    let mut count = 0;
    let mut tell = |event: &'static str, fields: &[Field<'_>]| {
        let fields = [fields, &[("user_who_performed_action", by as _)]].concat();
        node.events.raise(event, &fields);
        count += 1;
        if count <= LOGGED_MAX {
            log::info(event, &fields);
        }
    };
    for_each_change(before, changed, &mut tell);
    if count > LOGGED_MAX {
        log::info(
            "too many changes to log individually",
            &[("changes", &count)],
        );
    }
}

/// Calls `tell` with the event name and the fields of each change in `changed`.
pub(super) fn for_each_change(
    before: &Catalog,
    changed: &Catalog,
    tell: &mut dyn FnMut(&'static str, &[Field<'_>]),
) {
    for ([name], user) in changed.users.changes() {
        let Some(user) = user else {
            tell("user.deleted", &[("name", name)]);
            continue;
        };
        let old = before.users.get([name]);
        match old {
            None => tell("user.created", &[("name", name)]),
            Some(old) if old.serial != user.serial => {
                tell("user.password.changed", &[("name", name)]);
            }
            Some(_) => {}
        }
        if old.is_none_or(|old| old.tags != user.tags) {
            tell(
                "user.tags.set",
                &[("name", name), ("tags", &user.tags.join(","))],
            );
        }
    }
    for ([name], _) in changed.retired.changes() {
        if before.users.get([name]).is_none() {
            tell("user.deleted", &[("name", name)]);
        }
    }
    for ([name], limits) in changed.user_limits.changes() {
        tell(
            limits.map_or("user.limits.cleared", |_| "user.limits.set"),
            &[("name", name)],
        );
    }
    for ([name], vhost) in changed.vhosts.changes() {
        let old = before.vhost(name.as_bytes());
        let event = match vhost {
            None => "vhost.deleted",
            Some(vhost) if vhost.is_added && !old.is_added => "vhost.created",
            Some(vhost) if vhost.limits == old.limits => "vhost.updated",
            Some(vhost) if vhost.limits.0.is_empty() => "vhost.limits.cleared",
            Some(_) => "vhost.limits.set",
        };
        tell(event, &[("name", name)]);
    }
    for ([user, vhost], permission) in changed.permissions.changes() {
        match permission.and_then(Option::as_ref) {
            None => tell("permission.deleted", &[("user", user), ("vhost", vhost)]),
            Some(given) => tell(
                "permission.created",
                &[
                    ("user", user),
                    ("vhost", vhost),
                    ("configure", &given.configure.text()),
                    ("write", &given.write.text()),
                    ("read", &given.read.text()),
                ],
            ),
        }
    }
    for ([user, vhost, exchange], given) in changed.topic_permissions.changes() {
        let event = given.map_or("topic.permission.deleted", |_| "topic.permission.created");
        tell(
            event,
            &[("user", user), ("vhost", vhost), ("exchange", exchange)],
        );
    }
    for ([vhost, component, name], value) in changed.parameters.changes() {
        let event = value.map_or("parameter.cleared", |_| "parameter.set");
        tell(
            event,
            &[("vhost", vhost), ("component", component), ("name", name)],
        );
    }
    for (key @ [vhost, component, name], state) in changed.links.changes() {
        let kind = text_of(component.as_bytes());
        let existed = before.parameters.get(key.each_ref()).is_some();
        if link::is_link(&kind) && !(existed && state.is_some()) {
            continue;
        }
        let states = [before.links.get(key.each_ref()), state];
        let event = match states.map(|state| link::is_paused(&kind, state)) {
            [false, true] => "link.paused",
            [true, false] => "link.resumed",
            _ => continue,
        };
        tell(
            event,
            &[("vhost", vhost), ("component", component), ("name", name)],
        );
    }
    for ([vhost, name], rule) in changed.ingest_rules.changes() {
        let event = rule.map_or("ingest.rule.cleared", |_| "ingest.rule.set");
        tell(event, &[("vhost", vhost), ("name", name)]);
    }
    for ([name], value) in changed.global_parameters.changes() {
        let event = value.map_or("parameter.cleared", |_| "parameter.set");
        tell(event, &[("component", &"global"), ("name", name)]);
    }
}

/// The most log lines for one change, which may be a whole import.
const LOGGED_MAX: usize = 100;
