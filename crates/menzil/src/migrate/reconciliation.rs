//! Compares what `menzil migrate --messages` did with what the source holds afterwards.
//!
//! The *source* is the broker that is migrated, and the *target* is the Menzil server. A *listing*
//! is one reading of the source's list of queues. In each *pass*, a shovel on the target moves the
//! messages of each queue.
//!
//! Invariant: the command succeeds only if the source's last listing shows that every queue, MQTT
//! session and delayed exchange is empty. An object without a message count is not taken as empty.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::HumanCount;
use menzil_ctl::Client;
use serde_json::Value;

use super::EXIT_BLOCKERS;
use super::limits::DeliveryLimit;
use super::shovel::{Outcome, QueueMove, SourceQueue};
use super::source::{
    Source, bool_field, describe_queue, describe_queue_by_name, number_field, object_key,
    text_field,
};
use crate::{Failure, print};

const RUN_AGAIN: &str = "run the command again for the messages that are still in the source";
const CONNECTION_LOST: &str = "its shovel is not known to have stayed connected, so the source may \
    have discarded messages in transit that had reached its delivery limit; check for missing \
    messages, and look for them in its dead-letter queue if it has one";
const TARGET_RESTARTED: &str = "it was not durable, and the target may have restarted or changed \
    its leader, which can lose the messages that were already moved; check for missing messages";
const NO_COUNT: &str = "the source does not report its length; check that it is running";

/// What all passes did, by virtual host and queue.
#[derive(Default)]
pub(super) struct Attempts(BTreeMap<(String, String), Attempt>);

/// The combined result of all passes for one queue.
#[derive(Default)]
struct Attempt {
    outcome: Outcome,
    /// The number of messages that must be accounted for. It is taken from the first pass, because
    /// a later listing may still count messages that were moved.
    expected: Option<u64>,
    moved: u64,
    /// Whether the shovel of a quorum queue may have lost its connection. The requeued messages
    /// could then have exceeded a delivery limit.
    may_have_lost_messages: bool,
    /// Whether any listing has shown a delivery limit.
    had_delivery_limit: bool,
    /// The target's leadership token when messages first entered a non-durable queue. The token
    /// changes with each restart or failover.
    initial_leadership: Option<String>,
    /// Whether the token has changed since or cannot be read, so that those messages may be lost.
    may_have_lost_transient: bool,
    /// A notice for the user, if the queue's shovel was not deleted.
    shovel_notice: Option<String>,
}

impl Attempts {
    pub(super) fn record(
        &mut self,
        queue_move: &QueueMove<'_>,
        outcome: Outcome,
        shovel_notice: Option<String>,
    ) {
        let attempt = self.entry(queue_move.vhost, queue_move.queue);
        attempt.outcome = outcome;
        attempt.expected.get_or_insert(queue_move.expected_messages);
        attempt.moved += queue_move.progress.moved;
        attempt.had_delivery_limit |= queue_move.had_delivery_limit;
        attempt.shovel_notice = shovel_notice;
    }

    pub(super) fn record_possible_loss(&mut self, queue_move: &QueueMove<'_>) {
        self.entry(queue_move.vhost, queue_move.queue)
            .may_have_lost_messages = true;
    }

    /// Records which of the attempted quorum queues have a delivery limit in this listing.
    pub(super) fn record_limits(&mut self, source: &Source) {
        for queue in movable_queues(source) {
            if text_field(queue.list_entry, "type") == "quorum"
                && let Some(attempt) = self.get_mut(queue.list_entry)
            {
                // Only the source's own policy matters here.
                let no_target_queue = Value::Null;
                attempt.had_delivery_limit |= DeliveryLimit::from_queue(
                    source,
                    queue.definition,
                    queue.list_entry,
                    &no_target_queue,
                )
                .is_some();
            }
        }
    }

    /// Clears the possible loss of each queue for which no listing has shown a delivery limit. This
    /// needs the last listing, because a limit may have been set at any time during the move.
    pub(super) fn rule_out_losses(&mut self, last_listing: &Source) {
        for queue in movable_queues(last_listing) {
            if let Some(attempt) = self.get_mut(queue.list_entry)
                && !attempt.had_delivery_limit
                && attempt.may_have_lost_messages
            {
                attempt.may_have_lost_messages = false;
                print(&format!(
                    "No delivery limit is listed for {}. Check for missing messages only if it \
                     had one while its shovel ran.\n",
                    describe_queue(queue.list_entry)
                ));
            }
        }
    }

