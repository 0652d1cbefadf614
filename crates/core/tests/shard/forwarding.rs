//! A link between two shards stores each message once, whichever of them crashes.

use std::collections::VecDeque;

use menzil_core::forwarding::{ARGUMENT, IDS_MAX, Identify, MessageId, RESENT};
use menzil_core::{ChannelKey, Command, Consume, Effect, Output, Refusal, Request};
use menzil_model::{ConnectionId, Table, Value};
use proptest::prelude::*;

use crate::support::{Crash, Seen, World, arguments, body_of, key, seen};

const PREFETCH: u16 = 4;

/// A shard whose journal commits no more than its effects require.
struct Site {
    world: World,
    committed: usize,
}

struct Delivery {
    tag: u64,
    id: u64,
    body: String,
}

impl Site {
    fn new() -> Self {
        Self::of_type(b"classic")
    }

    fn of_type(kind: &[u8]) -> Self {
        let mut world = World::new();
        let kind = [("x-queue-type", Value::LongString(kind))];
        world.declare_with("q", true, arguments(&kind));
        world.confirm_select();
        let committed = world.log.records.len();
        Self { world, committed }
    }

    fn request(&mut self, channel: ChannelKey, request: Request) -> Vec<Effect> {
        let effects = self.world.execute(Command::Request { channel, request });
        for effect in &effects {
            if let Effect::Channel { after, .. } = effect {
                self.committed = self.committed.max(usize::try_from(*after).unwrap());
            }
        }
        effects
    }

    fn crash(&mut self) {
        self.world.crash(Crash {
            kept: self.committed,
            checkpoint: None,
        });
        self.committed = self.world.log.records.len();
    }

    /// Starts the link's consumer on connection 2.
    fn consume(&mut self) -> Vec<Delivery> {
        self.world.connect(2);
        self.world.open(key(2, 1));
        self.world.qos(key(2, 1), PREFETCH);
        let consume = Consume {
            arguments: arguments(&[(ARGUMENT, Value::LongString(b"link"))]),
            ..self.world.consume_of("q", "link")
        };
        deliveries(&self.request(key(2, 1), Request::Consume(consume)))
    }

    fn ack(&mut self, tag: u64) -> Vec<Delivery> {
        let ack = Request::Ack {
            delivery_tag: menzil_model::DeliveryTag(tag),
            multiple: false,
        };
        deliveries(&self.request(key(2, 1), ack))
    }

    fn identify(&mut self, link: u64, ids: &[u64]) -> Vec<Seen> {
        let identify = Identify {
            link,
            prefetch: PREFETCH,
            ids: ids.to_vec(),
        };
        self.world.request(key(1, 1), Request::Identify(identify))
    }

    fn store(&mut self, link: u64, id: u64, body: &str) -> Vec<Effect> {
        self.identify(link, &[id]);
        let publish = self.world.publish_request_to("q", body);
        self.request(key(1, 1), publish)
    }
}

fn deliveries(effects: &[Effect]) -> Vec<Delivery> {
    let all = effects.iter().filter_map(|effect| {
        let Effect::Channel {
            output:
                Output::Deliver {
                    consumer_tag,
                    delivery_tag,
                    redelivered,
                    message,
                    ..
                },
            ..
        } = effect
        else {
            return None;
        };
        let id = MessageId::of_tag(consumer_tag.as_bytes()).unwrap();
        Some(Delivery {
            tag: delivery_tag.0,
            id: id.number | u64::from(*redelivered),
            body: body_of(message),
        })
    });
    all.collect()
}

proptest! {
    /// The bodies differ only after the prefix that identifiers depend on.
    #[test]
    fn each_message_arrives_once_and_in_order(
        kind in prop::sample::select(&["classic", "stream"]),
        steps in prop::collection::vec(0..12_u8, 0..120),
    ) {
        let (mut source, mut destination) = (Site::of_type(kind.as_bytes()), Site::new());
        source.world.restart();
        let mut window = VecDeque::from(source.consume());
        // Each body, with the number of records that the source must commit to keep it.
        let mut published: Vec<(usize, String)> = Vec::new();
        let drain = std::iter::repeat_n(4, 240);
        for (number, step) in steps.into_iter().chain(drain).enumerate() {
            match (step, window.front_mut()) {
                (0..=3, _) => {
                    let body = format!("{number:0>300}");
                    let publish = source.world.publish_request_to("q", &body);
                    published.push((source.world.log.records.len() + 1, body));
                    window.extend(deliveries(&source.request(key(1, 1), publish)));
                }
                (4..=7, Some(first)) => {
                    let committed = destination.committed;
                    let answer = seen(&destination.store(1, first.id, &first.body));
                    prop_assert!(matches!(answer[..], [Seen::Acked(_)]));
                    first.id |= RESENT;
                    if step == 7 {
                        // The confirm has not been sent yet.
                        destination.committed = committed;
                    } else {
                        let tag = first.tag;
                        window.pop_front();
                        window.extend(source.ack(tag));
                    }
                }
                (8, _) => {
                    published.retain(|(records, _)| *records <= source.committed);
                    source.crash();
                    window = source.consume().into();
                }
                (9, _) => {
                    let connection = ConnectionId(2);
                    source.world.execute(Command::ConnectionClosed { connection });
                    window = source.consume().into();
                }
                (10, _) => {
                    destination.crash();
                    destination.world.confirm_select();
                }
                (11, _) => {
                    destination.world.restart_from_checkpoint();
                    destination.committed = destination.world.log.records.len();
                    destination.world.confirm_select();
                }
                _ => {}
            }
        }
        let bodies: Vec<_> = published.into_iter().map(|(_, body)| body).collect();
        prop_assert_eq!(destination.world.drain("q"), bodies);
    }
}

