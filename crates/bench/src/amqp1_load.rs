//! The AMQP 1.0 load: one publisher and at most one consumer on a temporary queue.
//!
//! A message is either sent *settled*, in which case its receiver does not reply, or *unsettled*,
//! in which case the receiver replies with an *outcome* such as `accepted`. Link *credit* is the
//! number of messages that a receiver allows its sender to send.

mod client;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use menzil_amqp1_codec::{Value, code, write_descriptor, write_list, write_map, write_value};

use self::client::{Client, MAIN_HANDLE, Role, SettleMode, encode_to_vec, value_as_u32};
use crate::BenchError;
use crate::cli;
use crate::meter::Meter;
use crate::numbers::to_u64;
use crate::progress::Progress;
use crate::report::{Row, render};

/// The maximum number of messages by which the publisher may be ahead of the consumer.
const BACKLOG_MAX: u32 = 10_000;

/// The link credit of a consumer that receives settled messages.
const SETTLED_CREDIT: u32 = 2 * BACKLOG_MAX;
/// The link credit of a consumer that accepts each message.
const UNSETTLED_CREDIT: u32 = 200;

/// The maximum number of published messages that may await their outcome.
const UNCONFIRMED_MAX: u32 = 1000;

/// A count of received messages that is so high that the publisher never waits for the consumer.
const ALL_RECEIVED: u32 = u32::MAX;

const HELP: &str = "\
Scenarios, as those of the same names in menzil bench amqp:
  transient   One publisher and one consumer, settled messages
  manual-ack  The same, with each message accepted by the consumer
  confirm     Durable messages, up to 1,000 without an outcome

The queue is declared through RabbitMQ's /management address.";

/// Load a broker over AMQP 1.0
#[derive(Debug, clap::Parser)]
#[command(name = "amqp1", after_help = HELP)]
pub(crate) struct Options {
    /// The broker's AMQP listener
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:5672")]
    connect: String,
    /// User name
    #[arg(long, default_value = "guest")]
    user: String,
    /// Password
    #[arg(long, default_value = "guest")]
    password: String,
    /// Virtual host
    #[arg(long, default_value = "/")]
    vhost: String,
    /// The scenario to run, from the list below
    #[arg(long, value_name = "NAME", default_value = "transient", hide_possible_values = true, value_parser = ["transient", "manual-ack", "confirm"])]
    scenario: String,
    /// Number of messages
    #[arg(long, value_name = "N", default_value = "1M", value_parser = cli::count_parser::<u32>(1, 1 << 30))]
    messages: u32,
    /// Body size
    #[arg(long, value_name = "BYTES", default_value = "100", value_parser = cli::size_parser(4, 100_000))]
    size: usize,
    /// Declare a quorum queue
    #[arg(long)]
    quorum: bool,
    /// Report the CPU time and memory of this broker process
    #[arg(long)]
    pid: Option<u32>,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Do not print progress
    #[arg(long)]
    quiet: bool,
}

/// Runs the benchmark and returns the table or the JSON.
pub(crate) fn report(args: &[String]) -> Result<String, BenchError> {
    let (options, _) = cli::parse::<Options>(args)?;
    let address = format!("/queues/bench.{:x}", fastrand::u64(..));
    let kind = Value::string(if options.quorum { "quorum" } else { "classic" });
    let arguments = encode_to_vec(|out| write_map(out, [(Value::string("x-queue-type"), kind)]));
    let queue = encode_to_vec(|out| {
        write_map(
            out,
            [(Value::string("arguments"), Value::encoded(&arguments))],
        );
    });
    Client::open(&options)?.send_management_request("PUT", &address, Value::encoded(&queue))?;
    let row = measure(&options, &address);
    let deleted = Client::open(&options)
        .and_then(|client| client.send_management_request("DELETE", &address, Value::Null));
    let row = row?;
    deleted?;
    render(&[row], options.json)
}

