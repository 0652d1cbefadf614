//! Formats a *fact*, the content of a journal record, as one line for `menzil journal dump`.
//!
//! A line shows the name of the [`Fact`] variant, whose documentation explains the fields. An
//! *entry* is a message's place in a queue. A *backlog* is the internal queue in which messages
//! wait to be stored in a document collection.
//!
//! Names are escaped. Message bodies are left out, because they may be large or confidential.

use std::fmt::Write as _;

use menzil_core::Receipt;
use menzil_model::fact::{
    Binding, Content, Destination, Entries, Extent, Keys, Packed, Ranges, RemovalReason, Returned,
    SeenKey, SessionChange, StreamChange,
};
use menzil_model::table::{Fields, Value};
use menzil_model::{Class, Escaped, Fact, QueueId, Table};

/// Returns the name of a record class, as the output shows it.
pub(crate) fn class_name(class: Class) -> &'static str {
    match class {
        Class::Topology => "topology",
        Class::Message => "message",
        Class::Session => "session",
    }
}

/// Formats the class, size and content of an encoded fact. If `class` is `None`, it is taken from
/// the decoded fact.
pub(crate) fn format_fact(class: Option<Class>, payload: &[u8]) -> String {
    if let Some(text) = menzil_cluster::describe_record(payload) {
        return format!("replication {} bytes {text}", payload.len());
    }
    let fact = Fact::decode(payload, Content::Keep);
    let class = class.or_else(|| fact.as_ref().ok().map(Fact::class));
    let text = match &fact {
        Ok(fact) => describe(fact),
        Err(error) => format!("cannot be decoded: {error}"),
    };
    let class = class.map_or("unknown", class_name);
    format!("{class} {} bytes {text}", payload.len())
}

