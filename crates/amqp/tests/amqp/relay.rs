//! What the relay passes on, answers and sends again. The cluster simulation tests it with a shard.

mod harness;

use menzil_amqp::frame::HEARTBEAT_FRAME;
use menzil_amqp::methods::*;
use menzil_amqp::{AmqpRelay, SessionConfig};
use menzil_core::resume::{ChannelProgress, Outcome, Relay, RelayOutput};
use menzil_model::Name;
use proptest::prelude::*;

use self::harness::*;
use crate::peer::*;

const COMMIT: Method<'static> = Method::TxCommit(TxCommit {});

fn assert_closed(resumed: &Resumed, reason: &str) {
    let last = resumed.answers.last().unwrap();
    assert!(last.starts_with("channel.close 406"), "{last}");
    assert!(last.contains(reason), "{last}");
    assert!(resumed.state.channels.is_empty() && resumed.resent.is_empty());
}

proptest! {
    #[test]
    fn any_input_is_passed_on_unchanged_however_it_is_split(
        pieces in prop::collection::vec(script::piece(), 0..20),
        read_bytes in 1_usize..300,
    ) {
        let input = pieces.concat();
        let mut entry = Entry::open();
        let reads = input.chunks(read_bytes);
        let mut passed: Vec<u8> = reads.flat_map(|read| entry.client(read).to_leader).collect();
        entry.relay.switch_to_passthrough();
        passed.extend(entry.client(&[]).to_leader);
        prop_assert_eq!(passed, input);
    }

    #[test]
    fn any_input_survives_crashes_with_any_progress(
        steps in prop::collection::vec((script::piece(), 0_u64..4, 0_u64..3), 0..12),
    ) {
        let mut entry = Entry::open();
        for (piece, publishes, requests) in steps {
            entry.client(&piece);
            if let Ok(resumed) = entry.try_crash(counts(publishes, requests)) {
                let again = entry.crash(counts(publishes, requests));
                prop_assert_eq!(again.answers, Vec::<String>::new());
                prop_assert_eq!(again.resent, resumed.resent);
            }
        }
    }
}

#[test]
fn a_crash_at_any_byte_of_the_input_resends_exactly_the_rest() {
    let input = [messages(3..=4), method(1, &qos(5)), messages(250..=250)].concat();
    for at in 0..input.len() {
        let mut entry = Entry::confirming();
        entry.client(&[&messages(1..=2), &input[..at]].concat());
        entry.reply(ack(1, false));
        let resumed = entry.crash(counts(2, 1));
        assert_eq!(resumed.answers, ["ack 2 false"]);
        assert_eq!(resumed.state.channels[0].last_confirm, Some(2));
        let later = entry.client(&input[at..]).to_leader;
        assert_eq!([resumed.resent, later].concat(), input);
    }
}

#[test]
fn the_client_gets_only_whole_messages() {
    let output = [delivery(1), delivery(2)].concat();
    for at in 0..output.len() {
        let whole = at / delivery(1).len();
        let mut entry = Entry::open();
        let first = entry.leader(&output[..at]);
        assert_eq!(first.len(), whole * delivery(1).len());
        assert_eq!([first, entry.leader(&output[at..])].concat(), output);

        let mut entry = Entry::open();
        entry.leader(&output[..at]);
        let resumed = entry.crash(counts(0, 0));
        assert_eq!(resumed.state.channels[0].last_tag, whole as u64);
        assert_eq!(entry.leader(&delivery(3)), delivery(3));
    }
}

#[test]
fn outcomes_that_overtook_the_output_are_answered_once() {
    let outcome = |first, last, code| Outcome { first, last, code };
    let progress = ChannelProgress {
        returned: 2,
        outcomes: vec![
            outcome(2, 3, Outcome::RETURNED),
            outcome(5, 6, Outcome::NACKED),
        ],
        ..counts(8, 1)
    };
    let mut entry = Entry::confirming();
    entry.client(&messages(1..=9));
    entry.progress(progress.clone());
    let returned = Method::BasicReturn(BasicReturn {
        reply_code: 312,
        reply_text: b"NO_ROUTE",
        exchange: b"",
        routing_key: b"q",
    });
    entry.leader(&[method(1, &returned), header(1, 2), body(1, b"ab")].concat());
    entry.reply(ack(2, true));
    entry.reply(ack(7, false));
    let resumed = entry.crash(progress);
    let confirms = ["ack 4 true", "nack 6 true", "ack 8 false"];
    assert_eq!(resumed.answers[..3], ["basic.return", "header 3", "body 3"]);
    assert_eq!(resumed.answers[3..], confirms);
    assert_eq!(resumed.resent, messages(9..=9));
}

