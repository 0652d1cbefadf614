//! Reports the other nodes of a cluster that lack `alert_url`.

use super::report::{Audience, Report};
use crate::finding::{Finding, Kind};

pub(super) fn examine(names: &[String], report: &mut Report) {
    for name in names {
        let text = format!(
            "Node {name} has no `alert_url`, so its alerts, and those of the virtual hosts that it \
             leads, are sent only while it reaches a node that has the setting."
        );
        let fix = "Set `alert_url` on that node, and restart it.";
        let finding = Finding::new(Kind::AlertDelivery, name.as_str(), text, fix.to_owned());
        report.add(Audience::MonitoringUsers, finding);
    }
}
