//! An AMQP 0-9-1 client connection. Channel 0 carries the methods of the `connection` class, and
//! channel 1 is always open. The socket is blocking during setup, and non-blocking under load.
//!
//! The input buffer grows on demand, so that thousands of idle connections use little memory.

use crate::BenchError;
use crate::stream::Stream;
use crate::uri::Target;
use crate::wire::{self, FieldReader, Frame, Kind, Publish, id};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Twice the largest negotiated frame, so that a whole frame always fits.
const INPUT_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX as usize;
/// The size of a read under load. A larger buffer would not stay in the processor's cache.
const INPUT_BYTES_BUSY: usize = 128 * 1024;
const INPUT_BYTES_IDLE: usize = 2048;
const FRAME_BYTES_MAX: u32 = 131_072;
/// The frame size that every AMQP peer must accept, even before negotiation.
const FRAME_BYTES_MIN: u32 = 4096;
/// The maximum number of pipelined requests that may await their reply.
const CALLS_IN_FLIGHT_MAX: u64 = 1000;
const CAPABILITIES: [&str; 4] = [
    "publisher_confirms",
    "basic.nack",
    "consumer_cancel_notify",
    "authentication_failure_close",
];
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Connection {
    stream: Stream,
    input: Vec<u8>,
    /// How much of `input` holds bytes not handled yet.
    filled: usize,
    output: Vec<u8>,
    /// How much of `output` the kernel has taken.
    written: usize,
    frame_bytes_max: usize,
}

impl Connection {
    /// Connects, logs in with PLAIN, agrees to no heartbeats and opens channel 1.
    pub(crate) fn open(target: &Target) -> Result<Self, BenchError> {
        Self::open_with_properties(target, &[("product", "menzil-bench")])
    }

    /// Like [`open`](Self::open), but sends these client properties.
    pub(crate) fn open_with_properties(
        target: &Target,
        properties: &[(&str, &str)],
    ) -> Result<Self, BenchError> {
        let connected = TcpStream::connect((target.host.as_str(), target.port));
        // A TLS read decrypts within the buffer, so it needs a large one from the start.
        let input_bytes = match target.tls {
            Some(_) => INPUT_BYTES_MAX,
            None => INPUT_BYTES_IDLE,
        };
        let mut connection = Self {
            stream: Stream::new(connected, target.address(), target.tls.as_ref())?,
            input: vec![0; input_bytes],
            filled: 0,
            output: Vec::new(),
            written: 0,
            frame_bytes_max: FRAME_BYTES_MIN as usize,
        };

        let greeted = connection
            .stream
            .write_all(wire::PROTOCOL_HEADER)
            .map_err(BenchError::Io)
            .and_then(|()| connection.wait_for(id::CONNECTION_START));
        greeted.map_err(|error| classify_greeting_error(error, target))?;
        connection.log_in(target, properties)?;
        connection.tune()?;
        connection.queue_method(0, id::CONNECTION_OPEN, |out| {
            wire::put_short_string(out, &target.virtual_host);
            wire::put_short_string(out, "");
            out.push(wire::NO_FLAGS);
        });
        connection.wait_for(id::CONNECTION_OPEN_OK)?;
        connection.open_channel(1)?;
        Ok(connection)
    }

