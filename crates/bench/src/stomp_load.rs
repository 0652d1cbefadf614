//! The STOMP 1.2 load: one publisher and one consumer on a temporary queue.

use std::io::Write as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::BenchError;
use crate::blocking::Socket;
use crate::cli;
use crate::meter::Meter;
use crate::numbers::to_u64;
use crate::progress::Progress;
use crate::report::{Row, render};

/// The maximum number of messages by which the publisher may be ahead of the consumer.
const BACKLOG_MAX: u32 = 10_000;
/// The maximum number of published messages that may await their receipt.
const UNCONFIRMED_MAX: u32 = 1000;
/// A count of received messages that is so high that the publisher never waits for the consumer.
const ALL_RECEIVED: u32 = u32::MAX;

const HELP: &str = "\
Scenarios, as those of the same names in menzil bench amqp:
  transient   One publisher and one consumer with ack:auto
  manual-ack  The same, with an ACK for each message and a prefetch of 200
  confirm     Persistent messages, up to 1,000 without a receipt";

/// Load a broker over STOMP
#[derive(Debug, clap::Parser)]
#[command(name = "stomp", after_help = HELP)]
pub(crate) struct Options {
    /// The broker's STOMP listener
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:61613")]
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

/// Runs the load and returns the table or the JSON.
pub(crate) fn report(args: &[String]) -> Result<String, BenchError> {
    let (options, _) = cli::parse::<Options>(args)?;
    let destination_header = format!("destination:/queue/bench.{:x}", fastrand::u64(..));
    let mut publisher = connect(&options)?;
    let mut consumer = connect(&options)?;
    subscribe(&options, &mut consumer, &destination_header)?;

    let awaits_receipts = options.scenario == "confirm";
    let acknowledges = options.scenario == "manual-ack";
    // The `confirm` scenario consumes nothing, so its publisher must not wait for the consumer.
    let received = AtomicU32::new(if awaits_receipts { ALL_RECEIVED } else { 0 });
    let meter = Meter::start_for_broker(options.pid, None)?;
    std::thread::scope(|scope| {
        let publishing = scope.spawn(|| {
            publish(
                &options,
                &mut publisher,
                &destination_header,
                awaits_receipts,
                &received,
            )
        });
        let consumed = if awaits_receipts {
            Ok(())
        } else {
            consume(&options, &mut consumer, acknowledges, &received)
        };
        // Release the publisher, which would otherwise wait forever for a consumer that has failed.
        received.store(ALL_RECEIVED, Ordering::Relaxed);
        let published = publishing.join().unwrap_or(Err(BenchError::HungUp));
        published.and(consumed)
    })?;

    let done = u64::from(options.messages);
    let row = Row {
        load_description: format!("{} B, STOMP", options.size),
        unit: "messages",
        completed: done,
        body_bytes: Some(done * to_u64(options.size)),
        ..meter.stop()?.row(options.scenario.clone())
    };
    render(&[row], options.json)
}

fn connect(options: &Options) -> Result<Socket, BenchError> {
    let mut socket = Socket::connect(&options.connect, 61613)?;
    let [user, password, vhost] =
        [&options.user, &options.password, &options.vhost].map(|text| text.replace('\\', r"\\"));
    let head = format!("accept-version:1.2\nlogin:{user}\npasscode:{password}\nhost:{vhost}");
    socket.write(format!("CONNECT\n{head}\n\n\0").as_bytes())?;
    expect_frame(&mut socket, "CONNECTED")?;
    Ok(socket)
}

fn subscribe(
    options: &Options,
    socket: &mut Socket,
    destination_header: &str,
) -> Result<(), BenchError> {
    // In the `confirm` scenario the consumer reads no messages. It subscribes only so that the
    // auto-delete queue is deleted when the consumer disconnects.
    let ack_headers = match options.scenario.as_str() {
        "confirm" => "ack:client\nprefetch-count:1",
        "manual-ack" => "ack:client-individual\nprefetch-count:200",
        _ => "ack:auto",
    };
    let frame = format!(
        "SUBSCRIBE\n{destination_header}\nauto-delete:true\nid:0\n{ack_headers}\nreceipt:0\n\n\0"
    );
    socket.write(frame.as_bytes())?;
    expect_frame(socket, "RECEIPT").map(drop)
}

/// Reads the next frame, and fails unless its command is `command`. The frame ends at the first
/// NUL, because no body in this benchmark contains one.
fn expect_frame<'a>(socket: &'a mut Socket, command: &str) -> Result<&'a [u8], BenchError> {
    let frame = socket.read_until_nul(command)?.trim_ascii_start();
    if frame.starts_with(command.as_bytes()) {
        return Ok(frame);
    }
    let text = String::from_utf8_lossy(frame);
    let (_, detail) = text.split_once("\n\n").unwrap_or_default();
    let reason = format!("the broker sent no {command}: {}", detail.escape_debug());
    Err(std::io::Error::other(reason).into())
}

