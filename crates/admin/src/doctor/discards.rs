//! Reports messages that the broker discarded, such as at the limit of an MQTT session.
//!
//! A *finding* describes a problem and suggests a fix.

use std::cmp::Reverse;
use std::collections::HashMap;

use menzil_core::{DiscardReason as Reason, DiscardSource as Source};
use menzil_model::text_of;
use menzil_node::driver::Node;
use menzil_node::monitoring::discards::{self, DiscardKey};

use super::episode::EventBurst;
use super::finding::{Finding, GuardedObject, Kind, ObjectType};
use super::remedies::{self, RESTART_WARNING};
use super::report::{Audience, Report};
use super::words::{format_count, quoted};

/// Discards are reported for this long after the last one.
const REPORTED_SECONDS: u64 = 300;
const NAME_BYTES_MAX: usize = 256;

/// The recent discards for each virtual host, source and reason. An [`EventBurst`] sums the
/// discards that follow each other without a long pause.
#[derive(Default)]
pub(super) struct DiscardCheck {
    bursts: HashMap<DiscardKey, EventBurst>,
}

impl DiscardCheck {
    pub(super) fn examine(&mut self, node: &Node, now: u64, report: &mut Report) {
        for (key, count) in node.discards.take_counts() {
            // The `unroutable` module reports these messages, together with their routing keys.
            if key.reason != Reason::DelayedUnroutable {
                discards::entry_or_overflow(&mut self.bursts, key).observe(
                    count,
                    now,
                    REPORTED_SECONDS,
                );
            }
        }
        self.bursts.retain(|key, burst| {
            // A sample of zero events ends a burst whose last discard is old enough.
            burst.observe(0, now, REPORTED_SECONDS);
            !burst.is_over() && node.shards.get(key.virtual_host.as_bytes()).is_some()
        });
        let mut bursts: Vec<_> = self.bursts.iter().collect();
        bursts.sort_by_key(|(key, burst)| (!is_serious(key.reason), Reverse(burst.count)));
        for (key, burst) in bursts {
            let audience = Audience::VirtualHost(key.virtual_host.clone());
            let describe = || Some(describe(node, key, burst, now));
            report.add_lazily(
                finding_kind(key.reason),
                audience,
                source_name(key),
                describe,
            );
        }
    }
}

fn finding_kind(reason: Reason) -> Kind {
    if matches!(
        reason,
        Reason::SessionMessages | Reason::SessionBytes | Reason::Qos0Memory
    ) {
        Kind::MqttSessionDrops
    } else {
        Kind::MessagesDiscarded
    }
}

/// Whether the messages were meant to be kept.
fn is_serious(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::SessionMessages
            | Reason::SessionBytes
            | Reason::DeadLetterUnroutable
            | Reason::DeadLetterCycle
            | Reason::DeadLetterRefused
            | Reason::DeadLetterBacklog
            | Reason::IngestBacklog
    )
}

fn source_name(key: &DiscardKey) -> &[u8] {
    match &key.source {
        Source::Session(client_id) => client_id,
        Source::Queue(name) | Source::Exchange(name) | Source::Collection(name) => name.as_bytes(),
        Source::Topic(topic) => topic,
        Source::Others => key.virtual_host.as_bytes(),
    }
}

fn describe(node: &Node, key: &DiscardKey, burst: &EventBurst, now: u64) -> Finding {
    let (cause, setting) = key.reason.describe();
    let name = source_name(key);
    let (noun, object_type) = match &key.source {
        Source::Session(_) => ("MQTT session", ObjectType::MqttSession),
        Source::Queue(_) => ("Queue", ObjectType::Queue),
        Source::Exchange(_) => ("Exchange", ObjectType::Exchange),
        Source::Topic(_) => ("Topic", ObjectType::Node),
        Source::Collection(_) => ("Collection", ObjectType::Node),
        Source::Others => ("Virtual host", ObjectType::Node),
    };
    let text = format!(
        "{noun} {} dropped {} {}: {cause}.",
        quoted(name.get(..NAME_BYTES_MAX).unwrap_or(name)),
        format_count(burst.count, "message"),
        burst.describe_period(now),
    );
    let fix = match (&key.source, node.shards.get(key.virtual_host.as_bytes())) {
        (Source::Queue(queue), Some(shard)) if key.reason == Reason::DeliveryLimit => format!(
            "Keep such messages in a dead-letter queue: {}.",
            remedies::dead_letter_queue_commands(&shard, queue)
        ),
        _ => advice(key.reason, setting.unwrap_or_default()),
    };
    let guarded_object = match key.source {
        Source::Collection(_) => Some(GuardedObject::Collection),
        Source::Topic(_) => Some(GuardedObject::MqttTopic),
        Source::Session(_) | Source::Queue(_) | Source::Exchange(_) | Source::Others => None,
    };
    let finding = Finding {
        object_type,
        guarded_object,
        ..Finding::new(finding_kind(key.reason), &text_of(name), text, fix)
    };
    finding.serious_if(is_serious(key.reason))
}

/// Returns advice on avoiding such discards. `setting` names the limit that caused them, if any.
#[expect(clippy::wildcard_enum_match_arm, reason = "the enum is not exhaustive")]
fn advice(reason: Reason, setting: &str) -> String {
    let fix = match reason {
        Reason::SessionMessages | Reason::SessionBytes => {
            return format!(
                "Reconnect the client without a clean start, or make it read faster. Resume a \
                 bridge or a shared subscription that is paused. If the client will \
                 not return, delete the session, with the messages that it holds. Otherwise raise \
                 `{setting}`, and run `menzil ctl reload`."
            );
        }
        Reason::SessionExpiry | Reason::RetainedTopics | Reason::RetainedBytes => {
            return format!("Raise `{setting}` if these messages are needed. {RESTART_WARNING}");
        }
        Reason::Qos0Memory => "Make the subscriber read faster, or narrow its subscriptions.",
        Reason::SessionReplaced => "Give each client its own client identifier.",
        Reason::GroupEnded => "Give at least one member of the group a persistent session.",
        Reason::Revoked => "Restore the client's topic permissions if it needs these messages.",
        Reason::PacketSize => {
            "Raise the client's Maximum Packet Size, or publish smaller messages."
        }
        Reason::TopicLength => "Use topic names of at most 255 bytes.",
        Reason::DeliveryLimit => "Give the queues a dead-letter exchange that leads to a queue.",
        Reason::DeadLetterUnroutable => {
            "Declare the queue's dead-letter exchange, and bind a queue that matches the routing \
             keys of its dead letters."
        }
        Reason::DeadLetterCycle => {
            "Change `dead-letter-exchange` or `dead-letter-routing-key` so that the last queue \
             does not lead back to an earlier one."
        }
        Reason::DeadLetterRefused | Reason::DeadLetterBacklog => {
            "Consume or replay the messages of the dead-letter queue, so that it has room."
        }
        Reason::DeadLetterDeleted => {
            "If they are needed, keep room for them in the dead-letter queue, and use a queue that \
             is not exclusive. Delete a queue only after its dead letters have left."
        }
        Reason::IngestBacklog => {
            "Check the sink with `menzil documents list`, or raise the rule's `backlog_max`."
        }
        Reason::ReplyBacklog => {
            "Make the RPC client read its replies before it sends more requests."
        }
        Reason::StreamRetention => {
            "Make the reader faster, or raise `max-age` or `max-length-bytes` in the stream's \
             policy. A limit that is an argument changes only if the stream is deleted, with its \
             messages."
        }
        _ => "See the warning in the server's log.",
    };
    fix.to_owned()
}
