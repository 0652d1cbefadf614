//! Reports that this node took over a virtual host without its transient messages.

use std::collections::BTreeMap;

use menzil_model::{Name, text_of};
use menzil_node::driver::Node;

use super::episode::{EventBurst, update_counter};
use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_count, quoted};

/// A possible loss is reported for this long.
const LOSS_SECONDS: u64 = 300;

/// For each virtual host, the total number of leader changes that may have lost transient messages,
/// and a summary of the recent ones.
#[derive(Default)]
pub(super) struct TransientLossCheck(BTreeMap<Name, (u64, EventBurst)>);

impl TransientLossCheck {
    pub(super) fn examine(&mut self, node: &Node, now: u64, report: &mut Report) {
        let mut totals = node.moves.transient_losses.lock().clone();
        totals.retain(|name, _| node.has_vhost(name.as_bytes()));
        self.0.retain(|name, _| totals.contains_key(name));
        for (name, total) in totals {
            let (seen, burst) = self.0.entry(name.clone()).or_default();
            burst.observe(update_counter(seen, total), now, LOSS_SECONDS);
            if !burst.is_over() {
                let finding = finding(&name, burst, now);
                report.add(Audience::VirtualHost(name), finding);
            }
        }
    }
}

fn finding(vhost: &Name, burst: &EventBurst, now: u64) -> Finding {
    let text = format!(
        "Virtual host {} changed its leader without a complete handoff {} {}. Transient messages \
         that only the previous leader had may be lost.",
        quoted(vhost),
        format_count(burst.count, "time"),
        burst.describe_period(now),
    );
    let fix = "Have the publishers send again what is missing. To keep messages when a node fails, \
               publish them as persistent to durable queues, or use quorum queues; with MQTT, use \
               QoS 1 and persistent sessions.";
    let object = text_of(vhost.as_bytes());
    Finding::new(Kind::TransientLoss, &object, text, fix.to_owned())
}
