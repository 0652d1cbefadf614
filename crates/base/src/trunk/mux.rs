//! The state of one end of a trunk, without I/O.
//!
//! Invariant: a substream's state exists until its last handle is dropped, and identifiers are
//! never reused, so a frame for an unknown substream is late and can be ignored.
//!
//! A trunk is a connection between two nodes that carries many *substreams*. Each has a byte stream
//! and separate *control messages*. A substream's *window* limits the bytes that it may send until
//! the receiver returns *credit*. An output *position* counts the bytes since the trunk was opened.
//! Frames without a payload or credit have the value 0 in their header.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind, IoSlice, Read as _};
use std::task::{Poll, Waker};

use menzil_model::Map;

use super::frame::{Decoder, Frame, Kind, Output, malformed};
use super::window::{self, CONTROL_BYTES_MAX, FRAME_BYTES_MAX, SUBSTREAMS_MAX, WaitReason, Window};

/// How the other end has stopped writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputEnd {
    /// The other end has closed the substream, and everything that it wrote has arrived.
    Closed,
    /// Either end has reset or dropped the substream, or the trunk has failed.
    Reset,
}

/// Multiplexes substreams onto one sequence of frames.
#[derive(Default)]
pub(super) struct Mux {
    substreams: Map<u64, SubstreamState>,
    /// One end uses the odd identifiers, and the other the even ones.
    next_id: u64,
    decoder: Decoder,
    pub(super) output: Output,
    /// How much is in use of [`window::SHARED_BYTES`], the send allowance that all substreams
    /// share.
    shared_bytes: usize,
    /// The substreams that wait for the socket, as pairs of the awaited output position and the
    /// identifier.
    waiting: BTreeSet<(u64, u64)>,
    /// The tasks to wake once the lock is released.
    wakers: Vec<Waker>,
    last_ping_sent: u64,
    last_ping_answered: u64,
    has_failed: bool,
}

/// The state of one substream.
#[derive(Default)]
pub(super) struct SubstreamState {
    window: Window,
    /// The output position under which the substream was last added to [`Mux::waiting`].
    awaited_position: u64,
    /// The received bytes that are not yet read. The buffer is freed whenever it becomes empty.
    pub(super) input: VecDeque<u8>,
    /// Bytes that were read and not yet reported to the sender.
    read_bytes: usize,
    controls: VecDeque<Vec<u8>>,
    control_bytes: usize,
    pub(super) input_end: Option<InputEnd>,
    /// This end has written everything.
    is_closed: bool,
    pub(super) is_reset: bool,
    /// The reader is woken only when that many bytes are buffered.
    wanted_bytes: usize,
    reader: Option<Waker>,
    control_reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The events in received frames that the trunk itself must handle.
#[derive(Default)]
pub(super) struct ReceivedEvents {
    pub(super) opened: Vec<u64>,
    pub(super) has_pong: bool,
}

/// One substream's state, with the parts of the trunk that it changes.
pub(super) struct SubstreamMut<'a> {
    id: u64,
    pub(super) state: &'a mut SubstreamState,
    output: &'a mut Output,
    shared_bytes: &'a mut usize,
    waiting: &'a mut BTreeSet<(u64, u64)>,
    wakers: &'a mut Vec<Waker>,
}

impl Mux {
    /// Creates one end. The end with `is_first` uses the odd substream identifiers.
    pub(super) fn new(is_first: bool) -> Self {
        Self {
            next_id: is_first.into(),
            ..Self::default()
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(super) fn take_wakers(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.wakers)
    }

    pub(super) fn open(&mut self) -> u64 {
        let id = self.next_id;
        let has_failed = self.has_failed;
        self.next_id += 2;
        let mut substream = self.substream_mut(id);
        if has_failed {
            substream.end();
        } else {
            substream.output.put_header(Kind::Open, id, 0);
        }
        id
    }

    /// Borrows a substream's state, which is created if it does not exist.
    pub(super) fn substream_mut(&mut self, id: u64) -> SubstreamMut<'_> {
        SubstreamMut {
            id,
            state: self.substreams.entry(id).or_default(),
            output: &mut self.output,
            shared_bytes: &mut self.shared_bytes,
            waiting: &mut self.waiting,
            wakers: &mut self.wakers,
        }
    }

    /// Resets and forgets a substream whose last handle was dropped.
    pub(super) fn remove(&mut self, id: u64) {
        self.substream_mut(id).reset();
        self.substreams.remove(&id);
    }

    /// Queues a ping, and returns its number.
    pub(super) fn ping(&mut self) -> u64 {
        self.last_ping_sent += 1;
        if !self.has_failed {
            self.output.put_header(Kind::Ping, self.last_ping_sent, 0);
        }
        self.last_ping_sent
    }

