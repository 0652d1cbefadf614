//! IDs, properties and bodies.

use menzil_client::{Bytes, FieldValue as V, Message, Queue, Table};

use super::wire::get;
use super::{connect, patient};
use crate::harness::{Broker, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_message_gets_a_version_7_uuid_unless_it_has_an_id_or_that_is_off() {
    let broker = Broker::shared();
    let mut ids = Vec::new();
    for assign_ids in [true, false] {
        let mut limits = patient();
        limits.assign_ids = assign_ids;
        let publisher = connect(broker.options().declare(Queue::new("ids")), limits).await;
        let message = Message::new("", "ids", "");
        for message in [message.clone(), message.clone(), message.with_id("own")] {
            let id = soon(publisher.publish(message)).await.unwrap().message_id;
            let stored = broker.drain("ids").remove(0);
            let stored = stored["properties"]["message_id"].as_str();
            assert_eq!(stored.map(Into::into), id);
            ids.push(stored.unwrap_or("none").to_owned());
        }
    }
    assert_eq!(uuid::Uuid::parse_str(&ids[0]).unwrap().get_version_num(), 7);
    assert!(ids[0] < ids[1]);
    assert_eq!(ids[2..], ["own", "none", "none", "own"]);
}

/// A header of every type, and its encoding. The names ascend, because RabbitMQ sorts them.
fn headers() -> (Table, Vec<u8>) {
    let fields: [(V, &[u8]); 17] = [
        (V::Bool(true), b"t\x01"),
        (V::I8(-1), b"b\xff"),
        (V::U8(2), b"B\x02"),
        (V::I16(-3), b"s\xff\xfd"),
        (V::U16(4), b"u\0\x04"),
        (V::I32(-5), b"I\xff\xff\xff\xfb"),
        (V::U32(6), b"i\0\0\0\x06"),
        (V::I64(i64::MIN), b"l\x80\0\0\0\0\0\0\0"),
        (V::F32(0.5), b"f\x3f\0\0\0"),
        (V::F64(2.0), b"d\x40\0\0\0\0\0\0\0"),
        (V::Decimal(2, 7), b"D\x02\0\0\0\x07"),
        (V::String(Bytes::from_static(b"\xff")), b"S\0\0\0\x01\xff"),
        (V::Array(vec![V::Void]), b"A\0\0\0\x01V"),
        (V::Timestamp(8), b"T\0\0\0\0\0\0\0\x08"),
        (
            V::Table(Table::new().with("k", V::Void)),
            b"F\0\0\0\x03\x01kV",
        ),
        (V::Void, b"V"),
        (V::Binary(Bytes::from_static(b"\0")), b"x\0\0\0\x01\0"),
    ];
    let mut table = Table::new();
    let mut bytes = Vec::new();
    for (name, (value, encoded)) in (b'a'..=b'z').zip(fields) {
        table.insert(&[name][..], value);
        bytes.extend([&[1, name], encoded].concat());
    }
    (table, bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_and_bodies_arrive_unchanged() {
    let broker = Broker::shared();
    let publisher = connect(broker.options().declare(Queue::new("unchanged")), patient()).await;
    let (table, fields) = headers();
    let mut message = Message::new("", "unchanged", "").with_id("id");
    let all = &mut message.properties;
    all.content_type = Some("a/b".into());
    all.content_encoding = Some("gzip".into());
    all.headers = Some(table);
    all.priority = Some(9);
    all.timestamp = Some(1);
    all.correlation_id = Some(b"\xff"[..].into());
    all.reply_to = Some("r".into());
    all.expiration = Some("9000000".into());
    all.kind = Some("k".into());
    all.user_id = Some("guest".into());
    all.app_id = Some("".into());
    all.cluster_id = Some("z".into());
    let expected = [
        &b"\xff\xfc\x03a/b\x04gzip"[..],
        &u32::try_from(fields.len()).unwrap().to_be_bytes(),
        &fields,
        b"\x02\x09\x01\xff\x01r\x079000000\x02id\0\0\0\0\0\0\0\x01\x01k\x05guest\0\x01z",
    ]
    .concat();
    let one_frame = (128 << 10) - 8;
    for size in [0, 1, one_frame, one_frame + 1, 1 << 20] {
        message.body = (0..=250).cycle().take(size).collect();
        soon(publisher.publish(message.clone())).await.unwrap();
        let (properties, body) = get(broker.port, "unchanged").await;
        assert_eq!(properties, expected);
        assert!(body == message.body, "{size} bytes");
    }
}
