//! Output keeps its order, waits for its commit, and respects the negotiated frame size.

use std::sync::Arc;

use bytes::Bytes;
use menzil_amqp::frame::{BODY, HEADER, METHOD, Split, split};
use menzil_amqp::method::MethodId;
use menzil_amqp::methods::*;
use menzil_amqp::{AmqpSession, Outgoing, SessionConfig};
use menzil_core::{Effect, Output, Refusal, Reply, credit_bytes};
use menzil_model::{DeliveryTag, Message, Name};
use proptest::prelude::*;

use crate::peer::*;

fn session(frame_bytes_max: u32) -> AmqpSession {
    let mut session = AmqpSession::new(Arc::new(SessionConfig::default()), CONNECTION, 0);
    session.send(Outgoing::Tuned {
        frame_bytes_max,
        heartbeat_seconds: 0,
        blocked_notify: true,
    });
    session.send(Outgoing::Opened {
        vhost: Name::from("/"),
    });
    session.poll_transmit(0);
    session
}

fn message(parts: Vec<Bytes>, inline_bytes_max: usize) -> Arc<Message> {
    let exchange = Name::from("x");
    let key = Name::from("key");
    Arc::new(Message::new(
        &exchange,
        &key,
        b"\x10\0\x02",
        parts,
        inline_bytes_max,
    ))
}

fn deliver(tag: u64, message: &Arc<Message>) -> Output {
    Output::Deliver {
        consumer_tag: Name::from("ctag"),
        delivery_tag: DeliveryTag(tag),
        redelivered: false,
        properties: None,
        message: Arc::clone(message),
    }
}

fn numbered_reply(number: u32) -> Output {
    Output::Reply(Reply::QueuePurgeOk {
        message_count: number,
    })
}

fn put(session: &mut AmqpSession, channel: u16, after: u64, output: Output) {
    session.handle(Effect::Channel {
        to: key(channel),
        after,
        output,
    });
}

fn take_frames(session: &mut AmqpSession) -> Vec<(u16, String)> {
    describe(&session.poll_transmit(0).0)
}

#[test]
fn pending_output_delays_only_its_own_channel() {
    let mut session = session(4096);
    let small = message(vec![Bytes::from_static(b"abc")], 100);
    put(&mut session, 1, 5, numbered_reply(1));
    put(&mut session, 1, 0, deliver(1, &small));
    put(&mut session, 2, 0, deliver(1, &small));
    let expected = [
        (2, "deliver 1".to_owned()),
        (2, "header 3".to_owned()),
        (2, "body 3".to_owned()),
    ];
    assert_eq!(take_frames(&mut session), expected);
    assert_eq!(session.outbound.waits_for(), Some(5));
    session.committed(4);
    assert_eq!(take_frames(&mut session), []);
    session.committed(5);
    let now = take_frames(&mut session);
    assert_eq!(
        texts(&now),
        ["queue.purge-ok", "deliver 1", "header 3", "body 3"]
    );
    assert_eq!(session.outbound.waits_for(), None);
}

#[test]
fn outputs_may_overtake_confirms_but_not_the_reverse() {
    let mut session = session(4096);
    let small = message(vec![], 100);
    put(
        &mut session,
        1,
        3,
        Output::Confirm {
            sequence: 1,
            accepted: true,
        },
    );
    put(&mut session, 1, 0, deliver(1, &small));
    assert_eq!(texts(&take_frames(&mut session)), ["deliver 1", "header 0"]);
    // A `basic.return` precedes the confirm of the same publish.
    put(&mut session, 1, 6, numbered_reply(1));
    put(
        &mut session,
        1,
        0,
        Output::Return {
            message: Arc::clone(&small),
        },
    );
    put(
        &mut session,
        1,
        0,
        Output::Confirm {
            sequence: 2,
            accepted: true,
        },
    );
    session.committed(3);
    assert_eq!(texts(&take_frames(&mut session)), ["ack 1 false"]);
    session.committed(6);
    let now = take_frames(&mut session);
    assert_eq!(
        texts(&now),
        ["queue.purge-ok", "basic.return", "header 0", "ack 2 false"]
    );
}

