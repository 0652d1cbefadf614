//! One MQTT connection: blocking while it is set up, non-blocking under load.
//!
//! All connections read into one shared buffer. A connection keeps only the start of an incomplete
//! packet, so that thousands of idle connections use little memory.
//!
//! A publisher sends its messages in batches, each a range of its buffer of pre-encoded packets.
//! Times named `now` are in nanoseconds since the start of the benchmark.

use super::options::Options;
use super::publisher::Publisher;
use super::subscriber::Subscriber;
use super::wire::{self, Connack, Connect, DISCONNECT, Packet, Session, Version, kind};
use crate::BenchError;
use crate::connection::Connection;
use crate::engine::RunStats;
use crate::stream::{Stream, Tls};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The size of one read.
pub(crate) const INPUT_BYTES: usize = 128 * 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Brokers limit the number of topic filters in one SUBSCRIBE.
const FILTERS_PER_SUBSCRIBE_MAX: usize = 100;

/// What a connection is for.
#[derive(Debug)]
pub(crate) enum Role {
    Publisher(Box<Publisher>),
    Subscriber(Subscriber),
    /// The connection ignores the messages that it receives.
    Idle,
}

/// A connection that the broker has accepted.
#[derive(Debug)]
pub(crate) struct Link {
    stream: Stream,
    version: Version,
    pub(crate) role: Role,
    /// The unhandled input: an incomplete packet, or what followed a CONNACK or a SUBACK.
    unhandled_input: Vec<u8>,
    output: Vec<u8>,
    /// How much of `output` the kernel has taken.
    written: usize,
    /// The part of the publisher's current batch that has not been written yet.
    batch: Option<Range<usize>>,
    /// Whether the last write filled the socket.
    pub(crate) is_write_blocked: bool,
}

impl Link {
    /// Connects, and blocks until the CONNACK arrives.
    pub(crate) fn open(
        options: &Options,
        client_id: &str,
        session: Session,
    ) -> Result<(Self, Connack), BenchError> {
        let connect = options.connect_packet(client_id, session);
        Self::connect(options.address, options.tls.as_ref(), connect)
    }

    /// Like [`open`](Self::open), but sends this CONNECT.
    pub(crate) fn connect(
        address: SocketAddr,
        tls: Option<&Tls>,
        connect: Connect<'_>,
    ) -> Result<(Self, Connack), BenchError> {
        let version = connect.version;
        let stream = Stream::new(TcpStream::connect(address), address.to_string(), tls)?;
        let mut link = Self {
            stream,
            version,
            role: Role::Idle,
            unhandled_input: Vec::new(),
            output: Vec::new(),
            written: 0,
            batch: None,
            is_write_blocked: false,
        };
        connect.encode(&mut link.output);
        let connack = link
            .call(kind::CONNACK, |packet| Connack::parse(packet, version))
            .map_err(|error| classify_connect_error(error, address))?;
        if connack.code != 0 {
            return Err(BenchError::Denied {
                what: "CONNECT",
                code: connack.code,
            });
        }
        Ok((link, connack))
    }

    /// Subscribes to the filters, waits for the SUBACKs, and returns the lowest granted QoS.
    pub(crate) fn subscribe(&mut self, filters: &[String], qos: u8) -> Result<u8, BenchError> {
        let mut lowest_qos = qos;
        for (id, filters) in (1..).zip(filters.chunks(FILTERS_PER_SUBSCRIBE_MAX)) {
            let names = filters.iter().map(String::as_str);
            wire::put_subscribe(&mut self.output, self.version, id, names, qos);
            let version = self.version;
            let codes = self.call(kind::SUBACK, |packet| {
                wire::suback_codes(packet, version).map(<[u8]>::to_vec)
            })?;
            if let Some(code) = codes
                .iter()
                .copied()
                .find(|code| *code >= wire::FAILURE_CODE_MIN)
            {
                return Err(BenchError::Denied {
                    what: "SUBSCRIBE",
                    code,
                });
            }
            lowest_qos = codes.into_iter().fold(lowest_qos, u8::min);
        }
        Ok(lowest_qos)
    }

    /// Puts a SUBSCRIBE into the output without sending it.
    pub(crate) fn queue_subscribe(&mut self, filter: &str, qos: u8) {
        let packet_id = 1;
        wire::put_subscribe(
            &mut self.output,
            self.version,
            packet_id,
            [filter].into_iter(),
            qos,
        );
    }