    pub(super) fn record_transient_queue(&mut self, queue_move: &QueueMove<'_>) {
        self.entry(queue_move.vhost, queue_move.queue)
            .initial_leadership
            .get_or_insert_with(|| queue_move.leadership.clone());
    }

    /// Marks the non-durable queues whose target may have restarted or failed over since the move.
    pub(super) fn check_transient_queues(&mut self, target: &Client) {
        for ((vhost, queue), attempt) in &mut self.0 {
            if let Some(first) = &attempt.initial_leadership {
                attempt.may_have_lost_transient = !target
                    .leadership_token(vhost, queue)
                    .is_ok_and(|current| current == *first);
            }
        }
    }

    pub(super) fn record_refusal(&mut self, listed: &Value, outcome: Outcome) {
        let (vhost, queue) = object_key(listed);
        self.entry(vhost, queue).outcome = outcome;
    }

    /// Whether a pass should start a shovel for the queue. A queue is not tried again if its move
    /// failed or ended while new messages were still arriving, or if its shovel still exists.
    pub(super) fn should_attempt(&self, queue: &Value) -> bool {
        self.get(queue).is_none_or(|attempt| {
            attempt.shovel_notice.is_none()
                && matches!(attempt.outcome, Outcome::Drained | Outcome::NotStarted(_))
        })
    }

    /// Whether the source has a new queue, or ready messages in one that was drained.
    pub(super) fn has_more_to_move(&self, source: &Source) -> bool {
        movable_queues(source).iter().any(|queue| {
            self.get(queue.list_entry).is_none_or(|attempt| {
                attempt.outcome == Outcome::Drained
                    && number_field(queue.list_entry, "messages_ready") > Some(0)
            })
        })
    }

    pub(super) fn reconcile(&self, source: &Source) -> Reconciliation {
        let empty_queues = source
            .queues
            .iter()
            .filter(|queue| messages_in(queue) == Some(0))
            .map(object_key)
            .collect();
        let mut result = Reconciliation {
            failures: self.failures(&empty_queues),
            shovel_notices: self.shovel_notices(),
            ..Reconciliation::default()
        };
        let exported = exported_queues(source);
        for queue in &source.queues {
            let unmovable_reason = why_unmovable(queue, exported.contains_key(&object_key(queue)));
            result.add_queue(queue, self.get(queue), unmovable_reason);
        }
        // A paged listing skips a queue if an earlier one is deleted meanwhile, so look for queues
        // that only the definitions have.
        let listed: BTreeSet<_> = source.queues.iter().map(object_key).collect();
        for (vhost, queue) in exported.keys().filter(|queue| !listed.contains(*queue)) {
            result.add_remainder(&describe_queue_by_name(vhost, queue), None, NO_COUNT);
        }
        for session in &source.sessions {
            result.add_session(session);
        }
        for exchange in &source.exchanges {
            result.add_exchange(exchange);
        }
        result
    }

    /// Adds what is known to a failure that prevents the reconciliation.
    pub(super) fn add_failure_context(&self, failure: Failure) -> Failure {
        let mut lines = self.failures(&BTreeSet::new());
        lines.extend(self.shovel_notices());
        lines.extend([failure.text, RUN_AGAIN.to_owned()]);
        Failure {
            text: lines.join("\n"),
            code: failure.code,
        }
    }

