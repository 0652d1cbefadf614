//! Several readers of one stream, from the shard to the bytes of their frames.

use std::collections::BTreeMap;

use menzil_core::{
    Command, Effect, FetchRequest, Log, SendBuffer, Shard, ShardSettings, StartOffset,
    StreamAction, StreamEntry, StreamOutput, StreamPublish,
};
use menzil_model::fact::{read_chunk, read_message};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ConnectionId, Fact, Name, QueueId};
use proptest::prelude::*;

use crate::{Outbound, split_frame};

const STREAM: &[u8] = b"s";
const PUBLISHER: ConnectionId = ConnectionId(1000);

#[derive(Default)]
struct Records(Vec<Vec<u8>>);

impl Records {
    fn get(&self, index: u64) -> &[u8] {
        &self.0[usize::try_from(index).unwrap() - 1]
    }
}

impl Log for Records {
    fn append(&mut self, fact: &Fact, _references: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        self.0.push(bytes);
        self.0.len() as u64
    }

    fn has_room(&self, _bytes: u64) -> bool {
        true
    }

    fn release(&mut self, _index: u64, _count: u32) {}

    fn retain_run(&mut self, _first: u64, _count: u64) {}
}

/// What a subscription has been sent.
#[derive(Default)]
struct Received {
    offsets: Vec<u64>,
    /// Where the large parts of its frames were in memory.
    addresses: Vec<usize>,
}

struct Broker {
    shard: Shard,
    log: Records,
    /// The message at each offset.
    published: Vec<Vec<u8>>,
    received: BTreeMap<u64, Received>,
    pending_reads: Vec<(QueueId, Vec<FetchRequest>)>,
    entries_read: usize,
    /// The sequence of an entry whose record cannot be read.
    damaged: Option<u64>,
}

impl Broker {
    fn new(content_bytes_max: u64) -> Self {
        let mut broker = Self {
            shard: Shard::new(ShardSettings {
                content_bytes_max,
                credit_bytes: 1 << 40,
                chunk_bytes: 50_000,
                ..ShardSettings::default()
            }),
            log: Records::default(),
            published: Vec::new(),
            received: BTreeMap::new(),
            pending_reads: Vec::new(),
            entries_read: 0,
            damaged: None,
        };
        broker.shard.start(0, &Name::from("/"), &mut broker.log);
        broker
            .shard
            .open_stream_client(PUBLISHER, Name::from("guest"), 0);
        let create = StreamAction::Create {
            stream: STREAM,
            arguments: Vec::new(),
        };
        broker.request(PUBLISHER.0, &create);
        let declare = StreamAction::DeclarePublisher {
            publisher: 0,
            name: b"",
            stream: STREAM,
        };
        broker.request(PUBLISHER.0, &declare);
        broker
    }

    fn request(&mut self, connection: u64, action: &StreamAction<'_>) {
        let request = (ConnectionId(connection), 0, action);
        let mut effects = Vec::new();
        self.shard
            .stream_request(0, request, &mut |_| Some(true), &mut self.log, &mut effects);
        self.handle(effects);
    }

    /// Publishes a batch of four messages of that size.
    fn publish(&mut self, size: usize) {
        let mut wire = Vec::new();
        for _ in 0..4 {
            let mut message = vec![7; size];
            message.put_u64(self.published.len() as u64);
            wire.put_long_string(&message);
            self.published.push(message);
        }
        let mut reader = Reader::new(&wire);
        let mut effects = Vec::new();
        let publishes = [0; 4].map(|id| StreamPublish {
            id,
            filter: None,
            entry: StreamEntry::read(&mut reader).unwrap(),
        });
        self.shard
            .publish_to_stream(0, (PUBLISHER, 0), &publishes, &mut self.log, &mut effects);
        self.handle(effects);
    }

    fn subscribe(&mut self, reader: u64, offset: u64, credit: u16) {
        self.shard
            .open_stream_client(ConnectionId(reader), Name::from("guest"), 100_000);
        self.received.insert(reader, Received::default());
        let subscribe = StreamAction::Subscribe {
            subscription: 0,
            stream: STREAM,
            start: StartOffset::Offset(offset),
            credit,
            properties: Vec::new(),
        };
        self.request(reader, &subscribe);
    }

