//! Property tests with arbitrary input, splits and event order: the actions do not depend on the
//! split, nothing panics, and memory is bounded.

use std::sync::Arc;

use bytes::Bytes;
use menzil_amqp::{AuthError, OpenError, SessionConfig};
use menzil_core::{Effect, Output, Refusal, Reply};
use menzil_model::{ChannelId, DeliveryTag, Message, Name};
use proptest::prelude::*;

use crate::peer::script::{piece, script};
use crate::peer::*;

fn config() -> SessionConfig {
    SessionConfig {
        message_bytes_max: 300,
        assembling_bytes_max: 1200,
        chunk_bytes: 64,
        ..SessionConfig::default()
    }
}

/// Returns the broker's actions and frames for input split into chunks, cycling through `sizes`.
fn run(input: &[u8], sizes: &[usize]) -> (Vec<String>, Vec<(u16, String)>) {
    let mut broker = Broker::new(config());
    broker.hides_closes = true;
    let mut rest = input;
    let mut frames = Vec::new();
    for size in sizes.iter().cycle() {
        let (chunk, left) = rest.split_at((*size).min(rest.len()));
        frames.extend(broker.receive(chunk));
        broker.session.inbound.check_invariants();
        broker.session.outbound.check_invariants();
        rest = left;
        if rest.is_empty() {
            break;
        }
    }
    (broker.log, frames)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn results_do_not_depend_on_the_split(
        input in script(),
        sizes in prop::collection::vec(1_usize..60, 1..5),
    ) {
        let whole = run(&input, &[input.len().max(1)]);
        prop_assert_eq!(&whole, &run(&input, &[1]));
        prop_assert_eq!(&whole, &run(&input, &sizes));
    }

    #[test]
    fn random_bytes_do_not_panic(input in prop::collection::vec(any::<u8>(), 0..600)) {
        run(&input, &[input.len().max(1)]);
        let trailing = [handshake(), input].concat();
        run(&trailing, &[17]);
    }
}

