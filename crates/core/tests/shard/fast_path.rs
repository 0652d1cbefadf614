//! The fast path gives the same facts and effects as the general path, and is left exactly where a
//! limit would be exceeded.

use bytes::Bytes;
use menzil_core::{
    Body, CAPTURE_PREFIX, ChannelKey, Command, Consume, Effect, Log, Output, PublishRef, QueueBind,
    Refusal, Rejection, Request,
};
use menzil_model::fact::PublishedRef;
use menzil_model::{DeliveryTag, Fact, Properties, Table, TableBuilder, Value};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::policies::text;
use crate::support::{Records, Seen, World, arguments, key, name, seen};

const DAY_MS: i64 = 86_400_000;

/// A journal that notices the fast path, which alone appends borrowed messages.
struct Observed<'a> {
    records: &'a mut Records,
    is_fast: bool,
}

impl Log for Observed<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        self.records.append(fact, references)
    }

    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        self.is_fast = true;
        self.records.append_published(published, references)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.records.append_lazy(fact)
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.records.has_room(bytes)
    }

    fn release(&mut self, index: u64, count: u32) {
        self.records.release(index, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.records.retain_run(first, count);
    }
}

/// A message as an application sends it.
#[derive(Clone, Debug)]
struct Sent {
    exchange: &'static str,
    routing_key: &'static str,
    /// Messages with the same number have the same IDs.
    number: u32,
    body_bytes: usize,
    persistent: bool,
    priority: Option<u8>,
    expiration: Option<&'static str>,
    user_id: Option<&'static str>,
    /// The name of a header to add.
    header: Option<&'static str>,
}

impl Sent {
    fn to(queue: &'static str, number: u32) -> Self {
        Self {
            exchange: "",
            routing_key: queue,
            number,
            body_bytes: 10,
            persistent: true,
            priority: None,
            expiration: None,
            user_id: None,
            header: None,
        }
    }