    /// Wraps a socket without performing a handshake, for the loopback test, which has no broker.
    pub(crate) fn from_socket(stream: TcpStream) -> Result<Self, BenchError> {
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: Stream::plain(stream),
            input: vec![0; INPUT_BYTES_IDLE],
            filled: 0,
            output: Vec::new(),
            written: 0,
            frame_bytes_max: FRAME_BYTES_MAX as usize,
        })
    }

    pub(crate) fn stream(&self) -> &TcpStream {
        &self.stream.socket
    }

    pub(crate) fn frame_bytes_max(&self) -> usize {
        self.frame_bytes_max
    }

    pub(crate) fn set_nonblocking(&self) -> Result<(), BenchError> {
        Ok(self.stream.socket.set_nonblocking(true)?)
    }

    /// Puts a method into the output without sending it.
    pub(crate) fn queue_method(
        &mut self,
        channel: u16,
        method: id::Method,
        arguments: impl FnOnce(&mut Vec<u8>),
    ) {
        wire::put_method(&mut self.output, channel, method, arguments);
    }

    /// Opens a channel and waits for the reply.
    pub(crate) fn open_channel(&mut self, channel: u16) -> Result<(), BenchError> {
        self.queue_method(channel, id::CHANNEL_OPEN, |out| {
            wire::put_short_string(out, "");
        });
        self.wait_for(id::CHANNEL_OPEN_OK).map(drop)
    }

    /// Closes a channel and waits for the reply.
    pub(crate) fn close_channel(&mut self, channel: u16) -> Result<(), BenchError> {
        self.queue_method(channel, id::CHANNEL_CLOSE, put_close_arguments);
        self.wait_for(id::CHANNEL_CLOSE_OK).map(drop)
    }

    /// Sends a method on channel 1, waits for the reply, and returns the reply's arguments.
    pub(crate) fn call(
        &mut self,
        method: id::Method,
        reply: id::Method,
        arguments: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Vec<u8>, BenchError> {
        self.queue_method(1, method, arguments);
        self.wait_for(reply)
    }

    /// Sends `count` pipelined methods on channel 1, and waits for all replies.
    pub(crate) fn call_pipelined(
        &mut self,
        count: u64,
        method: id::Method,
        reply: id::Method,
        mut arguments: impl FnMut(u64, &mut Vec<u8>),
    ) -> Result<(), BenchError> {
        let mut reply_count = 0;
        for index in 0..count {
            self.queue_method(1, method, |out| arguments(index, out));
            // Wait for only half of the replies, so that the broker still has work while the next
            // requests are prepared.
            if index - reply_count >= CALLS_IN_FLIGHT_MAX {
                for _ in 0..CALLS_IN_FLIGHT_MAX / 2 {
                    self.wait_for(reply)?;
                    reply_count += 1;
                }
            }
        }
        (reply_count..count).try_for_each(|_| self.wait_for(reply).map(drop))
    }

    /// Puts a whole message into the output without sending it.
    pub(crate) fn publish(&mut self, publish: Publish<'_>) {
        publish.put(&mut self.output);
    }

    /// The output, for frames that the caller encodes.
    pub(crate) fn output(&mut self) -> &mut Vec<u8> {
        &mut self.output
    }

    /// Fails if the broker has closed the connection.
    pub(crate) fn check_open(&self) -> Result<(), BenchError> {
        self.set_nonblocking()?;
        match self.stream.socket.peek(&mut [0]) {
            Ok(0) => Err(BenchError::HungUp),
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether bytes wait for the socket to take them.
    pub(crate) fn has_output(&self) -> bool {
        self.written < self.output.len() || self.stream.has_output()
    }

    /// Writes as much pending output as the socket accepts.
    pub(crate) fn flush(&mut self) -> Result<(), BenchError> {
        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            let Some(size) = Self::write(&mut self.stream, rest)? else {
                return Ok(());
            };
            self.written += size;
        }
        self.output.clear();
        self.written = 0;
        Ok(self.stream.flush()?)
    }

    /// Writes `bytes` directly to the socket, bypassing the output buffer. Returns the number of
    /// bytes written, or `None` if the socket is full.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> Result<Option<usize>, BenchError> {
        Self::write(&mut self.stream, bytes)
    }

    /// Writes once, and returns the number of bytes written, or `None` if the socket is full.
    pub(crate) fn write(mut stream: impl Write, bytes: &[u8]) -> Result<Option<usize>, BenchError> {
        loop {
            match stream.write(bytes) {
                Ok(size) => return Ok(Some(size)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Reads once and passes every whole frame to `handle`, which may append to the output. It is
    /// not an error if the socket has no input.
    pub(crate) fn read(
        &mut self,
        mut handle: impl FnMut(Frame<'_>, &mut Vec<u8>) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        match self.fill() {
            Ok(()) => {}
            Err(BenchError::Io(error)) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
        let output = &mut self.output;
        let unhandled_bytes = for_each_frame(
            self.input.get(..self.filled).unwrap_or_default(),
            &mut |frame: Frame<'_>| handle(frame, output),
        )?;
        self.discard_handled_input(unhandled_bytes);
        Ok(())
    }

    /// Closes the connection, and waits up to two seconds for the reply. `rest` is the remainder of
    /// a partly sent message. Errors are ignored, because the run is over.
    pub(crate) fn close(mut self, rest: &[u8]) {
        let _ = self.try_close(rest);
    }

    fn try_close(&mut self, rest: &[u8]) -> Result<(), BenchError> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        self.stream.socket.set_nonblocking(false)?;
        self.stream.socket.set_write_timeout(Some(CLOSE_TIMEOUT))?;
        self.stream.socket.set_read_timeout(Some(CLOSE_TIMEOUT))?;
        self.flush()?;
        self.stream.write_all(rest)?;
        self.queue_method(0, id::CONNECTION_CLOSE, put_close_arguments);
        self.flush()?;
        let mut closed = false;
        while !closed && Instant::now() < deadline {
            self.read(|frame, _| {
                closed |= FieldReader(frame.payload).method() == Some(id::CONNECTION_CLOSE_OK)
                    && frame.kind == Kind::Method;
                Ok(())
            })?;
        }
        Ok(())
    }

    fn log_in(&mut self, target: &Target, properties: &[(&str, &str)]) -> Result<(), BenchError> {
        self.queue_method(0, id::CONNECTION_START_OK, |out| {
            wire::put_length_prefixed(out, |table| put_client_properties(table, properties));
            wire::put_short_string(out, "PLAIN");
            wire::put_length_prefixed(out, |response| {
                for part in [&target.user, &target.password] {
                    response.push(0);
                    response.extend_from_slice(part.as_bytes());
                }
            });
            wire::put_short_string(out, "en_US");
        });
        self.flush()
    }

    fn tune(&mut self) -> Result<(), BenchError> {
        let arguments = self.wait_for(id::CONNECTION_TUNE)?;
        let mut fields = FieldReader(&arguments);
        let (Some(channels), Some(offered)) = (fields.u16(), fields.u32()) else {
            return Err(BenchError::Malformed("a truncated connection.tune"));
        };
        // 0 means that the broker sets no limit.
        let agreed = if offered == 0 {
            FRAME_BYTES_MAX
        } else {
            offered.min(FRAME_BYTES_MAX)
        };
        self.frame_bytes_max = crate::numbers::to_usize(u64::from(agreed.max(FRAME_BYTES_MIN)));
        self.queue_method(0, id::CONNECTION_TUNE_OK, |out| {
            out.extend_from_slice(&channels.to_be_bytes());
            out.extend_from_slice(&agreed.to_be_bytes());
            out.extend_from_slice(&0u16.to_be_bytes()); // No heartbeats.
        });
        Ok(())
    }

    /// Flushes the output, blocks until the method `expected` arrives, and returns its arguments.
    pub(crate) fn wait_for(&mut self, expected: id::Method) -> Result<Vec<u8>, BenchError> {
        self.flush()?;
        loop {
            let mut rest = self.input.get(..self.filled).unwrap_or_default();
            let mut found = None;
            while found.is_none()
                && let Some(frame) = wire::split_frame(&mut rest)?
            {
                if frame.kind == Kind::Method {
                    let mut fields = FieldReader(frame.payload);
                    if fields.method() == Some(expected) {
                        found = Some(fields.0.to_vec());
                    } else {
                        fail_if_closed(frame)?;
                    }
                }
            }
            let unhandled_bytes = rest.len();
            self.discard_handled_input(unhandled_bytes);
            match found {
                Some(arguments) => return Ok(arguments),
                None => self.fill()?,
            }
        }
    }

    /// Reads from the socket once, and enlarges the input buffer if it is full.
    fn fill(&mut self) -> Result<(), BenchError> {
        if self.filled == self.input.len() {
            if self.filled == INPUT_BYTES_MAX {
                return Err(BenchError::Malformed("a frame larger than frame_max"));
            }
            self.input.resize(INPUT_BYTES_MAX.min(2 * self.filled), 0);
        }

        let free_space = self.input.get_mut(self.filled..).unwrap_or_default();
        loop {
            match self.stream.read(free_space) {
                Ok(0) => return Err(BenchError::HungUp),
                Ok(size) => {
                    self.filled += size;
                    // A read that fills the buffer shows that the connection is not idle.
                    if self.filled == self.input.len() && self.filled < INPUT_BYTES_BUSY {
                        self.input.resize(INPUT_BYTES_BUSY, 0);
                    }
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Discards the input except for its last `unhandled_bytes`, which move to the front.
    fn discard_handled_input(&mut self, unhandled_bytes: usize) {
        self.input
            .copy_within(self.filled - unhandled_bytes..self.filled, 0);
        self.filled = unhandled_bytes;
    }
}

/// Passes every whole frame to `handle`, and returns the size of the incomplete frame at the end.
#[inline]
pub(crate) fn for_each_frame(
    bytes: &[u8],
    handle: &mut impl FnMut(Frame<'_>) -> Result<(), BenchError>,
) -> Result<usize, BenchError> {
    let mut rest = bytes;
    while let Some(frame) = wire::split_frame(&mut rest)? {
        handle(frame)?;
    }
    Ok(rest.len())
}

/// Appends `properties` and the client's capabilities to a field table.
fn put_client_properties(table: &mut Vec<u8>, properties: &[(&str, &str)]) {
    const NESTED_TABLE_TYPE: u8 = b'F';
    const ENCODED_TRUE: &[u8] = b"t\x01";
    for (key, value) in properties {
        wire::put_text_entry(table, key, value);
    }
    wire::put_short_string(table, "capabilities");
    table.push(NESTED_TABLE_TYPE);
    wire::put_length_prefixed(table, |capabilities| {
        for name in CAPABILITIES {
            wire::put_short_string(capabilities, name);
            capabilities.extend_from_slice(ENCODED_TRUE);
        }
    });
}

/// Appends the arguments of a normal `connection.close` or `channel.close`.
fn put_close_arguments(out: &mut Vec<u8>) {
    const REPLY_SUCCESS: u16 = 200;
    out.extend_from_slice(&REPLY_SUCCESS.to_be_bytes());
    wire::put_short_string(out, "");
    out.extend_from_slice(&[0; 4]); // No failing class or method.
}

/// Reports a disconnection before `connection.start` as a refused connection.
fn classify_greeting_error(error: BenchError, target: &Target) -> BenchError {
    let is_disconnected = match &error {
        BenchError::HungUp => true,
        BenchError::Io(error) => matches!(
            error.kind(),
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
        BenchError::Usage(_)
        | BenchError::Connect { .. }
        | BenchError::Tls { .. }
        | BenchError::Refused { .. }
        | BenchError::Process { .. }
        | BenchError::Malformed(_)
        | BenchError::Closed { .. }
        | BenchError::Denied { .. }
        | BenchError::Cancelled
        | BenchError::Stalled { .. }
        | BenchError::Misordered(_) => false,
    };
    if !is_disconnected {
        return error;
    }

    BenchError::Refused {
        address: target.address(),
    }
}

/// Fails if the method closes the connection or a channel, or cancels a consumer.
pub(crate) fn fail_if_closed(frame: Frame<'_>) -> Result<(), BenchError> {
    let mut fields = FieldReader(frame.payload);
    match fields.method() {
        Some(id::CONNECTION_CLOSE | id::CHANNEL_CLOSE) => {
            let code = fields.u16().unwrap_or_default();
            let text = fields.short_string().unwrap_or_default();
            Err(BenchError::Closed {
                code,
                text: String::from_utf8_lossy(text).into_owned(),
            })
        }
        Some(id::BASIC_CANCEL) => Err(BenchError::Cancelled),
        Some(_) => Ok(()),
        None => Err(BenchError::Malformed("a truncated method frame")),
    }
}
