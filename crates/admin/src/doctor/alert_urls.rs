//! Reports the other nodes of a cluster that lack this node's `alert_url`.

use super::report::{Audience, Report};
use crate::finding::{Finding, Kind};

pub(super) fn examine(names: &[String], report: &mut Report) {
    for name in names {
        let text = format!(
            "Node {name} has no `alert_url`, or another one than this node. Alerts can be delayed, or \
             end at another receiver than the one that got their start."
        );
        let fix = "Set the same `alert_url` on every node, and restart those that you change.";
        let finding = Finding::new(Kind::AlertDelivery, name.as_str(), text, fix.to_owned());
        report.add(Audience::MonitoringUsers, finding);
    }
}
