//! Two ends of a trunk, joined by a wire that the test moves by hand.

use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

use proptest::prelude::*;

use super::window::{BACKLOG_BYTES, FRAME_BYTES_MAX, QUANTUM_BYTES, RESERVED_BYTES, SHARED_BYTES};
use super::*;

/// A socket's buffer.
#[derive(Default)]
struct Buffer(Mutex<Vec<u8>>);

const BUFFER_BYTES: usize = 50_000;

impl Wire for Buffer {
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut buffer = self.0.lock();
        let count = bytes.len().min(BUFFER_BYTES - buffer.len());
        buffer.extend_from_slice(&bytes[..count]);
        if count == 0 {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(count)
    }

    fn poll_write_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

struct Pair {
    tasks: [Task; 2],
    buffers: [Arc<Buffer>; 2],
    accepted: Arc<Mutex<Vec<Substream>>>,
}

impl Pair {
    fn new() -> Self {
        let buffers = <[Arc<Buffer>; 2]>::default();
        let accepted = Arc::<Mutex<Vec<_>>>::default();
        let tasks = [0, 1].map(|end| {
            let accepted = Arc::clone(&accepted);
            let accept = Box::new(move |substream| accepted.lock().push(substream));
            Trunk::new(end == 0, accept).attach(buffers[end].clone())
        });
        Self {
            tasks,
            buffers,
            accepted,
        }
    }

    /// Returns both ends of a new substream, in the order of the trunk's ends.
    fn open(&self, from: usize) -> [Substream; 2] {
        let opened = self.tasks[from].trunk.open();
        self.settle();
        let mut ends = [opened, self.accepted.lock().pop().unwrap()];
        ends.rotate_left(from);
        ends
    }

    /// Moves up to `bytes_max` bytes to the other end, and returns how many.
    fn carry(&self, from: usize, bytes_max: usize) -> usize {
        self.tasks[from].trunk.write();
        let mut buffer = self.buffers[from].0.lock();
        let count = bytes_max.min(buffer.len());
        let rest = buffer.split_off(count);
        let bytes = std::mem::replace(&mut *buffer, rest);
        drop(buffer);
        self.tasks[1 - from].trunk.receive(&bytes).unwrap();
        count
    }

    /// Moves bytes in both directions until none are left.
    fn settle(&self) {
        while self.carry(0, usize::MAX) + self.carry(1, usize::MAX) > 0 {}
    }
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls as a task would, and checks that a wait does not end without a wake-up.
#[derive(Default)]
struct Poller(Option<Arc<Flag>>);

impl Poller {
    fn poll<T>(&mut self, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Option<T> {
        let is_asleep = self
            .0
            .take()
            .is_some_and(|flag| !flag.0.load(Ordering::Relaxed));
        let flag = Arc::<Flag>::default();
        let Poll::Ready(value) = poll(&mut Context::from_waker(&Arc::clone(&flag).into())) else {
            self.0 = Some(flag);
            return None;
        };
        assert!(!is_asleep, "a wake-up was lost");
        Some(value)
    }

    fn is_awake(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|flag| flag.0.load(Ordering::Relaxed))
    }
}

/// The model of one direction of a substream.
#[derive(Default)]
struct Direction {
    unsent: Vec<u8>,
    sent: Vec<u8>,
    read: Vec<u8>,
    /// For each control message, the bytes that were sent before it.
    controls: Vec<usize>,
    controls_read: usize,
    writer: Poller,
    reader: Poller,
    control_reader: Poller,
}

impl Direction {
    fn write(&mut self, to: &Substream) {
        while !self.unsent.is_empty()
            && self.writer.is_awake()
            && self.writer.poll(|cx| to.poll_write_ready(cx)).is_some()
        {
            let (first, second) = self.unsent.split_at(self.unsent.len() / 3);
            let count = to
                .try_write(&[IoSlice::new(first), IoSlice::new(second)])
                .unwrap();
            self.sent.extend_from_slice(&self.unsent[..count]);
            self.unsent.drain(..count);
        }
    }

