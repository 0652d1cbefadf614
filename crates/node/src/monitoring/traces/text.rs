//! The names and sentences of a story's steps, for the HTTP API and for spans.
//!
//! A *story* is the history of one traced message, and a *step* is one event in it. A step's
//! *place* is the queue, stream or other object in which it happened.

use std::fmt::Write as _;

use menzil_base::log::format_timestamp;
use menzil_core::Object;
use menzil_core::story::{Binding, Bindings, Client, Detail, Envelope, PlaceKind, Step, StepKind};
use menzil_model::{Escaped, Name};

/// When the step took effect; `None` for a confirm that waits for its commit.
pub fn step_time(step: &Step) -> Option<u64> {
    if let Detail::Commit(time) = &step.detail {
        return time.get().copied();
    }
    Some(step.at)
}

pub fn kind_name(kind: StepKind) -> &'static str {
    let (name, _) = name_and_opening_words(kind);
    name
}

/// Returns the name of a kind of step, and the words with which its sentence begins.
fn name_and_opening_words(kind: StepKind) -> (&'static str, &'static str) {
    match kind {
        StepKind::Published => ("published", "Published"),
        StepKind::Routed => ("routed", "Matched"),
        StepKind::Unroutable => ("unroutable", "No binding or subscription leads to a queue"),
        StepKind::Returned => ("returned", "Returned to the publisher"),
        StepKind::Confirmed => ("confirmed", "Confirmed to the publisher"),
        StepKind::Nacked => ("nacked", "The publisher was told that it is refused"),
        StepKind::RolledBack => ("rolled_back", "Rolled back"),
        StepKind::Enqueued => ("enqueued", "Added to"),
        StepKind::Delayed => ("delayed", "Delayed in"),
        StepKind::Due => ("due", "Became due in"),
        StepKind::Refused => ("refused", "Refused by"),
        StepKind::Deduplicated => ("deduplicated", "Discarded as a duplicate by"),
        StepKind::Delivered => ("delivered", "Delivered from"),
        StepKind::Redelivered => ("redelivered", "Redelivered from"),
        StepKind::Acknowledged => ("acknowledged", "Acknowledged in"),
        StepKind::Forwarded => ("forwarded", "Forwarded by a link from"),
        StepKind::Stored => ("stored", "Stored in"),
        StepKind::Rejected => ("rejected", "Rejected in"),
        StepKind::Requeued => ("requeued", "Requeued in"),
        StepKind::Expired => ("expired", "Expired in"),
        StepKind::DeadLettered => ("dead_lettered", "Dead-lettered from"),
        StepKind::Moved => ("moved", "Moved from"),
        StepKind::Purged => ("purged", "Purged or deleted from"),
        StepKind::Dropped => ("dropped", "Dropped from"),
    }
}

/// The name of a kind of place in the HTTP API.
pub fn object_type(kind: PlaceKind) -> &'static str {
    match kind {
        PlaceKind::Queue => "queue",
        PlaceKind::Stream => "stream",
        PlaceKind::Session => "session",
        PlaceKind::SharedSubscription => "shared_subscription",
        PlaceKind::Delay | PlaceKind::Retention => "exchange",
        PlaceKind::Collection => "collection",
    }
}

/// The name of a kind of place in a sentence.
fn place_noun(kind: PlaceKind) -> &'static str {
    match kind {
        PlaceKind::Queue => "queue",
        PlaceKind::Stream => "stream",
        PlaceKind::Session => "MQTT session",
        PlaceKind::SharedSubscription => "shared subscription",
        PlaceKind::Delay => "exchange",
        PlaceKind::Retention => "the retained messages of exchange",
        PlaceKind::Collection => "collection",
    }
}

/// Describes a step in one sentence. Control characters in names are escaped.
pub fn describe(envelope: &Envelope, step: &Step) -> String {
    let (_, opening) = name_and_opening_words(step.kind);
    let mut text = opening.to_owned();
    if let Some(place) = &step.place {
        let noun = place_noun(place.kind);
        let _ = write!(text, " {noun} '{}'", place.name);
    } else if step.kind == StepKind::Published {
        text += &describe_destination(envelope);
    } else {
        remove_trailing_preposition(&mut text);
    }

    let is_delivery = matches!(step.kind, StepKind::Delivered | StepKind::Redelivered);
    if let Some(client) = &step.client {
        text += if is_delivery { " to " } else { " by " };
        if let Detail::Consumer(tag) = &step.detail {
            let _ = write!(text, "consumer '{tag}' of ");
        }
        text += &describe_client(client);
    }

    match &step.detail {
        Detail::None | Detail::Consumer(_) => text,
        Detail::Reason(reason) => format!("{text}: {reason}"),
        Detail::DueAt(at) => format!("{text} until {}", format_timestamp(*at)),
        Detail::Bindings(bindings) => format!("{text} {}", describe_bindings(bindings)),
        Detail::Commit(time) if time.get().is_some() => format!("{text} after the commit"),
        Detail::Commit(_) => "The confirm waits for the commit".to_owned(),
    }
}

fn remove_trailing_preposition(text: &mut String) {
    for preposition in [" by", " from", " in"] {
        if text.ends_with(preposition) {
            text.truncate(text.len() - preposition.len());
            return;
        }
    }
}

fn describe_destination(envelope: &Envelope) -> String {
    match &envelope.topic {
        Some(topic) => format!(" to topic '{}'", Escaped(topic)),
        None => format!(
            " to {} with routing key '{}'",
            describe_exchange(&envelope.exchange),
            envelope.routing_key
        ),
    }
}

fn describe_exchange(name: &Name) -> String {
    if name.is_empty() {
        return "the default exchange".to_owned();
    }
    format!("exchange '{name}'")
}

fn describe_client(client: &Client) -> String {
    let user = &client.user;
    let Some(peer) = client.peer.get() else {
        return format!("user '{user}' (HTTP API or link)");
    };
    let name = match &peer.client_name {
        Some(name) => format!(", '{}'", Escaped(name.as_bytes())),
        None => String::new(),
    };
    let protocol = peer.protocol;
    format!("user '{user}' ({protocol}, {}{name})", peer.connection)
}

fn describe_bindings(bindings: &Bindings) -> String {
    let mut parts: Vec<_> = bindings.listed.iter().map(describe_binding).collect();
    if bindings.omitted > 0 {
        parts.push(format!("{} bindings that are not listed", bindings.omitted));
    }
    parts.join("; ")
}

/// Describes a matched binding. One without a condition stands for an alternate exchange.
fn describe_binding(binding: &Binding) -> String {
    let from = describe_exchange(&binding.source);
    let to = match &binding.destination {
        Object::Queue(name) => format!("queue '{name}'"),
        Object::Exchange(name) => describe_exchange(name),
    };
    match &binding.condition {
        Some((key, _)) => format!("binding '{key}' from {from} to {to}"),
        None => format!("no binding of {from}, so it went to the alternate {to}"),
    }
}
