//! A delivery encoded immediately must produce the same bytes as a buffered one.

use std::io::IoSlice;
use std::sync::Arc;

use menzil_amqp::{Outbound, Outgoing};
use menzil_core::{
    Body, ChannelKey, DeliveryContent, DeliveryRef, DeliveryRun, Effect, Output, PublishRef, Reply,
};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Message, Name};
use proptest::prelude::*;

#[derive(Clone, Debug)]
struct Step {
    channel: u16,
    consumer: usize,
    envelope: usize,
    body_bytes: usize,
    redelivered: bool,
    /// Whether the message comes from a queue instead of directly from the publish.
    stored: bool,
    after: u64,
    /// The journal index to commit after the delivery.
    committed: Option<u64>,
    /// Whether a reply precedes the delivery.
    reply: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let body_bytes = prop_oneof![
        8 => 0_usize..200,
        1 => 4000_usize..5000,
        1 => 9000_usize..12_000,
    ];
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    let to = (1_u16..3, 0_usize..2, 0_usize..7);
    let committed = prop::option::weighted(0.2, 0_u64..20);
    let after = prop_oneof![4 => Just(0), 1 => 0_u64..20];
    (to, body_bytes, flags, after, committed).prop_map(
        |((channel, consumer, envelope), body_bytes, flags, after, committed)| Step {
            channel,
            consumer,
            envelope,
            body_bytes,
            redelivered: flags.0,
            stored: flags.1,
            after,
            committed,
            reply: flags.2 && body_bytes % 7 == 0,
        },
    )
}

fn outbound() -> Outbound {
    let mut outbound = Outbound::new(0);
    outbound.send(Outgoing::Tuned {
        frame_bytes_max: 8192,
        heartbeat_seconds: 0,
        blocked_notify: false,
    });
    outbound
}

/// Returns all bytes that can be sent, and the credit of their deliveries.
fn sent(outbound: &mut Outbound) -> (Vec<u8>, u64) {
    outbound.flush();
    let mut bytes = Vec::new();
    let mut credit = outbound.advance(0, 0);
    while outbound.pending_bytes() > 0 {
        let mut slices: Vec<IoSlice<'_>> = Vec::new();
        outbound.transmit(&mut slices);
        let before = bytes.len();
        for slice in &slices {
            bytes.extend_from_slice(slice);
        }
        credit += outbound.advance(0, bytes.len() - before);
    }
    (bytes, credit)
}

proptest! {
    #[test]
    fn immediate_and_buffered_deliveries_are_encoded_identically(steps in prop::collection::vec(step(), 1..60)) {
        let consumers = [Name::from("one"), Name::from("another")];
        let long = [&b"\x80\0\xff"[..], &[b'x'; 255]].concat();
        let huge = [&b"\x20\0\0\0\x05\xdc"[..], &b"\x01kt\x01".repeat(375)].concat();
        let envelopes: [(&[u8], &[u8], &[u8]); 7] = [
            (b"", b"queue", b"\0\0"),
            (b"exchange", b"key", b"\x10\0\x02"),
            (b"exchange", b"ke", &long),
            (b"exchange", b"key", &huge),
            (b"exchange", b"key", b"\x10\0\x01"),
            (b"exchangek", b"ey", b"\x10\0\x01"),
            (b"", b"", b"\0\0"),
        ];
        let mut immediate = outbound();
        let mut buffered = outbound();
        for (tag, step) in (1..).zip(steps) {
            let to = ChannelKey {
                connection: ConnectionId(1),
                channel: ChannelId::new(step.channel).unwrap(),
            };
            if step.reply {
                let reply = || Effect::Channel {
                    to,
                    after: step.after,
                    output: Output::Reply(Reply::QosOk),
                };
                immediate.handle(reply());
                buffered.handle(reply());
            }
            let (exchange, routing_key, properties) = envelopes[step.envelope];
            let body = vec![7; step.body_bytes];
            let publish = PublishRef {
                exchange,
                routing_key,
                mandatory: false,
                properties,
                body: Body::Whole(&body),
            };
            let message: Arc<Message> = Arc::new(publish.message(usize::MAX));
            let delivery = DeliveryRef {
                to,
                after: step.after,
                consumer_tag: &consumers[step.consumer],
                delivery_tag: DeliveryTag(tag),
                redelivered: step.redelivered,
                properties: None,
                content: if step.stored {
                    DeliveryContent::Stored(&message)
                } else {
                    let envelope = step.envelope as u64 + 1;
                    DeliveryContent::Passing { publish: &publish, envelope }
                },
            };
            immediate.deliver(&delivery);
            buffered.handle(Effect::Channel { to, after: step.after, output: delivery.output() });
            if let Some(index) = step.committed {
                immediate.committed(index);
                buffered.committed(index);
                prop_assert_eq!(sent(&mut immediate), sent(&mut buffered));
            }
            immediate.check_invariants();
        }
        immediate.committed(u64::MAX);
        buffered.committed(u64::MAX);
        prop_assert_eq!(sent(&mut immediate), sent(&mut buffered));
    }
}

