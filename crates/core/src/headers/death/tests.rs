use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Name, Table, TableBuilder, Value};

use super::history::DEATHS_BYTES_MAX;
use super::properties::PROPERTIES_BYTES_MAX;
use super::*;

fn is_dead_letter_cycle(properties: &Properties<'_>, target: &Name) -> bool {
    crate::headers::is_dead_letter_cycle(properties, DeadLetterMetadata::default(), target)
}

fn encode_array(items: &[Value<'_>]) -> Vec<u8> {
    let mut content = Vec::new();
    for item in items {
        write_value(&mut content, *item);
    }
    let mut whole = vec![b'A'];
    whole.put_long_string(&content);
    whole
}

fn message_with_headers(headers: Option<&Table>, expiration: Option<&[u8]>) -> Message {
    let properties = Properties {
        headers: headers.map(Table::as_bytes),
        expiration,
        message_id: Some(b"m"),
        ..Properties::default()
    };
    let mut bytes = Vec::new();
    properties.write(&mut bytes);
    Message::copied(b"orders", b"key", &bytes, b"body")
}

fn dead_letter_event<'a>(
    queue: &'a Name,
    reason: DeadLetterReason,
    exchange: &'a Name,
) -> DeadLetterEvent<'a> {
    DeadLetterEvent {
        queue,
        reason,
        now: 7_500,
        exchange,
        routing_key: None,
        trusts_client_headers: false,
    }
}

