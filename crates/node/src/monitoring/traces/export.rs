//! Converts the steps of traced messages to OpenTelemetry spans.
//!
//! A *step* is one event in the life of a message, such as its routing or its delivery.

use std::sync::Arc;

use menzil_base::spans::{self, Span};
use menzil_base::{clock, log};
use menzil_core::story::{Envelope, ExportedSteps, Step, StepKind};
use menzil_model::{Name, Properties, text_of};

use super::text;

/// The most steps that a node exports in one round, which takes a second.
const STEPS_MAX: usize = 16_384;
/// How long a confirm's span waits for the commit before it is dropped.
const COMMIT_WAIT_MS: u64 = 30_000;
const WARNING_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Exporter {
    steps: Vec<PendingStep>,
    /// The number of steps that were dropped since the last warning.
    dropped: u64,
    last_warning_ms: u64,
}

/// A step that is not exported yet.
struct PendingStep {
    vhost: Name,
    envelope: Arc<Envelope>,
    step: Step,
}

impl Exporter {
    pub(super) fn add(&mut self, vhost: &Name, exported: ExportedSteps) {
        let free_slots = STEPS_MAX.saturating_sub(self.steps.len());
        self.dropped += exported.dropped + exported.steps.len().saturating_sub(free_slots) as u64;
        for (envelope, step) in exported.steps.into_iter().take(free_slots) {
            self.steps.push(PendingStep {
                vhost: vhost.clone(),
                envelope,
                step,
            });
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.steps.is_empty() || self.dropped > 0
    }

    /// Queues the spans of all steps but the confirms that wait for their commit.
    pub(super) fn send(&mut self) {
        let now = clock::system_ms();
        let mut ready = Vec::new();
        for pending in std::mem::take(&mut self.steps) {
            match text::step_time(&pending.step) {
                Some(end_ms) => {
                    ready.extend(build_span(
                        &pending.vhost,
                        &pending.envelope,
                        &pending.step,
                        end_ms,
                    ));
                }
                None if now > pending.step.at + COMMIT_WAIT_MS => self.dropped += 1,
                None => self.steps.push(pending),
            }
        }

        let count = ready.len() as u64;
        if count > 0 && !spans::export(ready) {
            self.dropped += count;
        }
        if self.dropped > 0 && now >= self.last_warning_ms + WARNING_INTERVAL_MS {
            log::warn(
                "spans of traced messages were dropped: trace fewer messages, or check trace_otlp_url",
                &[("count", &self.dropped)],
            );
            self.dropped = 0;
            self.last_warning_ms = now;
        }
    }
}

/// Builds the span of a step. Returns `None` if the message has no parent span.
fn build_span(vhost: &Name, envelope: &Envelope, step: &Step, end_ms: u64) -> Option<Span> {
    let (trace_id, parent_id) = envelope.trace_parent?;
    let properties = Properties::of_stored(&envelope.properties);
    let place = step.place.as_deref().map(|place| &place.name);
    let destination = text_of(place.unwrap_or(&envelope.exchange).as_bytes());
    let peer = step.client.as_ref().and_then(|client| client.peer.get());
    let attributes = [
        ("messaging.system", Some("menzil".to_owned())),
        ("messaging.destination.name", Some(destination)),
        ("messaging.message.id", properties.message_id.map(text_of)),
        (
            "messaging.message.conversation_id",
            properties.correlation_id.map(text_of),
        ),
        (
            "messaging.rabbitmq.destination.routing_key",
            Some(text_of(envelope.routing_key.as_bytes())),
        ),
        (
            "user.name",
            step.client
                .as_ref()
                .map(|client| text_of(client.user.as_bytes())),
        ),
        (
            "menzil.connection",
            peer.map(|peer| peer.connection.clone()),
        ),
        ("menzil.vhost", Some(text_of(vhost.as_bytes()))),
        ("menzil.story", Some(envelope.id.to_string())),
        ("menzil.step", Some(text::describe(envelope, step))),
    ];
    Some(Span {
        trace_id,
        parent_id,
        name: text::kind_name(step.kind).to_owned(),
        start_ms: step.at,
        end_ms: end_ms.max(step.at),
        is_error: matches!(
            step.kind,
            StepKind::Unroutable | StepKind::Nacked | StepKind::Refused | StepKind::Dropped
        ),
        attributes: attributes
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect(),
    })
}