    /// Returns one line for each failure and possible loss. A failed move is omitted if the queue
    /// is in `empty_queues` and never had messages to move.
    fn failures(&self, empty_queues: &BTreeSet<(&str, &str)>) -> Vec<String> {
        let mut lines = Vec::new();
        for ((vhost, queue), attempt) in &self.0 {
            // Matching message counts cannot rule out a loss, because new messages and duplicates
            // hide missing ones.
            if attempt.may_have_lost_messages {
                lines.push(format!(
                    "{}: {CONNECTION_LOST}",
                    describe_queue_by_name(vhost, queue)
                ));
            }
            if attempt.may_have_lost_transient {
                lines.push(format!(
                    "{}: {TARGET_RESTARTED}",
                    describe_queue_by_name(vhost, queue)
                ));
            }
            let expected_nothing = match attempt.expected {
                Some(count) => count == 0,
                // No shovel was started. If the target has the queue, an earlier invocation may
                // have left a shovel that was never checked, so the failure must be reported.
                None => attempt.outcome == Outcome::NotImported,
            };
            let had_nothing = expected_nothing
                && attempt.moved == 0
                && empty_queues.contains(&(vhost.as_str(), queue.as_str()));
            if !had_nothing && let Some(reason) = attempt.outcome.failure() {
                lines.push(format!(
                    "{}: {reason}",
                    describe_queue_by_name(vhost, queue)
                ));
            }
        }
        lines
    }

    fn shovel_notices(&self) -> Vec<String> {
        self.0
            .values()
            .filter_map(|attempt| attempt.shovel_notice.clone())
            .collect()
    }

    fn get(&self, listed: &Value) -> Option<&Attempt> {
        let (vhost, queue) = object_key(listed);
        self.0.get(&(vhost.to_owned(), queue.to_owned()))
    }

    fn get_mut(&mut self, listed: &Value) -> Option<&mut Attempt> {
        let (vhost, queue) = object_key(listed);
        self.0.get_mut(&(vhost.to_owned(), queue.to_owned()))
    }

    fn entry(&mut self, vhost: &str, queue: &str) -> &mut Attempt {
        self.0
            .entry((vhost.to_owned(), queue.to_owned()))
            .or_default()
    }
}

/// The final state of the move, from which the report and the exit code are derived.
#[derive(Default)]
pub(super) struct Reconciliation {
    queues_emptied: u64,
    messages_left: u64,
    /// A line for each queue or exchange that may still hold messages.
    remainders: Vec<String>,
    failures: Vec<String>,
    shovel_notices: Vec<String>,
}

impl Reconciliation {
    fn add_queue(
        &mut self,
        queue: &Value,
        attempt: Option<&Attempt>,
        unmovable_reason: Option<&str>,
    ) {
        let name = describe_queue(queue);
        let count = messages_in(queue);
        if let (Some(attempt), Some(remaining)) = (attempt, count) {
            self.check_total(&name, attempt, remaining);
        }
        let reason = match (attempt.map(|attempt| &attempt.outcome), count) {
            (Some(Outcome::Busy), _) => "it still receives messages; its backlog was moved",
            (Some(Outcome::Drained), Some(0)) => {
                self.queues_emptied += 1;
                return;
            }
            (_, Some(0)) => return,
            (Some(Outcome::NotImported | Outcome::Failed(_)), _) => "its shovel failed",
            (Some(Outcome::NotStarted(reason)), _) => {
                self.failures
                    .push(format!("{name}: not started, because {reason}"));
                "its shovel was not started"
            }
            (_, None) => NO_COUNT,
            _ if number_field(queue, "messages_ready") > Some(0) => "new messages have arrived",
            _ => "its messages are unacknowledged, or wait for a retry or to be dead-lettered",
        };
        self.add_remainder(&name, count, unmovable_reason.unwrap_or(reason));
    }

    fn add_session(&mut self, session: &Value) {
        let count: u64 = ["queued", "in_flight"]
            .iter()
            .filter_map(|part| number_field(session, part))
            .sum();
        if count > 0 {
            let name = format!(
                "MQTT session {:?} in vhost {:?}",
                text_field(session, "client_id"),
                text_field(session, "vhost")
            );
            self.add_remainder(&name, Some(count), "only its client can take its messages");
        }
    }

    fn add_exchange(&mut self, exchange: &Value) {
        let is_delayed = text_field(exchange, "type") == "x-delayed-message"
            || exchange
                .get("arguments")
                .is_some_and(|arguments| bool_field(arguments, "x-delayed"));
        let count = number_field(exchange, "messages_delayed");
        let reason = match count {
            Some(1..) => "its delayed messages have not reached a queue yet",
            None if is_delayed => "the source does not count its delayed messages",
            Some(0) | None => return,
        };
        let (vhost, name) = object_key(exchange);
        self.add_remainder(
            &format!("exchange {name:?} in vhost {vhost:?}"),
            count,
            reason,
        );
    }

