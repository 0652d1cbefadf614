//! One connection under load and the publishers and consumers on its channels.
//!
//! A publisher keeps pre-encoded messages in a buffer called its template. A batch is a range of
//! that template, and must be written completely before any other output. `now` is in nanoseconds
//! since the start of the benchmark.

use crate::BenchError;
use crate::connection::{Connection, fail_if_closed};
use crate::consumer::Consumer;
use crate::engine::RunStats;
use crate::publisher::Publisher;
use crate::wire::Kind;
use std::net::TcpStream;
use std::ops::Range;
use std::time::Duration;

/// The client that uses a channel.
#[derive(Debug)]
pub(crate) enum Role {
    Publisher(Publisher),
    Consumer(Consumer),
}

/// A non-blocking connection. The client on channel `n` is at index `n - 1` of `roles`.
#[derive(Debug)]
pub(crate) struct Link {
    connection: Connection,
    roles: Vec<Role>,
    /// The index of the publisher whose batch is being written, and the unwritten range of its
    /// template.
    batch: Option<(usize, Range<usize>)>,
    /// The index of the role that may begin the next batch. It rotates, so that publishers share
    /// the socket fairly.
    next_role_index: usize,
    /// Whether the last write filled the socket.
    is_write_blocked: bool,
}

impl Link {
    pub(crate) fn new(connection: Connection, roles: Vec<Role>) -> Result<Self, BenchError> {
        connection.set_nonblocking()?;
        Ok(Self {
            connection,
            roles,
            batch: None,
            next_role_index: 0,
            is_write_blocked: false,
        })
    }

    pub(crate) fn stream(&self) -> &TcpStream {
        self.connection.stream()
    }

    pub(crate) fn publishers(&self) -> impl Iterator<Item = &Publisher> {
        self.roles.iter().filter_map(|role| match role {
            Role::Publisher(publisher) => Some(publisher),
            Role::Consumer(_) => None,
        })
    }

    /// Reads once, and passes each frame to its channel. It is not an error if there is no input.
    pub(crate) fn read(&mut self, now: u64, stats: &mut RunStats) -> Result<(), BenchError> {
        let roles = &mut self.roles;
        self.connection.read(|frame, output| {
            // Channel 0 wraps to an index without a role, so connection methods take the `None`
            // arms.
            let index = usize::from(frame.channel.wrapping_sub(1));
            match roles.get_mut(index) {
                Some(Role::Consumer(consumer)) => consumer.handle(frame, now, output, stats),
                Some(Role::Publisher(publisher)) => publisher.handle(frame, now, stats),
                None if frame.kind == Kind::Method => fail_if_closed(frame),
                None => Ok(()),
            }
        })
    }

    pub(crate) fn wants_to_write(&self, now: u64, messages_max: u64) -> bool {
        self.batch.is_some()
            || self.connection.has_output()
            || self
                .publishers()
                .any(|publisher| publisher.sendable_count(now, messages_max) > 0)
    }

    /// Whether writing has to wait until the socket is writable.
    pub(crate) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked
    }

    /// Writes the pending output and then one batch of each publisher, until the socket is full. At
    /// most `messages_max` messages are published.
    pub(crate) fn write(
        &mut self,
        now: u64,
        mut messages_max: u64,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        self.is_write_blocked = false;
        self.write_batch()?;
        self.write_output()?;
        for _ in 0..self.roles.len() {
            if self.is_write_blocked {
                return Ok(());
            }
            let index = self.next_role_index;
            self.next_role_index = (index + 1) % self.roles.len();
            if let Some(Role::Publisher(publisher)) = self.roles.get_mut(index) {
                let messages = publisher.sendable_count(now, messages_max);
                if messages > 0 {
                    self.batch = Some((index, publisher.prepare_batch(messages, now)));
                    stats.published += messages;
                    messages_max = messages_max.saturating_sub(messages);
                    self.write_batch()?;
                }
            }
        }
        Ok(())
    }

    /// Returns when a rate limit allows the next message, as a time since the start of the
    /// benchmark.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.publishers().filter_map(Publisher::next_due).min()
    }

    /// Completes a partly sent message, and closes the connection normally.
    pub(crate) fn close(self) {
        let rest = if let Some((index, batch)) = &self.batch
            && let Some(Role::Publisher(publisher)) = self.roles.get(*index)
        {
            publisher.rest_of_message(batch.clone())
        } else {
            &[]
        };
        self.connection.close(rest);
    }

    fn write_batch(&mut self) -> Result<(), BenchError> {
        let Some((index, batch)) = &mut self.batch else {
            return Ok(());
        };
        let Some(Role::Publisher(publisher)) = self.roles.get(*index) else {
            return Ok(());
        };
        let bytes = publisher.bytes(batch.clone());
        match self.connection.send(bytes)? {
            Some(size) if size == bytes.len() => self.batch = None,
            Some(size) => {
                batch.start += size;
                self.is_write_blocked = true;
            }
            None => self.is_write_blocked = true,
        }
        Ok(())
    }

    fn write_output(&mut self) -> Result<(), BenchError> {
        if !self.is_write_blocked && self.connection.has_output() {
            self.connection.flush()?;
            self.is_write_blocked = self.connection.has_output();
        }
        Ok(())
    }
}