#[test]
fn one_cumulative_ack_for_a_commit() {
    let mut session = session(4096);
    for sequence in 1..=1000 {
        put(
            &mut session,
            1,
            sequence,
            Output::Confirm {
                sequence,
                accepted: true,
            },
        );
    }
    session.committed(600);
    assert_eq!(texts(&take_frames(&mut session)), ["ack 600 true"]);
    assert_eq!(session.outbound.waits_for(), Some(601));
    session.committed(1000);
    assert_eq!(texts(&take_frames(&mut session)), ["ack 1000 true"]);
}

#[test]
fn channel_error_is_sent_after_earlier_output() {
    let mut session = session(4096);
    put(&mut session, 1, 2, numbered_reply(1));
    put(
        &mut session,
        1,
        4,
        Output::Confirm {
            sequence: 1,
            accepted: true,
        },
    );
    let refusal = Refusal::NoQueueDeclared;
    put(
        &mut session,
        1,
        0,
        Output::Refused {
            refusal,
            method: (60, 70),
        },
    );
    let small = message(vec![], 100);
    put(&mut session, 1, 0, deliver(9, &small));
    put(
        &mut session,
        1,
        0,
        Output::Confirm {
            sequence: 2,
            accepted: true,
        },
    );
    assert_eq!(session.poll_transmit(0), (vec![], credit_bytes(&small)));
    session.committed(2);
    assert_eq!(texts(&take_frames(&mut session)), ["queue.purge-ok"]);
    session.committed(4);
    let reply_text = "channel.close 404 NOT_FOUND - no previously declared queue [60.70]";
    assert_eq!(
        texts(&take_frames(&mut session)),
        ["ack 1 false", reply_text]
    );
    // The next channel on the number counts its publishes from 1.
    put(&mut session, 1, 0, Output::Reply(Reply::ChannelOpened));
    for sequence in 1..=2 {
        put(
            &mut session,
            1,
            0,
            Output::Confirm {
                sequence,
                accepted: true,
            },
        );
    }
    assert_eq!(
        texts(&take_frames(&mut session)),
        ["channel.open-ok", "ack 2 true"]
    );
}

#[test]
fn reopened_channel_waits_for_the_previous_close_ok() {
    let mut session = session(4096);
    put(
        &mut session,
        1,
        7,
        Output::Confirm {
            sequence: 1,
            accepted: true,
        },
    );
    put(&mut session, 1, 0, Output::Reply(Reply::ChannelClosed));
    put(&mut session, 1, 0, Output::Reply(Reply::ChannelOpened));
    put(
        &mut session,
        1,
        8,
        Output::Confirm {
            sequence: 1,
            accepted: false,
        },
    );
    assert_eq!(take_frames(&mut session), []);
    session.committed(7);
    let now = take_frames(&mut session);
    assert_eq!(
        texts(&now),
        ["ack 1 false", "channel.close-ok", "channel.open-ok"]
    );
    session.committed(8);
    assert_eq!(texts(&take_frames(&mut session)), ["nack 1 true"]);
}

#[test]
fn nothing_is_sent_after_a_connection_error() {
    let mut session = session(4096);
    let small = message(vec![], 100);
    put(&mut session, 2, 9, deliver(1, &small));
    put(
        &mut session,
        1,
        0,
        Output::Refused {
            refusal: Refusal::PrefetchSize(1),
            method: (60, 10),
        },
    );
    session.committed(9);
    put(&mut session, 2, 0, numbered_reply(1));
    let (bytes, credit) = session.poll_transmit(0);
    let reply_text = "connection.close 540 NOT_IMPLEMENTED - prefetch_size!=0 (1) [60.10]";
    assert_eq!(
        texts(&describe(&bytes)),
        ["deliver 1", "header 0", reply_text]
    );
    assert_eq!(credit, credit_bytes(&small));
    assert_eq!(session.outbound.waits_for(), None);
}

