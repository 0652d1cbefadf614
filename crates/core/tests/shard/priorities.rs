//! Queues with priorities, against a list that is sorted by priority and arrival.

use std::collections::BTreeMap;

use crate::support::{Seen, World, arguments, delivered, key, name};
use bytes::Bytes;
use menzil_core::{Publish, Request, ShardSettings};
use menzil_model::fact::Content;
use menzil_model::{Fact, Properties, Value};
use proptest::prelude::*;

impl World {
    pub(crate) fn publish_with_priority(
        &mut self,
        queue: &str,
        priority: Option<u8>,
        body: &str,
    ) -> Vec<Seen> {
        let properties = Properties {
            delivery_mode: Some(2),
            priority,
            ..Properties::default()
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        self.request(
            key(1, 1),
            Request::Publish(Publish {
                exchange: name(""),
                routing_key: name(queue),
                mandatory: false,
                properties: bytes.into(),
                body: vec![Bytes::copy_from_slice(body.as_bytes())],
            }),
        )
    }
}

fn declare(world: &mut World, max: u8, others: &[(&str, Value<'_>)]) {
    let mut all = vec![("x-max-priority", Value::U8(max))];
    all.extend_from_slice(others);
    world.declare_with("q", true, arguments(&all));
}

/// Case A16.
#[test]
fn the_highest_priority_is_first_and_a_requeue_keeps_its_position() {
    let mut world = World::new();
    declare(&mut world, 5, &[]);
    for priority in [Some(1), Some(2), Some(3), Some(5), Some(9), None] {
        let body = priority.map_or_else(|| "none".to_owned(), |priority| priority.to_string());
        world.publish_with_priority("q", priority, &body);
    }
    let got = |seen: &[Seen]| match seen {
        [
            Seen::Got {
                body,
                redelivered,
                tag,
                ..
            },
        ] => (body.clone(), *redelivered, *tag),
        other => panic!("{other:?}"),
    };
    assert_eq!(got(&world.get("q")), ("5".into(), false, 1));
    assert_eq!(got(&world.get("q")), ("9".into(), false, 2));
    world.publish_with_priority("q", Some(7), "late");
    world.requeue(key(1, 1), 2);
    assert_eq!(got(&world.get("q")), ("9".into(), true, 3));
    for body in ["late", "3", "2", "1", "none"] {
        let (next, redelivered, _) = got(&world.get("q"));
        assert_eq!((next.as_str(), redelivered), (body, false));
    }
}

#[test]
fn a_waiting_consumer_gets_messages_in_publish_order() {
    let mut world = World::new();
    declare(&mut world, 255, &[]);
    world.consume(key(1, 1), "q", "t");
    for (tag, priority) in [(1, 0), (2, 255), (3, 7), (4, 7)] {
        let seen = world.publish_with_priority("q", Some(priority), "m");
        assert_eq!(seen, [delivered(tag, "m", false)]);
    }
}

#[test]
fn after_a_crash_only_delivered_priorities_are_marked_redelivered() {
    let mut world = World::new();
    declare(&mut world, 10, &[]);
    for _ in 0..3 {
        world.publish_with_priority("q", Some(0), "low");
    }
    world.publish_with_priority("q", Some(4), "middle");
    world.publish_with_priority("q", Some(9), "high");
    world.get("q");
    world.restart();
    let flags: Vec<(String, bool)> = std::iter::from_fn(|| match world.get("q").as_slice() {
        [
            Seen::Got {
                body, redelivered, ..
            },
        ] => Some((body.clone(), *redelivered)),
        _ => None,
    })
    .collect();
    let flagged: Vec<&str> = flags
        .iter()
        .filter(|(_, redelivered)| *redelivered)
        .map(|(body, _)| body.as_str())
        .collect();
    assert_eq!(flags.len(), 5);
    assert_eq!(flagged, ["high"]);
}

#[test]
fn drop_head_drops_the_highest_first_as_rabbitmq_does() {
    let mut world = World::new();
    declare(&mut world, 9, &[("x-max-length", Value::I32(2))]);
    for (priority, body) in [(5, "5"), (1, "1"), (0, "0"), (9, "9")] {
        world.publish_with_priority("q", Some(priority), body);
    }
    assert_eq!(world.drain("q"), ["1", "0"]);
}

fn declare_quorum(world: &mut World, others: &[(&str, Value<'_>)]) {
    let mut all = vec![("x-queue-type", Value::LongString(b"quorum"))];
    all.extend_from_slice(others);
    world.declare_with("q", true, arguments(&all));
}

#[test]
fn a_quorum_queue_has_priorities_0_to_31_and_none_counts_as_4() {
    // A length limit turns off the fast path.
    for others in [&[][..], &[("x-max-length", Value::I32(99))]] {
        let mut world = World::new();
        declare_quorum(&mut world, others);
        for priority in [
            Some(0),
            Some(4),
            None,
            Some(3),
            Some(31),
            Some(255),
            Some(5),
        ] {
            let body = priority.map_or_else(|| "none".to_owned(), |one| one.to_string());
            world.publish_with_priority("q", priority, &body);
        }
        assert_eq!(world.drain("q"), ["31", "255", "5", "4", "none", "3", "0"]);
    }
}

#[test]
fn quorum_entries_stored_without_priorities_go_first_and_keep_their_flags() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = World::new();
        world.shard.set_quorum_priorities(false);
        declare_quorum(&mut world, &[]);
        world.publish_with_priority("q", Some(0), "old 0");
        world.publish_with_priority("q", Some(9), "old 9");
        world.get("q");
        world.shard.set_quorum_priorities(true);
        world.publish_with_priority("q", None, "none");
        world.publish_with_priority("q", Some(31), "31");
        world.get("q");
        world.get("q");
        restart(&mut world);
        world.publish_with_priority("q", Some(9), "9");
        let flags = [
            ("old 0", true),
            ("old 9", true),
            ("31", true),
            ("9", false),
            ("none", false),
        ];
        for expected in flags {
            let seen = world.get("q");
            let [
                Seen::Got {
                    body, redelivered, ..
                },
            ] = seen.as_slice()
            else {
                panic!("{seen:?}");
            };
            assert_eq!((body.as_str(), *redelivered), expected);
        }
    }
}

/// Releases before 0.3.0 take each sequence of a quorum queue for a plain counter.
#[test]
fn a_quorum_queue_stores_plain_counters_until_priorities_are_enabled() {
    let mut world = World::new();
    world.shard.set_quorum_priorities(false);
    declare_quorum(&mut world, &[]);
    world.consume(key(1, 1), "q", "t");
    for priority in [Some(0), None, Some(9)] {
        world.publish_with_priority("q", priority, "x");
    }
    let mut sequences = Vec::new();
    for record in world.log.records.iter().chain(&world.checkpoint().1) {
        let fact = Fact::decode(record, Content::Skip).unwrap();
        if let Fact::Published(published) = &fact {
            sequences.extend(published.entries.iter().map(|entry| entry.sequence.0));
        } else if let Fact::Delivering { below, .. } | Fact::QueueState { below, .. } = fact {
            assert!(below.0 < 10_000, "{below:?}");
        }
    }
    assert_eq!(sequences, [1, 2, 3]);
}

#[derive(Clone, Debug)]
enum Step {
    Publish(Option<u8>),
    PublishMany(u8, u8),
    Get,
    Ack(u8),
    Requeue(u8),
    Purge,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::option::of(any::<u8>()).prop_map(Step::Publish),
        2 => (any::<u8>(), 1..30_u8).prop_map(|(step, count)| Step::PublishMany(step, count)),
        8 => Just(Step::Get),
        4 => (0..6_u8).prop_map(Step::Ack),
        3 => (0..6_u8).prop_map(Step::Requeue),
        1 => Just(Step::Purge),
        1 => Just(Step::Restart),
    ]
}

/// The reference model: ready messages by priority and number, each with a delivered flag.
#[derive(Default)]
struct Reference {
    /// `x-max-priority`, or 0 for a quorum queue.
    max: u8,
    ready: BTreeMap<(u8, u64), bool>,
    out: Vec<(u64, (u8, u64))>,
    published: u64,
}

impl Reference {
    fn publish(&mut self, world: &mut World, priority: Option<u8>) {
        let counts = match self.max {
            0 => priority.unwrap_or(4).min(31),
            max => priority.unwrap_or(0).min(max),
        };
        let number = self.published;
        self.published += 1;
        self.ready.insert((u8::MAX - counts, number), false);
        world.publish_with_priority("q", priority, &number.to_string());
    }

    fn get(&mut self, world: &mut World) -> Result<(), TestCaseError> {
        let expected = self.ready.pop_first();
        match (world.get("q").as_slice(), expected) {
            (
                [
                    Seen::Got {
                        tag,
                        body,
                        redelivered,
                        left,
                    },
                ],
                Some((place, went_out)),
            ) => {
                prop_assert_eq!(body, &place.1.to_string());
                // After a restart a message may be marked redelivered although it was never
                // delivered.
                prop_assert!(*redelivered || !went_out);
                prop_assert_eq!(*left as usize, self.ready.len());
                self.out.push((*tag, place));
                Ok(())
            }
            (_, None) => Ok(()),
            (seen, Some(place)) => Err(TestCaseError::fail(format!("{seen:?} for {place:?}"))),
        }
    }
}

fn run(
    max: u8,
    page: usize,
    content_bytes_max: u64,
    steps: Vec<Step>,
) -> Result<(), TestCaseError> {
    let mut world = World::with(ShardSettings {
        content_bytes_max,
        index_page_entries: page,
        ..ShardSettings::default()
    });
    if max == 0 {
        declare_quorum(&mut world, &[("x-delivery-limit", Value::I8(-1))]);
    } else {
        declare(&mut world, max, &[]);
    }
    let mut model = Reference {
        max,
        ..Reference::default()
    };
    for step in steps {
        match step {
            Step::Publish(priority) => model.publish(&mut world, priority),
            Step::PublishMany(step, count) => {
                for at in 0..count {
                    model.publish(&mut world, Some(at.wrapping_mul(step)));
                }
            }
            Step::Get => model.get(&mut world)?,
            Step::Ack(at) if usize::from(at) < model.out.len() => {
                let (tag, _) = model.out.remove(at.into());
                world.ack(key(1, 1), tag);
            }
            Step::Requeue(at) if usize::from(at) < model.out.len() => {
                let (tag, place) = model.out.remove(at.into());
                world.requeue(key(1, 1), tag);
                model.ready.insert(place, true);
            }
            Step::Ack(_) | Step::Requeue(_) => {}
            Step::Purge => {
                let queue = name("q");
                world.request(
                    key(1, 1),
                    Request::QueuePurge {
                        queue,
                        nowait: false,
                    },
                );
                model.ready.clear();
            }
            Step::Restart => {
                world.restart();
                let out = model.out.drain(..).map(|(_, place)| (place, true));
                model.ready.extend(out);
            }
        }
    }
    while !model.ready.is_empty() {
        model.get(&mut world)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn behaves_as_a_list_sorted_by_priority_and_arrival(
        max in prop::sample::select(&[0_u8, 0, 1, 4, 10, 255][..]),
        page in prop::sample::select(&[1, 4, 64][..]),
        content_bytes_max in prop::sample::select(&[0, 2000, u64::MAX][..]),
        steps in prop::collection::vec(step(), 0..120),
    ) {
        run(max, page, content_bytes_max, steps)?;
    }
}
