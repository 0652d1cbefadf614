//! Tests of the type system, and of the conversion between AMQP 1.0 and AMQP 0-9-1.

use menzil_model::table::{Fields, Value as Field};
use menzil_model::wire::Reader;
use menzil_model::{Message, Properties, TableBuilder};
use proptest::prelude::*;

use super::*;

fn message(properties: &Properties<'_>, body: &[u8]) -> Message {
    let mut bytes = Vec::new();
    properties.write(&mut bytes);
    Message::copied(b"exchange", b"key", &bytes, body)
}

fn converted(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    from_basic(message, &mut bytes);
    bytes
}

/// Returns the properties of AMQP 0-9-1, without the extension.
fn property_list(message: &Message) -> &[u8] {
    let (_, list) = Properties::split(message.properties());
    list
}

/// Returns the message as a client of AMQP 0-9-1 gets it.
fn plain(message: &Message) -> Message {
    let properties = property_list(message);
    Message::copied(
        message.exchange(),
        message.routing_key(),
        properties,
        message.inline_body(),
    )
}

#[test]
fn a_message_survives_the_conversion_in_both_directions() {
    let inner = TableBuilder::new().field("n", Field::I16(-2)).build();
    let headers = TableBuilder::new()
        .field("x-table", Field::Table(inner.fields()))
        .texts("CC", [&b"copy"[..]])
        .field("text", Field::LongString(&[b'a'; 300]))
        .field("at", Field::Timestamp(7))
        .field("none", Field::Void)
        .build();
    let properties = Properties {
        content_type: Some(b"text/plain"),
        content_encoding: Some(b"gzip"),
        headers: Some(headers.as_bytes()),
        delivery_mode: Some(2),
        priority: Some(5),
        correlation_id: Some(b"urn:uuid:550e8400-e29b-41d4-a716-446655440000"),
        reply_to: Some(b"a/b c"),
        expiration: Some(b"6000"),
        message_id: Some(b"id"),
        timestamp: Some(1_700_000_000),
        kind: Some(b"order"),
        user_id: Some(b"guest"),
        app_id: Some(b"shop"),
        cluster_id: None,
    };
    let original = message(&properties, &[7; 300]);
    let bytes = converted(&original);
    let [_, _, _, _, reply_to, correlation] = Sections::read(&bytes).unwrap().properties.fields();
    assert_eq!(reply_to, Value::String(b"/queues/a%2Fb%20c"));
    assert_eq!(
        correlation,
        Value::Uuid(0x550e_8400_e29b_41d4_a716_4466_5544_0000)
    );
    assert_eq!(plain(&to_basic(&bytes, b"other")), original);
}

#[test]
fn a_body_that_is_not_data_stays_encoded() {
    let value = b"\x00\x53\x77\xA1\x02hi";
    let basic = to_basic(value, b"stream");
    let properties = Properties::parse(property_list(&basic)).unwrap();
    assert_eq!(
        (properties.kind, basic.inline_body()),
        (Some(&b"amqp-1.0"[..]), &value[..])
    );
    assert_eq!(Sections::read(&converted(&basic)).unwrap().body, value);
}

#[test]
fn data_sections_are_joined_and_other_bytes_are_a_body() {
    let two = b"\x00\x53\x75\xA0\x01a\x00\xA3\x10amqp:data:binary\xB0\0\0\0\x01b";
    assert_eq!(
        plain(&to_basic(two, b"s")),
        Message::copied(b"", b"s", b"\0\0", b"ab")
    );
    assert_eq!(
        to_basic(b"raw", b"s"),
        Message::copied(b"", b"s", b"\0\0", b"raw")
    );
}

#[test]
fn deep_nesting_and_huge_empty_arrays_are_bounded() {
    let mut value = vec![0x45];
    for _ in 0..5000 {
        let mut outer = Vec::new();
        let list = Compound::list(&mut outer);
        outer.append(&mut value);
        list.end(&mut outer, 1);
        value = outer;
    }
    let mut bytes = Vec::new();
    write_descriptor(&mut bytes, code::APPLICATION_PROPERTIES);
    let map = Compound::map(&mut bytes);
    write_value(&mut bytes, Value::String(b"deep"));
    bytes.append(&mut value);
    map.end(&mut bytes, 2);
    let basic = to_basic(&bytes, b"");
    let headers = Properties::parse(property_list(&basic))
        .unwrap()
        .headers
        .unwrap();
    assert_eq!(Fields::of(headers).count(), 1);
    let nulls = b"\xF0\0\0\0\x05\xFF\xFF\xFF\xFF\x40";
    assert_eq!(read_value(&mut Reader::new(nulls)), Err(Malformed));
}

/// Bytes that are mostly format codes and small sizes, after the start of a section.
fn almost_a_message() -> impl Strategy<Value = Vec<u8>> {
    let codes = [
        0, 0x40, 0x45, 0x53, 0x83, 0x98, 0xA0, 0xA1, 0xA3, 0xC0, 0xC1, 0xE0, b'x', b'-',
    ];
    let byte = prop_oneof![prop::sample::select(codes.to_vec()), 0..8_u8, any::<u8>()];
    (
        0x70..0x79_u8,
        0xC0..=0xC1_u8,
        prop::collection::vec(byte, 0..200),
    )
        .prop_map(|(section, code, rest)| {
            let size = u8::try_from(rest.len()).unwrap();
            [&[0, 0x53, section, code, size], rest.as_slice()].concat()
        })
}

proptest! {
    #[test]
    fn any_bytes_become_a_valid_message(bytes in almost_a_message()) {
        let basic = to_basic(&bytes, b"key");
        prop_assert!(Properties::parse(property_list(&basic)).is_ok());
        prop_assert!(Sections::read(&converted(&basic)).is_ok());
    }

    #[test]
    fn a_value_that_is_written_again_reads_the_same(bytes in almost_a_message()) {
        if let Ok(value) = read_value(&mut Reader::new(&bytes)) {
            let mut again = Vec::new();
            write_value(&mut again, value);
            prop_assert_eq!(read_value(&mut Reader::new(&again)), Ok(value));
        }
    }
}
