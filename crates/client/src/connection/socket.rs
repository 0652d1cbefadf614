//! A buffered socket that reads and writes at the same time, with heartbeats.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use menzil_amqp_codec::frame;
use menzil_amqp_codec::methods::Method;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::error::from_socket_error;
use crate::{Error, ErrorKind};

/// The read buffer starts small, and doubles whenever a read fills it.
const READ_BYTES_MIN: usize = 2 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The amount of queued output at which the socket counts as full.
const FULL_OUTPUT_BYTES: usize = 256 << 10;
/// The heartbeat timer ticks twice per timeout, and a peer may be silent for two timeouts.
const SILENT_TICKS_MAX: u32 = 4;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Socket {
    stream: Box<dyn Stream>,
    pub(crate) input: BytesMut,
    pub(crate) output: Vec<u8>,
    /// How much space to reserve for a read.
    read_reserve_bytes: usize,
    /// The number of bytes of `output` that have been written.
    written_bytes: usize,
    /// The timer, and the frame to send.
    heartbeat: Option<(Interval, &'static [u8])>,
    /// The number of ticks of the heartbeat timer since the last input.
    silent_ticks: u32,
    /// The connection fails when `silent_ticks` exceeds this limit.
    pub(crate) silent_ticks_max: u32,
}

impl Socket {
    pub(crate) fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            read_reserve_bytes: READ_BYTES_MIN,
            written_bytes: 0,
            heartbeat: None,
            silent_ticks: 0,
            silent_ticks_max: SILENT_TICKS_MAX,
        }
    }

    /// Starts to send `frame` twice within each timeout of `seconds`; 0 disables heartbeats.
    pub(crate) fn start_heartbeats(&mut self, seconds: u16, frame: &'static [u8]) {
        if seconds == 0 {
            self.heartbeat = None;
            return;
        }
        let period = Duration::from_secs(seconds.into()) / 2;
        let mut timer = tokio::time::interval_at(Instant::now() + period, period);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.heartbeat = Some((timer, frame));
    }

    pub(crate) fn send(&mut self, channel: u16, method: &Method<'_>) {
        frame::write_frame(&mut self.output, frame::METHOD, channel, |out| {
            method.write(out);
        });
    }

    pub(crate) fn is_full(&self) -> bool {
        self.output.len() >= FULL_OUTPUT_BYTES
    }

    /// Writes as much as possible without waiting, to send a last reply.
    pub(crate) fn try_write(&mut self) {
        let _ = self.poll_write(&mut Context::from_waker(std::task::Waker::noop()));
    }

    /// Writes, reads and sends heartbeats until something was read or all output is written.
    pub(crate) async fn transfer(&mut self) -> Result<(), Error> {
        poll_fn(|context| {
            let heartbeat = self.poll_heartbeat(context);
            let write = self.poll_write(context);
            // A read takes precedence over a write error or a timeout, because the input may
            // contain confirms or the broker's reason for closing.
            match (self.poll_read(context), write) {
                (Poll::Ready(result), _) | (_, Poll::Ready(result)) => {
                    Poll::Ready(result.map_err(|error| from_socket_error(&error)))
                }
                (Poll::Pending, Poll::Pending) => heartbeat.map(Err),
            }
        })
        .await
    }

    /// Writes output and heartbeats without reading, until a write fails. The heartbeat timeout is
    /// suspended, because the broker's heartbeats are not read.
    pub(crate) async fn write_without_reading(&mut self) -> Error {
        poll_fn(|context| {
            self.silent_ticks = 0;
            let _ = self.poll_heartbeat(context);
            match self.poll_write(context) {
                Poll::Ready(Err(error)) => Poll::Ready(from_socket_error(&error)),
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Reserve space only when little is left, so that small reads do not each reallocate.
        if self.input.capacity() - self.input.len() < self.read_reserve_bytes / 4 {
            self.input.reserve(self.read_reserve_bytes);
        }
        match ready!(pin!(self.stream.read_buf(&mut self.input)).poll(context)) {
            Ok(1..) => self.silent_ticks = 0,
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                return Poll::Ready(Err(error));
            }
            _ => return Poll::Ready(Err(io::Error::other("the broker closed the socket"))),
        }
        if self.input.len() == self.input.capacity() {
            self.read_reserve_bytes = READ_BYTES_MAX.min(2 * self.read_reserve_bytes);
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the output, and is ready after its last byte. Without output, this stays pending.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            return Poll::Pending;
        }
        while let Some(rest) = self.output.get(self.written_bytes..)
            && !rest.is_empty()
        {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written_bytes += count,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.written_bytes = 0;
        self.output.clear();
        // Release the memory that an unusually large message has needed.
        self.output.shrink_to(2 * FULL_OUTPUT_BYTES);
        Poll::Ready(Ok(()))
    }

    /// Queues the heartbeats that are due. This is ready if the broker has been silent for too
    /// long.
    fn poll_heartbeat(&mut self, context: &mut Context<'_>) -> Poll<Error> {
        let Some((timer, frame)) = &mut self.heartbeat else {
            return Poll::Pending;
        };
        while timer.poll_tick(context).is_ready() {
            self.silent_ticks += 1;
            // Any other output also shows the broker that the client is alive.
            if self.output.is_empty() {
                // A new buffer frees the memory of an idle connection.
                self.output = frame.to_vec();
            }
        }
        if self.silent_ticks <= self.silent_ticks_max {
            return Poll::Pending;
        }
        let silence = timer.period() * self.silent_ticks_max;
        let text = format!("missed heartbeats: the broker sent nothing for {silence:?}");
        Poll::Ready(Error::new(ErrorKind::Network, text))
    }
}
