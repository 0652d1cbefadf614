//! Finds the queues whose dead letters wait or fill another queue, and why their messages fail.

use std::cmp::Reverse;

use menzil_core::{DeadLetterWait, QueueView, Targets};
use menzil_model::{Map, QueueId};

use super::controls::Explanation;
use crate::doctor::finding::{Finding, Kind};
use crate::doctor::words::{format_count, format_number, quoted};
use crate::doctor::{Host, remedies};

/// The maximum number of queues whose dead-letter routes one examination follows.
const FOLLOWED_MAX: usize = 200;
/// The maximum number of queues that a finding names.
const NAMED_MAX: usize = 3;

/// Whether the queue keeps dead letters for a reason that no finding about their target gives.
pub(super) fn are_on_hold(queue: &QueueView) -> bool {
    queue.dead_letter_wait.is_some()
        || (queue.waiting_dead_letters > 0 && queue.dead_letter_route().is_none())
}

/// Describes a queue for which [`are_on_hold`] is true.
pub(super) fn hold_finding(host: &Host<'_>, queue: &QueueView) -> Finding {
    let Some(Explanation { cause, remedy }) = explain_wait(queue) else {
        return missing_exchange_finding(host, queue);
    };
    let name = &queue.definition.name;
    let text = format!(
        "Queue {} keeps {}. {cause}.",
        quoted(name),
        format_count(queue.waiting_dead_letters, "dead letter"),
    );
    Finding::for_queue(Kind::OnHold, name, text, format!("{remedy}."))
}

pub(super) fn explain_wait(queue: &QueueView) -> Option<Explanation> {
    let (exchange, routing_key) = queue.dead_letter_route()?;
    Some(match queue.dead_letter_wait? {
        DeadLetterWait::Route => Explanation {
            cause: format!(
                "Its dead letters wait because exchange {} routes {} to no queue",
                quoted(exchange),
                routing_key.map_or_else(|| "some of them".to_owned(), quoted),
            ),
            remedy:
                "Create the missing exchange, queue or binding, and they continue by themselves"
                    .to_owned(),
        },
        DeadLetterWait::Deletion => Explanation {
            cause: "It has expired or lost its last consumer, so it gets no new messages, and will be \
                    deleted when its dead letters have left"
                .to_owned(),
            remedy: "Make room in its dead-letter queue. To keep the queue, declare it again or pause it"
                .to_owned(),
        },
        DeadLetterWait::LoopLimit => Explanation {
            cause: "Its rejected messages wait because the headers that they gain in their retry \
                    loop would fill the disk"
                .to_owned(),
            remedy: "Find out why its consumers reject them. They continue as messages are \
                     acknowledged, and sooner with more disk space"
                .to_owned(),
        },
    })
}

fn missing_exchange_finding(host: &Host<'_>, queue: &QueueView) -> Finding {
    let name = &queue.definition.name;
    let text = format!(
        "Queue {} keeps {} from before its dead-letter exchange was removed.",
        quoted(name),
        format_count(queue.waiting_dead_letters, "dead letter"),
    );
    let fix = format!(
        "Restore its policy, or run {}. To discard them, name an exchange without bindings instead.",
        remedies::dead_letter_queue_commands(host.shard, name)
    );
    Finding::for_queue(Kind::OnHold, name, text, fix)
}

/// Maps each queue to the queues that dead-letter into it, ordered by their number of dead letters,
/// highest first.
pub(super) fn sources_by_target<'a>(
    host: &Host<'_>,
    sources: &'a [QueueView],
) -> Map<QueueId, Vec<&'a QueueView>> {
    let mut sources: Vec<_> = sources.iter().collect();
    sources.sort_by_key(|source| Reverse(source.counters.dead_lettered));
    let mut by_target = Map::<_, Vec<_>>::default();
    let mut scratch = Targets::new();
    for source in sources.into_iter().take(FOLLOWED_MAX) {
        let Some((exchange, key)) = source.dead_letter_route() else {
            continue;
        };
        let mut targets = host
            .shard
            .inspect(|shard| shard.dead_letter_targets(exchange, key, &mut scratch));
        targets.sort_unstable();
        targets.dedup();
        for target in targets {
            by_target.entry(target).or_default().push(source);
        }
    }
    by_target
}

/// Returns whether this is a delay queue, in which messages wait until they expire and are
/// dead-lettered.
pub(super) fn is_delay_queue(queue: &QueueView) -> bool {
    queue.consumers == 0 && queue.has_message_ttl() && queue.dead_letter_route().is_some()
}

/// Lists the sources, as in `queue 'a' (12 rejected by consumers), queue 'b' (1 expired)`.
pub(super) fn describe(sources: &[&QueueView]) -> String {
    let named = sources.iter().take(NAMED_MAX).map(|source| {
        format!(
            "queue {} ({})",
            quoted(&source.definition.name),
            reasons(source)
        )
    });
    let mut parts: Vec<_> = named.collect();
    if sources.len() > NAMED_MAX {
        let others = (sources.len() - NAMED_MAX) as u64;
        parts.push(format!("and {}", format_count(others, "other queue")));
    }
    parts.join(", ")
}

/// Lists how many messages a queue has dead-lettered for each reason. Those that no other counter
/// explains are attributed to the length limit.
fn reasons(source: &QueueView) -> String {
    let counters = &source.counters;
    let known = counters.rejected + counters.limited + counters.expired;
    let reasons = [
        (counters.rejected, "rejected by consumers"),
        (counters.limited, "over its delivery limit"),
        (counters.expired, "expired"),
        (
            counters.dead_lettered.saturating_sub(known),
            "over its length limit",
        ),
    ];
    let reasons = reasons
        .into_iter()
        .filter(|(messages, _)| *messages > 0)
        .map(|(messages, reason)| format!("{} {reason}", format_number(messages)));
    reasons.collect::<Vec<_>>().join(", ")
}
