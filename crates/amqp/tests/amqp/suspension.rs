//! A session that is suspended and restored continues as if it had not been.

use std::sync::Arc;

use menzil_amqp::{AmqpSession, Outgoing, SessionConfig, SuspendedSession};
use menzil_core::resume::{ChannelProgress, ChannelState, ClientState};
use menzil_core::{Output, Reply};
use menzil_model::Name;
use proptest::prelude::*;

use crate::peer::*;

fn restore(broker: &mut Broker, session: &SuspendedSession) {
    let session = SuspendedSession::decode(&session.encode()).unwrap();
    broker.session = AmqpSession {
        inbound: session.restore_inbound(Arc::new(SessionConfig::default()), CONNECTION, 0),
        outbound: session.restore_outbound(0),
    };
}

fn capture(broker: &Broker) -> Option<(SuspendedSession, Vec<u8>)> {
    SuspendedSession::capture(&broker.session.inbound, &broker.session.outbound)
}

fn confirm(broker: &mut Broker, sequence: u64) {
    let accepted = true;
    broker.output(1, 0, Output::Confirm { sequence, accepted });
}

proptest! {
    #[test]
    fn a_move_at_any_byte_changes_no_command(script in script::script(), at: prop::sample::Index) {
        let (first, second) = script.split_at(at.index(script.len() + 1));
        let run = |moves: bool| {
            let mut broker = Broker::new(SessionConfig::default());
            let mut frames = broker.receive(first);
            if let Some((session, input)) = capture(&broker) && moves {
                restore(&mut broker, &session);
                frames.extend(broker.receive(&input));
            }
            frames.extend(broker.receive(second));
            (format!("{:?}", broker.commands), frames)
        };
        prop_assert_eq!(run(true), run(false));
    }
}

#[test]
fn confirms_continue_after_a_move_and_after_a_crash() {
    let mut broker = Broker::open();
    for sequence in [1, 2, 4] {
        confirm(&mut broker, sequence);
    }
    assert!(capture(&broker).is_none(), "confirms are not encoded yet");
    broker.take_frames();
    let (session, _) = capture(&broker).unwrap();
    restore(&mut broker, &session);
    for sequence in [3, 5] {
        confirm(&mut broker, sequence);
    }
    assert_eq!(texts(&broker.take_frames()), ["ack 5 true"]);

    let mut ticket = SuspendedSession::without_channels(&broker.session.inbound).unwrap();
    let channel = ChannelState {
        progress: ChannelProgress {
            channel: 1,
            ..ChannelProgress::default()
        },
        last_confirm: Some(7),
        ..ChannelState::default()
    };
    ticket.add_channels(&ClientState {
        channels_opened: 1,
        channels: vec![channel],
    });
    restore(&mut broker, &ticket);
    for sequence in [8, 9] {
        confirm(&mut broker, sequence);
    }
    assert_eq!(texts(&broker.take_frames()), ["ack 9 true"]);
}

#[test]
fn a_session_with_uncommitted_output_is_not_captured() {
    let mut broker = Broker::open();
    broker.output(1, 5, Output::Reply(Reply::QosOk));
    assert!(capture(&broker).is_none());
    broker.session.committed(5);
    let reason = Name::from("low on disk");
    broker.session.send(Outgoing::Blocked { reason });
    assert!(capture(&broker).unwrap().0.is_blocked());
}

#[test]
fn a_ticket_has_no_password_and_other_versions_are_refused() {
    let mut broker = Broker::new(SessionConfig::default());
    let login = start_ok(&ALL_CAPABILITIES, "PLAIN", b"\0guest\0hunter2");
    broker.receive(&[&menzil_amqp::PROTOCOL_HEADER[..], &login].concat());
    assert!(SuspendedSession::without_channels(&broker.session.inbound).is_none());
    broker.receive(&[tune_ok(10, 8192, 5), connection_open("/")].concat());
    let ticket = SuspendedSession::without_channels(&broker.session.inbound).unwrap();
    let mut bytes = ticket.encode();
    assert!(!bytes.windows(7).any(|window| window == b"hunter2"));
    assert!((0..bytes.len()).all(|length| SuspendedSession::decode(&bytes[..length]).is_none()));
    bytes[0] += 1;
    assert!(SuspendedSession::decode(&bytes).is_none());
}
