//! A relay between a scripted client and a scripted leader.

use menzil_amqp::methods::*;
use menzil_amqp::{AmqpRelay, SessionConfig};
use menzil_core::resume::{ChannelProgress, ClientState, Progress, Relay, RelayOutput};
use menzil_model::wire::Reader;

use crate::peer::*;

pub(super) struct Entry {
    pub(super) relay: AmqpRelay,
    pub(super) now: u64,
}

/// The result of a crash.
pub(super) struct Resumed {
    pub(super) state: ClientState,
    pub(super) answers: Vec<String>,
    pub(super) resent: Vec<u8>,
}

impl Entry {
    /// An open connection without channels.
    pub(super) fn running(config: &SessionConfig) -> Self {
        let relay = AmqpRelay::new(config, 0);
        let mut entry = Self { relay, now: 0 };
        assert_eq!(entry.client(&handshake()).to_leader, handshake());
        let open_ok = Method::ConnectionOpenOk(ConnectionOpenOk { known_hosts: b"" });
        entry.leader(&method(0, &open_ok));
        assert!(entry.relay.is_open());
        entry
    }

    /// A connection with channel 1 open.
    pub(super) fn open() -> Self {
        let mut entry = Self::running(&SessionConfig::default());
        entry.client(&channel_open(1));
        entry.reply(Method::ChannelOpenOk(ChannelOpenOk { channel_id: b"" }));
        entry
    }

    pub(super) fn confirming() -> Self {
        let mut entry = Self::open();
        entry.ask(Method::ConfirmSelect(ConfirmSelect { nowait: false }));
        entry.reply(Method::ConfirmSelectOk(ConfirmSelectOk {}));
        entry
    }

    pub(super) fn transactional() -> Self {
        let mut entry = Self::open();
        entry.ask(Method::TxSelect(TxSelect {}));
        entry.reply(Method::TxSelectOk(TxSelectOk {}));
        entry
    }

    pub(super) fn client(&mut self, bytes: &[u8]) -> RelayOutput {
        let mut out = RelayOutput::default();
        self.relay.on_client_input(self.now, bytes, &mut out);
        out
    }

    pub(super) fn leader(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = RelayOutput::default();
        self.relay.on_leader_output(self.now, bytes, &mut out);
        out.to_client
    }

    /// Sends a method on channel 1, and returns whether the leader gets it.
    pub(super) fn ask(&mut self, request: Method<'_>) -> bool {
        let frame = method(1, &request);
        self.client(&frame).to_leader == frame
    }

    pub(super) fn reply(&mut self, reply: Method<'_>) {
        let frame = method(1, &reply);
        assert_eq!(self.leader(&frame), frame);
    }

    pub(super) fn progress(&mut self, progress: ChannelProgress) {
        let channels = vec![progress];
        self.relay.on_progress(&Progress { channels });
    }

    pub(super) fn try_crash(&mut self, progress: ChannelProgress) -> Result<Resumed, String> {
        let mut out = RelayOutput::default();
        let channels = vec![progress];
        let state = self
            .relay
            .resume(self.now, &Progress { channels }, &mut out)?;
        Ok(Resumed {
            state: ClientState::decode(&mut Reader::new(&state)).unwrap(),
            answers: names(&out.to_client),
            resent: out.to_leader,
        })
    }

    pub(super) fn crash(&mut self, progress: ChannelProgress) -> Resumed {
        self.try_crash(progress).unwrap()
    }

    pub(super) fn set_waiting(&mut self, is_waiting: bool) -> Vec<String> {
        let mut out = RelayOutput::default();
        self.relay.set_waiting(self.now, is_waiting, &mut out);
        names(&out.to_client)
    }

    /// Runs the timers up to `until`, and returns what the client gets, with the times.
    pub(super) fn run_timers(&mut self, until: u64) -> Vec<(u64, String)> {
        let mut all = Vec::new();
        while let Some(at) = self.relay.deadline_ms().filter(|at| *at <= until) {
            let mut out = RelayOutput::default();
            self.relay.on_timer(at, &mut out);
            all.extend(names(&out.to_client).into_iter().map(|name| (at, name)));
        }
        self.now = until;
        all
    }
}

pub(super) fn names(frames: &[u8]) -> Vec<String> {
    describe(frames).into_iter().map(|(_, text)| text).collect()
}

/// The progress of the first opening of channel 1.
pub(super) fn counts(publishes: u64, requests: u64) -> ChannelProgress {
    ChannelProgress {
        channel: 1,
        open_ordinal: 1,
        publishes,
        requests,
        ..ChannelProgress::default()
    }
}

/// Publishes on channel 1 whose bodies have as many bytes as their number.
pub(super) fn messages(numbers: std::ops::RangeInclusive<usize>) -> Vec<u8> {
    numbers.flat_map(|n| publish(1, &vec![7; n], 100)).collect()
}

pub(super) fn delivery(tag: u64) -> Vec<u8> {
    let deliver = Method::BasicDeliver(BasicDeliver {
        consumer_tag: b"c",
        delivery_tag: tag,
        redelivered: false,
        exchange: b"",
        routing_key: b"q",
    });
    let content = [header(1, 3), body(1, b"ab"), body(1, b"c")].concat();
    [method(1, &deliver), content].concat()
}

pub(super) fn ack(delivery_tag: u64, multiple: bool) -> Method<'static> {
    Method::BasicAck(BasicAck {
        delivery_tag,
        multiple,
    })
}

pub(super) fn qos(prefetch_count: u16) -> Method<'static> {
    Method::BasicQos(BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global: false,
    })
}

pub(super) fn declare(queue: &[u8]) -> Method<'_> {
    Method::QueueDeclare(QueueDeclare {
        ticket: 0,
        queue,
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: false,
        nowait: false,
        arguments: b"",
    })
}

pub(super) fn consume<'a>(queue: &'a [u8], consumer_tag: &'a [u8], nowait: bool) -> Method<'a> {
    Method::BasicConsume(BasicConsume {
        ticket: 0,
        queue,
        consumer_tag,
        no_local: false,
        no_ack: false,
        exclusive: false,
        nowait,
        arguments: b"",
    })
}

pub(super) fn get(no_ack: bool) -> Method<'static> {
    Method::BasicGet(BasicGet {
        ticket: 0,
        queue: b"q",
        no_ack,
    })
}