    fn credit(&mut self, reader: u64, credit: u16) {
        let action = StreamAction::Credit {
            subscription: 0,
            credit,
        };
        self.request(reader, &action);
    }

    fn complete_read(&mut self, index: usize) {
        let (queue, wanted) = self.pending_reads.remove(index);
        self.entries_read += wanted.len();
        let read = |request: &FetchRequest| {
            let chunks = request
                .chunks
                .indexes()
                .map(|index| read_chunk(self.log.get(index)).unwrap());
            let record = self.log.get(request.origin.index);
            let message = read_message(record, request.origin.part, chunks.collect()).unwrap();
            let is_intact = self.damaged != Some(request.sequence.0);
            (request.sequence, is_intact.then_some(message))
        };
        let messages = wanted.iter().map(read).collect();
        let mut effects = Vec::new();
        let fetched = Command::Fetched { queue, messages };
        self.shard.execute(0, fetched, &mut self.log, &mut effects);
        self.handle(effects);
    }

    /// Completes all reads and postponed work.
    fn settle(&mut self) {
        loop {
            if !self.pending_reads.is_empty() {
                self.complete_read(0);
            } else if self.shard.deadline() == Some(0) {
                let mut effects = Vec::new();
                self.shard.expire(0, &mut self.log, &mut effects);
                self.handle(effects);
            } else {
                return;
            }
        }
    }

    fn handle(&mut self, effects: Vec<Effect>) {
        self.shard.finish(&mut self.log);
        self.shard.check_invariants();
        for effect in effects {
            if let Effect::Fetch { queue, wanted, .. } = effect {
                self.pending_reads.push((queue, wanted));
            } else if let Effect::Stream {
                to,
                output: StreamOutput::Chunk(_),
                ..
            } = effect
            {
                self.receive(to.0, effect);
            }
        }
    }

    /// Encodes a chunk, and checks its header and its messages as a client would.
    fn receive(&mut self, reader: u64, chunk: Effect) {
        let mut outbound = Outbound::default();
        let mut sending = SendBuffer::default();
        outbound.delivers_committed = reader.is_multiple_of(2);
        outbound.handle(chunk);
        outbound.committed(u64::MAX);
        outbound.flush();
        outbound.hand_over(&mut sending);
        let mut slices = Vec::new();
        let mut bytes = Vec::new();
        sending.transmit(&mut slices);
        let received = self.received.get_mut(&reader).unwrap();
        for slice in slices {
            bytes.put(&slice);
            if slice.len() > 4096 {
                received.addresses.push(slice.as_ptr().addr());
            }
        }

        let (frame, rest) = split_frame(&bytes, u32::MAX).unwrap().unwrap();
        assert!(rest.is_empty());
        let mut frame = Reader::new(frame);
        assert_eq!(frame.u16(), Ok(8), "the key of Deliver");
        let version = frame.u16().unwrap();
        let _subscription = frame.u8().unwrap();
        if version != 1 {
            assert_eq!(version, 2);
            let _committed_offset = frame.u64().unwrap();
        }
        let _magic_and_type = frame.u16().unwrap();
        let entries = frame.u16().unwrap();
        let messages = frame.u32().unwrap();
        let _time_and_epoch = frame.bytes(16).unwrap();
        let first = frame.u64().unwrap();
        let checksum = frame.u32().unwrap();
        let length = frame.u32().unwrap();
        let _trailer_and_filter_sizes = frame.bytes(8).unwrap();

        assert_eq!(checksum, crc32fast::hash(frame.rest()));
        assert_eq!(length as usize, frame.rest().len());
        assert_eq!(messages, u32::from(entries));
        for offset in (first..).take(entries.into()) {
            let published = &self.published[usize::try_from(offset).unwrap()];
            assert!(frame.long_string().unwrap() == published, "at {offset}");
            received.offsets.push(offset);
        }
        assert!(frame.rest().is_empty());
    }

