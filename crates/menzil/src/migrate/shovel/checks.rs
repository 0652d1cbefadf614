//! The checks that refuse to start or take over a shovel that could lose messages.
//!
//! The shovel moves a queue from the migrated broker (the source) to Menzil (the target). `stored`
//! is the definition of a shovel that an earlier invocation has left on the target.

use serde_json::Value;

use super::{Outcome, SourceQueue, TRANSIENT_KEY};
use crate::migrate::address::{Address, UrlParts, split_url};
use crate::migrate::limits::{DeliveryLimit, free_capacity};
use crate::migrate::source::{bool_field, number_field, object_key, text_field};

/// Refuses to take over a shovel that may be connected to another broker.
pub(super) fn check_address(stored: &Value, address: &Address) -> Result<(), Outcome> {
    let UrlParts { scheme, host, .. } = split_url(text_field(stored, "src-uri"));
    let new = split_url(&address.base);
    if scheme == new.scheme && host == new.host {
        return Ok(());
    }
    Err(Outcome::Failed(format!(
        "the shovel of an earlier run is connected to {scheme}://{host}, and a restart could lose \
         messages because of a delivery limit; use that address in --from or --from-amqp"
    )))
}

/// Refuses to take over a shovel of 0.3.0 or earlier, which publishes to the default exchange.
pub(super) fn check_not_legacy_shovel(stored: &Value, shovel: &str) -> Result<(), Outcome> {
    if bool_field(stored, "dest-import") {
        return Ok(());
    }
    Err(Outcome::Failed(format!(
        "shovel {shovel:?} of an earlier release lacks dest-import, so its messages lose their \
         exchange and routing key; it keeps running, because a delivery limit could discard \
         returned messages; wait until the source queue is empty or has no such limit, and then \
         delete the shovel with `menzil ctl delete_shovel` and check for missing messages"
    )))
}

/// Refuses to start a shovel for a quorum queue if the target queue is too small, or the source's
/// delivery limit is too low. An existing shovel is never refused. Returns the delivery limit, if
/// there is one.
pub(super) fn check_quorum_queue(
    source: SourceQueue<'_>,
    has_shovel: bool,
    target_queue: &Value,
    allows_discard: bool,
) -> Result<Option<DeliveryLimit>, Outcome> {
    let limit = DeliveryLimit::from_queue(
        source.broker,
        source.definition,
        source.list_entry,
        target_queue,
    );
    if has_shovel {
        return Ok(limit);
    }
    if let Some(capacity) = free_capacity(target_queue)
        && number_field(source.list_entry, "messages") > Some(capacity)
    {
        return Err(Outcome::NotStarted(format!(
            "the target has room for only {capacity} of its messages; start its consumers on the \
             target, or raise its length limit"
        )));
    }
    match limit {
        Some(limit) if limit.is_too_low() && !allows_discard => Err(Outcome::NotStarted(format!(
            "its delivery limit of {} could discard the messages that a lost connection returns; \
             raise the limit on the source if a policy sets it, or give the queue a dead-letter \
             exchange there and add --allow-discard",
            limit.count
        ))),
        Some(_) | None => Ok(limit),
    }
}

/// Whether a shovel may fill, or may have filled, a queue that is not durable. The `stored`
/// definition takes precedence, because the queues may have been redeclared with another durability
/// since that shovel was created.
pub(super) fn allows_transient(
    source: SourceQueue<'_>,
    target_queue: &Value,
    stored: Option<&Value>,
) -> Result<bool, Outcome> {
    let is_source_durable = bool_field(source.definition, "durable");
    let is_target_durable = bool_field(target_queue, "durable");
    match stored {
        Some(stored) if bool_field(stored, TRANSIENT_KEY) => {
            if is_source_durable && !is_target_durable {
                return Err(Outcome::Failed(format!(
                    "it is durable by now, but the shovel of an earlier run can move its \
                     messages to a queue that is not; consume that queue on the target until \
                     `{}` no longer skips it, import the definitions with --apply, and check for \
                     missing messages",
                    command_to_delete_if_empty(source)
                )));
            }
            Ok(true)
        }
        // A shovel without `dest-import` is from release 0.3.0, which did not check durability.
        Some(stored) if !bool_field(stored, "dest-import") => Ok(!is_source_durable),
        Some(_) | None => Ok(!is_source_durable && !is_target_durable),
    }
}

/// Returns a shell command that deletes the queue if it is empty. It uses `delete_queues` with a
/// pattern, because `delete_queue --if-empty` ignores unacknowledged messages.
fn command_to_delete_if_empty(source: SourceQueue<'_>) -> String {
    let (vhost, queue) = object_key(source.list_entry);
    let vhost = vhost.replace('\'', r"'\''");
    let pattern = regex_lite::escape(queue).replace('\'', r"\x27");
    format!("menzil ctl delete_queues --vhost='{vhost}' '^{pattern}$' --if-empty --yes")
}