    /// Adds a failure if the moved and remaining messages add up to fewer than were expected.
    fn check_total(&mut self, name: &str, attempt: &Attempt, remaining: u64) {
        let found = attempt.moved + remaining;
        // A queue with a possible loss is already reported. Its total is also unreliable, because a
        // restart resets the shovel's count.
        if let Some(expected) = attempt.expected
            && !attempt.may_have_lost_messages
            && found < expected
            && attempt.outcome.failure().is_none()
        {
            self.failures.push(format!(
                "{name}: only {found} of its {expected} listed messages arrived or remain; unless \
                 a consumer has just taken the rest, the source has dead-lettered or discarded \
                 them for its delivery limit or a TTL, so check its dead-letter queue"
            ));
        }
    }

    fn add_remainder(&mut self, name: &str, count: Option<u64>, reason: &str) {
        self.messages_left += count.unwrap_or(0);
        let count = count.map_or_else(
            || "unknown".to_owned(),
            |count| HumanCount(count).to_string(),
        );
        self.remainders.push(format!(
            "Not moved: {name}, because {reason}. Messages in it: {count}.\n"
        ));
    }

    pub(super) fn report(self, moved: &str) -> Result<(), Failure> {
        print(&self.remainders.concat());
        let emptied = HumanCount(self.queues_emptied);
        print(&format!(
            "Messages moved: {moved}. Queues emptied: {emptied}.\n"
        ));
        let mut lines = self.shovel_notices;
        if self.failures.is_empty() && !self.remainders.is_empty() {
            lines.push(format!(
                "the source may not be empty (listed messages that were not moved: {}); run the \
                 command again when its clients have left, and consume what cannot be moved \
                 before you remove the source",
                HumanCount(self.messages_left)
            ));
            return Err(Failure {
                text: lines.join("\n"),
                code: EXIT_BLOCKERS,
            });
        }
        lines.extend(self.failures);
        if lines.is_empty() {
            return Ok(());
        }
        lines.push(RUN_AGAIN.to_owned());
        Err(Failure::new(lines.join("\n")))
    }
}

/// The queues that a shovel can empty.
pub(super) fn movable_queues(source: &Source) -> Vec<SourceQueue<'_>> {
    let exported = exported_queues(source);
    source
        .queues
        .iter()
        .filter(|listed| {
            why_unmovable(listed, exported.contains_key(&object_key(listed))).is_none()
        })
        .filter_map(|listed| {
            Some(SourceQueue {
                broker: source,
                list_entry: listed,
                definition: exported.get(&object_key(listed)).copied()?,
            })
        })
        .collect()
}

/// Returns the queues in the source's definitions by virtual host and name, except auto-delete
/// ones.
fn exported_queues(source: &Source) -> BTreeMap<(&str, &str), &Value> {
    source
        .section("queues")
        .iter()
        .filter(|queue| !bool_field(queue, "auto_delete"))
        .map(|queue| (object_key(queue), queue))
        .collect()
}

/// Returns the reason why a shovel cannot empty the queue, or `None` if it can.
fn why_unmovable(queue: &Value, is_exported: bool) -> Option<&'static str> {
    let name = text_field(queue, "name");
    if text_field(queue, "type") == "stream" {
        Some("reading does not empty a stream")
    } else if !is_exported || name.starts_with("amq.") {
        Some("it is temporary, or belongs to the broker or an MQTT session")
    } else if name.starts_with("federation: ") {
        Some("it belongs to another broker's federation link")
    } else {
        None
    }
}

/// The messages of a queue in any state, if the source reports them.
fn messages_in(queue: &Value) -> Option<u64> {
    // This type of queue stores nothing.
    if text_field(queue, "type") == "rabbit_mqtt_qos0_queue" {
        return Some(0);
    }
    // A queue that is not running is listed with its last counts.
    if ["down", "crashed", "stopped", "minority"].contains(&text_field(queue, "state")) {
        return None;
    }
    let parts = [
        "messages_ready",
        "messages_unacknowledged",
        "messages_dlx",
        "messages_delayed",
    ];
    let sum: u64 = parts
        .iter()
        .filter_map(|part| number_field(queue, part))
        .sum();
    Some(number_field(queue, "messages")?.max(sum))
}