    /// The output, for packets that the caller encodes.
    pub(crate) fn output(&mut self) -> &mut Vec<u8> {
        &mut self.output
    }

    pub(crate) fn set_nonblocking(&self) -> Result<(), BenchError> {
        Ok(self.stream.socket.set_nonblocking(true)?)
    }

    pub(crate) fn stream(&self) -> &TcpStream {
        &self.stream.socket
    }

    pub(crate) fn publisher(&self) -> Option<&Publisher> {
        match &self.role {
            Role::Publisher(publisher) => Some(publisher),
            Role::Subscriber(_) | Role::Idle => None,
        }
    }

    /// Reads once and handles every whole packet. It is not an error if there is no input.
    pub(crate) fn read(
        &mut self,
        input: &mut Vec<u8>,
        now: u64,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        let filled = match self.fill(input) {
            Ok(filled) => filled,
            Err(BenchError::Io(error)) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        };
        self.handle(input.get(..filled).unwrap_or_default(), now, stats)
    }

    /// Handles the packets that were read together with a CONNACK or a SUBACK.
    pub(crate) fn handle_buffered(
        &mut self,
        now: u64,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        let buffered = std::mem::take(&mut self.unhandled_input);
        self.handle(&buffered, now, stats)
    }

    /// Handles every whole packet, and keeps the remaining bytes.
    fn handle(
        &mut self,
        mut rest: &[u8],
        now: u64,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        let output = &mut self.output;
        while let Some(packet) = wire::split_packet(&mut rest)? {
            match &mut self.role {
                Role::Subscriber(subscriber) => subscriber.handle(packet, now, output, stats)?,
                Role::Publisher(publisher) => publisher.handle(packet, now, output, stats)?,
                Role::Idle => {}
            }
            if packet.kind() == kind::DISCONNECT {
                return Err(disconnect_error(packet));
            }
        }

        self.unhandled_input.clear();
        self.unhandled_input.extend_from_slice(rest);
        Ok(())
    }

    /// Whether anything waits for the socket to take it.
    pub(crate) fn has_output(&self) -> bool {
        self.batch.is_some() || self.written < self.output.len() || self.stream.has_output()
    }

    /// Writes as much pending output as the socket accepts. The rest of a batch goes first, so that
    /// no reply is written into the middle of a packet.
    pub(crate) fn flush(&mut self) -> Result<(), BenchError> {
        self.is_write_blocked = false;
        if let (Some(batch), Role::Publisher(publisher)) = (&mut self.batch, &self.role) {
            let bytes = publisher.bytes(batch.clone());
            match Connection::write(&mut self.stream, bytes)? {
                Some(size) if size == bytes.len() => self.batch = None,
                Some(size) => batch.start += size,
                None => {}
            }
            if self.batch.is_some() {
                self.is_write_blocked = true;
                return Ok(());
            }
        }

        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            let Some(size) = Connection::write(&mut self.stream, rest)? else {
                self.is_write_blocked = true;
                return Ok(());
            };
            self.written += size;
        }

