//! What a shovel does when its HTTP destination does not accept a message.
//!
//! Invariant: the message stays unacknowledged and is sent again, unless the source has moved it to
//! a dead-letter queue. It is never rejected or requeued, because either could discard it.

use std::time::Duration;

use menzil_base::log;
use menzil_core::{DeadLetterError, TransferError};
use menzil_model::{Name, Properties, Value};
use tokio::time::Instant;

use super::disconnect::has_no_delivery_limit;
use super::{DisconnectReason, Forwarder, is_classic};
use crate::end::{BrokerConnection, LinkError, RequestFailure};
use crate::headers::find;
use crate::spec::Queue;
use crate::status::State;
use crate::task::Side;

/// The first pause is short, so that occasional failures cost little throughput.
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// A shovel enters the failed state once it cannot deliver for this long. Shorter failures are only
/// recorded, so that they do not fill the log.
const FAILED_AFTER: Duration = Duration::from_secs(1);

/// The recent failures of an HTTP destination.
#[derive(Default)]
pub(super) struct HttpFailures {
    /// When the first failed request began, unless a message has left the source since then.
    pub(super) since: Option<Instant>,
    /// The latest time that a `Retry-After` has named.
    not_before: Option<Instant>,
    last_error: String,
    has_logged_dead_letter: bool,
}

/// Prepares the source of an HTTP shovel, and refuses one that could discard waiting messages.
pub(super) fn prepare_source(
    source: &mut BrokerConnection,
    queue: &Queue,
) -> Result<(), LinkError> {
    if let BrokerConnection::Local(local) = source {
        local.enable_dead_lettering();
    }
    if source.supports_message_ids() || is_classic(queue) || has_no_delivery_limit(queue) {
        return Ok(());
    }
    Err(
        "a delivery limit on this broker could discard messages while the HTTP server is down: \
         move them to a local queue with another shovel or, if the queue has no such limit, put \
         \"x-queue-type\": \"classic\" or \"x-delivery-limit\": -1 in src-queue-args"
            .into(),
    )
}

impl Forwarder {
    pub(super) fn on_request_failed(
        &mut self,
        sequence: u64,
        started_at: Instant,
        failure: RequestFailure,
    ) {
        let mut text = failure.text;
        let mut has_left_source = false;
        if failure.is_permanent {
            match self.dead_letter(sequence) {
                Ok(()) => has_left_source = true,
                Err(reason) => {
                    text.extend(["; the message is kept, because ", reason]);
                    text.extend(self.advice_to_skip(sequence));
                }
            }
        }
        let multiple = false;
        self.window.confirm(sequence, multiple, has_left_source);
        if has_left_source {
            self.report_dead_letter(&text);
            return;
        }
        let failures = &mut self.http_failures;
        let not_before = Instant::now() + failure.retry_after;
        failures.not_before = failures.not_before.max(Some(not_before));
        failures.since.get_or_insert(started_at);
        failures.last_error = text;
    }

    /// Dead-letters the message of a request, or says why that is not possible.
    fn dead_letter(&self, sequence: u64) -> Result<(), &'static str> {
        let BrokerConnection::Local(source) = &self.source else {
            return Err(
                "its queue is not on this node: define the shovel in the queue's virtual \
                        host, with a src-uri that has no host",
            );
        };
        self.window
            .tag_of(sequence)
            .ok_or(DeadLetterError::NotHeld)
            .and_then(|tag| source.dead_letter(tag))
            .map_err(describe)
    }

    /// Says how to skip a stream's message, if that would skip no other.
    fn advice_to_skip(&self, sequence: u64) -> Option<String> {
        if !self.source.is_stream(&self.queue.name)? {
            return None;
        }
        let message = self.window.message_if_oldest(sequence)?;
        let headers = Properties::of_stored(&message.properties).header_fields();
        let next = find(headers, "x-stream-offset")?.as_integer()? + 1;
        let consumer = &self.cx.spec.consumer;
        let reference = match consumer.arguments.find(b"x-stream-consumer-name") {
            Some(Value::LongString(name)) => Name::truncated_from(name),
            _ => consumer.name.clone(),
        };
        Some(format!(
            "; to skip it, pause the shovel, and use `menzil ctl reset_offset` to resume the \
             reference '{reference}' at {next}"
        ))
    }

    fn report_dead_letter(&mut self, reason: &str) {
        self.backoff.reset();
        self.http_failures.since = None;
        let link = &self.cx.link;
        link.set_state(State::Running);
        link.record_error(&format!("a message was dead-lettered: {reason}"));
        if !std::mem::replace(&mut self.http_failures.has_logged_dead_letter, true) {
            let message = "the shovel dead-letters messages that its destination refuses";
            link.log(log::warn, message, Some(("why", &reason)));
        }
    }

    /// Reports the failure and schedules the next attempt. Returns a reason if there must be none.
    pub(super) fn schedule_http_retry(&mut self) -> Option<DisconnectReason> {
        let now = Instant::now();
        let failures = &self.http_failures;
        let error = failures.last_error.as_str().into();
        let error = self.cx.add_error_context(Side::Destination, &error);
        if self.cx.spec.options.reconnect_delay.is_zero() {
            return Some(DisconnectReason::Failed(error));
        }
        let retry_at = (now + self.backoff.next_delay()).max(failures.not_before.unwrap_or(now));
        if retry_at - failures.since.unwrap_or(now) >= FAILED_AFTER {
            self.cx.link.fail(error.cause, &error.text);
        } else {
            self.cx.link.record_error(&error.text);
        }
        self.retry_at = Some(retry_at);
        None
    }
}

fn describe(error: DeadLetterError) -> &'static str {
    match error {
        DeadLetterError::NotHeld => "the shovel no longer holds it",
        DeadLetterError::Stream => "a stream has no dead letters: make the server accept it",
        DeadLetterError::NoExchange => {
            "its queue has no dead-letter exchange: set one with a policy"
        }
        DeadLetterError::Unroutable => {
            "the dead-letter exchange is missing or has no route for it: bind a queue to it"
        }
        DeadLetterError::Cycle => {
            "the dead-letter exchange routes it back to its queue: set a dead-letter routing key"
        }
        DeadLetterError::Target(TransferError::DiskFull) => "the disk is full: free some space",
        DeadLetterError::Target(error) if error.is_temporary() => {
            "a dead-letter queue is full: consume from it, or raise its limit"
        }
        DeadLetterError::Target(_) => {
            "no target of the dead-letter exchange is certain to keep it: bind a durable queue \
             without limits"
        }
    }
}
