//! A delivery encoded immediately must produce the same bytes as a buffered one.

use std::io::IoSlice;
use std::sync::Arc;

use menzil_amqp::{Outbound, Outgoing};
use menzil_core::{
    Body, ChannelKey, Delivering, DeliveryContent, Effect, Output, PublishRef, Reply,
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
    let to = (1_u16..3, 0_usize..2, 0_usize..4);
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
    let (mut bytes, mut credit) = (Vec::new(), outbound.advance(0, 0));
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
        let envelopes: [(&[u8], &[u8], &[u8]); 4] = [
            (b"", b"queue", b"\0\0"),
            (b"exchange", b"key", b"\x10\0\x02"),
            (b"exchange", b"ke", &long),
            (b"exchange", b"key", &huge),
        ];
        let (mut immediate, mut buffered) = (outbound(), outbound());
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
            let delivery = Delivering {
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
