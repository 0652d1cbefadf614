//! Descriptions of a queue's pause, `delivery-rate` and `max-unacked`, for the API and the doctor.

use menzil_core::{DeliveryControl, QueueView};

/// Returns the name of a control in the API. For the two limits of a policy, it is also their key.
pub(crate) fn control_name(control: DeliveryControl) -> &'static str {
    match control {
        DeliveryControl::Pause => "pause",
        DeliveryControl::Rate => "delivery-rate",
        DeliveryControl::MaxUnacked => "max-unacked",
        DeliveryControl::WaitingRetries => "waiting-retries",
    }
}

/// Returns a sentence for each setting that removes or refuses messages while the queue is paused.
pub(crate) fn pause_warnings(queue: &QueueView) -> Vec<String> {
    let outcome = if queue.dead_letter_route().is_some() {
        "dead-lettered, or discarded if no queue receives them"
    } else {
        "discarded"
    };
    let mut warnings = Vec::new();
    if queue.has_message_ttl() || queue.has_expiring_entries {
        warnings.push(format!(
            "Messages whose TTL ends during the pause are {outcome}."
        ));
    }
    let is_shared_subscription = queue.definition.name.as_bytes().starts_with(b"mqtt.share/");
    if queue.drops_head() {
        warnings.push(format!(
            "At the queue's length limit, its oldest messages are {outcome} (drop-head)."
        ));
    } else if queue.length_limits() != (None, None) {
        let outcome = if is_shared_subscription {
            "discarded"
        } else {
            "refused"
        };
        warnings.push(format!(
            "At the queue's length limit, new messages are {outcome}."
        ));
    }
    if is_shared_subscription {
        warnings.push(
            "While the shared subscription has no member, it gets no new messages.".to_owned(),
        );
    }
    warnings
}
