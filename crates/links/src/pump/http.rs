//! What a shovel does when its HTTP destination does not accept a message.
//!
//! Invariant: the message stays unacknowledged and is sent again, unless the source has moved it to
//! a dead-letter queue. It is never rejected or requeued, because either could discard it.

use std::collections::VecDeque;
use std::time::Duration;

use menzil_base::log;
use menzil_core::Request;
use menzil_model::{Name, Properties, Value};
use tokio::time::Instant;

use super::disconnect::has_no_delivery_limit;
use super::{DisconnectReason, Forwarder, is_classic};
use crate::end::{
    ACCESS_REFUSED, BrokerConnection, LinkError, NOT_FOUND, PRECONDITION_FAILED, RequestFailure,
};
use crate::headers::find;
use crate::spec::Queue;
use crate::status::State;
use crate::task::Side;

/// The first pause is short, so that occasional failures cost little throughput.
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// A shovel enters the failed state once it cannot deliver for this long. Shorter failures are only
/// recorded, so that they do not fill the log.
const FAILED_AFTER: Duration = Duration::from_secs(1);

const REMOTE_SOURCE_REASON: &str = "its source is a connection to a broker: give src-uri no host, \
    or move the messages to a local queue with another shovel";

const AUTO_DELETE_ERROR: &str = "the source is an auto-delete queue, which its broker would delete with \
    its messages when the consumer times out while the HTTP server is down: declare it without \
    auto-delete, or move its messages to a local queue with another shovel";

const EXPIRES_ERROR: &str = "the source has x-expires, so its broker would delete it with its messages \
    when the consumer times out while the HTTP server is down: declare it without x-expires, or move its \
    messages to a local queue with another shovel";

/// The recent failures of an HTTP destination.
#[derive(Default)]
pub(super) struct HttpFailures {
    /// When the first failed request began, unless a message has left the source since then.
    pub(super) since: Option<Instant>,
    last_error: String,
    has_logged_dead_letter: bool,
    /// The requests whose messages another node was asked to dead-letter, in order. They count as in
    /// flight until it answers, so the concurrency limits them.
    pub(super) awaiting_source: VecDeque<FailedRequest>,
}

pub(super) struct FailedRequest {
    sequence: u64,
    tag: u64,
    started_at: Instant,
    failure: RequestFailure,
}

/// Prepares the source of an HTTP shovel, and refuses one that could discard waiting messages.
pub(super) async fn prepare_source(
    source: &mut BrokerConnection,
    queue: &Queue,
) -> Result<(), LinkError> {
    if let BrokerConnection::Local(local) = source {
        local.enable_dead_lettering();
    } else if let BrokerConnection::Tunnel(tunnel) = source {
        tunnel.enable_dead_lettering()?;
    }
    if source.supports_message_ids() {
        return Ok(());
    }
    if queue.arguments.find(b"x-expires").is_some() {
        return Err(EXPIRES_ERROR.into());
    }
    if is_classic(queue) || has_no_delivery_limit(queue) {
        return verify_arguments(source, queue).await;
    }
    Err(
        "a delivery limit on this broker could discard messages while the HTTP server is down: \
         move them to a local queue with another shovel or, if the queue has no such limit, put \
         \"x-queue-type\": \"classic\" or \"x-delivery-limit\": -1 in src-queue-args"
            .into(),
    )
}

/// Has the broker compare an existing queue with its definition.
async fn verify_arguments(source: &mut BrokerConnection, queue: &Queue) -> Result<(), LinkError> {
    if !matches!(source, BrokerConnection::Amqp091(_)) {
        return Ok(());
    }
    let passive = Request::QueueDeclare(queue.passive_declare_request());
    if source.try_call(passive, NOT_FOUND).await?.is_none() {
        return Ok(());
    }
    let mut declare = queue.declare_request(false);
    let mut result = source.call(Request::QueueDeclare(declare.clone())).await;
    if differs_in(&result, "durable") {
        // The broker names only the first difference.
        source.reopen_channel().await?;
        declare.durable = !declare.durable;
        result = source.call(Request::QueueDeclare(declare)).await;
        if result.is_err() && !differs_in(&result, "auto_delete") {
            // Only a classic queue can be transient, so its arguments do not matter.
            return source.reopen_channel().await;
        }
    }
    if differs_in(&result, "auto_delete") {
        return Err(AUTO_DELETE_ERROR.into());
    }
    let Err(mut error) = result else {
        return Ok(());
    };
    let fix = match error.reply_code {
        Some(PRECONDITION_FAILED) => {
            "give the arguments that it was declared with in src-queue-args"
        }
        Some(ACCESS_REFUSED) => "grant configure permission on it",
        Some(_) | None => return Err(error),
    };
    error.text = format!(
        "{}; the broker must confirm that the queue has no delivery limit: {fix}, or move its messages \
         to a local queue with another shovel",
        error.text
    );
    Err(error)
}