#[test]
fn oversized_content_header_closes_the_consumer_connection() {
    let mut broker = Broker::new(SessionConfig::default());
    broker.receive(
        &[
            menzil_amqp::PROTOCOL_HEADER.to_vec(),
            start_ok(&ALL_CAPABILITIES, "PLAIN", b"\0guest\0guest"),
            tune_ok(10, 4096, 0),
            connection_open("/"),
            channel_open(1),
        ]
        .concat(),
    );
    let mut properties = vec![
        0x20, 0, 0, 0, 0x10, 6, 3, b'k', b'e', b'y', b'x', 0, 0, 0x0f, 0xfd,
    ];
    properties.resize(6 + 0x1006, 0);
    let name = Name::from("x");
    let wide = Arc::new(Message::new(&name, &name, &properties, vec![], 100));
    broker.output(1, 0, deliver(1, &wide));
    broker.output(1, 0, deliver(2, &wide));
    assert_eq!(broker.take_frames(), []);
    let violation = broker.session.outbound.failure().unwrap().clone();
    let mut out = Vec::new();
    broker.session.inbound.fail(0, violation, &mut out);
    broker.perform(out);
    let now = broker.take_frames();
    let reply_text = "connection.close 501 FRAME_ERROR - content header of 4128 bytes does not fit into \
                 the negotiated frame_max (4096): negotiate a larger one [60.60]";
    assert_eq!(texts(&now), [reply_text]);
}

/// Puts the frames of one delivery together again.
fn reassemble(mut bytes: &[u8], frame_max: usize) -> (Vec<u8>, Vec<u8>) {
    let mut properties = Vec::new();
    let mut content = Vec::new();
    while !bytes.is_empty() {
        let Split::Whole(frame, length) = split(bytes, u32::MAX - 8) else {
            panic!("not a frame");
        };
        assert!(length <= frame_max);
        match frame.kind {
            METHOD => assert!(properties.is_empty()),
            HEADER => properties.extend_from_slice(&frame.payload[12..]),
            BODY => content.extend_from_slice(frame.payload),
            other => panic!("{other}"),
        }
        bytes = &bytes[length..];
    }
    (properties, content)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn body_is_delivered_intact_for_any_chunk_and_frame_size(
        sizes in prop::collection::vec(prop_oneof![0_usize..20, 4000_usize..4200, 0_usize..40_000], 0..5),
        frame_max in prop_oneof![Just(4096_u32), 4097_u32..10_000, Just(131_072)],
        inline in prop_oneof![Just(0_usize), Just(1000), Just(1 << 20)],
    ) {
        let parts: Vec<Bytes> = (0_u8..)
            .zip(&sizes)
            .map(|(fill, size)| Bytes::from(vec![fill; *size]))
            .collect();
        let content = parts.concat();
        let message = message(parts, inline);
        let mut session = session(frame_max);
        put(&mut session, 1, 0, deliver(1, &message));
        let (bytes, credit) = session.poll_transmit(0);
        let (properties, received) = reassemble(&bytes, frame_max as usize);
        prop_assert_eq!(properties, message.properties());
        prop_assert!(received == content);
        prop_assert_eq!(credit, credit_bytes(&message));
    }
}

/// One step of the ordering test below.
#[derive(Clone, Debug)]
enum Step {
    Output {
        channel: u16,
        after: u64,
    },
    Confirm {
        channel: u16,
        after: u64,
        accepted: bool,
    },
    Commit(u64),
    Poll,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (1_u16..4, 0_u64..30).prop_map(|(channel, after)| Step::Output { channel, after }),
        3 => (1_u16..4, 0_u64..30, any::<bool>())
            .prop_map(|(channel, after, accepted)| Step::Confirm { channel, after, accepted }),
        2 => (0_u64..30).prop_map(Step::Commit),
        2 => Just(Step::Poll),
    ]
}

/// An output or a publisher confirm that the core produced for a channel.
#[derive(Debug)]
struct PendingOutput {
    after: u64,
    /// Whether the confirm is an ack; `None` for an output.
    confirm: Option<bool>,
    number: u64,
}