/// Encodes the low 28 bits of a message's number as the last four bytes of its body. Each byte has
/// its high bit set, so that none is NUL.
fn encode_number(number: u32) -> [u8; 4] {
    [0, 7, 14, 21].map(|shift| (number >> shift).to_le_bytes()[0] | 0x80)
}

fn publish(
    options: &Options,
    socket: &mut Socket,
    destination_header: &str,
    awaits_receipts: bool,
    received: &AtomicU32,
) -> Result<(), BenchError> {
    let head = format!(
        "SEND\n{destination_header}\ncontent-length:{}\n",
        options.size
    );
    let filler = vec![b'm'; options.size - 4];
    let mut progress = Progress::new("publish", options.quiet);
    let mut frame = Vec::new();
    let mut sent = 0;
    let mut confirmed = 0;
    while sent < options.messages || (awaits_receipts && confirmed < sent) {
        let is_window_full = awaits_receipts && sent - confirmed == UNCONFIRMED_MAX;
        if sent == options.messages || is_window_full {
            // Read many receipts before sending again, so that the next messages share a write.
            for _ in 0..(sent - confirmed).min(UNCONFIRMED_MAX / 4) {
                expect_frame(socket, "RECEIPT")?;
                confirmed += 1;
            }
            progress.show_count(sent.into(), Some(options.messages.into()), "published");
        } else if sent.saturating_sub(received.load(Ordering::Relaxed)) > BACKLOG_MAX {
            socket.flush()?;
            std::thread::sleep(Duration::from_millis(1));
        } else {
            frame.clear();
            frame.extend_from_slice(head.as_bytes());
            if sent == 0 {
                // Only the first SEND declares the queue.
                frame.extend_from_slice(b"auto-delete:true\n");
            }
            if awaits_receipts {
                write!(frame, "persistent:true\nreceipt:{sent}\n")?;
            }
            for part in [&b"\n"[..], &filler, &encode_number(sent), b"\0"] {
                frame.extend_from_slice(part);
            }
            socket.write(&frame)?;
            sent += 1;
        }
    }
    progress.end();
    socket.flush()
}

/// Receives all messages and checks their order. The consumer shares its progress with the
/// publisher through `received`.
fn consume(
    options: &Options,
    socket: &mut Socket,
    acknowledges: bool,
    received: &AtomicU32,
) -> Result<(), BenchError> {
    let mut ack = Vec::new();
    for number in 0..options.messages {
        let message = expect_frame(socket, "MESSAGE")?;
        if !message.ends_with(&encode_number(number)) {
            return Err(BenchError::Misordered(1));
        }
        if acknowledges {
            let mut lines = message.split(|byte| *byte == b'\n');
            let id = lines
                .find_map(|line| line.strip_prefix(b"ack:"))
                .ok_or(BenchError::Malformed("a MESSAGE without an ack header"))?;
            ack.clear();
            for part in [&b"ACK\nid:"[..], id, b"\n\n\0"] {
                ack.extend_from_slice(part);
            }
            socket.write(&ack)?;
        }
        if number.is_multiple_of(BACKLOG_MAX / 10) {
            received.store(number, Ordering::Relaxed);
        }
    }
    socket.flush()
}
