//! Finds *links* (shovels, federation links and MQTT bridges) that are paused or failing, or that
//! forward only some of their messages.
//!
//! A link runs with the permissions of its *creator*, the user who defined it, and is *suspended*
//! while that user lacks them. A *finding* describes a problem and suggests a fix. [`Host`] is the
//! virtual host that is being checked.

use menzil_links::{BridgeObstacle, ErrorCause, Family, Link, Links, State};
use menzil_model::{Name, Value, text_of};
use menzil_node::metadata::catalog::link::{UPSTREAM, UPSTREAM_SET};

use super::Host;
use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::quoted;

const UPSTREAM_SET_LABEL: &str = "Upstream set";

pub(super) fn examine(links: &Links, report: &mut Report) {
    report_missing_vhosts(links, report);
    for link in links.list() {
        if let Some(finding) = link_finding(&link) {
            report.add(Audience::VirtualHost(link.key.vhost.clone()), finding);
        }
    }
}

fn report_missing_vhosts(links: &Links, report: &mut Report) {
    for (vhost, name) in links.links_with_missing_vhost() {
        let text = format!(
            "Link {} of the settings does not run, because there is no virtual host {}.",
            quoted(name),
            quoted(vhost)
        );
        let fix = "Correct its `vhost`, or create the virtual host with `menzil ctl add_vhost`.";
        let finding = Finding::new(
            Kind::LinkFailing,
            &text_of(name.as_bytes()),
            text,
            fix.to_owned(),
        );
        report.add(Audience::MonitoringUsers, finding);
    }
}

fn link_finding(link: &Link) -> Option<Finding> {
    let key = &link.key;
    let status = link.status();
    let name = text_of(key.name.as_bytes());
    let (subject, command) = subject_and_resume_command(link, &name);
    let cause = status.last_error_cause;
    let obstacle = status.bridge_obstacle;
    let (kind, text, fix) = match (status.state, status.last_error, status.blocked_reason) {
        (State::Paused, ..) => (
            Kind::LinkPaused,
            format!("{subject} is paused."),
            format!(
                "Start it with `menzil ctl {command}`, or delete it. Deleting a link also \
                 deletes the messages in its own queue, if it has one."
            ),
        ),
        // One finding about the trial covers all links.
        (State::Failed, ..) if cause == ErrorCause::Trial => return None,
        (State::Failed, Some((reason, _)), _) if cause == ErrorCause::Suspended => (
            Kind::Suspended,
            format!("{subject} moves no messages, because {reason}."),
            "Restore the creator's rights, or adopt the definition: as an administrator, \
             set it again with `menzil ctl set_parameter`. Its messages wait at the source."
                .to_owned(),
        ),
        (State::Failed, Some((reason, _)), _) if cause == ErrorCause::AccessDenied => (
            Kind::LinkFailing,
            format!(
                "{subject} moves no messages: {}.",
                reason.trim_end_matches('.')
            ),
            "Grant that user the permission with `menzil ctl set_permissions` or \
             `set_topic_permissions`, on the broker that refuses it. Its messages wait at \
             the source."
                .to_owned(),
        ),
        (State::Running, _, Some(reason)) if obstacle == Some(BridgeObstacle::Subscription) => (
            Kind::LinkFailing,
            format!("{subject} runs without a subscription: {reason}."),
            "Allow the subscription on the other broker, or correct its topic line. Until \
             then, messages that match only that line are not kept for the bridge."
                .to_owned(),
        ),
        (State::Starting | State::Running, _, Some(reason)) if obstacle == Some(BridgeObstacle::OtherBroker) => (
            Kind::LinkFailing,
            format!("{subject} has outgoing messages that wait: {reason}."),
            "Find out whether that broker blocks publishers, or the connection is too slow. Publishers \
             here wait once the bridge's session is nearly full. Pausing the bridge lets them \
             continue, but its session then drops messages at its limits."
                .to_owned(),
        ),
        (State::Running, _, Some(reason)) if obstacle == Some(BridgeObstacle::LocalBlock) => (
            Kind::LinkFailing,
            format!("{subject} moves no incoming messages: {}.", reason.trim_end_matches('.')),
            "Reduce the backlog that blocks publishers. Incoming messages wait at the other broker, \
             within its limits. Once the bridge's buffer is full, outgoing ones wait here too."
                .to_owned(),
        ),
        (State::Failed, Some((reason, _)), _) if key.kind.family() == Family::Bridge => (
            Kind::LinkFailing,
            format!("{subject} moves no messages: {}.", reason.trim_end_matches('.')),
            "Correct what the error names: a setting or the other broker. Outgoing messages wait in \
             the bridge's session. If that is nearly full and the other broker accepts connections, \
             their publishers wait too, until the bridge is paused."
                .to_owned(),
        ),
        (State::Failed, Some((reason, _)), _) | (State::Running, _, Some(reason)) => (
            Kind::LinkFailing,
            format!(
                "{subject} moves no messages: {}.",
                reason.trim_end_matches('.')
            ),
            "If the destination blocks publishers, reduce the backlog that causes that. Otherwise, \
             correct what the error names: a setting, its definition or the other broker. \
             Its messages wait at the source."
                .to_owned(),
        ),
        (State::Running, ..) if status.is_limited_to_one_hop => (
            Kind::LinkFailing,
            format!(
                "{subject} receives no messages that have crossed another link: max-hops is \
                 limited to 1, because loops are detected by cluster name."
            ),
            "Give each site its own name with `menzil ctl set_cluster_name NAME`, or set \
             max-hops to 1."
                .to_owned(),
        ),
        (State::Starting | State::Running | State::Failed, ..) => return None,
    };
    let mut finding = Finding::new(kind, &name, text, fix).serious_if(kind == Kind::Suspended);
    finding.link = Some(key.api_address());
    Some(finding)
}

