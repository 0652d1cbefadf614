//! Load over the RabbitMQ stream protocol: publishes to streams, then replays the first of them.
//!
//! Each body starts with the message's number, so that a reader can check the order. The broker
//! delivers messages in groups called *chunks*.

mod client;

use self::client::{Client, EMPTY_MAP, Frame, key};
use crate::BenchError;
use crate::cli::{self, usage_error};
use crate::engine::Counts;
use crate::meter::Meter;
use crate::numbers::{to_u64, to_usize};
use crate::progress::Progress;
use crate::report::{Row, render};

/// The start of a message: an AMQP 1.0 data section, whose size follows.
const DATA_SECTION: [u8; 4] = [0x00, 0x53, 0x75, 0xB0];

/// The initial credit of a subscription: the number of chunks that the broker may send ahead.
const CREDIT: u16 = 16;

const FRAME_BYTES_MAX: usize = 1 << 20;
/// The size of the key, version, publisher ID and message count of a `Publish` frame.
const PUBLISH_HEADER_BYTES: usize = 9;
/// The size of what precedes each published body: the publishing ID, the length and the data
/// section header.
const MESSAGE_OVERHEAD_BYTES: usize = 20;
/// The size of the number at the start of each body.
const NUMBER_BYTES: usize = 8;
const CHUNK_HEADER_BYTES: usize = 48;
const SUBSCRIPTION_ID: u8 = 0;
const OFFSET_TYPE_FIRST: u16 = 1;

const HELP: &str = "\
Publishes with confirms, to each stream in turn, then reads the first stream
from its start and checks the order. The columns are those of menzil bench amqp.";

/// Load a broker over the RabbitMQ stream protocol
#[derive(Debug, clap::Parser)]
#[command(name = "stream", after_help = HELP)]
pub(crate) struct Options {
    /// The broker's stream listener
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:5552")]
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
    /// Messages for each stream
    #[arg(long, value_name = "N", default_value = "5M", value_parser = cli::count_parser::<u64>(1, 1 << 40))]
    messages: u64,
    /// Body size
    #[arg(long, value_name = "BYTES", default_value = "100", value_parser = cli::size_parser(8, 1_000_000))]
    size: usize,
    /// Messages in each Publish frame
    #[arg(long, value_name = "N", default_value = "100", value_parser = cli::count_parser::<u64>(1, 10_000))]
    batch: u64,
    /// Unconfirmed messages
    #[arg(long, value_name = "N", default_value = "50k", value_parser = cli::count_parser::<u64>(1, 100_000))]
    window: u64,
    /// Number of streams
    #[arg(long, value_name = "N", default_value = "1", value_parser = cli::count_parser::<u8>(1, 255))]
    streams: u8,
    /// Connections that replay the first stream at once
    #[arg(long, value_name = "N", default_value = "1", value_parser = cli::count_parser::<u8>(1, 100))]
    readers: u8,
    /// Name the streams NAME.0, NAME.1 and so on, and keep them
    #[arg(long)]
    name: Option<String>,
    /// Run one phase; replay needs --name
    #[arg(long, value_name = "PHASE", value_parser = ["publish", "replay"])]
    only: Option<String>,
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
    if !options.includes_phase("publish") && options.name.is_none() {
        return usage_error("--only replay needs the --name of an earlier run");
    }
    if !options.includes_phase("replay") && options.readers > 1 {
        return usage_error("--readers has no effect with --only publish");
    }
    if options.batch > options.window {
        return usage_error("--batch must not exceed --window");
    }
    let message_bytes = options.size + MESSAGE_OVERHEAD_BYTES;
    let frame_bytes = PUBLISH_HEADER_BYTES + to_usize(options.batch) * message_bytes;
    if frame_bytes > FRAME_BYTES_MAX {
        return usage_error("a Publish frame would exceed 1 MiB; lower --batch or --size");
    }