/// Describes a fact without its message body.
pub(crate) fn describe(fact: &Fact) -> String {
    match fact {
        Fact::VirtualHostCreated { name } => {
            format!("VirtualHostCreated name={}", quoted(name.as_bytes()))
        }
        Fact::ExchangeDeclared(exchange) => format!(
            "ExchangeDeclared exchange={} name={} kind={}{}{}{}{}",
            exchange.id,
            quoted(exchange.name.as_bytes()),
            exchange.kind.name(),
            text_if(exchange.durable, " durable"),
            text_if(exchange.auto_delete, " auto-delete"),
            text_if(exchange.internal, " internal"),
            format_arguments(&exchange.arguments)
        ),
        Fact::ExchangeDeleted { id } => format!("ExchangeDeleted exchange={id}"),
        Fact::QueueDeclared(queue) if queue.id.is_backlog() => format!(
            "BacklogDeclared {} collection={}",
            queue_field(queue.id),
            quoted(queue.name.as_bytes())
        ),
        Fact::QueueDeleted { id } if id.is_backlog() => {
            format!("BacklogDeleted {}", queue_field(*id))
        }
        Fact::QueueDeclared(queue) => format!(
            "QueueDeclared queue={} name={}{}{}{}{}",
            queue.id,
            quoted(queue.name.as_bytes()),
            text_if(queue.durable, " durable"),
            text_if(queue.exclusive, " exclusive"),
            text_if(queue.auto_delete, " auto-delete"),
            format_arguments(&queue.arguments)
        ),
        Fact::QueueDeleted { id } => format!("QueueDeleted queue={id}"),
        Fact::Bound(binding) => format!("Bound {}", binding_fields(binding)),
        Fact::Unbound(binding) => format!("Unbound {}", binding_fields(binding)),
        Fact::PolicySet(policy) => format!(
            "PolicySet name={}{} pattern={} apply-to={} priority={}{}",
            quoted(policy.name.as_bytes()),
            text_if(policy.is_operator, " operator"),
            quoted(&policy.pattern),
            policy.apply_to.name(),
            policy.priority,
            format_arguments(&policy.definition)
        ),
        Fact::PolicyCleared { name, is_operator } => format!(
            "PolicyCleared name={}{}",
            quoted(name.as_bytes()),
            text_if(*is_operator, " operator")
        ),
        Fact::VirtualHostDeleted => "VirtualHostDeleted".to_owned(),
        // The value is left out, because it may be a password hash.
        Fact::Catalogued {
            section,
            key,
            value,
        } => {
            let key: Vec<_> = key.iter().map(|name| quoted(name.as_bytes())).collect();
            format!(
                "Catalogued section={section} key={}{}",
                key.join(","),
                text_if(value.is_none(), " removed")
            )
        }
        Fact::Chunk(bytes) => format!("Chunk body-bytes={}", bytes.len()),
        Fact::Published(published) => {
            let envelope = published.message.as_ref().map(|message| {
                format!(
                    " exchange={} routing-key={}",
                    quoted(message.exchange()),
                    quoted(message.routing_key())
                )
            });
            let keys = published.keys.as_deref().map(key_list);
            format!(
                "Published{}{} entries={}{}",
                envelope.unwrap_or_default(),
                format_body_size(&published.extent),
                entry_list(&published.entries),
                keys.unwrap_or_default()
            )
        }
        Fact::Settled { queue, ranges, why } => {
            format!(
                "Settled {} {}={}",
                queue_field(*queue),
                reason_name(*why),
                range_list(ranges)
            )
        }
        Fact::Delivering { queue, below } => format!("Delivering queue={queue} below={below}"),
        Fact::Returned { queue, entries } => {
            format!("Returned queue={queue} {}", returned_entries(entries))
        }
        Fact::Dying { queue, why, ranges } => {
            format!(
                "Dying queue={queue} {}={}",
                reason_name(*why),
                range_list(ranges)
            )
        }
        Fact::Annotated {
            queue,
            sequence,
            headers,
        } => {
            format!(
                "Annotated queue={queue} sequence={sequence} headers={}",
                headers.fields().count()
            )
        }
        Fact::Session { session, change } => {
            format!("Session session={session} {}", session_change(change))
        }
        Fact::Retained { topic, kept } => {
            let kept = match kept {
                Some(kept) => format!(" qos={}{}", kept.qos, format_body_size(&kept.extent)),
                None => " none".to_owned(),
            };
            format!("Retained topic={}{kept}", quoted(topic))
        }
        Fact::Group(facts) => {
            let parts: Vec<String> = facts.iter().map(describe).collect();
            format!("Group of {}: {}", parts.len(), parts.join("; "))
        }
        Fact::Numbering { exchange, queue } => {
            format!("Numbering next-exchange={exchange} next-queue={queue}")
        }
        Fact::QueueState { queue, next, below } => {
            format!(
                "QueueState {} next={next} below={below}",
                queue_field(*queue)
            )
        }
        Fact::Page { queue, entries } => format!("Page {}", entries_summary(*queue, entries)),
        Fact::Copied { queue, entries } => format!("Copied {}", entries_summary(*queue, entries)),
        Fact::Stream { queue, change } => format!("Stream queue={queue} {}", stream_change(change)),
        Fact::Identity(identity) => format!("Identity {identity:016x}"),
        Fact::Forwarded { link, keep, ids } => {
            format!("Forwarded link={link:016x} keep={keep} ids={}", ids.len())
        }
        Fact::Seen { queue, keys } => {
            let time_of = |seen: Option<&SeenKey>| seen.map_or(0, |seen| seen.at);
            let first = time_of(keys.first());
            let last = time_of(keys.last());
            format!("Seen queue={queue} keys={} at={first}..{last}", keys.len())
        }
    }
}

