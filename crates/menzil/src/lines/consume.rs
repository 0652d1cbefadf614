//! `menzil consume`.
//!
//! Invariant: a message is acknowledged only after its whole line has been written.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use futures_util::FutureExt as _;
use indicatif::ProgressBar;
use menzil_client::{
    ConnectOptions, Delivery, Event, Events, FieldValue, Message, Subscription, SubscriptionOptions,
};
use menzil_ctl::AmqpTarget;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::coop::unconstrained;

use super::notices::{self, note};
use super::output::Output;
use super::{AFTER_HELP, Format, Signals, block_on, broker, queue_name};
use crate::Failure;

/// It also limits a batch, and so the messages that share one sync of a file.
const PREFETCH: u16 = 1024;
/// How long an interrupted run waits for a write that has begun.
const GRACE: Duration = Duration::from_secs(2);
/// Both a consumer's argument and a header of each message of a stream.
const OFFSET: &str = "x-stream-offset";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Arguments {
    /// Queue or stream, which must exist
    #[arg(long, value_name = "NAME", value_parser = queue_name)]
    queue: String,
    /// Exit after N messages; otherwise run until Ctrl-C
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Where to start in a stream: first, last, next, an
    /// offset, an age such as 90s, 12h or 7D, or a time
    /// such as 2026-12-31T09:59:00Z [default: next]
    #[arg(long, value_name = "START", value_parser = start_offset, verbatim_doc_comment)]
    offset: Option<FieldValue>,
    #[arg(long, default_value = "text")]
    #[arg(help = "text (default): a line is a body. json: a line is\n\
                  {exchange, routing_key, properties, payload,\n\
                  payload_encoding}")]
    #[arg(hide_default_value = true, hide_possible_values = true)]
    format: Format,
    #[command(flatten)]
    server: AmqpTarget,
}

struct Printer {
    subscription: Subscription,
    output: Output,
    signals: Signals,
    is_interrupted: bool,
    events: Events,
    /// Whether a channel has ended, so that acknowledgements may be lost.
    has_lost_channel: bool,
    may_have_duplicates: bool,
    stream: Option<Stream>,
    /// Without `--offset`, the first message shows whether the source is a stream.
    possible_stream: Option<Stream>,
}

/// The progress in a stream. A subscription that reconnects would start at `--offset` again.
struct Stream {
    broker: ConnectOptions,
    /// Its offset follows the last message that was printed.
    options: SubscriptionOptions,
    /// What is left of `--count`, because a subscription's limit does not work on a stream.
    remaining: Option<u64>,
    /// The offset after the last message that was printed.
    next_offset: Option<i64>,
    has_skipped: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let broker = broker::options(&arguments.server, "menzil consume")?;
    let output = Output::new(arguments.format).map_err(|error| write_failure(&error))?;
    let mut options = SubscriptionOptions::new(&arguments.queue);
    options.prefetch = PREFETCH;
    // A kill or a lost connection must not use up the attempts of unwritten messages. The
    // argument also makes a leader's crash cancel the consumer, so that lost acks are noticed.
    options.arguments.insert("x-menzil-nack-on-close", true);
    if let Some(start) = &arguments.offset {
        options.arguments.insert(OFFSET, start.clone());
    }
    let progress = Stream {
        broker: broker.clone(),
        options: options.clone(),
        remaining: arguments.count,
        next_offset: None,
        has_skipped: false,
    };
    let (stream, possible_stream) = if arguments.offset.is_some() {
        (Some(progress), None)
    } else {
        options.limit = arguments.count;
        (None, Some(progress))
    };
    block_on(async {
        let mut signals = Signals::new()?;
        // With a handler, a file size limit is a write error, not a kill in the middle of a line.
        let _size_limit =
            signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map_err(Failure::new)?;
        let subscription = tokio::select! {
            result = Subscription::connect(broker, options) => result.map_err(Failure::new)?,
            () = signals.next() => return Ok(()),
        };
        tokio::spawn(notices::report(
            subscription.events(),
            ProgressBar::hidden(),
        ));
        let mut printer = Printer {
            events: subscription.events(),
            subscription,
            output,
            signals,
            is_interrupted: false,
            has_lost_channel: false,
            may_have_duplicates: false,
            stream,
            possible_stream,
        };
        let result = printer.print_all().await;
        let closed = printer.close().await;
        result.and(closed)
    })
}

impl Printer {
    async fn print_all(&mut self) -> Result<(), Failure> {
        while !self.is_interrupted && !self.has_reached_count() {
            tokio::select! {
                biased;
                () = self.signals.next() => self.is_interrupted = true,
                Some(event) = self.events.recv(), if self.stream.is_some() => {
                    if is_loss(&event) {
                        self.resume_stream().await;
                    }
                }
                next = self.subscription.recv() => match next.map_err(Failure::new)? {
                    Some(first) => self.print(first).await.map_err(|error| write_failure(&error))?,
                    None => break,
                },
            }
        }
        Ok(())
    }

    fn has_reached_count(&self) -> bool {
        (self.stream.as_ref()).is_some_and(|stream| stream.remaining == Some(0))
    }

    /// Waits until the broker is back, and subscribes after the last message that was printed.
    async fn resume_stream(&mut self) {
        let Some(stream) = &self.stream else { return };
        tokio::select! {
            _ = self.subscription.connected() => {}
            () = self.signals.next() => return self.is_interrupted = true,
        }
        self.replace_subscription(Subscription::start(
            stream.broker.clone(),
            stream.options.clone(),
        ));
    }