        self.output.clear();
        self.written = 0;
        self.stream.flush()?;
        self.is_write_blocked = self.stream.has_output();
        Ok(())
    }

    /// Sends the publisher's next batch if its limits allow one, and returns the number of
    /// messages, which is at most `messages_max`.
    pub(crate) fn publish(&mut self, now: u64, messages_max: u64) -> Result<u64, BenchError> {
        if self.has_output() {
            return Ok(0);
        }
        let Role::Publisher(publisher) = &mut self.role else {
            return Ok(0);
        };
        let messages = publisher.sendable_count(now, messages_max);
        if messages > 0 {
            self.batch = Some(publisher.prepare_batch(messages, now));
            self.flush()?;
        }
        Ok(messages)
    }

    /// Disconnects, and waits for the broker to close the connection.
    pub(crate) fn close(self) {
        Self::close_all(vec![self]);
    }

    /// Disconnects all links, and waits up to two seconds for the broker to close them. Errors are
    /// ignored, because the run is over.
    pub(crate) fn close_all(mut links: Vec<Self>) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        for link in &mut links {
            let _ = link.send_disconnect();
        }
        for link in &mut links {
            let _ = link.wait_for_close(deadline);
        }
    }

    /// Completes any partly written packet, and sends a DISCONNECT.
    fn send_disconnect(&mut self) -> Result<(), BenchError> {
        self.stream.socket.set_nonblocking(false)?;
        self.stream.socket.set_write_timeout(Some(CLOSE_TIMEOUT))?;
        if let (Some(batch), Role::Publisher(publisher)) = (&self.batch, &self.role) {
            let rest = publisher.rest_of_message(batch.clone());
            self.stream.write_all(rest)?;
        }
        let rest = self.output.get(self.written..).unwrap_or_default();
        self.stream.write_all(rest)?;
        self.stream.write_all(DISCONNECT)?;
        Ok(self.stream.socket.shutdown(Shutdown::Write)?)
    }

    /// Discards input until the broker closes, because closing with unread input causes a TCP
    /// reset.
    fn wait_for_close(&mut self, deadline: Instant) -> Result<(), BenchError> {
        let mut bytes = [0; 4096];
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left.is_zero() {
                return Ok(());
            }
            self.stream.socket.set_read_timeout(Some(time_left))?;
            if self.stream.socket.read(&mut bytes)? == 0 {
                return Ok(());
            }
        }
    }

    /// Flushes the output, blocks until a packet of the type `expected` arrives, and parses it.
    fn call<T>(
        &mut self,
        expected: u8,
        parse: impl Fn(Packet<'_>) -> Result<T, BenchError>,
    ) -> Result<T, BenchError> {
        self.flush()?;
        let mut input = Vec::new();
        loop {
            let filled = self.fill(&mut input)?;
            let mut rest = input.get(..filled).unwrap_or_default();
            let mut found = None;
            while found.is_none()
                && let Some(packet) = wire::split_packet(&mut rest)?
            {
                if packet.kind() == expected {
                    found = Some(parse(packet)?);
                } else if packet.kind() == kind::DISCONNECT {
                    return Err(disconnect_error(packet));
                }
            }
            self.unhandled_input.clear();
            self.unhandled_input.extend_from_slice(rest);
            if let Some(found) = found {
                return Ok(found);
            }
        }
    }

    /// Copies the incomplete packet into `input`, and reads more after it. Returns the total size.
    fn fill(&mut self, input: &mut Vec<u8>) -> Result<usize, BenchError> {
        let unhandled_bytes = self.unhandled_input.len();
        // Grow the buffer for a packet that is larger than one read.
        let wanted = INPUT_BYTES.max(2 * unhandled_bytes);
        if input.len() < wanted {
            input.resize(wanted, 0);
        }
        let (front, free_space) = input.split_at_mut(unhandled_bytes);
        front.copy_from_slice(&self.unhandled_input);
        loop {
            match self.stream.read(free_space) {
                Ok(0) => return Err(BenchError::HungUp),
                Ok(size) => return Ok(unhandled_bytes + size),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl Options {
    pub(crate) fn connect_packet<'a>(
        &'a self,
        client_id: &'a str,
        session: Session,
    ) -> Connect<'a> {
        Connect {
            version: self.version,
            client_id,
            session,
            user: self.user.as_deref(),
            password: self.password.as_deref(),
        }
    }
}

/// Converts the broker's DISCONNECT into an error.
fn disconnect_error(packet: Packet<'_>) -> BenchError {
    BenchError::Denied {
        what: "the connection",
        code: packet.body.first().copied().unwrap_or_default(),
    }
}

/// Reports a disconnection before the CONNACK as a refused connection.
fn classify_connect_error(error: BenchError, address: SocketAddr) -> BenchError {
    if matches!(error, BenchError::HungUp) {
        return BenchError::Refused {
            address: address.to_string(),
        };
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mqtt::engine::MqttEngine;
    use crate::progress::Progress;
    use std::net::TcpListener;

    #[test]
    fn a_delivery_that_arrives_with_the_connack_is_drained() {
        const CONNACK_AND_PUBLISH: &[u8] = b"\x20\x02\x01\x00\x30\x03\x00\x01t";
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let broker = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            socket.write_all(CONNACK_AND_PUBLISH).unwrap();
            socket
        });
        let connect = Connect {
            version: Version::V311,
            client_id: "subscriber",
            session: Session::Durable,
            user: None,
            password: None,
        };
        let (mut link, _) = Link::connect(address, None, connect).unwrap();
        let _socket = broker.join().unwrap();
        link.role = Role::Subscriber(Subscriber {
            version: Version::V311,
            has_timestamps: false,
        });

        let mut engine = MqttEngine::new(vec![link], 1, 1).unwrap();
        let mut progress = Progress::new("drain", true);
        engine
            .drain(1, Duration::from_secs(1), &mut progress)
            .unwrap();
        assert_eq!(engine.lost_count(), Some(0));
    }
}
