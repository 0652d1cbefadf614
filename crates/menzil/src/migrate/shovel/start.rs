//! Creates the shovel that migrates a queue, or takes over one from an earlier invocation.
//!
//! The shovel runs on Menzil (the *target*), and consumes from the migrated broker (the *source*).
//! Changing a shovel's definition restarts it. That requeues its unacknowledged messages, which a
//! delivery limit on the source could discard. The values in the `stored` definition of an earlier
//! shovel are therefore kept where possible.

use std::time::Duration;

use menzil_ctl::Client;
use serde_json::{Value, json};

use super::checks::{allows_transient, check_address, check_not_legacy_shovel, check_quorum_queue};
use super::progress::Progress;
use super::{
    CONSUMER_WAIT_KEY, Outcome, QueueMove, SourceQueue, TRANSIENT_KEY, is_connected, shovel_name,
};
use crate::migrate::address::{Address, percent_encode};
use crate::migrate::limits::{DISCONNECTS_MAX, prefetch_count};
use crate::migrate::source::{
    bool_field, describe_queue_by_name, number_field, object_key, text_field,
};
use crate::print;

/// The key of a shovel's definition that stores [`QueueMove::leadership`], so that a later
/// invocation can detect a restart of the target. The server ignores this key.
const LEADERSHIP_KEY: &str = "internal_owner";
/// The key that limits how often a shovel may lose its connection to the source. It is set only if
/// the source queue has a delivery limit.
const DISCONNECTS_KEY: &str = "src-disconnects-max";

impl<'a> QueueMove<'a> {
    /// Creates or takes over the shovel. `is_unused` means that no client consumes from the source
    /// queue; a new shovel then waits until any other consumer has left. An error is the final
    /// outcome of this attempt.
    pub(crate) fn start(
        source: SourceQueue<'a>,
        address: &Address,
        target: &Client,
        allows_discard: bool,
        is_unused: bool,
    ) -> Result<Self, Outcome> {
        let (vhost, queue) = object_key(source.list_entry);
        let shovel = shovel_name(queue);
        let stored = read_stored_definition(target, vhost, &shovel)?;
        if stored.as_ref().is_some_and(is_legacy_shovel) {
            print(&format!(
                "An earlier release began to move {}. The upgrade may have lost the moved \
                 messages that were transient or in a queue that was not durable.\n",
                describe_queue_by_name(vhost, queue)
            ));
        }

        let settings = ShovelSettings::choose(
            source,
            address,
            target,
            stored.as_ref(),
            allows_discard,
            is_unused,
        )?;
        let definition = settings.to_definition(source, address);
        let forwarded = install(target, source, address, stored.as_ref(), &definition)?;

        // Messages can be accounted for only if no consumer takes some of them.
        let has_consumers = number_field(source.list_entry, "consumers") > Some(0);
        let expected_messages = if settings.had_limit && !has_consumers {
            number_field(source.list_entry, "messages").unwrap_or(0)
        } else {
            0
        };
        let consumer_wait = Duration::from_secs(settings.wait_seconds.unwrap_or(0));
        Ok(Self {
            vhost,
            queue,
            shovel,
            is_quorum: settings.is_quorum,
            had_delivery_limit: settings.had_limit,
            is_transient: settings.is_transient,
            leadership: settings.leadership,
            expected_messages,
            progress: Progress::new(forwarded, consumer_wait),
        })
    }
}

/// The values from which a shovel's definition is built.
struct ShovelSettings {
    is_quorum: bool,
    /// Whether the source queue had a delivery limit when the shovel was first created.
    had_limit_at_start: bool,
    /// Whether the source queue had a delivery limit then, or has one now.
    had_limit: bool,
    /// Whether the shovel may fill a queue that is not durable.
    is_transient: bool,
    /// A token that changes with each restart or failover of the target.
    leadership: String,
    prefetch: Option<u64>,
    /// How long the shovel waits for other consumers to leave the source queue.
    wait_seconds: Option<u64>,
}

