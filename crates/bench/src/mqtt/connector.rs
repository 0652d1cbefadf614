//! Connects many clients concurrently, within limits on the rate and on open handshakes. Each
//! client can subscribe, and then stays connected or disconnects.

use super::options::Options;
use super::wire::{self, Connack, DISCONNECT, Session, kind};
use crate::BenchError;
use crate::connection::Connection;
use crate::engine::Activity;
use crate::histogram::Histogram;
use crate::numbers::{to_nanos, to_u64, to_usize};
use crate::progress::Progress;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// The maximum number of concurrent handshakes. It is below brokers' usual listen backlog of 100 or
/// more, because a client that finds the backlog full waits for a second.
const HANDSHAKES_MAX: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(30);
const EVENTS_PER_WAIT_MAX: usize = 256;

/// The number of clients, and what each of them does.
pub(crate) struct Plan<'a> {
    pub(crate) clients: u64,
    pub(crate) client_id: &'a dyn Fn(u64) -> String,
    pub(crate) session: Session,
    /// Returns a client's topic filters. Without any, the client sends no SUBSCRIBE.
    pub(crate) filters: &'a dyn Fn(u64) -> Vec<String>,
    /// Whether the clients keep their connections.
    pub(crate) stays_connected: bool,
    /// Whether the broker must already have each client's session.
    pub(crate) expects_session: bool,
}

/// The result of connecting all clients.
pub(crate) struct Outcome {
    /// The connections that were kept open.
    pub(crate) open_connections: Vec<TcpStream>,
    /// The number of clients that completed their handshake.
    pub(crate) done: u64,
    /// The clients that were refused, disconnected or not answered, or whose session was missing.
    pub(crate) refused: u64,
    /// The reason code of the last refusal.
    pub(crate) last_refusal_code: Option<u8>,
    /// The time from the start of a connection to its CONNACK.
    pub(crate) latency: Histogram,
}

/// The stage of a client's handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    Subscribing,
}

/// Whether an operation has finished, or must continue after the socket's next event.
enum Status {
    Complete,
    Pending,
}

enum ConnectionState {
    Open,
    ClosedByBroker,
}

struct Client {
    stream: TcpStream,
    number: u64,
    stage: Stage,
    started_at: Instant,
    input: Vec<u8>,
    output: Vec<u8>,
    written: usize,
}

struct Connector<'a> {
    options: &'a Options,
    plan: Plan<'a>,
    poll: OwnedFd,
    /// The clients whose handshake is in progress, by slot.
    slots: Vec<Option<Client>>,
    /// The indexes of the unused slots.
    free_slots: Vec<usize>,
    /// The number of clients that have started to connect.
    started_count: u64,
    outcome: Outcome,
}

/// Connects all clients of the plan.
pub(crate) fn run(
    options: &Options,
    plan: Plan<'_>,
    progress: &mut Progress,
) -> Result<Outcome, BenchError> {
    let mut connector = Connector {
        options,
        plan,
        poll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        slots: (0..HANDSHAKES_MAX).map(|_| None).collect(),
        free_slots: (0..HANDSHAKES_MAX).collect(),
        started_count: 0,
        outcome: Outcome {
            open_connections: Vec::new(),
            done: 0,
            refused: 0,
            last_refusal_code: None,
            latency: Histogram::new(),
        },
    };

    let start = Instant::now();
    let mut activity = Activity::new(connector.finished_count());
    let mut events = Vec::with_capacity(EVENTS_PER_WAIT_MAX);
    while connector.finished_count() < connector.plan.clients {
        let due = connector.due_count(start.elapsed());
        while connector.started_count < due && !connector.free_slots.is_empty() {
            connector.start_next_client()?;
        }
        connector.wait(&mut events, start.elapsed())?;
        for event in events.drain(..) {
            let data = event.data;
            connector.advance(to_usize(data.u64()));
        }
        activity.update(connector.finished_count());
        let has_open_handshakes = connector.free_slots.len() < HANDSHAKES_MAX;
        if activity.idle_for() >= TIMEOUT && has_open_handshakes {
            connector.abandon_handshakes();
        }
        let finished_count = connector.finished_count();
        progress.show_count(finished_count, Some(connector.plan.clients), "clients");
    }
    progress.end();
    Ok(connector.outcome)
}

