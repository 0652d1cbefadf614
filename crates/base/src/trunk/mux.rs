//! The state of one end of a trunk, without I/O. A *trunk* is a connection between two nodes that
//! carries many *substreams*.
//!
//! A substream consists of a byte stream and of *control messages*, which are read separately. Its
//! *window* limits the bytes that are sent but not yet read. The receiver reports the bytes that it
//! has read as *credit*, which lets the sender continue.
//!
//! An output *position* counts the bytes since the trunk was opened. The last field of a frame's
//! header is the payload length or the credit, and is 0 in frames that have neither.
//!
//! Invariant: a substream's state exists until its last handle is dropped, and identifiers are
//! never reused. A frame for an unknown substream has therefore arrived late, and can be ignored.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind, IoSlice, Read as _};
use std::task::{Poll, Waker};

use menzil_model::Map;

use super::frame::{Decoder, Frame, Kind, Output, malformed};
use super::window::{self, CONTROL_BYTES_MAX, FRAME_BYTES_MAX, SUBSTREAMS_MAX, WaitReason, Window};

/// The reason that a substream receives no more input.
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
    /// The number of bytes that the windows have taken from their shared allowance,
    /// [`window::SHARED_BYTES`].
    shared_bytes: usize,
    /// The substreams that wait for the socket, as pairs of the awaited output position and the
    /// identifier.
    socket_waiters: BTreeSet<(u64, u64)>,
    /// The tasks to wake once the caller has unlocked the `Mux`.
    wakers: Vec<Waker>,
    last_ping_sent: u64,
    last_ping_answered: u64,
    has_failed: bool,
}

/// The state of one substream.
#[derive(Default)]
pub(super) struct SubstreamState {
    window: Window,
    /// The output position under which the substream was last added to [`Mux::socket_waiters`].
    awaited_position: u64,
    /// The received bytes that are not yet read. The buffer is freed whenever it becomes empty.
    pub(super) input: VecDeque<u8>,
    /// Bytes that were read and not yet reported to the sender.
    unreported_read_bytes: usize,
    control_messages: VecDeque<Vec<u8>>,
    /// The memory that `control_messages` uses.
    control_bytes: usize,
    pub(super) input_end: Option<InputEnd>,
    /// Whether this end has closed its sending direction.
    is_closed: bool,
    pub(super) is_reset: bool,
    /// The reader is woken only when at least this many bytes are buffered.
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
    socket_waiters: &'a mut BTreeSet<(u64, u64)>,
    wakers: &'a mut Vec<Waker>,
}

impl Mux {
    /// Creates one end. Exactly one of the two ends must use the odd substream identifiers.
    pub(super) fn new(uses_odd_ids: bool) -> Self {
        Self {
            next_id: uses_odd_ids.into(),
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
            substream.mark_reset();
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
            socket_waiters: &mut self.socket_waiters,
            wakers: &mut self.wakers,
        }
    }

    /// Resets and forgets a substream whose last handle was dropped.
    pub(super) fn remove(&mut self, id: u64) {
        self.substream_mut(id).reset();
        self.substreams.remove(&id);
        // A change of leader takes all tunnels to other trunks.
        if self.substreams.len() < self.substreams.capacity() / 16 {
            self.substreams.shrink_to_fit();
        }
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
        while let Some(&(position, id)) = self.socket_waiters.first()
            && position <= self.output.sent_position
        {
            self.socket_waiters.pop_first();
            if let Some(state) = self.substreams.get_mut(&id) {
                self.wakers.extend(state.writer.take());
            }
        }
    }

    /// Discards the queued output and resets every substream.
    pub(super) fn fail(&mut self) {
        self.has_failed = true;
        self.output.swap(&mut Vec::new());
        for id in self.substreams.keys().copied().collect::<Vec<_>>() {
            self.substream_mut(id).mark_reset();
        }
    }

    /// Whether `id` is one of the identifiers with which only this end may open substreams.
    fn is_local_id(&self, id: u64) -> bool {
        id % 2 == self.next_id % 2
    }

