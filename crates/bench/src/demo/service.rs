//! An AMQP client of the demo. It publishes JSON on channel 1, with confirms, and has one further
//! channel for each consumer.
//!
//! The client works in ticks: once every [`TICK`], it handles some deliveries and publishes new
//! messages.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::{TICK, now};
use crate::BenchError;
use crate::connection::{Connection, fail_if_closed};
use crate::numbers::to_u64;
use crate::uri::Target;
use crate::wire::{self, FieldReader, Frame, Kind, id};

const PUBLISHING_CHANNEL: u16 = 1;
const PREFETCH: u16 = 20;
/// Only the start of a larger body is kept. The demo's own bodies are far smaller.
const BODY_BYTES_MAX: usize = 4096;
/// The property flags of every published message: `content_type`, `headers`, `delivery_mode`,
/// `message_id`, `timestamp` and `app_id`.
const PROPERTY_FLAGS: u16 = 1 << 15 | 1 << 13 | 1 << 12 | 1 << 7 | 1 << 6 | 1 << 3;

/// One application of the online shop that the demo simulates.
pub(super) struct Service {
    /// The connection name.
    pub(super) name: &'static str,
    /// The queues that the service consumes from. A repeated name gives a queue several consumers.
    pub(super) queues: &'static [&'static str],
    /// The maximum number of deliveries that the service handles in one tick.
    pub(super) capacity: usize,
    /// Handles the body of a delivery, and appends any messages to publish. A body that is not JSON
    /// is passed as `null`.
    pub(super) handle: fn(&Value, &mut Vec<Message>) -> Outcome,
    /// Appends the messages that the service publishes on its own in one tick.
    pub(super) produce: fn(&mut Vec<Message>),
}

/// How a delivery is settled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Ack,
    Requeue,
    Reject,
}

/// A message to publish.
pub(super) struct Message {
    pub(super) exchange: &'static str,
    pub(super) routing_key: &'static str,
    pub(super) delay: Option<Duration>,
    pub(super) body: Value,
}

struct Delivery {
    channel: u16,
    tag: u64,
    body: Vec<u8>,
    /// Body bytes that have not arrived; `None` before the content header.
    missing_bytes: Option<u64>,
}

impl Service {
    /// Connects, and works until the connection fails.
    pub(super) fn run(&self, address: SocketAddr) -> Result<Infallible, BenchError> {
        let mut connection = self.connect(address)?;
        let mut deliveries = VecDeque::new();
        loop {
            connection.flush()?;
            thread::sleep(TICK);
            connection.read(|frame, _| receive(frame, &mut deliveries))?;
            // Produce nothing while the broker is not reading, so that the output buffer stays
            // bounded.
            if connection.has_output() {
                continue;
            }
            let mut messages = Vec::new();
            for _ in 0..self.capacity {
                let Some(delivery) = deliveries.pop_front_if(|delivery| delivery.is_complete())
                else {
                    break;
                };
                let body = serde_json::from_slice(&delivery.body).unwrap_or_default();
                delivery.settle((self.handle)(&body, &mut messages), connection.output());
            }
            (self.produce)(&mut messages);
            for message in messages {
                message.put(self.name, connection.output());
            }
        }
    }

    fn connect(&self, address: SocketAddr) -> Result<Connection, BenchError> {
        let target = Target::parse(&format!("amqp://{address}")).map_err(BenchError::Usage)?;
        let properties = [("product", "menzil-demo"), ("connection_name", self.name)];
        let mut connection = Connection::open_with_properties(&target, &properties)?;
        connection.call(id::CONFIRM_SELECT, id::CONFIRM_SELECT_OK, |out| {
            out.push(wire::NO_FLAGS);
        })?;
        let consumers = (PUBLISHING_CHANNEL + 1..).zip(self.queues);

        // Waiting for a reply discards deliveries, so all channels are opened first.
        for (channel, _) in consumers.clone() {
            connection.open_channel(channel)?;
        }
        for (channel, queue) in consumers {
            connection.queue_method(channel, id::BASIC_QOS, |out| {
                out.extend_from_slice(&[0; 4]); // No prefetch size.
                out.extend_from_slice(&PREFETCH.to_be_bytes());
                out.push(wire::NO_FLAGS);
            });
            connection.queue_method(channel, id::BASIC_CONSUME, |out| {
                out.extend_from_slice(wire::RESERVED);
                wire::put_short_string(out, queue);
                wire::put_short_string(
                    out,
                    &format!("{}-{}", self.name, channel - PUBLISHING_CHANNEL),
                );
                out.push(wire::NO_FLAGS);
                wire::put_length_prefixed(out, |_| ()); // No arguments.
            });
        }
        connection.set_nonblocking()?;
        Ok(connection)
    }
}