    let prefix = options
        .name
        .clone()
        .unwrap_or_else(|| format!("bench.{:x}", fastrand::u64(..)));
    let names: Vec<_> = (0..options.streams)
        .map(|index| format!("{prefix}.{index}"))
        .collect();
    let rows = measure(&options, &names);
    if options.name.is_none() {
        let deleted = delete_streams(&options, &names);
        // An error of the run itself is the one to report.
        if rows.is_ok() {
            deleted?;
        }
    }
    render(&rows?, options.json)
}

fn delete_streams(options: &Options, names: &[String]) -> Result<(), BenchError> {
    let mut client = options.open()?;
    for name in names {
        client.call(Frame::request(key::DELETE).text(name), "Delete")?;
    }
    Ok(())
}

impl Options {
    fn includes_phase(&self, phase: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only == phase)
    }

    fn open(&self) -> Result<Client, BenchError> {
        Client::open(&self.connect, &self.user, &self.password, &self.vhost)
    }

    fn row(&self, phase: &str, meter: Meter, counts: Counts) -> Result<Row, BenchError> {
        let done = counts.confirmed + counts.delivered;
        let size = self.size;
        let batch = self.batch;
        let streams = self.streams;
        Ok(Row {
            load_description: format!("{size} B, {batch} per frame, streams: {streams}"),
            unit: "messages",
            completed: done,
            counts,
            body_bytes: Some(done * to_u64(size)),
            ..meter.stop()?.row(format!("stream {phase}"))
        })
    }
}

fn measure(options: &Options, names: &[String]) -> Result<Vec<Row>, BenchError> {
    let mut rows = Vec::new();
    if options.includes_phase("publish") {
        rows.push(publish(options, names)?);
    }
    if options.includes_phase("replay")
        && let Some(name) = names.first()
    {
        rows.push(replay(options, name)?);
    }
    Ok(rows)
}

/// Creates the streams, and declares a publisher for each. A publisher's ID is its stream's index.
fn create_streams(client: &mut Client, names: &[String]) -> Result<(), BenchError> {
    for (publisher, name) in (0..=u8::MAX).zip(names) {
        let create = Frame::request(key::CREATE).text(name).bytes(EMPTY_MAP);
        client.call(create, "Create (the stream must not exist)")?;
        let declare = Frame::request(key::DECLARE_PUBLISHER).bytes(&[publisher]);
        // An empty publisher name turns deduplication off.
        client.call(declare.text("").text(name), "DeclarePublisher")?;
    }
    Ok(())
}

fn publish(options: &Options, names: &[String]) -> Result<Row, BenchError> {
    let mut client = options.open()?;
    create_streams(&mut client, names)?;

    let size = u32::try_from(options.size).unwrap_or_default();
    // Each message begins with its length, which includes the 8-byte header of the data section.
    let head = [(size + 8).to_be_bytes(), DATA_SECTION, size.to_be_bytes()].concat();
    let padding = vec![b'm'; options.size - NUMBER_BYTES];
    let total = options.messages * u64::from(options.streams);
    let mut progress = Progress::new("publish", options.quiet);

    let meter = Meter::start_for_broker(options.pid, None)?;
    let mut sent = 0;
    let mut confirmed = 0;
    for first in (0..options.messages).step_by(to_usize(options.batch)) {
        let batch = options.batch.min(options.messages - first);
        for publisher in 0..options.streams {
            while sent + batch > confirmed + options.window {
                confirmed += read_confirms(&mut client)?;
            }
            let entries = u32::try_from(batch).unwrap_or_default().to_be_bytes();
            let mut frame = Frame::new(key::PUBLISH).bytes(&[publisher]).bytes(&entries);
            for number in (first..first + batch).map(u64::to_be_bytes) {
                // The number is both the publishing ID and the start of the body.
                frame = frame
                    .bytes(&number)
                    .bytes(&head)
                    .bytes(&number)
                    .bytes(&padding);
            }
            client.send(frame)?;
            sent += batch;
        }
        progress.show_count(confirmed, Some(total), "confirmed");
    }

    while confirmed < total {
        confirmed += read_confirms(&mut client)?;
    }
    progress.end();
    let counts = Counts {
        published: sent,
        confirmed,
        ..Counts::default()
    };
    options.row("publish", meter, counts)
}

