//! Formats the explanation of a message's route as text. A [`Visit`] is the message's passage
//! through one exchange, and [`MatchedBinding`] describes one of its bindings. A [`Near`] is a
//! binding that nearly matches, and each [`Miss`] is one of its differences from the message.
//!
//! A *link* is a shovel, federation link or MQTT bridge, and a *collection* stores messages as
//! queryable documents.

use std::fmt::Write as _;

use menzil_core::explain::{
    Arrival, Choice, ChosenBy, Explanation, MatchedBinding, Miss, Near, Visit, Wait,
};
use menzil_core::{Object, Refusal};
use menzil_model::fact::ExchangeKind;
use menzil_model::{Escaped, Name, Value};

use super::onward::Forwarding;
use super::route::Route;

/// Describes every exchange that a message passes, and then its destinations.
pub(super) fn describe_route(route: &Route) -> String {
    let explanation = &route.explanation;
    let mut out = String::new();
    for visit in &explanation.visits {
        write_visit(&mut out, visit);
        out.push('\n');
    }
    // The caller reports a failure separately.
    let reaches_queue = explanation.refusal.is_none() && !explanation.is_unroutable();
    if reaches_queue {
        let _ = writeln!(out, "{}", describe_outcome(explanation));
    } else if route.is_unroutable() && !explanation.is_cut {
        // Remove the blank line after the last exchange, since nothing follows it.
        out.pop();
    }
    for stream in &route.streams {
        let _ = writeln!(out, "The message is appended to stream '{stream}'");
    }
    for collection in describe_collections(route) {
        let _ = writeln!(out, "The message is stored in {collection}");
    }
    for forwarding in &route.forwarding_links {
        let _ = writeln!(out, "{}", describe_forwarding(forwarding));
    }
    // The explanation was truncated at its size limit.
    if explanation.is_cut {
        out.push_str("There is more than is listed here.\n");
    }
    out
}

fn describe_collections(route: &Route) -> impl Iterator<Item = String> {
    let hidden = (route.hidden_collections > 0).then_some("a collection that you may not read");
    let named = route
        .collections
        .iter()
        .map(|name| format!("collection '{name}'"));
    named.chain(hidden.map(str::to_owned))
}

fn describe_forwarding(Forwarding { link, topic }: &Forwarding) -> String {
    let destination = &link.destination;
    let state = format!("{:?}", link.state).to_lowercase();
    let path = if let Some(topic) = topic {
        let uri = Escaped(destination.uri.as_bytes());
        let topic = Escaped(topic.as_bytes());
        format!("to topic '{topic}' at {uri}")
    } else {
        let queue = link.source.queue.as_deref().unwrap_or_default();
        format!("from '{}' to {destination}", Escaped(queue.as_bytes()))
    };
    format!("The {link} ({state}) forwards it {path}")
}

/// Describes one key of a list in one line: its destinations, or else a binding that nearly
/// matches.
pub(super) fn summarize_route(route: &Route, key: &str, vhost: &str) -> String {
    let explanation = &route.explanation;
    let key = Escaped(key.as_bytes());
    if let Some(reason) = &explanation.refusal {
        let reason = describe_refusal(reason, &explanation.similar, vhost);
        return format!("LOST  {key}: {reason}\n");
    }
    if route.is_unroutable() {
        let near = explanation
            .visits
            .iter()
            .flat_map(|visit| &visit.near)
            .next()
            .map(|near| format!(", nearly {}", describe_near_miss(near)));
        return format!("LOST  {key}{}\n", near.unwrap_or_default());
    }
    let by_alternate = explanation
        .visits
        .iter()
        .find_map(|visit| match &visit.from {
            Arrival::AlternateOf(exchange) => Some(format!(", by the alternate of '{exchange}'")),
            Arrival::Publisher | Arrival::Exchange(_) => None,
        });
    let queues =
        Some(list_queues(explanation, QUEUES_PER_LINE_MAX)).filter(|names| !names.is_empty());
    let links = route
        .forwarding_links
        .iter()
        .map(|forwarding| forwarding.link.to_string());
    let others = describe_collections(route).chain(links);
    let destinations: Vec<_> = queues.into_iter().chain(others).collect();
    format!(
        "ok    {key} → {}{}\n",
        destinations.join(", "),
        by_alternate.unwrap_or_default()
    )
}

/// Describes why the message would be refused. `similar` are the names to suggest for an exchange
/// that does not exist.
pub(super) fn describe_refusal(refusal: &Refusal, similar: &[Name], vhost: &str) -> String {
    if let Refusal::NotFound(Object::Exchange(name)) = refusal {
        let similar: Vec<String> = similar.iter().map(|name| format!("'{name}'")).collect();
        let similar = match similar.as_slice() {
            [] => String::new(),
            [name] => format!("; did you mean {name}?"),
            more => format!("; did you mean one of {}?", more.join(", ")),
        };
        return format!("there is no exchange '{name}' in virtual host '{vhost}'{similar}");
    }
    if let Refusal::InternalExchange(name) = refusal {
        return format!("exchange '{name}' is internal, so clients cannot publish to it");
    }
    format!("the message would be refused: {refusal:?}")
}

