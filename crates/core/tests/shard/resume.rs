//! Resumable clients: what a new leader knows after a crash, and what it rebuilds.

mod channels;
mod holders;
mod objects;
mod progress;
mod random;

use menzil_core::resume::{ChannelProgress, ClientId, ClientState, ResumedClient};
use menzil_core::{ChannelKey, Command, Log, QueueDeclare, Request, Shard, ShardSettings};
use menzil_model::fact::Content;
use menzil_model::{ConnectionId, Fact, Table};

use crate::support::{Records, Seen, World, name, references_of, seen};

/// A follower's log, which only counts references.
struct Unwritten;

impl Log for Unwritten {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        panic!("a follower appended {fact:?}")
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}
}

fn client(number: u64) -> ClientId {
    ClientId { node: 7, number }
}

/// A leader on which connection 1, with its channel 1, is resumable.
fn leader() -> World {
    leader_with(ShardSettings::default())
}

fn leader_with(settings: ShardSettings) -> World {
    let mut world = World::with(settings);
    world.shard.set_replicated();
    world.shard.set_resumable(true);
    register(&mut world, 1);
    world
}

fn register(world: &mut World, number: u64) {
    let index = world
        .shard
        .register_client(ConnectionId(number), client(number), &mut world.log);
    assert!(index.is_some());
    world.shard.finish(&mut world.log);
}

fn follower_of(world: &World) -> Shard {
    let mut shard = Shard::new(world.settings.clone());
    shard.start_following();
    for (index, record) in (1..).zip(&world.log.records) {
        let fact = Fact::decode(record, Content::Skip).unwrap();
        shard.follow(index, fact, &mut Unwritten);
    }
    while shard.finish_following(&mut Unwritten) {}
    shard
}

/// A replica that has got the checkpoint of `shard` as a snapshot.
fn copy_of(shard: &Shard, settings: &ShardSettings) -> Shard {
    let mut copy = Shard::new(settings.clone());
    let mut total = 0;
    shard.freeze().write(&mut |fact| {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        total += bytes.len() as u64;
        copy.apply(0, Fact::decode(&bytes, Content::Skip).unwrap());
    });
    assert!(total <= shard.checkpoint_bytes());
    copy
}

fn promote(mut shard: Shard, log: &mut Records, now: u64) -> Shard {
    log.references = references_of(&shard, log.records.len());
    log.batch_start = None;
    shard.set_replicated();
    shard.set_resumable(true);
    shard.start(now, &name("/"), log);
    shard.check_invariants();
    shard
}

/// Replaces the leader with a follower that has all of its log.
fn fail_over(world: &mut World) {
    let mut shard = follower_of(world);
    shard.keep_transient_state();
    world.shard = promote(shard, &mut world.log, world.now);
}

/// The counts of a client's channel that the next leader would have.
fn recorded(world: &World, number: u64, channel: u16) -> Option<ChannelProgress> {
    let mut shard = follower_of(world);
    shard.keep_transient_state();
    let pending = promote(shard, &mut world.log.clone(), world.now).pending_clients();
    let (_, progress) = pending.into_iter().find(|one| one.0 == client(number))?;
    progress
        .channels
        .into_iter()
        .find(|one| one.channel == channel)
}

fn describe(world: &World, number: u64) -> ClientState {
    world.shard.describe_client(ConnectionId(number)).unwrap()
}

/// Resumes a client under its old connection id, and gives it credit.
fn resume(world: &mut World, number: u64, state: &ClientState, cancel_notify: bool) -> Vec<Seen> {
    let connection = ConnectionId(number);
    let mut effects = Vec::new();
    let done = world.shard.resume_client(
        world.now,
        connection,
        client(number),
        ResumedClient {
            user: name("guest"),
            cancel_notify,
            state,
        },
        &mut world.log,
        &mut effects,
    );
    assert_eq!(done, Ok(()));
    let mut effects = world.answered(effects);
    let is_delivery = |one: &Seen| matches!(one, Seen::Delivered { .. });
    assert!(!seen(&effects).iter().any(is_delivery));
    let bytes = u64::MAX;
    effects.extend(world.execute(Command::Drained { connection, bytes }));
    seen(&effects)
}

fn abandon(world: &mut World, number: u64) -> Vec<menzil_core::Effect> {
    let mut effects = Vec::new();
    world
        .shard
        .abandon_client(world.now, client(number), &mut world.log, &mut effects);
    world.shard.finish(&mut world.log);
    world.answered(effects)
}

fn transient_queue(queue: &str) -> QueueDeclare {
    QueueDeclare {
        queue: name(queue),
        passive: false,
        durable: false,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::empty(),
        entropy: 0,
    }
}

fn declare_exclusive(world: &mut World, channel: ChannelKey, queue: &str) -> Vec<Seen> {
    let declare = QueueDeclare {
        exclusive: true,
        ..transient_queue(queue)
    };
    world.request(channel, Request::QueueDeclare(declare))
}

fn publish_transient(world: &mut World, queue: &str, body: &str) -> Vec<Seen> {
    world.publish_as("", queue, body, false, None, None)
}

fn has_queue(world: &World, queue: &str) -> bool {
    world.shard.topology().queue(queue.as_bytes()).is_some()
}