    fn properties(&self) -> Vec<u8> {
        let id = format!("id-{}", self.number);
        let headers = TableBuilder::new().field("traceparent", text(&id));
        let headers = match self.header {
            None => headers,
            Some(header @ ("CC" | "BCC")) => headers.texts(header, [&b"b"[..]]),
            Some(header @ "x-delay") => headers.field(header, Value::I32(15)),
            Some(header) => headers.field(header, Value::Bool(true)),
        };
        let headers = headers.build();
        let properties = Properties {
            content_type: Some(b"application/json"),
            headers: Some(headers.as_bytes()),
            delivery_mode: Some(if self.persistent { 2 } else { 1 }),
            priority: self.priority,
            expiration: self.expiration.map(str::as_bytes),
            message_id: Some(id.as_bytes()),
            user_id: self.user_id.map(str::as_bytes),
            ..Properties::default()
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        bytes
    }

    /// Publishes the message. Returns the effects, and whether the fast path journaled it. A body
    /// `in_parts` always takes the general path.
    fn publish(&self, world: &mut World, in_parts: bool) -> (Vec<Effect>, bool) {
        let body = vec![b'm'; self.body_bytes];
        let parts = [Bytes::copy_from_slice(&body)];
        let publish = PublishRef {
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            mandatory: true,
            properties: &self.properties(),
            body: if in_parts {
                Body::Parts(&parts)
            } else {
                Body::Whole(&body)
            },
        };
        let mut log = Observed {
            records: &mut world.log,
            is_fast: false,
        };
        let mut effects = Vec::new();
        world
            .shard
            .publish_in_place(world.now, key(1, 1), &publish, &mut log, &mut effects);
        let is_fast = log.is_fast;
        world.shard.finish(&mut world.log);
        world.shard.check_invariants();
        (world.answered(effects), is_fast)
    }

    /// Returns what the publisher sees, and whether the message took the fast path.
    fn send(&self, world: &mut World) -> (Vec<Seen>, bool) {
        let (effects, is_fast) = self.publish(world, false);
        (seen(&effects), is_fast)
    }
}

/// The settings of a queue.
#[derive(Clone, Debug)]
struct Limits {
    kind: &'static str,
    length_max: Option<i64>,
    bytes_max: Option<i64>,
    overflow: &'static str,
    ttl: Option<i64>,
    dead_letters: bool,
    by_policy: bool,
}

impl Limits {
    fn declare(&self, world: &mut World, queue: &str) {
        let mut settings = vec![("overflow", text(self.overflow))];
        for (name, number) in [
            ("max-length", self.length_max),
            ("max-length-bytes", self.bytes_max),
            ("message-ttl", self.ttl),
        ] {
            settings.extend(number.map(|number| (name, Value::I64(number))));
        }
        if self.dead_letters {
            settings.push(("dead-letter-exchange", text("")));
            settings.push(("dead-letter-routing-key", text("dead")));
        }
        let mut table = match self.kind {
            "priority" => TableBuilder::new().field("x-max-priority", Value::U8(9)),
            kind => TableBuilder::new().field("x-queue-type", text(kind)),
        };
        if !self.by_policy {
            for (name, value) in &settings {
                table = table.field(&format!("x-{name}"), *value);
            }
        }
        let declared = world.declare_with(queue, true, table.build());
        assert!(matches!(declared[..], [Seen::Reply(_)]), "{declared:?}");
        if self.by_policy {
            world.set(queue, &format!("^{queue}$"), &settings);
        }
    }
}

#[test]
fn the_fast_path_ends_exactly_at_a_limit() {
    let kinds = ["classic", "quorum"].map(|kind| [(kind, false), (kind, true)]);
    for (kind, by_policy) in kinds.concat() {
        for overflow in ["reject-publish", "drop-head"] {
            for (length_max, bytes_max) in [(Some(3), None), (None, Some(30))] {
                let limits = Limits {
                    kind,
                    length_max,
                    bytes_max,
                    overflow,
                    ttl: Some(DAY_MS),
                    dead_letters: true,
                    by_policy,
                };
                let mut world = World::new();
                limits.declare(&mut world, "q");
                world.confirm_select();
                let mut sent: Vec<_> = (0..4).map(|n| Sent::to("q", n).send(&mut world)).collect();
                world.get("q");
                sent.push(Sent::to("q", 4).send(&mut world));
                let at_limit = match overflow {
                    "drop-head" => Seen::Acked(4),
                    _ => Seen::Nacked(4),
                };
                let fast = |number| (vec![Seen::Acked(number)], true);
                let expected = [fast(1), fast(2), fast(3), (vec![at_limit], false), fast(5)];
                assert_eq!(sent, expected, "{limits:?}");
                assert_eq!(world.shard.routing_cost().walks, 1, "{limits:?}");
            }
        }
    }
}

#[test]
fn a_reused_route_does_not_hide_a_refusal() {
    let refusal_of = |sent: Sent| {
        let mut world = World::new();
        world.declare("q");
        for number in 0..3 {
            assert_eq!(Sent::to("q", number).send(&mut world), (vec![], true));
        }
        match sent.send(&mut world).0.as_slice() {
            [Seen::Refused(refusal)] => refusal.clone(),
            other => panic!("{other:?}"),
        }
    };
    let impostor = refusal_of(Sent {
        user_id: Some("other"),
        ..Sent::to("q", 3)
    });
    assert!(matches!(impostor, Refusal::UserId { .. }));
    let malformed = refusal_of(Sent {
        expiration: Some("soon"),
        ..Sent::to("q", 3)
    });
    assert!(matches!(malformed, Refusal::InvalidExpiration { .. }));
}

#[test]
fn messages_in_a_capture_queue_are_recorded_as_unroutable() {
    let mut world = World::new();
    let queue = format!("{CAPTURE_PREFIX}x");
    world.declare_with(&queue, true, arguments(&[("x-max-length", Value::I32(9))]));
    world.declare_exchange("x", "fanout", Table::empty());
    world.bind(&queue, "x", "");
    for number in 0..3 {
        let sent = Sent {
            exchange: "x",
            ..Sent::to("lost", number)
        };
        sent.send(&mut world);
    }
    let unroutable = world.shard.unroutable_of(world.now, b"x").unwrap();
    assert_eq!(unroutable.counts.captured, 3);
}

#[derive(Clone, Debug)]
enum Step {
    Publish(Vec<Sent>),
    /// Settles the oldest delivery from a queue: acknowledges, rejects or requeues it.
    Settle(usize, u8),
    Wait(u64),
    SetDiskFull(bool),
}

const QUEUES: [&str; 2] = ["a", "b"];
const EXCHANGES: [(&str, &str); 5] = [
    ("direct", "direct"),
    ("fanout", "fanout"),
    ("headers", "headers"),
    ("history", "x-recent-history"),
    ("delayed", "x-delayed-message"),
];

fn one_of<T: Clone + std::fmt::Debug + 'static>(values: &[T]) -> impl Strategy<Value = T> + use<T> {
    prop::sample::select(values.to_vec())
}

