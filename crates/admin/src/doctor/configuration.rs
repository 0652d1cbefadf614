//! Reports the parts of the configuration that are not in effect.

use menzil_node::driver::Node;

use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::format_count;

/// The most skipped entries that the finding names.
const NAMED_MAX: usize = 3;

pub(super) fn examine(node: &Node, report: &mut Report) {
    let unapplied = node.unapplied_configuration.lock().clone();
    let findings = [
        missing_cluster_finding(node),
        definitions_finding(&unapplied.skipped_definitions),
        unapplied.definitions_error.as_deref().map(import_finding),
        socket_finding(&unapplied.socket_errors),
        password_file_finding(node.users.table().unusable_hash_count()),
        dynamic_security_finding(node.users.table().skipped_entries()),
        unapplied.reload_error.as_deref().map(reload_finding),
    ];
    for finding in findings.into_iter().flatten() {
        report.add(Audience::MonitoringUsers, finding);
    }
}

fn missing_cluster_finding(node: &Node) -> Option<Finding> {
    let count = node.settings.cluster_size_hint;
    if node.cluster.is_some() || count <= 1 {
        return None;
    }
    let text = format!(
        "The configuration describes a cluster of {count} nodes, but this node serves alone. It shares \
         no queues or users with the others, and its messages have no second copy."
    );
    let fix = "RabbitMQ's `cluster_formation` keys do not form a cluster. On every node, set \
               `MENZIL_CLUSTER=THIS_HOST:25672`, `MENZIL_CLUSTER_PEERS=HOST1:25672,HOST2:25672,…` and \
               the same `MENZIL_CLUSTER_SECRET`. Run `menzil cluster init --cluster THIS_HOST:25672` on the stopped \
               node whose data you keep, and give the others empty data directories. For a single node, set \
               `MENZIL_CLUSTER_SIZE_HINT=1`.";
    let finding = Finding::new(Kind::NotApplied, "cluster_peers", text, fix.to_owned());
    Some(finding.serious_if(true))
}

fn definitions_finding(skipped: &[String]) -> Option<Finding> {
    let named = skipped.get(..skipped.len().min(NAMED_MAX))?;
    if named.is_empty() {
        return None;
    }
    let text = format!(
        "The start left out {} from the definitions, and imported the rest: {}.",
        format_count(skipped.len() as u64, "item"),
        named.join("; ")
    );
    let fix = "The log lists all of them. Correct the file, and restart the server. An existing queue \
               or exchange keeps its arguments; change those with a policy.";
    Some(Finding::new(
        Kind::NotApplied,
        "definitions",
        text,
        fix.to_owned(),
    ))
}

fn import_finding(reason: &str) -> Finding {
    let text = format!(
        "This node has imported none of its definitions, so the previous users and permissions still apply: {reason}."
    );
    let fix = "Correct the file, and restart the node.";
    Finding::new(Kind::NotApplied, "definitions", text, fix.to_owned()).serious_if(true)
}

fn socket_finding(errors: &[String]) -> Option<Finding> {
    let text = format!(
        "The server has started without {}: {}.",
        format_count(errors.len() as u64, "Unix socket"),
        errors.first()?
    );
    let fix = "Correct the path or its directory, and restart the server.";
    Some(Finding::new(Kind::NotApplied, "mqtt_listeners", text, fix.to_owned()).serious_if(true))
}

fn password_file_finding(count: usize) -> Option<Finding> {
    if count == 0 {
        return None;
    }
    let text = format!(
        "The password file has no usable hash for {}, who cannot log in with a password.",
        format_count(count as u64, "user")
    );
    let fix = "The log names the lines. Set those passwords with `mosquitto_passwd`, and send SIGHUP to the server.";
    Some(Finding::new(
        Kind::NotApplied,
        "mqtt_password_file",
        text,
        fix.to_owned(),
    ))
}

fn dynamic_security_finding(skipped: &[String]) -> Option<Finding> {
    let named = skipped.get(..skipped.len().min(NAMED_MAX))?;
    if named.is_empty() {
        return None;
    }
    let text = format!(
        "The dynamic security file is applied without {}: {}.",
        format_count(skipped.len() as u64, "item"),
        named.join("; ")
    );
    let fix = "The log lists all of them. Correct the file, and send SIGHUP to the server.";
    Some(Finding::new(
        Kind::NotApplied,
        "mqtt_dynamic_security_file",
        text,
        fix.to_owned(),
    ))
}

fn reload_finding(reason: &str) -> Finding {
    let text = format!(
        "The last reload has failed, so the previous users, rules and certificates still apply: {reason}."
    );
    let fix = "Correct the configuration, and send SIGHUP to the server again.";
    Finding::new(Kind::NotApplied, "reload", text, fix.to_owned())
}