    fn offsets(&self, reader: u64) -> &[u64] {
        &self.received[&reader].offsets
    }
}

#[test]
fn readers_of_the_same_entries_share_one_read_and_one_copy() {
    let mut broker = Broker::new(64 << 20);
    (0..60).for_each(|_| broker.publish(5000));
    broker.subscribe(0, 0, 0);
    broker.subscribe(1, 0, u16::MAX);
    broker.subscribe(2, 0, u16::MAX);
    broker.settle();
    assert!(broker.shard.shared_stream_bytes() > 1_000_000);
    broker.credit(0, u16::MAX);
    broker.settle();
    assert_eq!(broker.entries_read, 60);
    assert_eq!(broker.shard.shared_stream_bytes(), 0);
    for (reader, received) in &broker.received {
        assert_eq!(broker.offsets(*reader), (0..240).collect::<Vec<_>>());
        assert_eq!(received.addresses.len(), 60);
        assert_eq!(received.addresses, broker.received[&0].addresses);
    }
}

#[test]
fn a_reader_near_the_end_needs_no_disk_read_and_a_stalled_one_holds_limited_memory() {
    let mut broker = Broker::new(1 << 20);
    broker.subscribe(0, 0, 0);
    broker.subscribe(1, 0, 0);
    (0..25).for_each(|_| broker.publish(5000));
    broker.credit(0, u16::MAX);
    broker.settle();
    assert_eq!((broker.offsets(0).len(), broker.entries_read), (100, 0));
    for _ in 0..50 {
        broker.publish(5000);
        assert!(broker.shard.shared_stream_bytes() <= 512 << 10);
    }
    broker.credit(1, u16::MAX);
    broker.settle();
    assert_eq!(broker.offsets(1), (0..300).collect::<Vec<_>>());
    assert!(broker.entries_read > 0);
}

#[test]
fn every_reader_of_a_shared_read_skips_a_damaged_entry() {
    let mut broker = Broker::new(64 << 20);
    (0..3).for_each(|_| broker.publish(5000));
    broker.damaged = Some(8);
    for (reader, credit) in [(0, 0), (1, 9), (2, 9)] {
        broker.subscribe(reader, 0, credit);
    }
    broker.settle();
    broker.credit(0, 9);
    broker.settle();
    assert_eq!(broker.shard.counters().damaged, 1);
    for reader in 0..3 {
        assert_eq!(broker.offsets(reader), [0, 1, 2, 3, 8, 9, 10, 11]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The sizes give batches that are copied, sent in place, sent with a shared checksum, and
    /// stored in parts.
    #[test]
    fn every_reader_gets_every_message_once_in_any_order_of_events(
        memory in prop::sample::select(vec![0_u64, 400_000, 64 << 20]),
        steps in prop::collection::vec((0..8_u8, 0..1000_usize), 1..80),
    ) {
        let mut broker = Broker::new(memory);
        let mut starts = Vec::new();
        for (kind, number) in steps {
            match kind {
                0..3 => broker.publish([10, 10, 1500, 5000, 5000, 13_000][number % 6]),
                3 if starts.len() < 4 => {
                    let start = (number % (broker.published.len() + 1)) as u64;
                    broker.subscribe(starts.len() as u64, start, 0);
                    starts.push(start);
                }
                4 | 5 if !starts.is_empty() => broker.credit((number % starts.len()) as u64, 1),
                _ if broker.pending_reads.is_empty() => {}
                _ => broker.complete_read(number % broker.pending_reads.len()),
            }
        }
        (0..starts.len() as u64).for_each(|reader| broker.credit(reader, u16::MAX));
        broker.settle();
        let end = broker.published.len() as u64;
        for (reader, start) in (0..).zip(starts) {
            prop_assert_eq!(broker.offsets(reader), (start..end).collect::<Vec<_>>());
        }
        prop_assert_eq!(broker.shard.shared_stream_bytes(), 0);
    }
}