impl Connector<'_> {
    fn finished_count(&self) -> u64 {
        self.outcome.done + self.outcome.refused
    }

    /// Returns how many clients the connection rate (`--ramp`) allows to have started after
    /// `elapsed`.
    fn due_count(&self, elapsed: Duration) -> u64 {
        let total = self.plan.clients;
        self.options.ramp.map_or(total, |per_second| {
            let due = u128::from(to_nanos(elapsed)) * u128::from(per_second) / 1_000_000_000;
            // The first client is due at once.
            u64::try_from(due + 1).unwrap_or(total).min(total)
        })
    }

    /// Waits until a socket is ready or the next client is due.
    fn wait(&mut self, events: &mut Vec<Event>, elapsed: Duration) -> Result<(), BenchError> {
        let mut wait = Duration::from_secs(1);
        if let Some(per_second) = self.options.ramp
            && self.started_count < self.plan.clients
        {
            let next = u128::from(self.started_count) * 1_000_000_000 / u128::from(per_second);
            let next = Duration::from_nanos(u64::try_from(next).unwrap_or(u64::MAX));
            if !self.free_slots.is_empty() {
                wait = wait.min(next.saturating_sub(elapsed));
            }
        }
        let timeout = Timespec::try_from(wait).unwrap_or_default();
        events.clear();
        match epoll::wait(&self.poll, spare_capacity(events), Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts the next client's connection and buffers its CONNECT. A slot must be free.
    fn start_next_client(&mut self) -> Result<(), BenchError> {
        let number = self.started_count;
        let started_at = Instant::now();
        self.started_count += 1;
        let stream = match self.connect() {
            Ok(stream) => stream,
            // If the first client fails, the address is probably wrong.
            Err(error) if number == 0 => {
                return Err(BenchError::Connect {
                    address: self.options.address.to_string(),
                    error,
                });
            }
            Err(_) => {
                self.outcome.refused += 1;
                return Ok(());
            }
        };

        let id = (self.plan.client_id)(number);
        let mut output = Vec::new();
        self.options
            .connect_packet(&id, self.plan.session)
            .encode(&mut output);
        let Some(slot) = self.free_slots.pop() else {
            return Ok(());
        };
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::ET;
        epoll::add(&self.poll, &stream, EventData::new_u64(to_u64(slot)), flags)?;
        if let Some(entry) = self.slots.get_mut(slot) {
            *entry = Some(Client {
                stream,
                number,
                stage: Stage::Connecting,
                started_at,
                input: Vec::new(),
                output,
                written: 0,
            });
        }
        Ok(())
    }

    /// Starts a TCP connection without waiting for it to be established.
    fn connect(&self) -> std::io::Result<TcpStream> {
        let family = if self.options.address.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
        match rustix::net::connect(&socket, &self.options.address) {
            Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Continues the handshake in `slot` after an event, and frees the slot if the handshake has
    /// succeeded or failed.
    fn advance(&mut self, slot: usize) {
        let Some(mut client) = self.slots.get_mut(slot).and_then(Option::take) else {
            return;
        };
        match self.continue_handshake(&mut client) {
            Ok(Status::Pending) => {
                if let Some(entry) = self.slots.get_mut(slot) {
                    *entry = Some(client);
                }
                return;
            }
            Ok(Status::Complete) => self.finish(client),
            Err(error) => {
                if let BenchError::Denied { code, .. } = error {
                    self.outcome.last_refusal_code = Some(code);
                }
                self.outcome.refused += 1;
            }
        }
        self.free_slots.push(slot);
    }

    /// Writes and reads as much as possible, and returns the status of the handshake.
    fn continue_handshake(&mut self, client: &mut Client) -> Result<Status, BenchError> {
        if matches!(client.flush()?, Status::Pending) {
            return Ok(Status::Pending);
        }
        let connection_state = client.fill()?;
        let input = std::mem::take(&mut client.input);
        let mut rest = &*input;
        while let Some(packet) = wire::split_packet(&mut rest)? {
            match (client.stage, packet.kind()) {
                (Stage::Connecting, kind::CONNACK) => {
                    let connack = Connack::parse(packet, self.options.version)?;
                    self.check_connack(client, connack)?;
                    let filters = (self.plan.filters)(client.number);
                    if filters.is_empty() {
                        return Ok(Status::Complete);
                    }
                    client.stage = Stage::Subscribing;
                    let names = filters.iter().map(String::as_str);
                    let version = self.options.version;
                    let qos = self.options.subscribe_qos;
                    let packet_id = 1;
                    wire::put_subscribe(&mut client.output, version, packet_id, names, qos);
                    client.flush()?;
                }
                (Stage::Subscribing, kind::SUBACK) => {
                    let codes = wire::suback_codes(packet, self.options.version)?;
                    return match codes.iter().find(|code| **code >= wire::FAILURE_CODE_MIN) {
                        None => Ok(Status::Complete),
                        Some(code) => Err(BenchError::Denied {
                            what: "SUBSCRIBE",
                            code: *code,
                        }),
                    };
                }
                _ => {}
            }
        }

        client.input = rest.to_vec();
        if matches!(connection_state, ConnectionState::ClosedByBroker) {
            return Err(BenchError::HungUp);
        }
        Ok(Status::Pending)
    }

    fn check_connack(&mut self, client: &Client, connack: Connack) -> Result<(), BenchError> {
        if connack.code != 0 {
            return Err(BenchError::Denied {
                what: "CONNECT",
                code: connack.code,
            });
        }
        if self.plan.expects_session && !connack.session_present {
            return Err(BenchError::Malformed("a CONNACK without Session Present"));
        }
        self.outcome
            .latency
            .record(to_nanos(client.started_at.elapsed()), 1);
        Ok(())
    }

    fn finish(&mut self, client: Client) {
        self.outcome.done += 1;
        if self.plan.stays_connected {
            // After an error the socket stays registered, which is harmless.
            let _ = epoll::delete(&self.poll, &client.stream);
            self.outcome.open_connections.push(client.stream);
        } else {
            // The send buffer has room for these two bytes, because the broker has just answered.
            let _ = Connection::write(&client.stream, DISCONNECT);
        }
    }

    /// Counts all unanswered clients as refused.
    fn abandon_handshakes(&mut self) {
        for (slot, entry) in self.slots.iter_mut().enumerate() {
            if entry.is_some() {
                *entry = None;
                self.outcome.refused += 1;
                self.free_slots.push(slot);
            }
        }
    }
}

impl Client {
    /// Writes as much of the pending output as the socket accepts.
    fn flush(&mut self) -> Result<Status, BenchError> {
        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            match Connection::write(&self.stream, rest) {
                Ok(Some(size)) => self.written += size,
                Ok(None) => return Ok(Status::Pending),
                // The TCP connection is still being established.
                Err(BenchError::Io(error)) if error.kind() == ErrorKind::NotConnected => {
                    return Ok(Status::Pending);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Status::Complete)
    }

    /// Reads the available input.
    fn fill(&mut self) -> Result<ConnectionState, BenchError> {
        let mut bytes = [0; 512];
        loop {
            match self.stream.read(&mut bytes) {
                Ok(0) => return Ok(ConnectionState::ClosedByBroker),
                Ok(size) => self.input.extend(bytes.iter().take(size)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Ok(ConnectionState::Open);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