/// Starts or continues a delivery with `frame`. The prefetch count bounds the length of
/// `deliveries`.
fn receive(frame: Frame<'_>, deliveries: &mut VecDeque<Delivery>) -> Result<(), BenchError> {
    let mut fields = FieldReader(frame.payload);
    let latest = deliveries
        .iter_mut()
        .rfind(|delivery| delivery.channel == frame.channel);
    match (frame.kind, latest) {
        (Kind::Method, _) if fields.method() == Some(id::BASIC_DELIVER) => {
            let tag = fields.short_string().and_then(|_consumer_tag| fields.u64());
            deliveries.push_back(Delivery {
                channel: frame.channel,
                tag: tag.ok_or(BenchError::Malformed("a truncated basic.deliver"))?,
                body: Vec::new(),
                missing_bytes: None,
            });
        }
        (Kind::Method, _) => fail_if_closed(frame)?,
        (Kind::Header, Some(delivery)) => {
            delivery.missing_bytes = fields.u32().and_then(|_class_and_weight| fields.u64());
        }
        (Kind::Body, Some(delivery)) => {
            let free_bytes = BODY_BYTES_MAX - delivery.body.len();
            delivery.body.extend(frame.payload.iter().take(free_bytes));
            let size = to_u64(frame.payload.len());
            delivery.missing_bytes = delivery
                .missing_bytes
                .map(|bytes| bytes.saturating_sub(size));
        }
        (Kind::Header | Kind::Body | Kind::Heartbeat, _) => {}
    }
    Ok(())
}

impl Delivery {
    fn is_complete(&self) -> bool {
        self.missing_bytes == Some(0)
    }

    fn settle(&self, outcome: Outcome, out: &mut Vec<u8>) {
        if outcome == Outcome::Ack {
            let multiple = false;
            return wire::put_ack(out, self.channel, self.tag, multiple);
        }
        wire::put_method(out, self.channel, id::BASIC_REJECT, |out| {
            out.extend_from_slice(&self.tag.to_be_bytes());
            out.push(u8::from(outcome == Outcome::Requeue));
        });
    }
}

impl Message {
    fn put(&self, app_id: &str, out: &mut Vec<u8>) {
        let body = self.body.to_string();
        wire::put_method(out, PUBLISHING_CHANNEL, id::BASIC_PUBLISH, |out| {
            out.extend_from_slice(wire::RESERVED);
            wire::put_short_string(out, self.exchange);
            wire::put_short_string(out, self.routing_key);
            out.push(wire::NO_FLAGS);
        });
        wire::put_frame(out, wire::FRAME_HEADER, PUBLISHING_CHANNEL, |out| {
            out.extend_from_slice(&wire::CLASS_BASIC.to_be_bytes());
            out.extend_from_slice(wire::RESERVED);
            out.extend_from_slice(&to_u64(body.len()).to_be_bytes());
            out.extend_from_slice(&PROPERTY_FLAGS.to_be_bytes());
            wire::put_short_string(out, "application/json");
            wire::put_length_prefixed(out, |table| self.put_headers(table));
            out.push(wire::PERSISTENT);
            wire::put_short_string(out, &format!("{:016x}", fastrand::u64(..)));
            out.extend_from_slice(&now().as_secs().to_be_bytes());
            wire::put_short_string(out, app_id);
        });
        wire::put_frame(out, wire::FRAME_BODY, PUBLISHING_CHANNEL, |out| {
            out.extend_from_slice(body.as_bytes());
        });
    }

    fn put_headers(&self, table: &mut Vec<u8>) {
        wire::put_text_entry(table, "schema-version", "2");
        if let Some(region) = self.body.get("region").and_then(Value::as_str) {
            wire::put_text_entry(table, "region", region);
        }
        if let Some(delay) = self.delay {
            wire::put_text_entry(table, "x-delay", &delay.as_millis().to_string());
        }
    }
}