    pub(super) fn receive(&mut self, mut input: &[u8]) -> io::Result<ReceivedEvents> {
        let mut received = ReceivedEvents::default();
        while !self.has_failed
            && let Some(frame) = self.decoder.next(&mut input)?
        {
            let id = frame.id;
            let is_known = self.substreams.contains_key(&frame.id);
            match frame.kind {
                Kind::Open if is_known || self.is_local_id(id) => {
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
        let sendable_bytes = self
            .state
            .window
            .sendable_bytes(*self.shared_bytes, self.output)
            .map_err(|_| ErrorKind::WouldBlock)?;
        let count = sendable_bytes.min(slices.iter().map(|slice| slice.len()).sum());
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
            Err(WaitReason::SocketWrite(position)) if !self.is_waiting_for_socket() => {
                self.state.awaited_position = position;
                self.socket_waiters.insert((position, self.id));
            }
            Err(WaitReason::Credit | WaitReason::SocketWrite(_)) => {}
        }
        register(&mut self.state.writer, waker)
    }

    /// Whether the substream is already in [`Mux::socket_waiters`].
    fn is_waiting_for_socket(&self) -> bool {
        self.state.awaited_position > self.output.sent_position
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
        let state = &mut *self.state;
        let Some(message) = state.control_messages.pop_front() else {
            // Free the empty queue's allocation.
            state.control_messages = VecDeque::new();
            if state.input_end.is_some() {
                return Poll::Ready(None);
            }
            return register(&mut state.control_reader, waker);
        };
        state.control_bytes -= control_memory_bytes(&message);
        Poll::Ready(Some(message))
    }

    pub(super) fn poll_buffered(&mut self, waker: &Waker, bytes_min: usize) -> Poll<()> {
        if self.state.input.len() >= bytes_min || self.state.input_end.is_some() {
            return Poll::Ready(());
        }
        self.state.wanted_bytes = bytes_min;
        register(&mut self.state.reader, waker)
    }

    /// Moves buffered bytes into `buffer`. Call this only when [`SubstreamMut::poll_buffered`] is
    /// ready.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.state.input.is_empty() && self.state.input_end == Some(InputEnd::Reset) {
            return Err(reset_error());
        }
        let count = buffer.len().min(self.state.input.len());
        self.state
            .input
            .read_exact(buffer.get_mut(..count).unwrap_or_default())?;
        self.record_read(count);
        Ok(count)
    }

    pub(super) fn take_buffered(&mut self) -> Vec<u8> {
        let bytes = Vec::from(std::mem::take(&mut self.state.input));
        self.record_read(bytes.len());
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
            self.mark_reset();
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
    fn record_read(&mut self, count: usize) {
        let state = &mut *self.state;
        state.unreported_read_bytes += count;
        if state.input.is_empty() {
            // Free the empty buffer's allocation.
            state.input = VecDeque::new();
        }
        if !state.is_reset
            && window::is_credit_due(state.unreported_read_bytes, state.input.is_empty())
        {
            let bytes = std::mem::take(&mut state.unreported_read_bytes);
            self.output.put_header(Kind::Credit, self.id, bytes);
        }
    }

    fn receive(&mut self, frame: Frame<'_>) {
        let state = &mut *self.state;
        match frame.kind {
            Kind::Credit => {
                state.window.add_credit(frame.value, self.shared_bytes);
                self.wakers.extend(state.writer.take());
            }
            Kind::Reset => self.mark_reset(),
            // Input that arrives after a close or a reset is discarded.
            Kind::Data | Kind::Control | Kind::Close if state.input_end.is_some() => {}
            Kind::Data => {
                state.input.extend(frame.data);
                if state.input.len() >= state.wanted_bytes {
                    self.wakers.extend(state.reader.take());
                }
            }
            Kind::Control if state.control_bytes + frame.value > CONTROL_BYTES_MAX => self.reset(),
            Kind::Control => {
                state.control_bytes += control_memory_bytes(&frame.control);
                state.control_messages.push_back(frame.control);
                self.wakers.extend(state.control_reader.take());
            }
            Kind::Close => self.end_input(InputEnd::Closed),
            // `Mux::receive` handles these frames.
            Kind::Open | Kind::Ping | Kind::Pong => {}
        }
    }

    /// Marks the substream as reset, without sending a frame. Input that has arrived can still be
    /// read.
    fn mark_reset(&mut self) {
        self.state.is_reset = true;
        // Give back all of the shared allowance that this substream holds.
        self.state.window.add_credit(usize::MAX, self.shared_bytes);
        self.wakers.extend(self.state.writer.take());
        self.end_input(InputEnd::Reset);
    }

    fn end_input(&mut self, input_end: InputEnd) {
        self.state.input_end.get_or_insert(input_end);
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
fn control_memory_bytes(message: &[u8]) -> usize {
    message.len() + size_of::<Vec<u8>>()
}

fn reset_error() -> io::Error {
    io::Error::new(ErrorKind::ConnectionReset, "the tunnel was interrupted")
}