#[test]
fn a_forgotten_outcome_closes_the_channel_and_the_relay_completes_the_handshake() {
    let mut entry = Entry::confirming();
    entry.client(&messages(1..=3));
    let forgotten = 1;
    let resumed = entry.crash(ChannelProgress {
        outcomes_dropped_through: forgotten,
        ..counts(2, 1)
    });
    assert_closed(&resumed, "outcome of a publish is unknown");
    let late = [messages(4..=4), channel_close(1), channel_close_ok(1)].concat();
    let out = entry.client(&[late, channel_open(1)].concat());
    assert_eq!(names(&out.to_client), ["channel.close-ok"]);
    assert_eq!(out.to_leader, channel_open(1));
}

#[test]
fn executed_requests_are_answered_or_repeated_or_close_the_channel() {
    let mut entry = Entry::open();
    for request in [qos(5), consume(b"q", b"c", true), declare(b""), qos(9)] {
        entry.ask(request);
    }
    let resumed = entry.crash(counts(0, 3));
    assert_eq!(resumed.answers, ["basic.qos-ok"]);
    assert_eq!(names(&resumed.resent), ["queue.declare", "basic.qos"]);
    assert_eq!(resumed.state.channels[0].consumers[0].prefetch, 5);

    entry.reply(Method::QueueDeclareOk(QueueDeclareOk {
        queue: b"amq.gen-1",
        message_count: 0,
        consumer_count: 0,
    }));
    entry.ask(consume(b"", b"d", false));
    entry.ask(get(false));
    let resumed = entry.crash(counts(0, 7));
    assert_eq!(resumed.answers, ["basic.qos-ok", "basic.consume-ok"]);
    assert_eq!(names(&resumed.resent), ["basic.get"]);
    let consumers = &resumed.state.channels[0].consumers;
    assert_eq!(consumers[0].prefetch, 9);
    assert_eq!(consumers[1].queue, Name::from("amq.gen-1"));

    let mut entry = Entry::confirming();
    entry.ask(get(true));
    entry.client(&messages(1..=3));
    let resumed = entry.crash(counts(1, 2));
    assert_eq!(resumed.answers[..2], ["ack 1 false", "nack 3 true"]);
    assert_closed(&resumed, "reply to an executed request was lost");
}

#[test]
fn a_commit_behind_a_get_that_a_close_may_have_dropped_is_not_sent_again() {
    let mut entry = Entry::transactional();
    entry.ask(get(false));
    entry.client(&[messages(1..=1), method(1, &COMMIT), channel_close(1)].concat());
    let resumed = entry.crash(counts(1, 2));
    assert!(resumed.answers[0].starts_with("channel.close 406"));
    assert_eq!(resumed.answers[1], "channel.close-ok");
    assert!(resumed.resent.is_empty());
}

#[test]
fn a_consumer_without_acknowledgements_is_not_resumed_for_a_client_that_is_leaving() {
    let tags_after = |leave: fn(&mut Entry)| {
        let mut entry = Entry::open();
        let Method::BasicConsume(manual) = consume(b"q", b"manual", true) else {
            unreachable!("it is a consume");
        };
        entry.ask(Method::BasicConsume(manual));
        entry.ask(Method::BasicConsume(BasicConsume {
            consumer_tag: b"automatic",
            no_ack: true,
            ..manual
        }));
        leave(&mut entry);
        let channel = entry.crash(counts(0, 2)).state.channels.remove(0);
        let tags = channel
            .consumers
            .iter()
            .map(|consumer| consumer.tag.to_string());
        tags.collect::<Vec<_>>()
    };
    assert_eq!(tags_after(|_| ()), ["manual", "automatic"]);
    let ways: [fn(&mut Entry); 3] = [
        |entry| drop(entry.client(&channel_close(1))),
        |entry| drop(entry.client(&connection_close())),
        |entry| entry.relay.on_client_disconnected(),
    ];
    for leave in ways {
        assert_eq!(tags_after(leave), ["manual"]);
    }
}

#[test]
fn progress_belongs_to_one_opening() {
    let pipeline = || {
        let mut entry = Entry::open();
        let reopen = [channel_close(1), channel_open(1)].concat();
        entry.client(&[messages(1..=1), reopen, messages(2..=2)].concat());
        entry
    };
    let resumed = pipeline().crash(counts(1, 0));
    assert_eq!(names(&resumed.resent)[1], "channel.open");
    assert!(resumed.resent.ends_with(&messages(2..=2)) && resumed.answers.is_empty());

    let opening = 2;
    let resumed = pipeline().crash(ChannelProgress {
        open_ordinal: opening,
        ..counts(0, 0)
    });
    assert_eq!(resumed.answers, ["channel.close-ok", "channel.open-ok"]);
    assert_eq!(resumed.resent, messages(2..=2));
}