    fn read(&mut self, from: &Substream, bytes_max: usize) -> bool {
        while let Some(message) = self.control_reader.poll(|cx| from.poll_control(cx)) {
            let before = self.controls[self.controls_read];
            assert_eq!(message.unwrap(), before.to_string().into_bytes());
            assert!(self.read.len() + from.buffered_bytes() >= before);
            self.controls_read += 1;
        }
        let mut buffer = vec![0; bytes_max];
        let count = self
            .reader
            .poll(|cx| from.poll_read(cx, &mut buffer))
            .map_or(0, Result::unwrap);
        self.read.extend_from_slice(&buffer[..count]);
        count > 0
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn everything_arrives_in_order_and_no_wake_up_is_lost(
        steps in prop::collection::vec((0..8_u8, 0..3_usize, 0..2_usize, 0..21_u32, 1..999_usize), 0..80),
    ) {
        let pair = Pair::new();
        let substreams = [0, 1, 0].map(|from| pair.open(from));
        let mut models = <[[Direction; 2]; 3]>::default();
        for (step, index, from, scale, seed) in steps {
            let model = &mut models[index][from];
            let ends = &substreams[index];
            let size = (seed << scale) / 999 + 1;
            match step {
                0..3 => {
                    let pattern = seed.to_string().repeat(size);
                    model.unsent.extend_from_slice(&pattern.as_bytes()[..size]);
                    model.write(&ends[from]);
                }
                3 => {
                    model.controls.push(model.sent.len());
                    ends[from].send_control(model.sent.len().to_string().as_bytes());
                }
                4 => {
                    model.read(&ends[1 - from], size);
                }
                _ => {
                    pair.carry(from, size);
                }
            }
        }
        for (ends, models) in substreams.iter().zip(&mut models) {
            // The other substreams are not read meanwhile.
            for (from, model) in models.iter_mut().enumerate() {
                loop {
                    pair.settle();
                    model.write(&ends[from]);
                    pair.settle();
                    if !model.read(&ends[1 - from], 100_000) {
                        break;
                    }
                }
                prop_assert!(model.unsent.is_empty() && model.read == model.sent);
                prop_assert_eq!(model.controls_read, model.controls.len());
            }
        }
    }

    #[test]
    fn arbitrary_input_causes_no_panic(
        frames in prop::collection::vec((0..10_u8, 0..4_u64, prop_oneof![0..30_u32, any::<u32>()]), 0..20),
    ) {
        let pair = Pair::new();
        let [_near, _far] = pair.open(0);
        let invalid = frames.first().is_some_and(|(kind, ..)| !(1..=8).contains(kind));
        let received = frames.iter().try_for_each(|(kind, id, value)| {
            let header = [&[*kind][..], &id.to_be_bytes(), &value.to_be_bytes()].concat();
            pair.tasks[0].trunk.receive(&header)
        });
        prop_assert!(received.is_err() || !invalid);
    }
}

/// Writes until there is no room, and returns how many bytes.
fn fill(substream: &Substream) -> usize {
    let bytes = vec![0; FRAME_BYTES_MAX];
    std::iter::from_fn(|| substream.try_write(&[IoSlice::new(&bytes)]).ok()).sum()
}

fn read(substream: &Substream) -> Option<io::Result<Vec<u8>>> {
    let mut buffer = [0; 16];
    let count = Poller::default().poll(|cx| substream.poll_read(cx, &mut buffer))?;
    Some(count.map(|count| buffer[..count].to_vec()))
}

#[test]
fn stalled_substreams_share_a_limit_and_leave_room_for_others() {
    let pair = Pair::new();
    let stall = |[near, far]: &[Substream; 2]| {
        while fill(near) > 0 {
            pair.settle();
        }
        far.buffered_bytes()
    };
    let stalled: Vec<_> = (0..100).map(|_| pair.open(0)).collect();
    let buffered: Vec<_> = stalled.iter().map(stall).collect();
    assert!(buffered.iter().sum::<usize>() <= SHARED_BYTES + 100 * RESERVED_BYTES);
    assert!(buffered[0] > 900 << 10 && buffered[99] >= RESERVED_BYTES);
    // Reading, a reset and a drop each give the shared bytes back.
    for [_, far] in &stalled[..30] {
        far.take_buffered();
    }
    stalled[30..60].iter().for_each(|[_, far]| far.reset());
    let _kept = stalled[..60].to_vec();
    drop(stalled);
    assert_eq!(stall(&pair.open(0)), buffered[0]);
}

#[test]
fn a_quiet_substream_waits_for_one_turn_of_each_busy_one() {
    let pair = Pair::new();
    let busy: Vec<_> = (0..8).map(|_| pair.open(0)).collect();
    let [near, far] = pair.open(0);
    for _ in 0..30 {
        pair.carry(0, usize::MAX);
        for [near, _] in &busy {
            fill(near);
        }
    }
    near.try_write(&[IoSlice::new(b"quiet")]).unwrap();
    let mut carried = 0;
    while far.buffered_bytes() == 0 {
        carried += pair.carry(0, 10_000);
        for [near, _] in &busy {
            fill(near);
        }
    }
    let backlog = usize::try_from(BACKLOG_BYTES).unwrap();
    assert!(carried <= BUFFER_BYTES + backlog + FRAME_BYTES_MAX + 9 * QUANTUM_BYTES);
}

#[test]
fn what_has_arrived_is_read_before_a_close_a_reset_or_a_failure() {
    for (closes, fails) in [(true, false), (false, false), (true, true), (false, true)] {
        let pair = Pair::new();
        let [near, far] = pair.open(0);
        near.write_ignoring_window(b"last").unwrap();
        near.send_control(b"control");
        if closes {
            near.close();
        }
        // Dropping `near` resets the substream, and dropping `pair` fails the trunk.
        let _kept = fails.then_some(near);
        pair.settle();
        let _pair = (!fails).then_some(pair);
        let ending = if closes {
            InputEnd::Closed
        } else {
            InputEnd::Reset
        };
        assert_eq!((far.input_end(), far.is_reset()), (Some(ending), true));
        assert!(far.write_ignoring_window(b"late").is_err());
        assert_eq!(read(&far).unwrap().unwrap(), b"last");
        assert_eq!(read(&far).unwrap().ok(), closes.then(Vec::new));
        assert_eq!(
            far.0
                .trunk
                .update(|mux| mux.substream_mut(far.0.id).state.input.capacity()),
            0
        );
        let control = || Poller::default().poll(|cx| far.poll_control(cx));
        assert_eq!(
            [control(), control()],
            [Some(Some(b"control".to_vec())), Some(None)]
        );
    }
}

#[tokio::test]
async fn an_in_process_trunk_carries_both_directions_and_flushes() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let (accepted, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let (trunk, task) = Trunk::in_process(move |substream| drop(accepted.send(substream)));
    let task = tokio::spawn(task);
    let near = trunk.open();
    let bytes = b"0123456789a".repeat(300_000);
    let far: Substream = arrivals.recv().await.unwrap();
    let mut writer = near.clone();
    let mut reader = near.clone();
    let mut echoed = Vec::new();
    let mut far_reader = far.clone();
    let mut far_writer = far;
    tokio::join!(
        async {
            writer.write_all(&bytes).await.unwrap();
            near.close();
        },
        async {
            tokio::io::copy(&mut far_reader, &mut far_writer)
                .await
                .unwrap();
            far_writer.close();
        },
        async { reader.read_to_end(&mut echoed).await.unwrap() },
    );
    assert!(echoed == bytes);

    let near = trunk.open();
    let far = arrivals.recv().await.unwrap();
    (0..100).for_each(|_| near.write_ignoring_window(b"x").unwrap());
    trunk.flush().await;
    assert_eq!(far.buffered_bytes(), 100);
    task.abort();
    assert_eq!(near.recv_control().await, None);
    assert!(trunk.open().is_reset());
}