    /// Whether the wait for this ping is over, because its pong has arrived or the trunk has
    /// failed.
    pub(super) fn is_ping_finished(&self, ping: u64) -> bool {
        self.has_failed || self.last_ping_answered >= ping
    }

    /// Records that the socket has accepted `count` bytes, and wakes the writers that waited for
    /// that.
    pub(super) fn record_sent(&mut self, count: usize) {
        self.output.sent_position += count as u64;
        while let Some(&(position, id)) = self.waiting.first()
            && position <= self.output.sent_position
        {
            self.waiting.pop_first();
            if let Some(entry) = self.substreams.get_mut(&id) {
                self.wakers.extend(entry.writer.take());
            }
        }
    }

    /// Discards the queued output and resets every substream.
    pub(super) fn fail(&mut self) {
        self.has_failed = true;
        self.output.swap(&mut Vec::new());
        for id in self.substreams.keys().copied().collect::<Vec<_>>() {
            self.substream_mut(id).end();
        }
    }

    pub(super) fn receive(&mut self, mut input: &[u8]) -> io::Result<ReceivedEvents> {
        let mut received = ReceivedEvents::default();
        while !self.has_failed
            && let Some(frame) = self.decoder.next(&mut input)?
        {
            let id = frame.id;
            let is_known = self.substreams.contains_key(&frame.id);
            match frame.kind {
                // The other end must not reuse an identifier, or use one with this end's parity.
                Kind::Open if is_known || id % 2 == self.next_id % 2 => {
                    return Err(malformed("an invalid substream number"));
                }
                Kind::Open if self.substreams.len() >= SUBSTREAMS_MAX => {
                    self.output.put_header(Kind::Reset, id, 0);
                }
                Kind::Open => {
                    self.substreams.entry(id).or_default();
                    received.opened.push(id);
                }
                Kind::Ping => self.output.put_header(Kind::Pong, id, 0),
                Kind::Pong => {
                    self.last_ping_answered = id;
                    received.has_pong = true;
                }
                Kind::Data | Kind::Control | Kind::Credit | Kind::Close | Kind::Reset => {
                    if is_known {
                        self.substream_mut(id).receive(frame);
                    }
                }
            }
        }
        Ok(received)
    }
}

