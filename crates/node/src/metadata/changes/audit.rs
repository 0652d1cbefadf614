//! Logs catalog changes and their authors under RabbitMQ's event names.
//!
//! Invariant: password hashes and parameter values are never reported.
//!
//! A *link* is a shovel, a federation upstream or an MQTT bridge. An *ingest rule* selects messages
//! to store in a database.

use menzil_base::log::{self, Field};
use menzil_model::{Name, text_of};

use crate::driver::Node;
use crate::metadata::catalog::{Catalog, link};

/// Receives the event name and the fields of a change.
type Report<'a> = dyn FnMut(&'static str, &[Field<'_>]) + 'a;

/// Logs each change, and raises its event. `before` is the previous catalog, and `changed` is the
/// new one, whose sections list the changed entries.
pub(super) fn log_changes(node: &Node, author: &Name, before: &Catalog, changed: &Catalog) {
    let mut count = 0;
    let mut report = |event: &'static str, fields: &[Field<'_>]| {
        let mut fields = fields.to_vec();
        fields.push(("user_who_performed_action", author));
        node.events.raise(event, &fields);
        count += 1;
        if count <= LOG_LINES_MAX {
            log::info(event, &fields);
        }
    };
    for_each_change(before, changed, &mut report);
    if count > LOG_LINES_MAX {
        log::info(
            "too many changes to log individually",
            &[("changes", &count)],
        );
    }
}

/// Calls `report` with the event name and the fields of each change in `changed`.
pub(super) fn for_each_change(before: &Catalog, changed: &Catalog, report: &mut Report<'_>) {
    report_users(before, changed, report);
    report_vhosts(before, changed, report);
    report_permissions(changed, report);
    report_parameters(changed, report);
    report_link_pauses(before, changed, report);
    report_ingest_rules(changed, report);
    report_global_parameters(changed, report);
}

fn report_users(before: &Catalog, changed: &Catalog, report: &mut Report<'_>) {
    for ([name], user) in changed.users.changes() {
        let Some(user) = user else {
            report("user.deleted", &[("name", name)]);
            continue;
        };
        let old = before.users.get([name]);
        // A user's `serial` changes with every new password.
        match old {
            None => report("user.created", &[("name", name)]),
            Some(old) if old.serial != user.serial => {
                report("user.password.changed", &[("name", name)]);
            }
            Some(_) => {}
        }
        if old.is_none_or(|old| old.tags != user.tags) {
            report(
                "user.tags.set",
                &[("name", name), ("tags", &user.tags.join(","))],
            );
        }
    }

    // The built-in `guest` has no entry in `users`, so only `deleted_default_users` shows its
    // deletion.
    for ([name], _) in changed.deleted_default_users.changes() {
        if before.users.get([name]).is_none() {
            report("user.deleted", &[("name", name)]);
        }
    }

    for ([name], limits) in changed.user_limits.changes() {
        let event = match limits {
            Some(_) => "user.limits.set",
            None => "user.limits.cleared",
        };
        report(event, &[("name", name)]);
    }
}

fn report_vhosts(before: &Catalog, changed: &Catalog, report: &mut Report<'_>) {
    for ([name], vhost) in changed.vhosts.changes() {
        let old = before.vhost(name.as_bytes());
        let event = match vhost {
            None => "vhost.deleted",
            Some(vhost) if vhost.is_added && !old.is_added => "vhost.created",
            Some(vhost) if vhost.limits == old.limits => "vhost.updated",
            Some(vhost) if vhost.limits.0.is_empty() => "vhost.limits.cleared",
            Some(_) => "vhost.limits.set",
        };
        report(event, &[("name", name)]);
    }
}

fn report_permissions(changed: &Catalog, report: &mut Report<'_>) {
    for ([user, vhost], permission) in changed.permissions.changes() {
        match permission.and_then(Option::as_ref) {
            None => report("permission.deleted", &[("user", user), ("vhost", vhost)]),
            Some(permission) => report(
                "permission.created",
                &[
                    ("user", user),
                    ("vhost", vhost),
                    ("configure", &permission.configure.text()),
                    ("write", &permission.write.text()),
                    ("read", &permission.read.text()),
                ],
            ),
        }
    }

    for ([user, vhost, exchange], permission) in changed.topic_permissions.changes() {
        let event = match permission {
            Some(_) => "topic.permission.created",
            None => "topic.permission.deleted",
        };
        report(
            event,
            &[("user", user), ("vhost", vhost), ("exchange", exchange)],
        );
    }
}

fn report_parameters(changed: &Catalog, report: &mut Report<'_>) {
    for ([vhost, component, name], value) in changed.parameters.changes() {
        let event = match value {
            Some(_) => "parameter.set",
            None => "parameter.cleared",
        };
        report(
            event,
            &[("vhost", vhost), ("component", component), ("name", name)],
        );
    }
}

fn report_link_pauses(before: &Catalog, changed: &Catalog, report: &mut Report<'_>) {
    for (key @ [vhost, component, name], state) in changed.links.changes() {
        let kind = text_of(component.as_bytes());
        let existed = before.parameters.get(key.each_ref()).is_some();
        let is_created_or_deleted = !existed || state.is_none();
        // The creation or deletion of a link was already reported as a change of its parameter.
        if link::is_link(&kind) && is_created_or_deleted {
            continue;
        }
        let was_paused = link::is_paused(&kind, before.links.get(key.each_ref()));
        let is_paused = link::is_paused(&kind, state);
        let event = match (was_paused, is_paused) {
            (false, true) => "link.paused",
            (true, false) => "link.resumed",
            _ => continue,
        };
        report(
            event,
            &[("vhost", vhost), ("component", component), ("name", name)],
        );
    }
}

fn report_ingest_rules(changed: &Catalog, report: &mut Report<'_>) {
    for ([vhost, name], rule) in changed.ingest_rules.changes() {
        let event = match rule {
            Some(_) => "ingest.rule.set",
            None => "ingest.rule.cleared",
        };
        report(event, &[("vhost", vhost), ("name", name)]);
    }
}

fn report_global_parameters(changed: &Catalog, report: &mut Report<'_>) {
    for ([name], value) in changed.global_parameters.changes() {
        let event = match value {
            Some(_) => "parameter.set",
            None => "parameter.cleared",
        };
        report(event, &[("component", &"global"), ("name", name)]);
    }
}

/// The most log lines for one change, which may be a whole import.
const LOG_LINES_MAX: usize = 100;