/// Whether a declaration was refused for this property. RabbitMQ says that only in its text.
fn differs_in<T>(result: &Result<T, LinkError>, property: &str) -> bool {
    let Err(error) = result else {
        return false;
    };
    // The first mention is the broker's. The queue's name follows it.
    let named = error
        .text
        .split_once("inequivalent arg '")
        .and_then(|(_, rest)| rest.split_once('\''));
    error.reply_code == Some(PRECONDITION_FAILED) && named.is_some_and(|(name, _)| name == property)
}

impl Forwarder {
    pub(super) fn on_request_failed(
        &mut self,
        sequence: u64,
        started_at: Instant,
        failure: RequestFailure,
    ) {
        let Some(tag) = self.window.tag_of(sequence) else {
            return;
        };
        let request = FailedRequest {
            sequence,
            tag,
            started_at,
            failure,
        };
        if !request.failure.is_permanent {
            self.keep_for_retry(request);
            return;
        }
        match &mut self.source {
            BrokerConnection::Local(source) => {
                let kept_reason = source.dead_letter(tag).err();
                self.settle_refusal(request, kept_reason);
            }
            BrokerConnection::Tunnel(source) => match source.dead_letter(tag) {
                Ok(()) => self.http_failures.awaiting_source.push_back(request),
                Err(error) => self.settle_refusal(request, Some(&error.text)),
            },
            BrokerConnection::Amqp091(_)
            | BrokerConnection::Amqp10(_)
            | BrokerConnection::Http(_) => {
                self.settle_refusal(request, Some(REMOTE_SOURCE_REASON));
            }
        }
    }

    pub(super) fn on_dead_letter_outcome(&mut self, kept_reason: Option<&str>) {
        // If the destination was replaced meanwhile, the sequence can belong to another message.
        if let Some(request) = self.http_failures.awaiting_source.pop_front()
            && self.window.tag_of(request.sequence) == Some(request.tag)
        {
            self.settle_refusal(request, kept_reason);
        }
    }

    /// Ends a refused request. Its message was dead-lettered unless there is a `kept_reason`.
    fn settle_refusal(&mut self, mut request: FailedRequest, kept_reason: Option<&str>) {
        let text = &mut request.failure.text;
        if let Some(reason) = kept_reason {
            text.extend(["; the message is kept, because ", reason]);
            text.extend(self.advice_to_skip(request.sequence));
            self.keep_for_retry(request);
        } else {
            let multiple = false;
            let is_accepted = true;
            self.window.confirm(request.sequence, multiple, is_accepted);
            self.report_dead_letter(text);
        }
    }

    fn keep_for_retry(&mut self, request: FailedRequest) {
        let multiple = false;
        let is_accepted = false;
        self.window.confirm(request.sequence, multiple, is_accepted);
        let mut not_before = self.cx.not_before.lock();
        *not_before = not_before.max(Some(Instant::now() + request.failure.retry_after));
        let failures = &mut self.http_failures;
        failures.since.get_or_insert(request.started_at);
        failures.last_error = request.failure.text;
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
        let not_before = self.cx.not_before.lock().unwrap_or(now);
        let retry_at = (now + self.backoff.next_delay()).max(not_before);
        if retry_at - failures.since.unwrap_or(now) >= FAILED_AFTER {
            self.cx.link.fail(error.cause, &error.text);
        } else {
            self.cx.link.record_error(&error.text);
        }
        self.retry_at = Some(retry_at);
        None
    }
}