/// Summarizes the queues that the message reaches. Those behind a random exchange are marked as
/// reached "by chance".
fn describe_outcome(explanation: &Explanation) -> String {
    let count = explanation.queues.len();
    let queues = list_queues(explanation, usize::MAX);
    let by_chance = explanation
        .queues
        .iter()
        .filter(|reach| reach.by_chance)
        .count();
    match (count, by_chance) {
        (1, 0) => format!("The message reaches 1 queue: {queues}"),
        (_, 0) => format!("The message reaches {count} queues: {queues}"),
        _ => format!("The message may reach, by chance where it says so: {queues}"),
    }
}

fn list_queues(explanation: &Explanation, names_max: usize) -> String {
    let names = explanation.queues.iter().take(names_max).map(|reach| {
        let suffix = if reach.by_chance { " (by chance)" } else { "" };
        format!("{}{suffix}", reach.queue)
    });
    let mut text = names.collect::<Vec<_>>().join(", ");
    let omitted = explanation.queues.len().saturating_sub(names_max);
    if omitted > 0 {
        let _ = write!(text, " and {omitted} more");
    }
    text
}

fn write_visit(out: &mut String, visit: &Visit) {
    write_heading(out, visit);
    write_notes(out, visit);
    write_bindings(out, visit);
    write_alternate(out, visit);
}

fn write_heading(out: &mut String, visit: &Visit) {
    let name = if visit.exchange.is_empty() {
        "the default exchange".to_owned()
    } else {
        format!("exchange '{}'", visit.exchange)
    };
    let (singular, plural) = if visit.exchange.is_empty() {
        ("queue", "queues")
    } else {
        ("binding", "bindings")
    };
    let noun = if visit.bindings == 1 {
        singular
    } else {
        plural
    };
    let kind = if visit.kind == visit.routes_as {
        visit.kind.name().to_owned()
    } else {
        format!("{} as {}", visit.kind.name(), visit.routes_as.name())
    };
    let from = match &visit.from {
        Arrival::Publisher => String::new(),
        Arrival::Exchange(from) => format!(", bound to '{from}'"),
        Arrival::AlternateOf(from) => format!(", the alternate of '{from}'"),
    };
    let _ = writeln!(out, "{name} ({kind}, {} {noun}){from}", visit.bindings);
}

/// Writes how the exchange delays the message or chooses a binding, and why nothing matches.
fn write_notes(out: &mut String, visit: &Visit) {
    if let Some(wait) = visit.wait {
        let _ = writeln!(out, "  {}", describe_delay(wait));
    }
    if let Some(choice) = &visit.choice {
        let _ = writeln!(out, "  {}", describe_selection(choice));
    }
    if !visit.matched.is_empty() {
        return;
    }

    if visit.exchange.is_empty() {
        out.push_str("  there is no queue of that name\n");
    } else if visit.kind == ExchangeKind::FederationUpstream && visit.bindings > 0 {
        out.push_str(
            "  federation stops here: x-received-from has max-hops entries, or the downstream's \
             cluster name and virtual host\n",
        );
    } else {
        out.push_str("  no binding takes the message\n");
    }
}

/// Writes the bindings that match, and those that nearly match.
fn write_bindings(out: &mut String, visit: &Visit) {
    let condition_of = |binding: &MatchedBinding| describe_condition(visit.routes_as, binding);
    let rows = visit.matched.iter().map(condition_of);
    let near_rows = visit.near.iter().map(|near| condition_of(&near.binding));
    let width = rows
        .chain(near_rows)
        .map(|row| row.chars().count())
        .max()
        .unwrap_or_default()
        .min(WIDTH_MAX);

    for binding in &visit.matched {
        let _ = writeln!(
            out,
            "  ✓ {:width$}  → {}",
            condition_of(binding),
            describe_object(&binding.to)
        );
    }
    let omitted = visit.matched_count - visit.matched.len();
    if omitted > 0 {
        let _ = writeln!(out, "  ✓ and {omitted} more");
    }

    if !visit.near.is_empty() {
        out.push_str("  nearly:\n");
    }
    for near in &visit.near {
        let destination = describe_object(&near.binding.to);
        let _ = writeln!(
            out,
            "  ✗ {:width$}  → {destination}",
            condition_of(&near.binding)
        );
        for miss in &near.misses {
            let _ = writeln!(out, "      {}", describe_mismatch(miss));
        }
    }
}

