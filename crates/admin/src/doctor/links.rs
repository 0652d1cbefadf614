//! Links that move no messages.

use menzil_links::{Family, Links, State};
use menzil_model::{Value, text_of};
use menzil_node::catalog::link::{UPSTREAM, UPSTREAM_SET};

use super::Host;
use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::quoted;

pub(super) fn examine(links: &Links, report: &mut Report) {
    for link in links.list() {
        let (key, status) = (&link.key, link.status());
        let (name, upstream) = (
            text_of(key.name.as_bytes()),
            text_of(key.upstream.as_bytes()),
        );
        let (subject, command) = if key.kind.family() == Family::Bridge {
            (format!("MQTT bridge {}", quoted(&name)), "resume_bridge")
        } else if key.kind.family() == Family::Shovel {
            (format!("Shovel {}", quoted(&name)), "resume_shovel")
        } else {
            let (kind, name, upstream) = (key.kind.name(), quoted(&name), quoted(&upstream));
            (
                format!("The federation link of {kind} {name} from upstream {upstream}"),
                "resume_federation_upstream",
            )
        };
        let (kind, text, fix) = match (status.state, status.last_error, status.blocked) {
            (State::Paused, ..) => (
                Kind::LinkPaused,
                format!("{subject} is paused."),
                format!("Start it with `menzil ctl {command}`, or delete it."),
            ),
            (State::Failed, Some((why, _)), _) | (State::Running, _, Some(why)) => (
                Kind::LinkFailing,
                format!("{subject} moves no messages: {}.", why.trim_end_matches('.')),
                "Correct its definition, or the broker that the error names. Its messages wait at the source.".to_owned(),
            ),
            (State::Starting | State::Running | State::Failed, ..) => continue,
        };
        report.add(
            Audience::VirtualHost(key.vhost.clone()),
            Finding::new(kind, &name, text, fix),
        );
    }
}

/// Policies that name an upstream or a set that does not exist. The keys are the components' names.
pub(super) fn examine_policies(host: &Host<'_>, report: &mut Report) {
    let vhost = &host.shard.name;
    let policies: Vec<_> = host.shard.look(|shard| shard.policies().cloned().collect());
    let catalog = host.node.catalog.read();
    for policy in &policies {
        for component in [UPSTREAM, UPSTREAM_SET] {
            let Some(Value::LongString(wanted)) = policy.definition.find(component.as_bytes())
            else {
                continue;
            };
            let key = [vhost.as_bytes(), component.as_bytes(), wanted];
            if (component, wanted) == (UPSTREAM_SET, b"all")
                || catalog.parameters.get(key).is_some()
            {
                continue;
            }
            let (name, wanted) = (text_of(policy.name.as_bytes()), quoted(&text_of(wanted)));
            let text = format!(
                "Policy {} names the {component} {wanted}, which does not exist.",
                quoted(&name)
            );
            let fix = format!("Correct the policy, or use `menzil ctl set_parameter {component}`.");
            report.add(
                Audience::VirtualHost(vhost.clone()),
                Finding::new(Kind::LinkFailing, &name, text, fix),
            );
        }
    }
}