impl SubstreamMut<'_> {
    /// Writes at most one frame.
    pub(super) fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.check_writable()?;
        let room = self
            .state
            .window
            .sendable_bytes(*self.shared_bytes, self.output)
            .map_err(|_| ErrorKind::WouldBlock)?;
        let count = room.min(slices.iter().map(|slice| slice.len()).sum());
        self.put_data(slices, count);
        Ok(count)
    }

    /// Queues all of `bytes`, even if they exceed the window.
    pub(super) fn write_ignoring_window(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.check_writable()?;
        for chunk in bytes.chunks(FRAME_BYTES_MAX) {
            self.put_data(&[IoSlice::new(chunk)], chunk.len());
        }
        Ok(())
    }

    /// Turns off flow control for this substream's output.
    pub(super) fn disable_flow_control(&mut self) {
        self.state.window.is_disabled = true;
        self.wakers.extend(self.state.writer.take());
    }

    pub(super) fn poll_write_ready(&mut self, waker: &Waker) -> Poll<io::Result<()>> {
        self.check_writable()?;
        match self
            .state
            .window
            .sendable_bytes(*self.shared_bytes, self.output)
        {
            Ok(_) => return Poll::Ready(Ok(())),
            // The writer must wait for the socket. Add it to `waiting`, unless it is still there
            // for an earlier position.
            Err(WaitReason::SocketWrite(position))
                if self.state.awaited_position <= self.output.sent_position =>
            {
                self.state.awaited_position = position;
                self.waiting.insert((position, self.id));
            }
            Err(WaitReason::Credit | WaitReason::SocketWrite(_)) => {}
        }
        register(&mut self.state.writer, waker)
    }

    pub(super) fn send_control(&mut self, message: &[u8]) {
        if message.len() > CONTROL_BYTES_MAX {
            self.reset();
        } else if self.check_writable().is_ok() {
            self.output
                .put_header(Kind::Control, self.id, message.len());
            self.output.put_payload(message);
        }
    }

    pub(super) fn poll_control(&mut self, waker: &Waker) -> Poll<Option<Vec<u8>>> {
        let entry = &mut *self.state;
        let Some(message) = entry.controls.pop_front() else {
            // Free the empty queue's allocation.
            entry.controls = VecDeque::new();
            if entry.input_end.is_some() {
                return Poll::Ready(None);
            }
            return register(&mut entry.control_reader, waker);
        };
        entry.control_bytes -= control_cost(&message);
        Poll::Ready(Some(message))
    }

    pub(super) fn poll_buffered(&mut self, waker: &Waker, bytes_min: usize) -> Poll<()> {
        if self.state.input.len() >= bytes_min || self.state.input_end.is_some() {
            return Poll::Ready(());
        }
        self.state.wanted_bytes = bytes_min;
        register(&mut self.state.reader, waker)
    }

    /// Moves buffered bytes into `buffer`. Call this only when [`SubstreamMut::poll_buffered`] is ready.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.state.input.is_empty() && self.state.input_end == Some(InputEnd::Reset) {
            return Err(reset_error());
        }
        let count = buffer.len().min(self.state.input.len());
        self.state
            .input
            .read_exact(buffer.get_mut(..count).unwrap_or_default())?;
        self.count_read(count);
        Ok(count)
    }

    pub(super) fn take_buffered(&mut self) -> Vec<u8> {
        let bytes = Vec::from(std::mem::take(&mut self.state.input));
        self.count_read(bytes.len());
        bytes
    }

    pub(super) fn close(&mut self) {
        if self.check_writable().is_ok() {
            self.state.is_closed = true;
            self.output.put_header(Kind::Close, self.id, 0);
            self.wakers.extend(self.state.writer.take());
        }
    }

    pub(super) fn reset(&mut self) {
        if !self.state.is_reset {
            self.output.put_header(Kind::Reset, self.id, 0);
            self.end();
        }
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.state.is_reset || self.state.is_closed {
            return Err(reset_error());
        }
        Ok(())
    }

    /// Appends a frame with the first `count` bytes.
    fn put_data(&mut self, slices: &[IoSlice<'_>], count: usize) {
        self.output.put_header(Kind::Data, self.id, count);
        let mut remaining = count;
        for slice in slices {
            let part = slice.get(..remaining).unwrap_or(slice);
            self.output.put_payload(part);
            remaining -= part.len();
        }
        self.state.window.consume(count, self.shared_bytes);
        self.state.window.last_frame_end = self.output.end_position();
    }

    /// Records that `count` bytes were read, and sends credit if that is due.
    fn count_read(&mut self, count: usize) {
        let entry = &mut *self.state;
        entry.read_bytes += count;
        if entry.input.is_empty() {
            entry.input = VecDeque::new();
        }
        if !entry.is_reset && window::is_credit_due(entry.read_bytes, entry.input.is_empty()) {
            let bytes = std::mem::take(&mut entry.read_bytes);
            self.output.put_header(Kind::Credit, self.id, bytes);
        }
    }

    fn receive(&mut self, frame: Frame<'_>) {
        let entry = &mut *self.state;
        match frame.kind {
            Kind::Credit => {
                entry.window.add_credit(frame.value, self.shared_bytes);
                self.wakers.extend(entry.writer.take());
            }
            Kind::Reset => self.end(),
            Kind::Data | Kind::Control | Kind::Close if entry.input_end.is_some() => {}
            Kind::Data => {
                entry.input.extend(frame.data);
                if entry.input.len() >= entry.wanted_bytes {
                    self.wakers.extend(entry.reader.take());
                }
            }
            Kind::Control if entry.control_bytes + frame.value > CONTROL_BYTES_MAX => self.reset(),
            Kind::Control => {
                entry.control_bytes += control_cost(&frame.control);
                entry.controls.push_back(frame.control);
                self.wakers.extend(entry.control_reader.take());
            }
            Kind::Close => self.end_input(InputEnd::Closed),
            Kind::Open | Kind::Ping | Kind::Pong => {}
        }
    }

    /// Marks the substream as reset, without sending a frame. Input that has arrived can still be
    /// read.
    fn end(&mut self) {
        self.state.is_reset = true;
        // Give back all of the shared allowance that this substream holds.
        self.state.window.add_credit(usize::MAX, self.shared_bytes);
        self.wakers.extend(self.state.writer.take());
        self.end_input(InputEnd::Reset);
    }

    fn end_input(&mut self, ending: InputEnd) {
        self.state.input_end.get_or_insert(ending);
        self.wakers.extend(self.state.reader.take());
        self.wakers.extend(self.state.control_reader.take());
    }
}

/// Stores the waker, and returns `Pending`.
fn register<T>(slot: &mut Option<Waker>, waker: &Waker) -> Poll<T> {
    if !slot.as_ref().is_some_and(|old| old.will_wake(waker)) {
        *slot = Some(waker.clone());
    }
    Poll::Pending
}

/// The memory that a buffered control message uses.
fn control_cost(message: &[u8]) -> usize {
    message.len() + size_of::<Vec<u8>>()
}

fn reset_error() -> io::Error {
    io::Error::new(ErrorKind::ConnectionReset, "the tunnel was interrupted")
}
