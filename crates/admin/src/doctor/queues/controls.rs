//! Explains the backlogs that a delivery control causes.

use menzil_core::{DeliveryControl, QueueView};

use crate::delivery_controls::{control_name, pause_warnings};
use crate::doctor::Host;
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::words::{format_count, quoted, shell_quote, vhost_option};

/// Why messages wait, and what to do. Each is a sentence without its full stop.
pub(in crate::doctor) struct Explanation {
    pub(in crate::doctor) cause: String,
    pub(in crate::doctor) remedy: String,
}

/// Returns `None` unless a control keeps the queue's messages waiting.
pub(in crate::doctor) fn explain(host: &Host<'_>, queue: &QueueView) -> Option<Explanation> {
    let control = queue.limited_by?;
    let limit = match control {
        DeliveryControl::Pause => {
            return Some(Explanation {
                cause: "It is paused".to_owned(),
                remedy: resume_advice(host, queue),
            });
        }
        DeliveryControl::WaitingRetries if queue.waiting_dead_letters > queue.unsettled / 2 => {
            return Some(Explanation {
                cause: "Memory is short and many of its dead letters wait for their target, so it \
                        delivers only as those leave"
                    .to_owned(),
                remedy: "Create the queue for its dead letters, or make room in it, and find out \
                         why its messages become dead letters"
                    .to_owned(),
            });
        }
        DeliveryControl::WaitingRetries => {
            return Some(Explanation {
                cause: "Memory is short and many of its messages wait for a retry, so it delivers \
                        only as those become due"
                    .to_owned(),
                remedy: "Find out why its consumers return the messages. The limit ends \
                         once the retries succeed. A purge does not remove them, but deleting the queue does"
                    .to_owned(),
            });
        }
        DeliveryControl::Rate => queue.delivery_rate()?.to_string(),
        DeliveryControl::MaxUnacked => queue.unacked_max()?.to_string(),
    };
    let key = control_name(control);
    Some(Explanation {
        cause: format!("Its `{key}` of {limit} limits its deliveries"),
        remedy: format!(
            "Publish less, or raise `{key}` if the service behind the queue can take more. \
             `menzil policy effective{} {}` shows where it is set; no policy can raise an argument",
            vhost_option(&host.shard.name),
            shell_quote(&queue.definition.name),
        ),
    })
}

pub(super) fn pause_finding(host: &Host<'_>, queue: &QueueView) -> Finding {
    let name = &queue.definition.name;
    let mut sentences = vec![format!(
        "Queue {} is paused with {} waiting. A pause does not stop publishers, so it can grow.",
        quoted(name),
        format_count(queue.ready, "message"),
    )];
    sentences.extend(pause_warnings(queue));
    let fix = format!("{}.", resume_advice(host, queue));
    Finding::for_queue(Kind::QueuePaused, name, sentences.join(" "), fix)
}

pub(super) fn retry_finding(host: &Host<'_>, queue: &QueueView) -> Option<Finding> {
    let Explanation { cause, remedy } = explain(host, queue)?;
    let name = &queue.definition.name;
    let text = format!(
        "Queue {} has {} that its consumers do not get. {cause}.",
        quoted(name),
        format_count(queue.ready, "ready message"),
    );
    let fix = format!("{remedy}.");
    Some(Finding::for_queue(Kind::SuspendedConsumer, name, text, fix))
}

fn resume_advice(host: &Host<'_>, queue: &QueueView) -> String {
    format!(
        "When the reason for the pause has ended, run `menzil ctl resume_queue{} {}`",
        vhost_option(&host.shard.name),
        shell_quote(&queue.definition.name),
    )
}