/// Waits for the next frame, and returns how many messages it confirms.
fn read_confirms(client: &mut Client) -> Result<u64, BenchError> {
    match client.read_frame("confirms")? {
        // The publisher ID and a count take 5 bytes, and each publishing ID takes 8.
        (key::PUBLISH_CONFIRM, content) => Ok(to_u64(content.len().saturating_sub(5) / 8)),
        (key::PUBLISH_ERROR, [.., code]) => Err(BenchError::Denied {
            what: "Publish",
            code: *code,
        }),
        _ => Ok(0),
    }
}

/// Reads the stream with all readers at once. The row counts the deliveries to all of them.
fn replay(options: &Options, name: &str) -> Result<Row, BenchError> {
    let first = options.open()?;
    let others: Vec<Client> = (1..options.readers)
        .map(|_| options.open())
        .collect::<Result<_, _>>()?;
    let meter = Meter::start_for_broker(options.pid, None)?;
    let received = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for client in others {
            // Only the first reader prints progress.
            let quiet = true;
            threads.push(scope.spawn(move || read_stream(options, name, client, quiet)));
        }
        let mut received = read_stream(options, name, first, options.quiet)?;
        for thread in threads {
            received += thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok::<u64, BenchError>(received)
    })?;

    let counts = Counts {
        delivered: received,
        ..Counts::default()
    };
    let mut row = options.row("replay", meter, counts)?;
    if options.readers > 1 {
        row.load_description = format!("{}, readers: {}", row.load_description, options.readers);
        // The meter sees only this thread's share of the generator's work.
        row.generator = None;
    }
    Ok(row)
}

/// Reads the stream from its start, and returns the number of messages.
fn read_stream(
    options: &Options,
    name: &str,
    mut client: Client,
    quiet: bool,
) -> Result<u64, BenchError> {
    let mut progress = Progress::new("replay", quiet);
    let subscribe = Frame::request(key::SUBSCRIBE)
        .bytes(&[SUBSCRIPTION_ID])
        .text(name)
        .bytes(&OFFSET_TYPE_FIRST.to_be_bytes())
        .bytes(&CREDIT.to_be_bytes())
        .bytes(EMPTY_MAP);
    client.call(
        subscribe,
        "Subscribe (the stream NAME.0 of --name must exist)",
    )?;

    let mut received = 0;
    while received < options.messages {
        let (key::DELIVER, content) = client.read_frame("messages")? else {
            continue;
        };
        let (first, messages) =
            first_number_and_count(content).ok_or(BenchError::Malformed("a short chunk"))?;
        if first != received {
            return Err(BenchError::Misordered(messages));
        }
        received += messages;
        client.send(
            Frame::new(key::CREDIT)
                .bytes(&[SUBSCRIPTION_ID])
                .bytes(&1u16.to_be_bytes()),
        )?;
        progress.show_count(received, Some(options.messages), "received");
    }
    progress.end();
    Ok(received)
}

/// Returns the number in the first message of a `Deliver` frame, and the count of its messages.
/// Returns `None` if the frame is too short.
fn first_number_and_count(content: &[u8]) -> Option<(u64, u64)> {
    const MESSAGE_COUNT_OFFSET: usize = 4;
    // The first body follows its four-byte length and the eight-byte header of its data section.
    const FIRST_BODY_OFFSET: usize = CHUNK_HEADER_BYTES + 4 + 8;
    let (_subscription_id, chunk) = content.split_first()?;
    let messages = u32::from_be_bytes(*chunk.get(MESSAGE_COUNT_OFFSET..)?.first_chunk()?);
    let first = u64::from_be_bytes(*chunk.get(FIRST_BODY_OFFSET..)?.first_chunk()?);
    Some((first, messages.into()))
}
