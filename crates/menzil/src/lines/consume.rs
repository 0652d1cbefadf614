//! `menzil consume`.
//!
//! Invariant: a message is acknowledged only after its whole line has been written.

use std::io;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use indicatif::ProgressBar;
use menzil_client::{Delivery, Event, Events, Subscription, SubscriptionOptions};
use tokio::task::coop::unconstrained;

use super::notices::{self, note};
use super::output::Output;
use super::{AFTER_HELP, Broker, Format, Signals, block_on, short_string};
use crate::Failure;

/// It also limits a batch, and so the messages that share one sync of a file.
const PREFETCH: u16 = 1024;
/// How long an interrupted run waits for a write that has begun.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: Broker,
    /// Queue, which must exist
    #[arg(long, value_name = "NAME", value_parser = short_string)]
    queue: String,
    /// Exit after N messages; otherwise run until Ctrl-C
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[arg(long, default_value = "text")]
    #[arg(help = "text (default): a line is a body. json: a line is\n\
                  {exchange, routing_key, properties, payload,\n\
                  payload_encoding}")]
    #[arg(hide_default_value = true, hide_possible_values = true)]
    format: Format,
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
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let broker = arguments.broker.options("menzil consume")?;
    if arguments.queue.is_empty() {
        return Err(Failure::usage("--queue is empty: name a queue"));
    }
    let output = Output::new(arguments.format).map_err(|error| write_failure(&error))?;
    let mut options = SubscriptionOptions::new(&arguments.queue);
    options.prefetch = PREFETCH;
    options.limit = arguments.count;
    block_on(async {
        let mut signals = Signals::new()?;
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
        let (mut acknowledgers, mut next) = (Vec::new(), Some(first));
        while let Some(delivery) = next.take() {
            self.may_have_duplicates |= delivery.redelivered && self.has_lost_channel();
            let (message, acknowledger) = delivery.into_parts();
            self.output.push(&message)?;
            acknowledgers.push(acknowledger);
            if !self.output.is_full() {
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
        // The others are dropped, which requeues them.
        let written = acknowledgers.into_iter().take(self.output.take_written());
        for acknowledger in written {
            self.may_have_duplicates |= acknowledger.ack().is_err();
        }
        result
    }

    fn has_lost_channel(&mut self) -> bool {
        while let Some(Some(event)) = unconstrained(self.events.recv()).now_or_never() {
            let is_loss = !matches!(event, Event::Connected { .. } | Event::ConnectFailed { .. });
            self.has_lost_channel |= is_loss;
        }
        self.has_lost_channel
    }

    /// Fails if a run that ended by itself may have removed fewer messages than it printed.
    async fn close(&self) -> Result<(), Failure> {
        let problem = match (self.subscription.close().await, self.may_have_duplicates) {
            (Ok(()), false) => return Ok(()),
            (Err(error), false) => error.text,
            (_, true) => {
                "acknowledgements were lost with the connection; expect duplicates".to_owned()
            }
        };
        if !self.is_interrupted {
            return Err(Failure::new(problem));
        }
        note(&format!("warning: {problem}"));
        Ok(())
    }
}

fn write_failure(error: &io::Error) -> Failure {
    Failure::new(format!(
        "cannot write to standard output: {error}; unwritten messages stay in the queue"
    ))
}
