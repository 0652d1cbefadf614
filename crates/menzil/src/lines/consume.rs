//! `menzil consume`: prints the messages of a queue or stream, one on each line.
//!
//! Invariant: a message is acknowledged only after its whole line has been written.

use std::io;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use indicatif::ProgressBar;
use menzil_client::{Delivery, Event, Events, FieldValue, Subscription, SubscriptionOptions};
use menzil_ctl::AmqpTarget;
use menzil_parse::time;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::coop::unconstrained;

use super::notices::{self, print_notice};
use super::output::Output;
use super::{AFTER_HELP, Format, Signals, block_on, broker, queue_name};
use crate::Failure;

/// The prefetch count. It also limits how many messages are written and synced in one batch.
const PREFETCH: u16 = 1024;
/// How long the command waits after a signal for a write that has already begun.
const WRITE_GRACE_PERIOD: Duration = Duration::from_secs(2);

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
    #[arg(long, value_name = "START", value_parser = parse_start_offset, verbatim_doc_comment)]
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

/// Writes deliveries to standard output, and then acknowledges them.
struct Printer {
    subscription: Subscription,
    output: Output,
    signals: Signals,
    is_interrupted: bool,
    events: Events,
    /// Whether a channel has ended, so that acknowledgements may be lost.
    has_lost_channel: bool,
    /// Whether a printed message may be, or may already have been, delivered a second time.
    may_have_duplicates: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let broker = broker::resolve_options(&arguments.server, "menzil consume")?;
    let output = Output::new(arguments.format).map_err(|error| write_failure(&error))?;
    let mut options = SubscriptionOptions::new(&arguments.queue);
    options.prefetch = PREFETCH;
    // With this argument, messages that are requeued after the process is killed or disconnected do
    // not count towards the delivery limit. It also makes the crash of a cluster leader cancel the
    // consumer, so that the command notices lost acknowledgements.
    options.arguments.insert("x-menzil-nack-on-close", true);
    if let Some(start) = &arguments.offset {
        options.arguments.insert("x-stream-offset", start.clone());
    }
    options.limit = arguments.count;
    options.on_stream_gap = Some(|gap| print_notice(&format!("warning: {gap}")));
    block_on(async {
        let mut signals = Signals::new()?;
        // While SIGXFSZ has a handler, exceeding the file size limit fails the write instead of
        // killing the process in the middle of a line.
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
        };
        let result = printer.print_all().await;
        let closed = printer.close().await;
        result.and(closed)
    })
}

impl Printer {
    async fn print_all(&mut self) -> Result<(), Failure> {
        while !self.is_interrupted {
            tokio::select! {
                biased;
                () = self.signals.next() => self.is_interrupted = true,
                next = self.subscription.recv() => match next.map_err(Failure::new)? {
                    Some(first) => self.print(first).await.map_err(|error| write_failure(&error))?,
                    None => break,
                },
            }
        }
        Ok(())
    }

    /// Prints `first` and the messages that have already arrived.
    async fn print(&mut self, first: Delivery) -> io::Result<()> {
        let mut acknowledgers = Vec::new();
        let mut next = Some(first);
        while let Some(mut delivery) = next.take() {
            // By default, dropping a delivery requeues it, which uses up a delivery attempt. An
            // unwritten message instead stays unacknowledged until the channel closes.
            delivery.hold_until_close();
            self.may_have_duplicates |= delivery.redelivered && self.has_lost_channel();
            let (message, acknowledger) = delivery.into_parts();
            self.output.push(&message)?;
            acknowledgers.push(acknowledger);
            if !self.output.is_full() {
                next = self.subscription.try_recv();
            }
        }

        let grace_period_after_signal = async {
            self.signals.next().await;
            self.is_interrupted = true;
            tokio::time::sleep(WRITE_GRACE_PERIOD).await;
        };
        let result = tokio::select! {
            result = self.output.write() => result,
            () = grace_period_after_signal => Ok(()),
        };
        // Acknowledge only the written messages. The rest are requeued when the subscription
        // closes.
        let written = acknowledgers.into_iter().take(self.output.take_written());
        for acknowledger in written {
            self.may_have_duplicates |= acknowledger.ack().is_err();
        }
        result
    }

    /// Reads the pending connection events, and returns whether a channel has ever been lost.
    fn has_lost_channel(&mut self) -> bool {
        // `unconstrained` keeps Tokio's cooperative scheduling from hiding an event that is ready.
        while let Some(Some(event)) = unconstrained(self.events.recv()).now_or_never() {
            self.has_lost_channel |= indicates_channel_loss(&event);
        }
        self.has_lost_channel
    }

    /// Closes the subscription. It fails if messages of a stream may have been skipped, or if
    /// printed messages may be delivered again. After a signal, the second case is only a warning.
    async fn close(&self) -> Result<(), Failure> {
        let close_result = self.subscription.close().await;
        if self.subscription.has_stream_gap() {
            return Err(Failure::new(
                "the output may lack messages of the stream; see the warnings above",
            ));
        }
        // In a stream, an acknowledgement only grants credit, so its loss causes no duplicates.
        if self.subscription.is_stream() {
            return Ok(());
        }

        let problem = match (close_result, self.may_have_duplicates) {
            (Ok(()), false) => return Ok(()),
            (Err(error), false) => error.text,
            (_, true) => {
                "acknowledgements may have been lost with the channel; expect duplicates".to_owned()
            }
        };
        if !self.is_interrupted {
            return Err(Failure::new(problem));
        }
        print_notice(&format!("warning: {problem}"));
        Ok(())
    }
}

fn indicates_channel_loss(event: &Event) -> bool {
    !matches!(event, Event::Connected { .. } | Event::ConnectFailed { .. })
}

fn parse_start_offset(text: &str) -> Result<FieldValue, &'static str> {
    const EXPECTED: &str = "expected first, last, next, an offset, an age such as 12h \
                            (units s m h D M Y), or a UTC time such as 2026-12-31T09:59:00Z";

    // An age in the syntax of `x-max-age` is passed on as text, so that the broker evaluates it
    // with its own clock.
    let is_age = text
        .strip_suffix(['s', 'm', 'h', 'D', 'M', 'Y'])
        .is_some_and(|count| count.parse::<u32>().is_ok_and(|count| count > 0));
    if is_age || matches!(text, "first" | "last" | "next") {
        return Ok(text.into());
    }
    if let Ok(offset @ 0..) = text.parse::<i64>() {
        return Ok(offset.into());
    }

    let options = time::Options {
        number_is_time: false,
        ..time::Options::now()
    };
    let time_ms = time::parse(text, &options).map_err(|_| EXPECTED)?;
    let seconds = u64::try_from(time_ms.div_euclid(1000)).map_err(|_| EXPECTED)?;
    Ok(FieldValue::Timestamp(seconds))
}

fn write_failure(error: &io::Error) -> Failure {
    Failure::new(format!(
        "cannot write to standard output: {error}; unwritten messages stay in the queue, unless \
         it is auto-delete or, on RabbitMQ, their return exceeds its delivery limit"
    ))
}