impl ShovelSettings {
    /// Checks that the queue can be moved safely, and chooses the values that are not `stored`.
    fn choose(
        source: SourceQueue<'_>,
        address: &Address,
        target: &Client,
        stored: Option<&Value>,
        allows_discard: bool,
        is_unused: bool,
    ) -> Result<Self, Outcome> {
        let (vhost, queue) = object_key(source.list_entry);
        // A missing queue is reported by the request for its leadership token, or by the shovel.
        let target_queue = target.get(&["queues", vhost, queue]).unwrap_or_default();
        let is_quorum = text_field(source.list_entry, "type") == "quorum";
        let has_limit_now = is_quorum
            && check_quorum_queue(source, stored.is_some(), &target_queue, allows_discard)?
                .is_some();
        let leadership = match stored {
            Some(stored) => text_field(stored, LEADERSHIP_KEY).to_owned(),
            None => target
                .leadership_token(vhost, queue)
                .map_err(|error| outcome_from_error(&error))?,
        };

        let had_limit_at_start = match stored {
            Some(stored) if !is_legacy_shovel(stored) => {
                number_field(stored, DISCONNECTS_KEY).is_some()
            }
            Some(_) | None => has_limit_now,
        };
        let had_limit = had_limit_at_start || has_limit_now;
        let is_transient = allows_transient(source, &target_queue, stored)?;

        // A different prefetch count would restart the shovel, and reset its count of disconnects.
        let prefetch = match stored {
            Some(stored) => number_field(stored, "src-prefetch-count"),
            None => Some(prefetch_count(source.list_entry, had_limit)),
        };
        let wait_seconds = match stored {
            Some(stored) => number_field(stored, CONSUMER_WAIT_KEY),
            None if is_unused => Some(address.consumer_wait_seconds()),
            None => None,
        };
        Ok(Self {
            is_quorum,
            had_limit_at_start,
            had_limit,
            is_transient,
            leadership,
            prefetch,
            wait_seconds,
        })
    }

    fn to_definition(&self, source: SourceQueue<'_>, address: &Address) -> Value {
        let (vhost, queue) = object_key(source.list_entry);
        let kind = text_field(source.list_entry, "type");
        json!({
            "src-uri": address.uri(vhost),
            "src-queue": queue,
            "src-queue-args": source_arguments(kind, self.had_limit_at_start),
            "src-predeclared": true,
            "src-prefetch-count": self.prefetch,
            CONSUMER_WAIT_KEY: self.wait_seconds,
            "dest-uri": format!("amqp:///{}", percent_encode(vhost)),
            "dest-queue": queue,
            "dest-predeclared": true,
            "dest-import": true,
            TRANSIENT_KEY: self.is_transient,
            DISCONNECTS_KEY: self.had_limit_at_start.then_some(DISCONNECTS_MAX),
            // Protect the shovel of a quorum queue from deletion, which would requeue messages and
            // erase the counters by which a later invocation detects a possible loss.
            "internal": self.is_quorum,
            LEADERSHIP_KEY: self.leadership,
        })
    }
}

/// Whether release 0.3.0 or earlier created the shovel.
fn is_legacy_shovel(definition: &Value) -> bool {
    !bool_field(definition, "dest-import")
}

/// Stores the definition `value`, unless the `stored` shovel must keep running. Returns the number
/// of messages that the shovel has already forwarded.
fn install(
    target: &Client,
    source: SourceQueue<'_>,
    address: &Address,
    stored: Option<&Value>,
    value: &Value,
) -> Result<u64, Outcome> {
    let (vhost, queue) = object_key(source.list_entry);
    let shovel = shovel_name(queue);
    let is_quorum = text_field(source.list_entry, "type") == "quorum";

    // Read the status of an earlier shovel, so that its messages are not counted again. For a
    // quorum queue, an unknown status is an error, because the shovel may be connected.
    let earlier_status = match target.get(&["shovels", "vhost", vhost, &shovel]) {
        Err(error) if stored.is_some() && is_quorum && error.status != Some(404) => {
            return Err(outcome_from_error(&error));
        }
        status => status.unwrap_or_default(),
    };
    match stored {
        // Storing the definition could restart the connected shovel, so only check it.
        Some(stored) if is_quorum && is_connected(&earlier_status) => {
            check_address(stored, address)?;
            check_not_legacy_shovel(stored, &shovel)?;
        }
        Some(_) | None => {
            target
                .put(
                    &["parameters", "shovel", vhost, &shovel],
                    &json!({"value": value}),
                )
                .map_err(|error| outcome_from_error(&error))?;
        }
    }
    Ok(number_field(&earlier_status, "forwarded").unwrap_or(0))
}

/// Reads the definition of the shovel that an earlier invocation has left, if there is one.
fn read_stored_definition(
    target: &Client,
    vhost: &str,
    shovel: &str,
) -> Result<Option<Value>, Outcome> {
    match target.get(&["parameters", "shovel", vhost, shovel]) {
        Ok(parameter) => Ok(parameter.get("value").cloned()),
        Err(error) if error.status == Some(404) => Ok(None),
        Err(error) => Err(outcome_from_error(&error)),
    }
}

fn outcome_from_error(error: &menzil_ctl::Error) -> Outcome {
    match error.status {
        Some(404) => Outcome::NotImported,
        Some(400) if error.to_string().contains("vhost_not_found") => Outcome::NotImported,
        _ => Outcome::Failed(error.to_string()),
    }
}

/// Returns the `src-queue-args` that tell the shovel the source queue's type and limit, which it
/// cannot learn over AMQP. The shovel needs them to requeue messages in order. A limit of -1 means
/// that there is none.
fn source_arguments(kind: &str, is_limit_enforced: bool) -> Value {
    match kind {
        "classic" => json!({"x-queue-type": "classic"}),
        "quorum" if !is_limit_enforced => json!({"x-delivery-limit": -1}),
        _ => json!({}),
    }
}