#[test]
fn a_source_forgets_fewer_acknowledgements_than_a_destination_remembers() {
    let mut source = Site::new();
    source.world.checks_each = false;
    source.world.restart();
    source.world.fill("", "q", &vec![String::new(); 6000]);
    // A first delivery also waits for the record that marks it.
    source.world.consume(key(1, 1), "q", "all");
    source.world.restart();
    source.committed = source.world.log.records.len();
    source.consume();
    for tag in 1..=5990 {
        source.ack(tag);
    }
    source.crash();
    let left = source.world.drain("q").len();
    assert_eq!(left, 6000 - 4096 + usize::from(PREFETCH));
}

#[test]
fn a_stream_marks_as_resent_only_messages_that_the_link_may_have_received() {
    let mut source = Site::of_type(b"stream");
    source.world.restart();
    source.consume();
    source.world.publish("", "q", "before the restart");
    source.world.restart();
    source.world.publish("", "q", "after it");
    let marks = source.consume().into_iter().map(|one| one.id & RESENT);
    assert_eq!(marks.collect::<Vec<_>>(), [RESENT, 0]);
}

#[test]
fn transient_messages_keep_their_identifiers_until_a_restart() {
    let mut source = Site::new();
    let mut ids = Vec::new();
    for _ in 0..2 {
        source.world.restart();
        source.world.publish_as("", "q", "m", false, None, None);
        let first = source.consume()[0].id;
        let connection = ConnectionId(2);
        source
            .world
            .execute(Command::ConnectionClosed { connection });
        assert_eq!(source.consume()[0].id, first | RESENT);
        ids.push(first);
    }
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn only_a_resend_of_the_same_link_is_a_duplicate() {
    let mut site = Site::new();
    for (link, id, body) in [
        (1, 2, "first"),
        (1, 2 | RESENT, "resent"),
        (2, 2 | RESENT, "of another link"),
        (2, 2, "overtaken by its resend"),
        (1, 2, "of a restored source"),
    ] {
        site.store(link, id, body);
    }
    site.world.publish("", "q", "without an identifier");
    let expected = [
        "first",
        "of another link",
        "of a restored source",
        "without an identifier",
    ];
    assert_eq!(site.world.drain("q"), expected);
    assert_eq!(site.world.shard.counters().deduplicated, 2);
}

#[test]
fn the_identifier_of_a_transient_message_is_lost_with_it() {
    let mut site = Site::new();
    for _ in 0..2 {
        site.identify(1, &[2 | RESENT; 2]);
        site.world.publish_as("", "q", "m", false, None, None);
        site.world.publish_as("", "q", "m", false, None, None);
        assert_eq!(site.world.drain("q"), ["m"]);
        site.world.restart_from_checkpoint();
    }
}

#[test]
fn a_refused_or_returned_message_records_no_identifier() {
    let mut site = Site::new();
    let limit = [
        ("x-max-length", Value::I32(1)),
        ("x-overflow", Value::LongString(b"reject-publish")),
    ];
    site.world.declare_with("full", true, arguments(&limit));
    site.world.declare_exchange("x", "fanout", Table::empty());
    site.world.publish("", "full", "first");
    site.identify(1, &[2, 2 | RESENT, 2 | RESENT]);
    let publish = |world: &mut World| world.publish_as("x", "", "m", true, Some(2), None);
    let returned = Seen::Returned("m".to_owned());
    assert_eq!(publish(&mut site.world), [returned, Seen::Nacked(2)]);
    site.world.bind("q", "x", "");
    site.world.bind("full", "x", "");
    assert_eq!(publish(&mut site.world), [Seen::Nacked(3)]);
    assert_eq!(site.world.drain("full"), ["first"]);
    assert_eq!(publish(&mut site.world), [Seen::Acked(4)]);
    assert_eq!(
        [site.world.drain("q"), site.world.drain("full")],
        [["m"]; 2]
    );
}

#[test]
fn too_many_identifiers_are_refused() {
    let answer = Site::new().identify(1, &[2; IDS_MAX + 1]);
    assert!(matches!(
        answer[..],
        [Seen::Refused(Refusal::LimitReached { .. })]
    ));
}

#[test]
fn identifiers_are_not_reused_after_the_journal_tail_is_lost() {
    for kind in ["classic", "stream"] {
        let mut source = Site::of_type(kind.as_bytes());
        source.world.restart();
        source.consume();
        let kept = source.world.log.records.len();
        let ids = [1, 2].map(|elapsed| {
            source.committed = kept;
            source.world.now += elapsed;
            source.crash();
            source.world.publish("", "q", "equal");
            let first = source.consume()[0].id | RESENT;
            source.world.restart_from_checkpoint();
            assert_eq!(source.consume()[0].id, first, "{kind}");
            first
        });
        assert_ne!(ids[0], ids[1], "{kind}");
    }
}

#[test]
fn a_consumer_argument_is_refused_by_name_below_its_feature_level() {
    let mut world = Site::new().world;
    world.shard.set_feature_level(0);
    let consume = Consume {
        arguments: arguments(&[(ARGUMENT, Value::LongString(b"link"))]),
        ..world.consume_of("q", "link")
    };
    let answer = format!("{:?}", world.request(key(1, 1), Request::Consume(consume)));
    assert!(
        answer.contains(ARGUMENT) && answer.contains("needs feature level 1"),
        "{answer}"
    );
}