fn stream_change(change: &StreamChange) -> String {
    let number_or_none =
        |number: Option<u64>| number.map_or_else(|| "none".to_owned(), |number| number.to_string());
    match change {
        StreamChange::Offsets { first, last_entry } => {
            format!("first={first} last-entry={last_entry}")
        }
        StreamChange::Regrouped { from } => format!("regrouped from={from}"),
        StreamChange::Publisher { name, last } => {
            format!(
                "publisher={} id={}",
                quoted(name.as_bytes()),
                number_or_none(last.map(|last| last.id))
            )
        }
        StreamChange::Consumer { name, offset } => {
            format!(
                "consumer={} offset={}",
                quoted(name.as_bytes()),
                number_or_none(*offset)
            )
        }
    }
}

/// Describes a change to an MQTT session.
fn session_change(change: &SessionChange) -> String {
    match change {
        SessionChange::Opened {
            client_id,
            user,
            durable,
        } => format!(
            "opened client-id={} user={}{}",
            quoted(client_id),
            quoted(user.as_bytes()),
            text_if(*durable, " durable")
        ),
        SessionChange::Ended => "ended".to_owned(),
        SessionChange::State(state) => {
            let left_at = state.left_at.map(|at| format!(" left-at={at}"));
            let will = state
                .will
                .as_ref()
                .map(|will| format!(" will-delay={}", will.delay));
            format!(
                "expiry={}{}{}",
                state.expiry,
                left_at.unwrap_or_default(),
                will.unwrap_or_default()
            )
        }
        SessionChange::Subscribed(subscription) => format!(
            "subscribed filter={} options={:#04x} id={}",
            quoted(&subscription.filter),
            subscription.options,
            subscription.id
        ),
        SessionChange::Unsubscribed { filter } => format!("unsubscribed filter={}", quoted(filter)),
        SessionChange::PacketReceived { packet_id } => format!("received packet={packet_id}"),
        SessionChange::PacketReleased { packet_id } => format!("released packet={packet_id}"),
        SessionChange::DeliveryReceived { sequence } => format!("delivery received={sequence}"),
        SessionChange::Lent { group, entries } => {
            let entries = entries.iter();
            let entries =
                comma_separated(entries.map(|lent| format!("{} as {}", lent.there, lent.here)));
            format!("lent group={group} entries={entries}")
        }
        SessionChange::GivenBack { entries } => {
            let entries = entries.iter().map(|entry| {
                let sent = if entry.was_sent { " sent" } else { "" };
                format!("{}{sent}", entry.sequence)
            });
            format!("given back={}", comma_separated(entries))
        }
        SessionChange::RetainedBehind { filter, topic, .. } => format!(
            "retained filter={} behind={}",
            quoted(filter),
            quoted(topic)
        ),
        SessionChange::Renumbered { shifts } => {
            let shifts = shifts
                .iter()
                .map(|shift| format!("by {} from {}", shift.by, shift.from));
            format!("renumbered shifts={}", comma_separated(shifts))
        }
        SessionChange::RetainedCame { filter } => {
            format!("retained filter={} all", quoted(filter))
        }
    }
}

/// Lists requeued entries, each with its failed and total delivery attempts and any retry time.
fn returned_entries(entries: &[Returned]) -> String {
    comma_separated(entries.iter().map(|returned| {
        let until = returned.ready_at.map(|at| format!(" until {at}"));
        format!(
            "{} failed {} of {}{}",
            returned.sequence,
            returned.failed,
            returned.acquired,
            until.unwrap_or_default()
        )
    }))
}

fn entries_summary(queue: QueueId, entries: &Packed) -> String {
    let summary = entries.summary();
    format!(
        "{} entries={} sequences={}..{} body-bytes={}",
        queue_field(queue),
        summary.count,
        summary.first,
        summary.last,
        summary.body_bytes
    )
}

/// Formats an ID as `queue=ID`, or as `backlog=NUMBER` for a collection's backlog.
fn queue_field(queue: QueueId) -> String {
    if queue.is_backlog() {
        return format!("backlog={}", queue.number());
    }
    format!("queue={queue}")
}