fn write_alternate(out: &mut String, visit: &Visit) {
    if let Some(alternate) = &visit.alternate {
        let name = &alternate.exchange;
        let text = match (alternate.is_taken, alternate.is_missing) {
            (true, _) => format!("so it goes to the alternate exchange '{name}'"),
            (false, true) => format!("its alternate exchange '{name}' does not exist"),
            (false, false) => format!("its alternate exchange '{name}' is not needed"),
        };
        let _ = writeln!(out, "  {text}");
    }
}

fn describe_delay(wait: Wait) -> String {
    match wait {
        Wait::For(milliseconds) => {
            format!("the message waits here for {milliseconds} ms, and when it is due goes on:")
        }
        Wait::NotAsked => {
            "it delays, but there is no x-delay of 1 to 4294967295 ms: it goes on at once"
                .to_owned()
        }
        Wait::Before => "it delays, but the message has waited on its way before".to_owned(),
    }
}

/// Describes how a hash or random exchange selects one of its destinations.
pub(super) fn describe_selection(choice: &Choice) -> String {
    format!(
        "chooses one of {} {}",
        choice.of,
        describe_criterion(&choice.by)
    )
}

fn describe_criterion(criterion: &ChosenBy) -> String {
    let absence_note = |is_absent: &bool| {
        if *is_absent {
            ", which the message has not: all such messages go to one place"
        } else {
            ""
        }
    };
    match criterion {
        ChosenBy::RoutingKey => "by a hash of the routing key".to_owned(),
        ChosenBy::RoutingKeys => "by a hash of the routing keys".to_owned(),
        ChosenBy::Header { header, is_absent } => {
            format!(
                "by a hash of the header '{header}'{}",
                absence_note(is_absent)
            )
        }
        ChosenBy::Property {
            property,
            is_absent,
        } => format!("by a hash of {property}{}", absence_note(is_absent)),
        ChosenBy::Chance => "by chance".to_owned(),
    }
}

/// Describes what a binding requires: its headers for a headers exchange, and otherwise its key.
pub(super) fn describe_condition(kind: ExchangeKind, binding: &MatchedBinding) -> String {
    if kind != ExchangeKind::Headers {
        return if binding.key.is_empty() {
            "(no key)".to_owned()
        } else {
            binding.key.to_string()
        };
    }
    let fields = binding.arguments.fields().map(|(name, value)| {
        let name = Escaped(name);
        if binding.empty_matches_any && matches!(value, Value::LongString(b"")) {
            format!("{name} present (x-empty-matches-any)")
        } else if let Value::LongString(text) = value {
            format!("{name}={}", Escaped(text))
        } else if matches!(value, Value::Void) {
            format!("{name} present")
        } else if let Some(number) = value.as_integer() {
            format!("{name}={number}")
        } else {
            format!("{name}={value:?}")
        }
    });
    let text = fields.collect::<Vec<_>>().join(", ");
    if text.is_empty() {
        "(no headers)".to_owned()
    } else {
        text
    }
}

fn describe_near_miss(near: &Near) -> String {
    let misses: Vec<String> = near.misses.iter().map(describe_mismatch).collect();
    let key = &near.binding.key;
    let key = if key.is_empty() {
        String::new()
    } else {
        format!("'{key}' → ")
    };
    format!(
        "{key}{}: {}",
        describe_object(&near.binding.to),
        misses.join("; ")
    )
}

pub(super) fn describe_mismatch(miss: &Miss) -> String {
    match miss {
        Miss::Word {
            place,
            wanted,
            given,
        } => format!("word {place} is '{given}', not '{wanted}'"),
        Miss::WordMore { place, given } => {
            format!("one word too many: word {place}, '{given}'")
        }
        Miss::WordLess { place, wanted } => match wanted.as_bytes() {
            b"*" => format!("one word too few: any one as word {place}"),
            _ => format!("one word too few: '{wanted}' as word {place}"),
        },
        Miss::HeaderAbsent {
            header,
            wanted,
            similar,
        } => {
            let wanted = wanted
                .as_ref()
                .map(|wanted| format!(" ({wanted} is wanted)"));
            let similar = similar
                .as_ref()
                .map(|similar| format!(", but there is '{similar}'"));
            format!(
                "no header '{header}'{}{}",
                wanted.unwrap_or_default(),
                similar.unwrap_or_default()
            )
        }
        Miss::HeaderValue {
            header,
            wanted,
            given,
        } => format!("header '{header}' is {given}, not {wanted}"),
    }
}

fn describe_object(object: &Object) -> String {
    match object {
        Object::Queue(name) => format!("queue '{name}'"),
        Object::Exchange(name) => format!("exchange '{name}'"),
    }
}

/// The width up to which the column of conditions is padded.
const WIDTH_MAX: usize = 48;
/// The number of queues that the line for one key names.
const QUEUES_PER_LINE_MAX: usize = 8;
