//! An endpoint on a real shard. The fuzz target `session` includes this file.

use menzil_amqp1::{Action, Endpoint, Open, Scratch, Terms, split_frame};
use menzil_core::{Command, Effect, Log, SendBuffer, Shard, ShardSettings};
use menzil_model::{ConnectionId, Fact, Name, Table};

const CONNECTION: ConnectionId = ConnectionId(1);
const FRAME_MAX: u32 = 1 << 17;

/// Counts records and keeps none.
#[derive(Default)]
pub(crate) struct Counter(pub(crate) u64);

impl Log for Counter {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, _: &Fact) -> u64 {
        self.0 += 1;
        self.0
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}
}

pub(crate) struct Rig {
    pub(crate) endpoint: Endpoint,
    pub(crate) log: Counter,
    shard: Shard,
    scratch: Scratch,
    effects: Vec<Effect>,
    pub(crate) is_closed: bool,
}

impl Rig {
    pub(crate) fn new() -> Self {
        let virtual_host = Name::from("/");
        let mut endpoint = Endpoint::new(Terms {
            connection: CONNECTION,
            container: String::new(),
            node: String::new(),
            virtual_host: virtual_host.clone(),
            frame_max: FRAME_MAX,
            channel_max: 3,
            handle_max: 7,
            idle_ms: 0,
            message_bytes_max: 4000,
            assembling_bytes_max: 6000,
            describe: |refusal, _| (404, format!("{refusal:?}")),
            entropy: || 7,
        });
        let open = Open {
            container: Name::empty(),
            virtual_host: None,
            frame_max: 512,
            channel_max: 9,
            idle_ms: 0,
            properties: Table::empty(),
        };
        endpoint.open(&open, &virtual_host, &[]);
        let mut shard = Shard::new(ShardSettings::default());
        let mut log = Counter::default();
        shard.start(0, &virtual_host, &mut log);
        let mut rig = Self {
            endpoint,
            log,
            shard,
            scratch: Scratch::default(),
            effects: Vec::new(),
            is_closed: false,
        };
        rig.execute(Command::ConnectionOpened {
            connection: CONNECTION,
            user: Name::from("guest"),
            cancel_notify: false,
        });
        rig
    }

    /// Executes the complete frames.
    pub(crate) fn receive(&mut self, mut input: &[u8]) {
        while !self.is_closed
            && let Ok(Some((frame, rest))) = split_frame(input, FRAME_MAX)
        {
            input = rest;
            if let Some(transfer) = self.endpoint.receive(frame, &mut self.scratch) {
                self.shard
                    .expect_transfer(transfer.channel, transfer.delivery);
                self.shard.publish_in_place(
                    0,
                    transfer.channel,
                    &transfer.publish,
                    &mut self.log,
                    &mut self.effects,
                );
            }
            self.run_actions();
        }
        self.shard.finish(&mut self.log);
        self.shard.check_invariants();
    }

    fn run_actions(&mut self) {
        loop {
            self.effects
                .drain(..)
                .for_each(|effect| self.endpoint.handle(effect));
            match self.endpoint.next_action() {
                None => return,
                Some(Action::Command(command)) => self.execute(command),
                Some(Action::Acknowledge(key, tags)) => {
                    self.shard
                        .acknowledge_each(0, key, &tags, &mut self.log, &mut self.effects);
                }
                Some(Action::Token(_)) => self.endpoint.accept_token(),
                Some(Action::Begin(_) | Action::End(_)) => {}
                Some(Action::Close(fault)) => {
                    self.execute(Command::ConnectionClosed {
                        connection: CONNECTION,
                    });
                    self.endpoint.close(fault.as_ref());
                    self.is_closed = true;
                }
            }
        }
    }

    fn execute(&mut self, command: Command) {
        self.shard
            .execute(0, command, &mut self.log, &mut self.effects);
    }

    /// Returns the bytes that are sent once index `committed` is committed, and checks that they
    /// are whole frames.
    pub(crate) fn output(&mut self, committed: u64) -> Vec<u8> {
        self.endpoint.committed(committed);
        self.endpoint.flush();
        let mut sending = SendBuffer::default();
        self.endpoint.hand_over(&mut sending);
        let bytes = sending.contiguous().unwrap_or_default().to_vec();
        let mut rest = bytes.as_slice();
        while let Ok(Some((_, behind))) = split_frame(rest, u32::MAX) {
            rest = behind;
        }
        assert!(rest.is_empty(), "the output is not whole frames");
        bytes
    }
}