fn text_if(condition: bool, word: &'static str) -> &'static str {
    if condition { word } else { "" }
}

fn binding_fields(binding: &Binding) -> String {
    let target = match binding.destination {
        Destination::Queue(id) => format!("to-queue={id}"),
        Destination::Exchange(id) => format!("to-exchange={id}"),
    };
    format!(
        "exchange={} {target} key={}{}",
        binding.source,
        quoted(binding.key.as_bytes()),
        format_arguments(&binding.arguments)
    )
}

/// Formats the size of a message body and, if it is split into chunks, the records that hold them.
fn format_body_size(extent: &Extent) -> String {
    let mut text = format!(" body-bytes={}", extent.body_bytes);
    let chunks = extent.chunks;
    if let (first, Some(last)) = (chunks.first, chunks.indexes().last()) {
        let _ = write!(text, " body-in-records={first}..{last}");
    }
    text
}

/// Lists each entry as `queue:sequence`, with its expiry time or, in a backlog, its arrival time.
fn entry_list(entries: &Entries) -> String {
    comma_separated(entries.iter().map(|entry| {
        if entry.queue.is_backlog() {
            // A backlog entry stores its arrival time in the field `expires_at`.
            let at = Receipt::decode(entry.expires_at.unwrap_or_default()).received_at;
            let backlog = entry.queue.number();
            let sequence = entry.sequence;
            return format!("backlog-{backlog}:{sequence}(received-at={at})");
        }
        let expiry = entry.expires_at.map(|at| format!("(expires-at={at})"));
        format!(
            "{}:{}{}",
            entry.queue,
            entry.sequence,
            expiry.unwrap_or_default()
        )
    }))
}

/// Lists a message's deduplication keys as `queue:key`, followed by the time they were recorded.
fn key_list(keys: &Keys) -> String {
    let pairs = keys.of.iter();
    let pairs = comma_separated(pairs.map(|(queue, key)| format!("{queue}:{:032x}", key.0)));
    format!(" keys={pairs} at={}", keys.at)
}

fn range_list(ranges: &Ranges) -> String {
    comma_separated(ranges.iter().map(|range| {
        if range.first == range.last {
            range.first.to_string()
        } else {
            format!("{}..{}", range.first, range.last)
        }
    }))
}

fn comma_separated(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(",")
}

fn reason_name(why: RemovalReason) -> &'static str {
    match why {
        RemovalReason::Acknowledged => "acknowledged",
        RemovalReason::Rejected => "rejected",
        RemovalReason::Expired => "expired",
        RemovalReason::Overflow => "overflowed",
        RemovalReason::Purged => "purged",
        RemovalReason::Damaged => "damaged",
        RemovalReason::DeliveryLimit => "limited",
    }
}

fn format_arguments(table: &Table) -> String {
    let mut text = String::new();
    for (name, value) in table.fields() {
        let _ = write!(text, " {}", format_field(name, value));
    }
    text
}

fn format_field(name: &[u8], value: Value<'_>) -> String {
    let unquoted = Escaped(name).to_string();
    if unquoted.is_empty() || unquoted.contains([' ', '=', '"', ',']) {
        return format!("{}={}", quoted(name), format_value(value));
    }
    format!("{unquoted}={}", format_value(value))
}

/// Formats a field value. The recursion is bounded, because a checked table has a limited depth.
fn format_value(value: Value<'_>) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I8(number) => number.to_string(),
        Value::U8(number) => number.to_string(),
        Value::I16(number) => number.to_string(),
        Value::U16(number) => number.to_string(),
        Value::I32(number) => number.to_string(),
        Value::U32(number) => number.to_string(),
        Value::I64(number) => number.to_string(),
        Value::F32(number) => number.to_string(),
        Value::F64(number) => number.to_string(),
        Value::Decimal(places, number) => format!("{number}e-{places}"),
        Value::LongString(text) => quoted(text),
        Value::Array(items) => format!("[{}]", comma_separated(items.map(format_value))),
        Value::Timestamp(seconds) => format!("timestamp({seconds})"),
        Value::Table(fields) => format!("{{{}}}", table_fields(fields)),
        Value::Void => "void".to_owned(),
        Value::Binary(bytes) => format!("binary({} bytes)", bytes.len()),
    }
}

