//! The shovel that moves one queue from the migrated broker (the source) to Menzil (the target).
//!
//! The shovel runs on the target, so it can outlast one invocation of the command (a *run*), and a
//! later run takes it over. When a shovel stops, it *returns* (requeues) its unacknowledged
//! messages to the source queue. A quorum queue counts each return towards its delivery limit, and
//! discards the messages that exceed the limit.

mod checks;
mod progress;
mod start;

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use menzil_ctl::Client;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use self::progress::Progress;
use super::reconciliation::movable_queues;
use super::source::{Source, number_field, object_key, text_field};
use crate::print;

const NOT_IMPORTED: &str =
    "the target does not have it: import the definitions first, with --apply";
/// The key of a shovel's definition that makes it wait until other consumers have left the source
/// queue. During the wait, the `reason` in the shovel's status starts with this key.
const CONSUMER_WAIT_KEY: &str = "src-consumer-wait";
/// The key of a shovel's definition that allows it to move messages into a queue that is not
/// durable.
const TRANSIENT_KEY: &str = "dest-allow-transient";
const STOP_POLL: Duration = Duration::from_millis(10);
/// A queue is given up when its shovel has moved nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How much of a queue's name is included in the name of its shovel.
const NAME_PREFIX_CHARS: usize = 50;

/// A queue of the source that is to be emptied.
#[derive(Clone, Copy)]
pub(super) struct SourceQueue<'a> {
    pub(super) broker: &'a Source,
    /// The queue's entry in the source's list of queues.
    pub(super) list_entry: &'a Value,
    /// The queue's entry in the source's exported definitions.
    pub(super) definition: &'a Value,
}

/// How an attempt to move a queue ended.
#[derive(Default, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The source queue has no more ready messages.
    #[default]
    Drained,
    /// The messages that the queue had at the start were moved, but new messages keep arriving.
    Busy,
    /// No shovel was started, because it could lose messages for the given reason.
    NotStarted(String),
    /// The target lacks the queue or its virtual host.
    NotImported,
    Failed(String),
}

impl Outcome {
    /// Returns the reason if the attempt has failed.
    pub(super) fn failure(&self) -> Option<&str> {
        match self {
            Self::NotImported => Some(NOT_IMPORTED),
            Self::Failed(reason) => Some(reason),
            Self::Drained | Self::Busy | Self::NotStarted(_) => None,
        }
    }
}

/// Why a shovel does not move messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StallCause {
    OtherConsumer,
    MissingDestination,
    SourceError,
    Other,
}

impl StallCause {
    /// Classifies the reason in a shovel's status, which released servers report only as text.
    fn from_reason(reason: &str) -> Self {
        if reason.starts_with(CONSUMER_WAIT_KEY) {
            Self::OtherConsumer
        } else if reason.starts_with("destination") && reason.contains(": 404 NOT_FOUND") {
            Self::MissingDestination
        } else if reason.starts_with("source") {
            Self::SourceError
        } else {
            Self::Other
        }
    }
}

/// The move of one queue, while its shovel is running.
pub(super) struct QueueMove<'a> {
    pub(super) vhost: &'a str,
    pub(super) queue: &'a str,
    shovel: String,
    /// Whether the source is a quorum queue. Such a queue can get a delivery limit at any time, so
    /// its shovel must not return messages.
    pub(super) is_quorum: bool,
    /// Whether a delivery limit was listed when the shovel was created or taken over.
    pub(super) had_delivery_limit: bool,
    /// Whether the shovel may have filled a queue that is not durable.
    pub(super) is_transient: bool,
    /// The target's leadership token when the shovel was created. The token changes with each
    /// restart or failover, which also resets the shovel's counters.
    pub(super) leadership: String,
    /// The number of messages that must be accounted for afterwards. It is 0 unless the queue has a
    /// delivery limit and no consumers.
    pub(super) expected_messages: u64,
    pub(super) progress: Progress,
}