#[test]
fn stale_settlements_are_dropped_across_crashes() {
    let mut entry = Entry::open();
    entry.leader(&[delivery(1), delivery(2), delivery(3)].concat());
    entry.crash(counts(0, 0));
    entry.leader(&[delivery(4), delivery(5)].concat());
    assert!(!entry.ask(ack(1, false)) && entry.ask(ack(4, false)));
    entry.crash(counts(0, 0));
    entry.leader(&delivery(6));
    let reject = Method::BasicReject(BasicReject {
        delivery_tag: 2,
        requeue: false,
    });
    assert!(!entry.ask(reject) && !entry.ask(ack(5, true)));
    assert!(entry.ask(ack(6, true)));
}

#[test]
fn tag_zero_does_not_settle_the_deliveries_that_follow_a_crash() {
    let mut entry = Entry::open();
    entry.leader(&delivery(1));
    entry.crash(counts(0, 0));
    entry.leader(&delivery(2));
    assert!(!entry.ask(ack(0, true)), "it is meant for the first");
    assert!(entry.ask(ack(0, true)));
    assert!(!entry.ask(ack(0, true)), "the client has nothing to settle");
}

#[test]
fn a_transaction_of_publishes_is_sent_again_until_its_commit_is_executed() {
    let mut entry = Entry::transactional();
    entry.client(&messages(1..=2));
    entry.progress(counts(2, 1));
    entry.ask(COMMIT);
    for executed in [2, 2, 3] {
        let resumed = entry.crash(counts(executed, 1));
        assert_eq!(resumed.state.channels[0].progress.publishes, executed);
        assert_eq!(
            resumed.resent,
            [messages(1..=2), method(1, &COMMIT)].concat()
        );
    }
    entry.client(&messages(3..=3));
    let resumed = entry.crash(counts(6, 2));
    assert_eq!(resumed.answers, ["tx.commit-ok"]);
    assert_eq!(resumed.resent, messages(3..=3));
}

#[test]
fn a_transactional_channel_with_deliveries_closes_unless_they_are_committed() {
    let run = |requests: &[Method<'_>], executed| {
        let mut entry = Entry::transactional();
        entry.leader(&delivery(1));
        assert!(requests.iter().all(|request| entry.ask(*request)));
        entry.crash(counts(0, executed))
    };
    let rollback = Method::TxRollback(TxRollback {});
    assert_closed(&run(&[], 1), "were requeued");
    assert_closed(&run(&[ack(1, false), COMMIT], 1), "were requeued");
    assert_closed(&run(&[ack(1, false), rollback], 2), "were requeued");
    assert_eq!(run(&[ack(1, false), COMMIT], 2).answers, ["tx.commit-ok"]);
}

#[test]
fn a_transaction_above_the_limit_goes_on_but_is_not_sent_again() {
    let mut entry = Entry::transactional();
    let message = publish(1, &vec![0; 1 << 20], 100_000);
    for count in 1..=6 {
        entry.client(&message);
        entry.progress(counts(count, 1));
        assert!(entry.relay.wants_input());
    }
    assert_closed(&entry.crash(counts(6, 1)), "rolled back");
}

#[test]
fn an_endless_message_is_not_kept() {
    let mut entry = Entry::running(&SessionConfig {
        message_bytes_max: 1000,
        ..SessionConfig::default()
    });
    entry.client(
        &[
            channel_open(1),
            publish_method(1, false),
            header(1, 1 << 28),
        ]
        .concat(),
    );
    let frame = body(1, &vec![0; 100_000]);
    for _ in 0..60 {
        assert_eq!(entry.client(&frame).to_leader.len(), frame.len());
        assert!(entry.relay.buffered_bytes() < 5 << 20 && entry.relay.wants_input());
    }
    assert_closed(&entry.crash(counts(0, 0)), "too large");
}

#[test]
fn a_waiting_publisher_gets_heartbeats_and_is_blocked_until_a_leader_is_back() {
    let mut entry = Entry::open();
    entry.client(&messages(1..=1));
    assert!(entry.set_waiting(true).is_empty());
    let sent = entry.run_timers(40_000);
    let expected = [(1000, "connection.blocked"), (31_000, "heartbeat")];
    assert_eq!(sent, expected.map(|(at, name)| (at, name.to_owned())));
    let blocked = method(
        0,
        &Method::ConnectionBlocked(ConnectionBlocked { reason: b"" }),
    );
    assert!(entry.leader(&blocked).is_empty());
    assert!(entry.set_waiting(false).is_empty(), "the leader blocks");
    assert_eq!(entry.crash(counts(0, 0)).answers, ["connection.unblocked"]);
}