fn measure(options: &Options, address: &str) -> Result<Row, BenchError> {
    let awaits_outcomes = options.scenario == "confirm";
    let accepts_each_message = options.scenario == "manual-ack";
    let mut publisher = Client::open(options)?;
    let mut consumer = Client::open(options)?;
    let publish_mode = SettleMode::unsettled_if(awaits_outcomes);
    let consume_mode = SettleMode::unsettled_if(accepts_each_message);
    publisher.attach(MAIN_HANDLE, Role::Sender, address, publish_mode)?;
    consumer.attach(MAIN_HANDLE, Role::Receiver, address, consume_mode)?;

    // The `confirm` scenario consumes nothing.
    let received = AtomicU32::new(if awaits_outcomes { ALL_RECEIVED } else { 0 });
    let meter = Meter::start_for_broker(options.pid, None)?;
    std::thread::scope(|scope| {
        let publishing =
            scope.spawn(|| publish(options, &mut publisher, awaits_outcomes, &received));
        let consumed = if awaits_outcomes {
            Ok(())
        } else {
            consume(options, &mut consumer, accepts_each_message, &received)
        };
        // Release the publisher, which would otherwise wait forever for a consumer that has failed.
        received.store(ALL_RECEIVED, Ordering::Relaxed);
        publishing
            .join()
            .unwrap_or(Err(BenchError::HungUp))
            .and(consumed)
    })?;

    let completed = u64::from(options.messages);
    Ok(Row {
        load_description: format!("{} B, AMQP 1.0", options.size),
        unit: "messages",
        completed,
        body_bytes: Some(completed * to_u64(options.size)),
        ..meter.stop()?.row(options.scenario.clone())
    })
}

/// Publishes all messages. Each body ends with its number, so that the consumer can check the
/// order.
fn publish(
    options: &Options,
    client: &mut Client,
    awaits_outcomes: bool,
    received: &AtomicU32,
) -> Result<(), BenchError> {
    let mut message = encode_to_vec(|out| {
        // The first field of the header section is `durable`.
        write_list(out, code::HEADER, &[Value::Bool(awaits_outcomes)]);
        write_descriptor(out, code::DATA);
        write_value(out, Value::Binary(&vec![b'm'; options.size]));
    });

    let mut progress = Progress::new("publish", options.quiet);
    let mut confirmed = 0;
    while client.sent < options.messages || (awaits_outcomes && confirmed < options.messages) {
        let is_window_full = awaits_outcomes && client.sent - confirmed >= UNCONFIRMED_MAX;
        let is_all_sent = client.sent == options.messages;
        let must_wait_for_broker = is_all_sent || is_window_full || !client.has_send_credit();
        if must_wait_for_broker {
            confirmed += read_accepted_count(client)?;
            progress.show_count(
                client.sent.into(),
                Some(options.messages.into()),
                "published",
            );
        } else if client.sent.saturating_sub(received.load(Ordering::Relaxed)) > BACKLOG_MAX {
            client.socket.flush()?;
            std::thread::sleep(Duration::from_millis(1));
        } else {
            if let Some(end) = message.last_chunk_mut() {
                *end = client.sent.to_be_bytes();
            }
            client.transfer(SettleMode::unsettled_if(awaits_outcomes), &message)?;
        }
    }
    progress.end();
    client.socket.flush()
}

/// Waits for the next frame, and returns how many messages it accepts.
fn read_accepted_count(client: &mut Client) -> Result<u32, BenchError> {
    let (code::DISPOSITION, mut fields, _) = client.read_frame("credit or outcomes")? else {
        return Ok(0);
    };
    let [_, first, last] = fields.fields().map(value_as_u32);
    // The outcome follows the fields `role`, `first`, `last` and `settled`.
    fields.nth(3);
    if !matches!(fields.next_composite(), Ok(Some((Some(code::ACCEPTED), _)))) {
        return Err(BenchError::Malformed("an outcome other than accepted"));
    }
    match (first, last) {
        (Some(first), Some(last)) => Ok(last.saturating_sub(first) + 1),
        _ => Ok(1),
    }
}

/// Receives all messages and checks their order. The consumer shares its progress with the
/// publisher through `received`.
fn consume(
    options: &Options,
    client: &mut Client,
    accepts_each_message: bool,
    received: &AtomicU32,
) -> Result<(), BenchError> {
    let credit = if accepts_each_message {
        UNSETTLED_CREDIT
    } else {
        SETTLED_CREDIT
    };
    // Credit is renewed and progress is reported at this interval, which is short enough that
    // neither the broker nor the publisher has to wait.
    let messages_per_renewal = credit.min(BACKLOG_MAX / 2) / 2;
    client.grant_credit(MAIN_HANDLE, credit)?;
    while client.received < options.messages {
        let expected = client.received.to_be_bytes();
        let (code::TRANSFER, mut fields, message) = client.read_frame("messages")? else {
            continue;
        };
        if !message.ends_with(&expected) {
            return Err(BenchError::Misordered(1));
        }
        if accepts_each_message {
            // The delivery-id follows the handle.
            let Ok(Some(id)) = fields
                .next_number()
                .and_then(|_handle| fields.next_number())
            else {
                return Err(BenchError::Malformed("a transfer without a delivery-id"));
            };
            client.accept(id)?;
        }
        if client.received.is_multiple_of(messages_per_renewal) {
            client.grant_credit(MAIN_HANDLE, credit)?;
            received.store(client.received, Ordering::Relaxed);
        }
    }
    client.socket.flush()
}