#[derive(Default)]
struct Model {
    /// For each channel, the outputs and confirms not received yet, in order.
    pending: [Vec<PendingOutput>; 4],
    counts: [[u64; 2]; 4],
    committed: u64,
}

impl Model {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the test produces no other method"
    )]
    /// Checks that the frame may be sent now, and removes what it covers from `pending`.
    fn check_frame(&mut self, channel: u16, method: Method<'_>) {
        let committed = self.committed;
        let pending = &mut self.pending[usize::from(channel)];
        match method {
            Method::QueuePurgeOk(m) => {
                let first = pending
                    .iter()
                    .position(|entry| entry.confirm.is_none())
                    .unwrap();
                let output_entry = pending.remove(first);
                assert_eq!(output_entry.number, u64::from(m.message_count));
                assert!(output_entry.after <= committed);
            }
            Method::BasicAck(m) => {
                take_confirms(pending, committed, true, m.delivery_tag, m.multiple);
            }
            Method::BasicNack(m) => {
                take_confirms(pending, committed, false, m.delivery_tag, m.multiple);
            }
            _ => panic!("{method:?}"),
        }
    }
}

fn take_confirms(
    pending: &mut Vec<PendingOutput>,
    committed: u64,
    accepted: bool,
    tag: u64,
    multiple: bool,
) {
    let covers = |entry: &PendingOutput| {
        entry.confirm.is_some() && (entry.number == tag || multiple && entry.number < tag)
    };
    assert!(
        pending.iter().any(covers),
        "the confirm covers no pending publish"
    );
    let first_output = pending.iter().position(|entry| entry.confirm.is_none());
    let mut index = 0;
    pending.retain(|entry| {
        let target = index;
        index += 1;
        if !covers(entry) {
            return true;
        }
        assert_eq!(entry.confirm, Some(accepted));
        assert!(entry.after <= committed);
        assert!(
            first_output.is_none_or(|output| target < output),
            "overtook an output"
        );
        false
    });
}

fn check_all_frames(model: &mut Model, session: &mut AmqpSession) {
    let (bytes, _) = session.poll_transmit(0);
    let mut rest = &bytes[..];
    while let Split::Whole(frame, length) = split(rest, 4096) {
        let number = |at: usize| u16::from_be_bytes([frame.payload[at], frame.payload[at + 1]]);
        let id = MethodId {
            class: number(0),
            method: number(2),
        };
        let method = Method::decode(id, &frame.payload[4..]).unwrap();
        model.check_frame(frame.channel, method);
        rest = &rest[length..];
    }
    assert!(rest.is_empty());
}

proptest! {
    #[test]
    fn outputs_keep_their_order_and_confirms_are_sent_once(
        steps in prop::collection::vec(step(), 1..120)
    ) {
        let mut model = Model::default();
        let mut session = session(4096);
        for step in steps.into_iter().chain([Step::Commit(30), Step::Poll]) {
            match step {
                Step::Output { channel, after } => {
                    let count = &mut model.counts[usize::from(channel)][0];
                    *count += 1;
                    let number = *count;
                    model.pending[usize::from(channel)].push(PendingOutput { after, confirm: None, number });
                    put(&mut session, channel, after, numbered_reply(u32::try_from(number).unwrap()));
                }
                Step::Confirm { channel, after, accepted } => {
                    let count = &mut model.counts[usize::from(channel)][1];
                    *count += 1;
                    let sequence = *count;
                    let confirm = Some(accepted);
                    model.pending[usize::from(channel)].push(PendingOutput { after, confirm, number: sequence });
                    put(&mut session, channel, after, Output::Confirm { sequence, accepted });
                }
                Step::Commit(index) => {
                    model.committed = model.committed.max(index);
                    session.committed(index);
                }
                Step::Poll => check_all_frames(&mut model, &mut session),
            }
            let waits = session.outbound.waits_for();
            prop_assert!(waits.is_none_or(|index| index > model.committed));
        }
        prop_assert!(model.pending.iter().all(Vec::is_empty));
        prop_assert_eq!(session.outbound.waits_for(), None);
    }
}