#[test]
fn a_repeated_envelope_is_encoded_like_a_buffered_delivery() {
    let to = ChannelKey {
        connection: ConnectionId(1),
        channel: ChannelId::new(300).unwrap(),
    };
    let consumers = [Name::from("one"), Name::from("another")];
    let mut immediate = outbound();
    let mut buffered = outbound();
    for number in 0..200_usize {
        let envelope = number / 5 % 3;
        let body = vec![7; number % 4 * 100];
        let publish = PublishRef {
            exchange: b"exchange",
            routing_key: b"key",
            mandatory: false,
            properties: [&b"\0\0"[..], b"\x10\0\x01", b"\x10\0\x02"][envelope],
            body: Body::Whole(&body),
        };
        let delivery = DeliveryRef {
            to,
            after: 0,
            consumer_tag: &consumers[number / 23 % 2],
            delivery_tag: DeliveryTag(number as u64 + 1),
            redelivered: number % 7 == 0,
            properties: None,
            content: DeliveryContent::Passing {
                publish: &publish,
                envelope: envelope as u64 + 1,
            },
        };
        immediate.deliver(&delivery);
        buffered.handle(Effect::Channel {
            to,
            after: 0,
            output: delivery.output(),
        });
        assert_eq!(sent(&mut immediate), sent(&mut buffered), "{number}");
    }
}

proptest! {
    #[test]
    fn a_run_is_encoded_like_buffered_deliveries(steps in prop::collection::vec(step(), 1..40)) {
        let to = ChannelKey { connection: ConnectionId(1), channel: ChannelId::new(1).unwrap() };
        let consumer_tag = Name::from("one");
        let mut immediate = outbound();
        let mut buffered = outbound();
        let message = |step: &Step| {
            let key = ["key", "other"][step.consumer].as_bytes();
            let properties = [0x08, 0, u8::try_from(step.envelope).unwrap()];
            Arc::new(Message::copied(b"x", key, &properties, &vec![7; step.body_bytes]))
        };
        for (number, steps) in (0..).zip(steps.chunks(8)) {
            let owned: Vec<_> = steps.iter().map(message).collect();
            let messages: Vec<_> = steps.iter().map(|step| step.after).zip(&owned).collect();
            let first_tag = DeliveryTag(1 + 8 * number);
            let run = DeliveryRun { to, consumer_tag: &consumer_tag, first_tag, messages: &messages };
            immediate.deliver_run(&run);
            for delivery in run.deliveries() {
                buffered.handle(Effect::Channel { to, after: delivery.after, output: delivery.output() });
            }
            for outbound in [&mut immediate, &mut buffered] {
                outbound.confirm(to.channel, 0, number + 1, true);
                outbound.committed(6 * number);
                outbound.check_invariants();
            }
            prop_assert_eq!(sent(&mut immediate), sent(&mut buffered));
        }
        immediate.committed(u64::MAX);
        buffered.committed(u64::MAX);
        prop_assert_eq!(sent(&mut immediate), sent(&mut buffered));
    }
}