/// An event that can happen to a connection.
#[derive(Clone, Debug)]
enum Step {
    Receive(Vec<u8>),
    /// Like `Receive`, but input buffered during a login or virtual host check is not resumed.
    ReceiveOnly(Vec<u8>),
    ChannelRefused(u16),
    ConnectionRefused,
    Authenticated(bool),
    Opened(bool),
    Close,
    Hold(bool),
    AdvanceClock(u64),
    Disconnected,
    Deliver {
        channel: u16,
        after: u64,
        bytes: usize,
    },
    Reply {
        channel: u16,
        after: u64,
        which: u8,
    },
    Confirm {
        channel: u16,
        after: u64,
        sequence: u64,
        accepted: bool,
    },
    Refuse {
        channel: u16,
        after: u64,
        is_hard: bool,
    },
    Commit(u64),
    Send(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let channel = 1_u16..5;
    let after = 0_u64..40;
    let to = (channel.clone(), after.clone());
    prop_oneof![
        200 => piece().prop_map(Step::Receive),
        40 => piece().prop_map(Step::ReceiveOnly),
        20 => channel.prop_map(Step::ChannelRefused),
        1 => Just(Step::ConnectionRefused),
        20 => any::<bool>().prop_map(Step::Authenticated),
        20 => any::<bool>().prop_map(Step::Opened),
        1 => Just(Step::Close),
        20 => any::<bool>().prop_map(Step::Hold),
        40 => (0_u64..20_000).prop_map(Step::AdvanceClock),
        1 => Just(Step::Disconnected),
        80 => (to.clone(), 0_usize..9000)
            .prop_map(|((channel, after), bytes)| Step::Deliver { channel, after, bytes }),
        40 => (to.clone(), 0_u8..4)
            .prop_map(|((channel, after), which)| Step::Reply { channel, after, which }),
        80 => (to.clone(), 0_u64..20, any::<bool>()).prop_map(|((channel, after), sequence, accepted)| {
            Step::Confirm { channel, after, sequence, accepted }
        }),
        20 => (to, any::<bool>())
            .prop_map(|((channel, after), is_hard)| Step::Refuse { channel, after, is_hard }),
        60 => after.prop_map(Step::Commit),
        80 => (0_usize..5000).prop_map(Step::Send),
    ]
}

fn take(broker: &mut Broker, step: Step, sent: &mut Vec<u8>) {
    let mut out = Vec::new();
    let now = broker.now;
    match step {
        Step::Receive(bytes) => {
            broker.feed(&bytes);
        }
        Step::ReceiveOnly(bytes) => {
            broker.session.receive(now, &bytes, &mut || 1, &mut out);
        }
        Step::ChannelRefused(channel) => {
            let channel = ChannelId::new(channel).unwrap();
            broker.session.inbound.channel_refused(channel);
        }
        Step::ConnectionRefused => broker.session.inbound.connection_refused(),
        Step::Authenticated(succeeds) => {
            let login = if succeeds {
                Ok(Name::from("u"))
            } else {
                Err(AuthError::NotLocal)
            };
            broker.session.inbound.authenticated(now, login, &mut out);
        }
        Step::Opened(succeeds) => {
            let opened = if succeeds {
                Ok(())
            } else {
                Err(OpenError::Down)
            };
            broker.session.inbound.opened(now, opened, &mut out);
        }
        Step::Close => broker.session.inbound.close(now, "shutdown", &mut out),
        Step::Hold(is_held) => broker.session.inbound.hold(now, is_held),
        Step::AdvanceClock(ms) => {
            broker.now += ms;
            broker.session.inbound.timeout(broker.now, &mut out);
            broker.session.outbound.heartbeat(broker.now);
        }
        Step::Disconnected => {
            let _ = broker.session.inbound.disconnected();
        }
        Step::Deliver {
            channel,
            after,
            bytes,
        } => {
            let name = Name::from("x");
            let parts = vec![Bytes::from(vec![1; bytes])];
            let output = Output::Deliver {
                consumer_tag: Name::from("t"),
                delivery_tag: DeliveryTag(1),
                redelivered: true,
                properties: None,
                message: Arc::new(Message::new(&name, &name, b"\0\0", parts, 1000)),
            };
            broker.output(channel, after, output);
        }
        Step::Reply {
            channel,
            after,
            which,
        } => {
            let reply = match which {
                0 => Reply::ChannelOpened,
                1 => Reply::ChannelClosed,
                2 => Reply::QosOk,
                _ => Reply::GetEmpty,
            };
            broker.output(channel, after, Output::Reply(reply));
        }
        Step::Confirm {
            channel,
            after,
            sequence,
            accepted,
        } => {
            broker.output(channel, after, Output::Confirm { sequence, accepted });
        }
        Step::Refuse {
            channel,
            after,
            is_hard,
        } => {
            let refusal = if is_hard {
                Refusal::PrefetchSize(1)
            } else {
                Refusal::NoQueueDeclared
            };
            let output = Output::Refused {
                refusal,
                method: (60, 70),
            };
            broker.session.outbound.handle(Effect::Channel {
                to: key(channel),
                after,
                output,
            });
        }
        Step::Commit(index) => broker.session.committed(index),
        Step::Send(bytes) => {
            broker.session.outbound.flush();
            let mut slices = Vec::new();
            broker.session.outbound.transmit(&mut slices);
            let seen: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
            let count = bytes.min(seen.len());
            sent.extend(&seen[..count]);
            broker.session.outbound.advance(now, count);
        }
    }
    broker.perform(out);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn invariants_hold_for_any_order_of_events(
        is_running: bool,
        steps in prop::collection::vec(step(), 0..80),
    ) {
        let mut broker = if is_running { Broker::running(config()) } else { Broker::new(config()) };
        let mut sent = Vec::new();
        for step in steps {
            take(&mut broker, step, &mut sent);
            broker.session.inbound.check_invariants();
            broker.session.outbound.check_invariants();
        }
        broker.session.committed(u64::MAX);
        sent.extend(broker.session.poll_transmit(broker.now).0);
        // The output must consist of complete frames.
        describe(&sent);
        prop_assert_eq!(broker.session.outbound.waits_for(), None);
        prop_assert_eq!(broker.session.outbound.pending_bytes(), 0);
    }
}
