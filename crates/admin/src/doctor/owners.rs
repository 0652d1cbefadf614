//! Finds ingest rules and captures that were stopped because their creator has lost a permission. A
//! *capture* keeps the unroutable messages of an exchange in a queue.

use menzil_model::text_of;
use menzil_node::auth::owners::{capture_name, denied_captures, rule_checker};

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::quoted;

pub(super) fn examine(host: &Host<'_>, report: &mut Report) {
    let vhost = &host.shard.name;
    for (rule, reason) in rule_checker(host.node).suspended_rules(vhost) {
        let name = text_of(rule.as_bytes());
        let text = format!(
            "Ingest rule {} is suspended and stores no messages: {reason}.",
            quoted(&name)
        );
        let fix = "Restore the creator's rights, or adopt the rule: as an administrator, save it again \
                   in the console or with `PUT /api/ingest-rules/VHOST/NAME`. Messages that are \
                   published until then do not reach its collection.";
        let finding = Finding::new(Kind::Suspended, &name, text, fix.to_owned());
        report.add(host.audience(), finding.serious_if(true));
    }
    for (exchange, reason) in denied_captures(host.node, vhost) {
        let queue = capture_name(&exchange);
        if host.shard.queue_stats(queue.as_bytes()).is_none() {
            continue;
        }
        let text = format!(
            "The capture of exchange {} was stopped: {reason}.",
            quoted(&exchange)
        );
        let fix = format!(
            "Start it again as another user, in the console or with `PUT \
             /api/exchanges/VHOST/NAME/capture`. Until then, unroutable messages are not kept. \
             Queue {} still has the earlier ones.",
            quoted(&queue)
        );
        let finding = Finding::for_exchange(Kind::Suspended, &exchange, text, fix);
        report.add(host.audience(), finding.serious_if(true));
    }
}
