//! Replays to new bindings near a limit and at the quota.

use menzil_core::{Pressure, Refusal, Reply, Stage};
use menzil_model::Value;

use super::{KIB, LOW_DISK, review, world_with};
use crate::stores::retaining;
use crate::support::{Seen, World, arguments, key};

/// Returns a world whose exchange retains 4 MiB.
fn world_with_history(queues: &[&str]) -> World {
    let mut world = world_with(queues, Pressure::default());
    let limit = [("x-retain-messages", Value::I32(64))];
    retaining(&mut world, "history", "fanout", &limit);
    for _ in 0..64 {
        world.publish("history", "", &"x".repeat(64 * KIB));
    }
    world
}

/// Returns whether the last `count` messages were replayed, and false if a block refused that.
fn try_replay(world: &mut World, queue: &str, binding_key: &str, count: i32) -> bool {
    let from = arguments(&[("x-replay-from", Value::I32(count))]);
    let seen = world.bind_with(key(1, 1), queue, "history", binding_key, from);
    if let [Seen::Refused(Refusal::BlockedReplay(_))] = seen.as_slice() {
        world.open(key(1, 1));
        return false;
    }
    assert_eq!(seen, [Seen::Reply(Reply::QueueBindOk)]);
    true
}

#[test]
fn only_a_small_replay_passes_the_quota() {
    let mut world = world_with_history(&["first", "second"]);
    world.shard.set_quota(Some(6 << 20));
    review(&mut world);
    assert!(try_replay(&mut world, "first", "", 64));
    assert!(!try_replay(&mut world, "second", "", 64));
    assert_eq!(world.shard.summary().bindings, 1);
    assert!(try_replay(&mut world, "second", "a", 10));
    assert!(!try_replay(&mut world, "second", "b", 10));

    world.declare_with("short", true, arguments(&[("x-max-length", Value::I32(3))]));
    assert!(try_replay(&mut world, "short", "", 64));
}

#[test]
fn repeated_replays_block_their_queue_near_a_limit() {
    let mut world = world_with_history(&["abandoned"]);
    world.shard.set_pressure(LOW_DISK);
    let accepted_count = (0..20)
        .take_while(|number| try_replay(&mut world, "abandoned", &number.to_string(), 64))
        .count();
    assert_eq!(accepted_count, 1);
}

#[test]
fn a_replay_into_a_new_queue_is_refused_if_it_would_take_much_of_the_remaining_space() {
    let mut world = world_with_history(&["first", "second"]);
    let disk = Stage::Blocking {
        headroom_bytes: 5000,
    };
    world.shard.set_pressure(Pressure { disk, ..LOW_DISK });
    assert!(!try_replay(&mut world, "first", "", 64));
    assert!(try_replay(&mut world, "second", "", 10));
}