fn table_fields(fields: Fields<'_>) -> String {
    comma_separated(fields.map(|(name, value)| format_field(name, value)))
}

fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", Escaped(bytes).to_string().replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use menzil_model::fact::{Chunks, Entry, MessageKey, Published, QueueDefinition, Range};
    use menzil_model::{Message, Name, QueueId, Sequence, TableBuilder};

    use super::*;

    fn line(fact: &Fact) -> String {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        let line = format_fact(None, &bytes);
        let (start, rest) = line.split_once(" bytes ").unwrap();
        assert!(start.ends_with(&format!(" {}", bytes.len())), "{line}");
        rest.to_owned()
    }

    #[test]
    fn a_queue_shows_its_name_and_arguments() {
        let nested = TableBuilder::new()
            .field("a", Value::Bool(true))
            .field("b c", Value::Void)
            .build();
        let arguments = TableBuilder::new()
            .field("x-max-length", Value::I32(5))
            .field("x-overflow", Value::LongString(b"reject-publish"))
            .field("t", Value::Table(nested.fields()))
            .build();
        let queue = QueueDefinition {
            id: QueueId(3),
            name: Name::new(b"or\"der\n").unwrap(),
            durable: true,
            exclusive: false,
            auto_delete: true,
            arguments,
        };
        assert_eq!(
            line(&Fact::QueueDeclared(queue)),
            "QueueDeclared queue=3 name=\"or\\\"der\\n\" durable auto-delete x-max-length=5 \
             x-overflow=\"reject-publish\" t={a=true,\"b c\"=void}"
        );
    }

    #[test]
    fn a_publish_shows_where_it_went_and_not_what_it_says() {
        let message = Message::new(
            &Name::new(b"ex").unwrap(),
            &Name::new(b"key").unwrap(),
            &[0, 0],
            vec![b"secret"[..].into()],
            1024,
        );
        let entry = |queue, sequence, expires_at| Entry {
            queue: QueueId(queue),
            sequence: Sequence(sequence),
            expires_at,
            durable: true,
        };
        let published = Published {
            extent: Extent {
                body_bytes: message.body_bytes(),
                total_bytes: message.total_bytes(),
                chunks: Chunks::default(),
            },
            message: Some(Arc::new(message)),
            entries: [entry(3, 1, None), entry(4, 7, Some(99))]
                .into_iter()
                .collect(),
            keys: None,
        };
        let text = "Published exchange=\"ex\" routing-key=\"key\" body-bytes=6 \
                    entries=3:1,4:7(expires-at=99)";
        assert_eq!(line(&Fact::Published(published.clone())), text);
        let keys = Keys {
            at: 50,
            of: std::iter::once((QueueId(4), MessageKey(0xab))).collect(),
        };
        let keyed = Published {
            keys: Some(Box::new(keys)),
            ..published
        };
        assert_eq!(
            line(&Fact::Published(keyed)),
            format!("{text} keys=4:000000000000000000000000000000ab at=50")
        );
    }

    #[test]
    fn a_settle_shows_why_and_which() {
        let range = |first, last| Range {
            first: Sequence(first),
            last: Sequence(last),
        };
        let settled = Fact::Settled {
            queue: QueueId(3),
            ranges: [range(1, 4), range(6, 6)].into_iter().collect(),
            why: RemovalReason::Acknowledged,
        };
        assert_eq!(line(&settled), "Settled queue=3 acknowledged=1..4,6");
        let unreadable = format_fact(Some(Class::Message), &[0xff, 0xff]);
        assert!(unreadable.starts_with("message 2 bytes cannot be decoded"));
    }
}