impl QueueMove<'_> {
    /// Reads the shovel's status and updates the bar. Returns `None` while there is more to move.
    pub(super) fn poll(&mut self, target: &Client, bar: &ProgressBar) -> Option<Outcome> {
        let status = target
            .get(&["shovels", "vhost", self.vhost, &self.shovel])
            .unwrap_or_else(|error| json!({"reason": error.to_string()}));
        self.progress.count_moved(&status, bar).or_else(|| {
            self.progress
                .check_wait(&status, self.vhost, self.queue, target, bar)
        })
    }

    /// Whether the shovel is known never to have been disconnected or restarted.
    ///
    /// The leadership token cannot be read if the target queue is missing. That is accepted with
    /// `must_keep_shovel`, because a later run then checks the token.
    pub(super) fn has_stayed_connected(&self, must_keep_shovel: bool, target: &Client) -> bool {
        let has_no_disconnects = target
            .get(&["shovels", "vhost", self.vhost, &self.shovel])
            .is_ok_and(|status| number_field(&status, "src_disconnects") == Some(0));
        if !has_no_disconnects {
            return false;
        }

        // A restart resets the count of disconnects. Reading the token after the status detects
        // every restart that could have affected that count.
        match target.leadership_token(self.vhost, self.queue) {
            Ok(current) => current == self.leadership,
            Err(error) => must_keep_shovel && error.status == Some(404),
        }
    }

    /// Whether the shovel must be kept, because deleting it would return messages that the source
    /// could discard.
    pub(super) fn must_keep_shovel(&self, outcome: &Outcome, target: &Client) -> bool {
        self.is_quorum
            && match outcome {
                Outcome::Drained | Outcome::NotStarted(_) => false,
                Outcome::Busy => true,
                Outcome::NotImported | Outcome::Failed(_) => self.may_hold_messages(target),
            }
    }

    /// Deletes the shovel, unless `must_keep_shovel` is set. Returns what the user must know about
    /// a shovel that remains.
    pub(super) fn finish(&self, must_keep_shovel: bool, target: &Client) -> Option<String> {
        if must_keep_shovel {
            return Some(format!(
                "shovel {:?} is not deleted and keeps running if it can, because a quorum queue's \
                 delivery limit could discard returned messages; do not pause or delete it, \
                 or restart the target, until a later run has emptied the queue and deleted it; \
                 if you must, first give the queue a dead-letter exchange on the source",
                self.shovel
            ));
        }
        let error = self.stop(target).err()?;
        Some(format!("cannot delete shovel {:?}: {error}", self.shovel))
    }

    /// Whether the shovel may have unacknowledged messages. Two further cases are treated alike. If
    /// the shovel has lost a connection, a replacement could return the same messages once more. If
    /// the shovel waits for another consumer, that consumer may be its own previous connection.
    fn may_hold_messages(&self, target: &Client) -> bool {
        let Ok(status) = target.get(&["shovels", "vhost", self.vhost, &self.shovel]) else {
            return true;
        };
        text_field(&status, "state") == "starting"
            || number_field(&status, "lag") > Some(0)
            || number_field(&status, "src_disconnects") > Some(0)
            || StallCause::from_reason(text_field(&status, "reason")) == StallCause::OtherConsumer
    }

    /// Deletes the shovel and waits until it is gone, so that the next pass does not read its
    /// status.
    fn stop(&self, target: &Client) -> Result<(), menzil_ctl::Error> {
        target.delete(&["parameters", "shovel", self.vhost, &self.shovel])?;
        let status = ["shovels", "vhost", self.vhost, &self.shovel];
        let started = Instant::now();
        while target.get(&status).is_ok() && started.elapsed() < STALL_TIMEOUT {
            std::thread::sleep(STOP_POLL);
        }
        Ok(())
    }
}

/// Prints the shovels of earlier runs whose queues are gone or cannot be moved. The shovels are not
/// deleted, because they may belong to the migration of another broker.
pub(super) fn print_leftover_shovels(source: &Source, target: &Client) {
    let parameters = target.get(&["parameters", "shovel"]).unwrap_or_default();
    let movable = movable_queues(source);
    for parameter in parameters.as_array().into_iter().flatten() {
        let (vhost, name) = object_key(parameter);
        let queue = parameter
            .get("value")
            .map_or("", |value| text_field(value, "src-queue"));
        if name == shovel_name(queue)
            && !movable
                .iter()
                .any(|movable| object_key(movable.list_entry) == (vhost, queue))
        {
            print(&format!(
                "Shovel {name:?} in vhost {vhost:?} remains, but the source does not list its \
                 queue as one that can be moved. If its target queue was not durable, check for \
                 missing messages. The shovel contains a password, so delete it with `menzil ctl \
                 delete_shovel --force`, but only when its source queue is a stream, is gone, or \
                 is empty and has no publishers: deleting a consumer can destroy messages.\n"
            ));
        }
    }
}

/// Returns the name of a queue's shovel. Short queue names use the hash of earlier releases, so
/// that their shovels are found and taken over. Truncated names use SHA-256 to avoid collisions.
fn shovel_name(queue: &str) -> String {
    let prefix: String = queue.chars().take(NAME_PREFIX_CHARS).collect();
    let hash = if prefix == queue {
        let add = |hash: u32, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        u64::from(queue.bytes().fold(0, add))
    } else {
        Sha256::digest(queue)
            .first_chunk()
            .copied()
            .map_or(0, u64::from_be_bytes)
    };
    format!("migrate-{hash:08x}: {prefix}")
}

fn is_connected(status: &Value) -> bool {
    text_field(status, "state") == "running" || number_field(status, "pending") > Some(0)
}

/// Whether a queue of the source has a consumer other than the shovel of an earlier run or pass. If
/// the consumers' details cannot be read, the consumer count in `list_entry` is used.
pub(super) fn has_other_consumers(
    list_entry: &Value,
    source_api: &Client,
    target: &Client,
) -> bool {
    let (vhost, queue) = object_key(list_entry);
    let details = source_api
        .get(&["queues", vhost, queue])
        .unwrap_or_default();
    if let Some(Value::Array(consumers)) = details.get("consumer_details") {
        return consumers
            .iter()
            .any(|consumer| !text_field(consumer, "consumer_tag").starts_with("shovel-migrate-"));
    }
    match number_field(list_entry, "consumers") {
        None | Some(0) => false,
        Some(1) => !target
            .get(&["shovels", "vhost", vhost, &shovel_name(queue)])
            .is_ok_and(|status| is_connected(&status)),
        Some(_) => true,
    }
}