/// Names and values of the headers, as text.
fn headers_as_text(message: &Message) -> Vec<String> {
    let properties = Properties::parse(Properties::split(message.properties()).1).unwrap();
    let text = |(name, value)| format!("{} {}", menzil_model::Escaped(name), format_value(value));
    properties.header_fields().map(text).collect()
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other types are shown alike"
)]
fn format_value(value: Value<'_>) -> String {
    match value {
        Value::LongString(text) => menzil_model::Escaped(text).to_string(),
        Value::I64(number) => format!("{number}l"),
        Value::Timestamp(at) => format!("{at}T"),
        Value::Array(items) => format!(
            "[{}]",
            items.map(format_value).collect::<Vec<_>>().join(" ")
        ),
        Value::Table(fields) => {
            let text =
                |(name, value)| format!("{}:{}", menzil_model::Escaped(name), format_value(value));
            format!("{{{}}}", fields.map(text).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn dead_letter_headers_match_rabbitmq_in_content_and_order() {
    let cc = encode_array(&[Value::LongString(b"copy")]);
    let Ok(Value::Array(items)) = menzil_model::table::read_value(&mut Reader::new(&cc)) else {
        panic!("an array")
    };
    let table = TableBuilder::new()
        .field("zz", Value::LongString(b"1"))
        .field("CC", Value::Array(items))
        .field("x-death", Value::LongString(b"mine"))
        .field("b", Value::LongString(b"2"))
        .field("b", Value::LongString(b"3"))
        .build();
    let message = message_with_headers(Some(&table), Some(b"0100"));
    let queue = Name::from("work");
    let exchange = Name::from("dlx");
    let letter = build_dead_letter(
        &message,
        &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
    );
    assert_eq!(
        headers_as_text(&letter),
        [
            "CC [copy]",
            "b 2",
            "x-death [{original-expiration:100 count:1l reason:rejected queue:work time:7T \
             exchange:orders routing-keys:[key copy]}]",
            "x-first-death-exchange orders",
            "x-first-death-queue work",
            "x-first-death-reason rejected",
            "x-last-death-exchange orders",
            "x-last-death-queue work",
            "x-last-death-reason rejected",
            "zz 1",
        ]
    );
    let properties = Properties::parse(letter.properties()).unwrap();
    assert_eq!(properties.expiration, None);
    assert_eq!(properties.message_id, Some(&b"m"[..]));
    assert_eq!(
        (letter.exchange(), letter.routing_key()),
        (&b"dlx"[..], &b"key"[..])
    );
    assert_eq!(letter.inline_body(), b"body");
}

#[test]
fn deaths_of_one_queue_and_reason_are_counted_and_come_first() {
    let work = Name::from("work");
    let retry = Name::from("retry");
    let exchange = Name::from("dlx");
    let mut dead = message_with_headers(None, None);
    for (queue, reason, now) in [
        (&work, DeadLetterReason::Rejected, 1_000),
        (&retry, DeadLetterReason::Expired, 2_000),
        (&work, DeadLetterReason::Rejected, 3_000),
    ] {
        let death = DeadLetterEvent {
            now,
            ..dead_letter_event(queue, reason, &exchange)
        };
        dead = build_dead_letter(&dead, &death);
    }
    let found = headers_as_text(&dead);
    assert_eq!(
        found[0],
        "x-death [{count:2l reason:rejected queue:work time:1T exchange:orders \
         routing-keys:[key]} {count:1l reason:expired queue:retry time:2T exchange:dlx \
         routing-keys:[key]}]"
    );
    assert!(found.contains(&"x-first-death-exchange orders".to_owned()));
    assert!(found.contains(&"x-last-death-exchange dlx".to_owned()));
    let properties = Properties::parse(Properties::split(dead.properties()).1).unwrap();
    assert!(
        !is_dead_letter_cycle(&properties, &retry),
        "it was rejected since"
    );
    assert!(!is_dead_letter_cycle(&properties, &work));
    assert!(
        !is_dead_letter_cycle(&properties, &exchange),
        "that queue never dead-lettered it"
    );
}

#[test]
fn a_loop_without_a_rejection_is_a_cycle() {
    let one = Name::from("one");
    let two = Name::from("two");
    let exchange = Name::from("dlx");
    let mut message = message_with_headers(None, None);
    for (queue, reason) in [
        (&one, DeadLetterReason::Rejected),
        (&two, DeadLetterReason::MaxLength),
        (&one, DeadLetterReason::Expired),
    ] {
        message = build_dead_letter(&message, &dead_letter_event(queue, reason, &exchange));
    }
    let properties = Properties::parse(message.properties()).unwrap();
    assert!(is_dead_letter_cycle(&properties, &one) && is_dead_letter_cycle(&properties, &two));
}

#[test]
fn client_x_death_headers_count_only_if_enabled() {
    let queue = Name::from("work");
    let exchange = Name::from("dlx");
    let once = build_dead_letter(
        &message_with_headers(None, None),
        &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
    );
    // A client that republishes a message copies its headers, but not the broker's internal
    // metadata.
    let carried = once.with_notes(b"");
    let anew = build_dead_letter(
        &carried,
        &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
    );
    assert!(headers_as_text(&anew)[0].contains("count:1l"));
    let death = DeadLetterEvent {
        trusts_client_headers: true,
        ..dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange)
    };
    assert!(headers_as_text(&build_dead_letter(&carried, &death))[0].contains("count:2l"));
}

#[test]
fn a_dead_letter_routing_key_replaces_all_keys() {
    let queue = Name::from("q");
    let exchange = Name::from("dlx");
    let key = Name::from("new");
    let mut notes = Vec::new();
    notes.put_long_string(b"hidden");
    let message =
        message_with_headers(None, None).with_notes(&DeadLetterMetadata::encode(0, &notes, None));
    let kept = build_dead_letter(
        &message,
        &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
    );
    assert_eq!(
        DeadLetterMetadata::from_message(&kept)
            .bcc_keys()
            .collect::<Vec<_>>(),
        [b"hidden"]
    );
    let death = DeadLetterEvent {
        routing_key: Some(&key),
        ..dead_letter_event(&queue, DeadLetterReason::Expired, &exchange)
    };
    let renamed = build_dead_letter(&message, &death);
    assert_eq!(renamed.routing_key(), b"new");
    assert_eq!(
        DeadLetterMetadata::from_message(&renamed)
            .bcc_keys()
            .count(),
        0
    );
}

#[test]
fn history_is_omitted_if_the_headers_are_too_large() {
    let queue = Name::from("q");
    let exchange = Name::from("dlx");
    let huge = vec![b'v'; PROPERTIES_BYTES_MAX - 40];
    let table = TableBuilder::new()
        .field("k", Value::LongString(&huge))
        .build();
    let message = message_with_headers(Some(&table), None);
    let letter = build_dead_letter(
        &message,
        &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
    );
    assert_eq!(headers_as_text(&letter).len(), 1);
    assert!(letter.properties().len() <= PROPERTIES_BYTES_MAX);
    assert!(
        DeadLetterMetadata::from_message(&letter).is_x_death_omitted()
            && !DeadLetterMetadata::from_message(&message).is_x_death_omitted()
    );
}

#[test]
fn a_history_is_bounded_and_forgets_the_oldest() {
    let exchange = Name::from("dlx");
    let mut message = message_with_headers(None, None);
    for number in 0..1_100 {
        let queue = Name::truncated_from(format!("a queue, number {number}").as_bytes());
        message = build_dead_letter(
            &message,
            &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
        );
    }
    let properties = Properties::parse(message.properties()).unwrap();
    let deaths: Vec<_> = x_death_entries(&properties).collect();
    assert!(deaths.len() <= DEATHS_MAX && message.properties().len() < 2 * DEATHS_BYTES_MAX);
    let newest = find_string_field(deaths[0], b"queue").unwrap();
    assert_eq!(newest, b"a queue, number 1099");
}