    /// Subscribes again at the first message, if it came from a stream. A message in a queue can
    /// have an offset too, but Menzil then refuses the subscription.
    async fn switch_to_stream(&mut self, first: &Message) -> bool {
        if let Some(mut stream) = self.possible_stream.take()
            && let Some(offset) = offset_of(first)
            && self.subscription.is_menzil()
        {
            stream.continue_at(offset);
            let connect = Subscription::connect(stream.broker.clone(), stream.options.clone());
            if let Ok(subscription) = connect.await {
                self.replace_subscription(subscription);
                self.stream = Some(stream);
                return true;
            }
        }
        false
    }

    fn replace_subscription(&mut self, subscription: Subscription) {
        self.subscription = subscription;
        self.events = self.subscription.events();
        let events = self.subscription.events();
        tokio::spawn(notices::report(events, ProgressBar::hidden()));
    }

    /// Prints `first` and the messages that have already arrived.
    async fn print(&mut self, first: Delivery) -> io::Result<()> {
        if self.switch_to_stream(&first.message).await {
            return Ok(());
        }
        let (mut acknowledgers, mut next) = (Vec::new(), Some(first));
        while let Some(mut delivery) = next.take() {
            delivery.hold_until_close();
            self.may_have_duplicates |=
                self.stream.is_none() && delivery.redelivered && self.has_lost_channel();
            let (message, acknowledger) = delivery.into_parts();
            self.output.push(&message)?;
            acknowledgers.push(acknowledger);
            if let Some(stream) = &mut self.stream {
                if let Some(offset) = offset_of(&message) {
                    // RabbitMQ also gives offsets to records that are not messages.
                    if self.subscription.is_menzil() {
                        stream.report_gap_before(offset);
                    }
                    stream.continue_at(offset.saturating_add(1));
                }
                stream.remaining = stream.remaining.map(|count| count.saturating_sub(1));
            }
            if !self.output.is_full() && !self.has_reached_count() {
                next = self.subscription.try_recv();
            }
        }
        let give_up = async {
            self.signals.next().await;
            self.is_interrupted = true;
            tokio::time::sleep(GRACE).await;
        };
        let result = tokio::select! {
            result = self.output.write() => result,
            () = give_up => Ok(()),
        };
        // The others return to the queue when the subscription closes.
        let written = acknowledgers.into_iter().take(self.output.take_written());
        for acknowledger in written {
            self.may_have_duplicates |= acknowledger.ack().is_err();
        }
        result
    }

    fn has_lost_channel(&mut self) -> bool {
        while let Some(Some(event)) = unconstrained(self.events.recv()).now_or_never() {
            self.has_lost_channel |= is_loss(&event);
        }
        self.has_lost_channel
    }

    /// Fails if a part of a stream was skipped, or if a run that ended by itself may have removed
    /// fewer messages than it printed.
    async fn close(&self) -> Result<(), Failure> {
        let problem = match (self.subscription.close().await, self.may_have_duplicates) {
            _ if self
                .stream
                .as_ref()
                .is_some_and(|stream| stream.has_skipped) =>
            {
                return Err(Failure::new(
                    "messages of the stream were skipped; read faster, or raise its retention limits",
                ));
            }
            // In a stream, an acknowledgement only grants credit.
            _ if self.stream.is_some() => return Ok(()),
            (Ok(()), false) => return Ok(()),
            (Err(error), false) => error.text,
            (_, true) => {
                "acknowledgements may have been lost with the channel; expect duplicates".to_owned()
            }
        };
        if !self.is_interrupted {
            return Err(Failure::new(problem));
        }
        note(&format!("warning: {problem}"));
        Ok(())
    }
}

impl Stream {
    fn report_gap_before(&mut self, offset: i64) {
        if let Some(first) = self.next_offset.filter(|next| *next < offset) {
            self.has_skipped = true;
            let last = offset - 1;
            note(&format!(
                "warning: skipped offsets {first} to {last}, which the stream did not deliver"
            ));
        }
    }

    fn continue_at(&mut self, offset: i64) {
        self.next_offset = Some(offset);
        self.options.arguments.insert(OFFSET, offset);
    }
}

fn offset_of(message: &Message) -> Option<i64> {
    let FieldValue::I64(offset) = message.properties.headers.as_ref()?.get(OFFSET)? else {
        return None;
    };
    Some(offset)
}

fn is_loss(event: &Event) -> bool {
    !matches!(event, Event::Connected { .. } | Event::ConnectFailed { .. })
}

fn start_offset(text: &str) -> Result<FieldValue, &'static str> {
    let is_age = (text.strip_suffix(['s', 'm', 'h', 'D', 'M', 'Y']))
        .is_some_and(|count| count.parse::<u32>().is_ok_and(|count| count > 0));
    if is_age || matches!(text, "first" | "last" | "next") {
        return Ok(text.into());
    }
    if let Ok(offset @ 0..) = text.parse::<i64>() {
        return Ok(offset.into());
    }
    let time = humantime::parse_rfc3339(text).ok();
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .map(|time| FieldValue::Timestamp(time.as_secs()))
        .ok_or(
            "expected first, last, next, an offset, an age such as 12h (units s m h D M Y), \
                or a UTC time such as 2026-12-31T09:59:00Z",
        )
}

fn write_failure(error: &io::Error) -> Failure {
    Failure::new(format!(
        "cannot write to standard output: {error}; unwritten messages stay in the queue, unless \
         it is auto-delete or, on RabbitMQ, their return exceeds its delivery limit"
    ))
}