#[test]
fn a_flood_without_a_leader_is_blocked() {
    for flood in [messages(900..=999), HEARTBEAT_FRAME.repeat(10_000)] {
        let mut entry = Entry::open();
        entry.client(&messages(1..=1));
        entry.set_waiting(true);
        let mut all = RelayOutput::default();
        while entry.relay.wants_input() {
            entry.relay.on_client_input(0, &flood, &mut all);
            assert!(all.to_leader.len() < 2 << 20);
        }
        assert_eq!(names(&all.to_client), ["connection.blocked"]);
    }
}

#[test]
fn a_new_secret_is_kept_only_until_it_is_answered() {
    let update = Method::ConnectionUpdateSecret(ConnectionUpdateSecret {
        new_secret: b"token",
        reason: b"",
    });
    let mut entry = Entry::open();
    entry.client(&method(0, &update));
    assert_eq!(entry.crash(counts(0, 0)).resent, method(0, &update));
    let updated = Method::ConnectionUpdateSecretOk(ConnectionUpdateSecretOk {});
    entry.leader(&method(0, &updated));
    assert!(entry.crash(counts(0, 0)).resent.is_empty());
}

#[test]
fn invalid_input_and_an_unfinished_handshake_cannot_be_resumed() {
    for invalid in [body(1, b"x"), vec![0xFF; 9], channel_open(1)] {
        let mut entry = Entry::open();
        assert_eq!(entry.client(&invalid).to_leader, invalid);
        assert!(entry.try_crash(counts(0, 0)).is_err());
    }
    let relay = AmqpRelay::new(&SessionConfig::default(), 0);
    assert!(Entry { relay, now: 0 }.try_crash(counts(0, 0)).is_err());
}

#[test]
fn a_batch_consumer_acknowledges_everything_only_if_its_batch_is_full() {
    for (received, read_bytes) in [(2, 1), (2, 100), (1, 100), (3, 100)] {
        let mut entry = Entry::open();
        entry.ask(qos(3));
        entry.reply(Method::BasicQosOk(BasicQosOk {}));
        entry.ask(consume(b"q", b"c", true));
        entry.progress(counts(0, 2));
        entry.leader(&[1, 2, 3].map(delivery).concat());
        assert!(entry.ask(ack(0, true)));
        entry.leader(&delivery(4));
        assert_eq!(
            entry.crash(counts(0, 2)).state.channels[0].reserved_prefetch,
            1
        );
        for tag in 5..5 + received {
            entry.leader(&delivery(tag));
        }
        let sent: Vec<u8> = method(1, &ack(0, true))
            .chunks(read_bytes)
            .flat_map(|read| entry.client(read).to_leader)
            .collect();
        let expected = if received == 2 {
            method(1, &ack(6, true))
        } else {
            Vec::new()
        };
        let notices = sent.strip_prefix(expected.as_slice()).unwrap();
        assert_eq!(names(notices), ["basic.cancel"; 2]);
    }
}

#[test]
fn a_queue_is_held_until_its_get_or_its_cancelled_consumer_is_settled() {
    let held = |entry: &mut Entry| {
        entry
            .crash(counts(0, 2))
            .state
            .channels
            .remove(0)
            .held_queues
    };
    let get_message = |entry: &mut Entry, delivery_tag| {
        entry.ask(get(false));
        let get_ok = BasicGetOk {
            delivery_tag,
            redelivered: false,
            exchange: b"",
            routing_key: b"q",
            message_count: 0,
        };
        entry.leader(&[method(1, &Method::BasicGetOk(get_ok)), header(1, 0)].concat());
    };
    let mut entry = Entry::open();
    entry.ask(consume(b"p", b"c", true));
    entry.progress(counts(0, 1));
    entry.leader(&delivery(1));
    entry.ask(Method::BasicCancel(BasicCancel {
        consumer_tag: b"c",
        nowait: true,
    }));
    assert_eq!(held(&mut entry), [Name::from("p")]);
    get_message(&mut entry, 2);
    assert_eq!(held(&mut entry), ["p", "q"].map(Name::from));
    assert!(
        entry
            .client(&method(1, &ack(1, false)))
            .to_leader
            .is_empty()
    );
    assert_eq!(held(&mut entry), [Name::from("q")]);
    let notice = entry.client(&method(1, &ack(2, false))).to_leader;
    assert_eq!(names(&notice), ["basic.cancel"]);
    assert!(held(&mut entry).is_empty());
}
