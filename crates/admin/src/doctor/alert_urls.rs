//! Reports the nodes of a cluster that lack this node's `alert_url`, or cannot reach it.

use menzil_base::host::node_name;

use super::report::{Audience, Report};
use crate::finding::{Finding, Kind};

#[derive(Default)]
pub(crate) struct RouteProblems {
    pub(crate) nodes_with_other_url: Vec<String>,
    /// Why this node's own requests fail, although those through another node succeed.
    pub(crate) own_failure: Option<String>,
}

pub(super) fn examine(problems: &RouteProblems, report: &mut Report) {
    if let Some(failure) = &problems.own_failure {
        let name = node_name();
        let text = format!(
            "Node {name} reaches `alert_url` only through another node, and cannot send alerts \
             without it. Its own requests fail: {failure}."
        );
        let fix = "Let this node connect to the receiver, and then run `menzil alerts test` on it.";
        let finding = Finding::new(Kind::AlertDelivery, name, text, fix.to_owned());
        report.add(Audience::MonitoringUsers, finding);
    }
    for name in &problems.nodes_with_other_url {
        let text = format!(
            "Node {name} has no `alert_url`, or another one than this node. Alerts can be delayed, or \
             end at another receiver than the one that got their start."
        );
        let fix = "Set the same `alert_url` on every node, and restart those that you change.";
        let finding = Finding::new(Kind::AlertDelivery, name.as_str(), text, fix.to_owned());
        report.add(Audience::MonitoringUsers, finding);
    }
}