/// Returns the phrase that names a link, and the `menzil ctl` command that resumes it.
fn subject_and_resume_command(link: &Link, name: &str) -> (String, &'static str) {
    let key = &link.key;
    let upstream = text_of(key.upstream.as_bytes());
    if key.kind.family() == Family::Bridge {
        (format!("MQTT bridge {}", quoted(name)), "resume_bridge")
    } else if key.kind.family() == Family::Shovel {
        (format!("Shovel {}", quoted(name)), "resume_shovel")
    } else {
        let kind = key.kind.name();
        let name = quoted(name);
        let upstream = quoted(&upstream);
        (
            format!("The federation link of {kind} {name} from upstream {upstream}"),
            // The caller supplies the outer pair of backticks.
            "resume_federation_upstream` or `resume_federation_set",
        )
    }
}

/// Reports the policies and sets that name an upstream or a set that does not exist.
pub(super) fn examine_upstream_references(host: &Host<'_>, report: &mut Report) {
    let vhost = &host.shard.name;
    let policies: Vec<_> = host
        .shard
        .inspect(|shard| shard.policies().cloned().collect());
    let catalog = host.node.catalog.read();
    // Reports the policy or set `name` if the parameter `referenced`, which it refers to, is
    // missing.
    let mut report_if_missing = |kind: &str, name: &Name, component: &str, referenced: &[u8]| {
        let key = [vhost.as_bytes(), component.as_bytes(), referenced];
        let is_built_in = (component, referenced) == (UPSTREAM_SET, b"all");
        if is_built_in || catalog.parameters.get(key).is_some() {
            return;
        }
        let name = text_of(name.as_bytes());
        let referenced = quoted(text_of(referenced));
        let text = format!(
            "{kind} {} names the {component} {referenced}, which does not exist.",
            quoted(&name)
        );
        let fix =
            format!("Correct the name, or define it with `menzil ctl set_parameter {component}`.");
        let mut finding = Finding::new(Kind::LinkFailing, &name, text, fix);
        finding.link = (kind == UPSTREAM_SET_LABEL).then(|| format!("{UPSTREAM_SET}:{name}"));
        report.add(Audience::VirtualHost(vhost.clone()), finding);
    };
    for policy in &policies {
        // The policy keys for federation have the same names as the parameter components.
        for component in [UPSTREAM, UPSTREAM_SET] {
            if let Some(Value::LongString(referenced)) =
                policy.definition.find(component.as_bytes())
            {
                report_if_missing("Policy", &policy.name, component, referenced);
            }
        }
    }
    for ([_, component, name], value) in catalog.parameters.iter_prefix(vhost.as_bytes()) {
        if component.as_bytes() != UPSTREAM_SET.as_bytes() {
            continue;
        }
        for member in value.as_array().into_iter().flatten() {
            if let Some(upstream) = member.get("upstream").and_then(serde_json::Value::as_str) {
                report_if_missing(UPSTREAM_SET_LABEL, name, UPSTREAM, upstream.as_bytes());
            }
        }
    }
}