fn limits() -> impl Strategy<Value = Limits> {
    (
        one_of(&["classic", "quorum", "priority"]),
        prop::option::of(0..8_i64),
        prop::option::weighted(0.3, 0..200_i64),
        one_of(&["reject-publish", "drop-head", "reject-publish-dlx"]),
        prop::option::of(one_of(&[0, 20, DAY_MS])),
        any::<(bool, bool)>(),
    )
        .prop_map(|(kind, length_max, bytes_max, overflow, ttl, flags)| {
            let is_unsupported = kind == "quorum" && overflow == "reject-publish-dlx";
            Limits {
                kind,
                length_max,
                bytes_max,
                overflow: if is_unsupported {
                    "drop-head"
                } else {
                    overflow
                },
                ttl,
                dead_letters: flags.0,
                by_policy: flags.1,
            }
        })
}

/// Consecutive publishes to one exchange.
fn publishes() -> impl Strategy<Value = Vec<Sent>> {
    let headers = [
        "CC",
        "BCC",
        "x-delay",
        "urgent",
        "x-recent-history-no-store",
    ];
    let sent = (
        one_of(&["a", "a", "a", "a", "b", "nowhere"]),
        (0..3_u32, 1..40_usize, prop::bool::weighted(0.8)),
        prop::option::weighted(0.2, 0..12_u8),
        prop::option::weighted(0.2, one_of(&["0", "10", "50"])),
        prop::option::weighted(0.1, Just("guest")),
        prop::option::weighted(0.3, one_of(&headers)),
    )
        .prop_map(
            |(queue, body, priority, expiration, user_id, header)| Sent {
                body_bytes: body.1,
                persistent: body.2,
                priority,
                expiration,
                user_id,
                header,
                ..Sent::to(queue, body.0)
            },
        );
    let exchange = one_of(&["", "direct", "fanout", "headers", "history", "delayed"]);
    (exchange, prop::collection::vec(sent, 1..8)).prop_map(|(exchange, all)| {
        all.into_iter()
            .map(|sent| Sent { exchange, ..sent })
            .collect()
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => publishes().prop_map(Step::Publish),
        6 => (0..QUEUES.len(), 0..3_u8).prop_map(|(queue, how)| Step::Settle(queue, how)),
        2 => (1..30_u64).prop_map(Step::Wait),
        1 => prop::bool::weighted(0.3).prop_map(Step::SetDiskFull),
    ]
}

/// The prefetch count of a queue's consumer, which acknowledges automatically if it is 0.
type Prefetch = Option<u16>;

/// The consumer of queue `at` has its own channel.
fn channel_of(at: usize) -> ChannelKey {
    key(1, 2 + at as u16)
}

fn world_with(queues: &[(Limits, Prefetch); 2]) -> World {
    let mut world = World::new();
    world.checks_each = false;
    world.declare("dead");
    world.declare_with("transient", false, Table::empty());
    for (exchange, kind) in EXCHANGES {
        let routes_as = [("x-delayed-type", text("direct"))];
        let table = arguments(if exchange == "delayed" {
            &routes_as
        } else {
            &[]
        });
        let declared = world.declare_exchange(exchange, kind, table);
        assert!(matches!(declared[..], [Seen::Reply(_)]), "{declared:?}");
    }
    for (at, (limits, prefetch)) in queues.iter().enumerate() {
        let queue = QUEUES[at];
        limits.declare(&mut world, queue);
        for (exchange, _) in EXCHANGES {
            let urgent = [("urgent", Value::Bool(true))];
            let is_selective = exchange == "headers" && at == 1;
            let table = arguments(if is_selective { &urgent } else { &[] });
            world.bind_with(key(1, 1), queue, exchange, queue, table);
        }
        if let Some(prefetch) = *prefetch {
            world.open(channel_of(at));
            world.qos(channel_of(at), prefetch);
            let consume = Consume {
                no_ack: prefetch == 0,
                ..world.consume_of(queue, queue)
            };
            world.request(channel_of(at), Request::Consume(consume));
        }
    }
    world.confirm_select();
    world
}

/// Invalidates all cached routes, without a journal record.
fn forget_routes(world: &mut World) {
    let generation = world.shard.topology().generation();
    let bind = QueueBind {
        queue: name("transient"),
        exchange: name("amq.direct"),
        routing_key: name(&generation.to_string()),
        nowait: true,
        arguments: Table::empty(),
    };
    world.request(key(1, 1), Request::QueueBind(bind));
    assert!(world.shard.topology().generation() > generation);
}

/// A description of all effects, records and counters of a run.
#[derive(Default)]
struct History {
    lines: Vec<String>,
    /// The number of records that are described.
    records: usize,
}

impl History {
    /// Adds the outcome of one command. Its queues may take their turns in any order, so records
    /// are sorted, effects are grouped by channel, and `after` is replaced by its record.
    fn add(&mut self, world: &World, mut effects: Vec<Effect>) {
        effects.sort_by_key(|effect| match effect {
            Effect::Channel { to, .. } => to.channel.number(),
            _ => 0,
        });
        for effect in effects {
            let Effect::Channel { to, after, output } = effect else {
                panic!("{effect:?}");
            };
            let after = (after > 0).then(|| world.log.record(after));
            self.lines.push(format!("{to:?} {output:?} {after:?}"));
            if let Output::Deliver { message, .. } = output {
                self.lines.push(format!("{:?}", message.properties()));
            }
        }
        let log = &world.log;
        let mut records: Vec<_> = log
            .records
            .iter()
            .zip(&log.references)
            .skip(self.records)
            .collect();
        records.sort();
        self.records = log.records.len();
        let shard = &world.shard;
        let queues = ["a", "b", "dead"].map(|queue| shard.queue_summary(queue.as_bytes()));
        self.lines.push(format!("{records:?}"));
        // Only messages that were enqueued count towards the read-ahead.
        let mut counters = shard.counters();
        counters.fetched = 0;
        self.lines.push(format!("{queues:?} {counters:?}"));
    }
}

fn run(queues: &[(Limits, Prefetch); 2], steps: &[Step], is_general: bool) -> Vec<String> {
    let mut world = world_with(queues);
    let mut history = History {
        records: world.log.records.len(),
        ..History::default()
    };
    let mut settled = [0; 2];
    for step in steps {
        match step {
            Step::Publish(all) => {
                for sent in all {
                    if is_general {
                        forget_routes(&mut world);
                    }
                    let (effects, is_fast) = sent.publish(&mut world, is_general);
                    assert!(!(is_general && is_fast));
                    history.add(&world, effects);
                }
            }
            Step::Settle(at, how) => {
                let channel = channel_of(*at);
                let summary = world.shard.queue_summary(QUEUES[*at].as_bytes()).unwrap();
                if summary.unsettled > summary.dying {
                    settled[*at] += 1;
                    let request = settlement(DeliveryTag(settled[*at]), *how);
                    let effects = world.execute(Command::Request { channel, request });
                    history.add(&world, effects);
                }
            }
            Step::Wait(time) => {
                let effects = world.pass_time(*time);
                history.add(&world, effects);
            }
            Step::SetDiskFull(is_full) => world.log.full = *is_full,
        }
    }
    history.lines
}

fn settlement(delivery_tag: DeliveryTag, how: u8) -> Request {
    match how {
        0 => Request::Ack {
            delivery_tag,
            multiple: false,
        },
        _ => Request::Reject {
            delivery_tag,
            multiple: false,
            requeue: how == 2,
            method: Rejection::Nack,
        },
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        rng_seed: RngSeed::Fixed(48),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_fast_path_gives_the_same_facts_and_effects_as_the_general_path(
        queues in prop::array::uniform2((limits(), prop::option::weighted(0.7, 0..4_u16))),
        steps in prop::collection::vec(step(), 1..25),
    ) {
        let (fast, general) = (run(&queues, &steps, false), run(&queues, &steps, true));
        for (fast, general) in fast.iter().zip(&general) {
            prop_assert_eq!(fast, general);
        }
        prop_assert_eq!(fast.len(), general.len());
    }
}
