//! Channels and consumers that continue after a crash.

use menzil_core::forwarding::Identify;
use menzil_core::resume::ResumedClient;
use menzil_core::{Consume, Refusal, Request, ShardSettings};
use menzil_model::{ConnectionId, Properties, Table, Value};

use super::{
    client, describe, fail_over, leader, leader_with, publish_transient, recorded, resume,
};
use crate::support::{Seen, arguments, delivered, key, name};

#[test]
fn tags_confirms_prefetch_and_counts_continue() {
    let mut world = leader();
    world.declare("q");
    world.confirm_select();
    world.qos(key(1, 1), 1);
    world.consume(key(1, 1), "q", "tag");
    world.publish("", "q", "a");
    world.publish("", "q", "b");
    let state = describe(&world, 1);
    fail_over(&mut world);
    assert_eq!(
        resume(&mut world, 1, &state, true),
        [delivered(2, "a", true)]
    );
    assert_eq!(world.publish("", "q", "c"), [Seen::Acked(3)]);
    assert_eq!(
        describe(&world, 1).channels[0].consumers,
        state.channels[0].consumers
    );
    let progress = recorded(&world, 1, 1).unwrap();
    assert_eq!((progress.publishes, progress.requests), (3, 4));
    let stale = world.ack(key(1, 1), 1);
    assert!(matches!(
        stale.as_slice(),
        [Seen::Refused(Refusal::UnknownDeliveryTag(_))]
    ));
}

#[test]
fn only_resent_transient_messages_are_flagged_as_redelivered() {
    let mut world = leader();
    world.declare_with("q", false, Table::empty());
    world.consume(key(1, 1), "q", "tag");
    let mut state = describe(&world, 1);
    state.channels[0].resent_publishes = 2;
    fail_over(&mut world);
    resume(&mut world, 1, &state, true);
    for (tag, is_resent) in (1..).zip([true, true, false, false]) {
        let seen = publish_transient(&mut world, "q", "m");
        assert_eq!(seen, [delivered(tag, "m", is_resent)]);
    }
}

#[test]
fn a_resent_message_keeps_its_flag_when_it_is_paged_out() {
    let mut world = leader_with(ShardSettings {
        content_bytes_max: 0,
        index_page_entries: 4,
        scratch: Some(crate::pager::paging_scratch()),
        ..ShardSettings::default()
    });
    world.declare("q");
    let mut state = describe(&world, 1);
    state.channels[0].resent_publishes = 20;
    fail_over(&mut world);
    resume(&mut world, 1, &state, true);
    for _ in 0..40 {
        publish_transient(&mut world, "q", "m");
    }
    let expected: Vec<_> = (1..=40).map(|tag| delivered(tag, "m", tag <= 20)).collect();
    assert_eq!(world.consume(key(1, 1), "q", "tag")[1..], expected);
}

#[test]
fn a_resent_transaction_is_flagged_as_redelivered() {
    let mut world = leader();
    world.declare("q");
    world.consume(key(1, 1), "q", "tag");
    world.request(key(1, 1), Request::TxSelect);
    let mut state = describe(&world, 1);
    state.channels[0].resent_publishes = 1;
    fail_over(&mut world);
    resume(&mut world, 1, &state, true);
    for (tag, is_resent) in (1..).zip([true, false]) {
        assert_eq!(publish_transient(&mut world, "q", "m"), []);
        let seen = world.request(key(1, 1), Request::TxCommit);
        assert!(seen.contains(&delivered(tag, "m", is_resent)), "{seen:?}");
    }
}

#[test]
fn a_direct_reply_address_stays_valid() {
    let mut world = leader();
    world.declare("requests");
    let consume = Consume {
        no_ack: true,
        ..world.consume_of("amq.rabbitmq.reply-to", "replies")
    };
    world.request(key(1, 1), Request::Consume(consume));
    let properties = Properties {
        delivery_mode: Some(2),
        reply_to: Some(b"amq.rabbitmq.reply-to"),
        ..Properties::default()
    };
    world.publish_with("", "requests", "question", false, &properties);
    let stored = world.log.records.iter().rev().find_map(|record| {
        let message = menzil_model::fact::read_short_message(record, 0, None).ok()?;
        let address = Properties::of_stored(message.properties()).reply_to?;
        String::from_utf8(address.to_vec()).ok()
    });
    let state = describe(&world, 1);
    for _ in 0..2 {
        fail_over(&mut world);
        assert_eq!(resume(&mut world, 1, &state, true), []);
    }
    let seen = publish_transient(&mut world, &stored.unwrap(), "answer");
    assert_eq!(seen, [delivered(1, "answer", false)]);
}

#[test]
fn a_consumer_that_cannot_return_is_cancelled_or_closes_its_channel() {
    for cancel_notify in [true, false] {
        let mut world = leader();
        let stream = arguments(&[("x-queue-type", Value::LongString(b"stream"))]);
        world.declare_with("stream", true, stream);
        world.declare("q");
        world.qos(key(1, 1), 1);
        world.consume(key(1, 1), "stream", "reader");
        world.consume(key(1, 1), "q", "late");
        let mut state = describe(&world, 1);
        state.channels[0].consumers[0].next_offset = None;
        state.channels[0].consumers[1].queue = name("deleted");
        fail_over(&mut world);
        let seen = resume(&mut world, 1, &state, cancel_notify);
        if cancel_notify {
            assert_eq!(
                seen,
                ["reader", "late"].map(|tag| Seen::Cancelled(tag.into()))
            );
        } else {
            assert!(matches!(seen.as_slice(), [Seen::Refused(_)]), "{seen:?}");
            assert_eq!(describe(&world, 1).channels, []);
        }
    }
}

#[test]
fn a_channel_that_announced_message_identifiers_is_closed() {
    let mut world = leader();
    let identify = Identify {
        link: 5,
        prefetch: 1,
        ids: vec![2],
    };
    world.request(key(1, 1), Request::Identify(identify));
    let state = describe(&world, 1);
    fail_over(&mut world);
    let seen = resume(&mut world, 1, &state, true);
    assert!(matches!(seen.as_slice(), [Seen::Refused(_)]), "{seen:?}");
}

#[test]
fn an_unknown_client_or_an_invalid_state_is_refused() {
    let mut world = leader();
    let valid = describe(&world, 1);
    let mut twice = valid.clone();
    let mut huge = valid.clone();
    twice.channels.extend(valid.channels.clone());
    huge.channels[0].last_tag = u64::MAX;
    fail_over(&mut world);
    for (number, state) in [(2, &valid), (1, &twice), (1, &huge)] {
        let done = world.shard.resume_client(
            world.now,
            ConnectionId(1),
            client(number),
            ResumedClient {
                user: name("guest"),
                cancel_notify: true,
                state,
            },
            &mut world.log,
            &mut Vec::new(),
        );
        assert!(done.is_err());
    }
    assert_eq!(resume(&mut world, 1, &valid, true), []);
}
