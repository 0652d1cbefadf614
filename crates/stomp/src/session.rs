//! The receiving half of a STOMP connection, which executes frames as requests on an AMQP channel.
//!
//! A frame that must wait, for example for a permission check, stays in the input and is later
//! executed again from the start. Everything that its handler does before the last permission check
//! must therefore be safe to repeat.

mod send;
mod settle;
mod subscribe;

use std::sync::Arc;

use menzil_model::Name;

use crate::broker::{Broker, StopReason};
use crate::config::Config;
use crate::connect::{Connect, Version};
use crate::declared::DeclaredQueues;
use crate::fault::{Fault, excerpt};
use crate::frame::{Decoder, Frame};
use crate::message::PropertyEncoder;
use crate::transaction::{Outcome, Transactions};

/// The commands that may open a connection without CONNECT. Other commands are refused, so that a
/// web page cannot act as the default user through an HTTP request with frames in its body.
const IMPLICIT_COMMANDS: [&[u8]; 4] = [b"SEND", b"SUBSCRIBE", b"BEGIN", b"DISCONNECT"];

/// The receiving half of one connection.
#[derive(Debug)]
pub struct Session {
    config: Arc<Config>,
    version: Version,
    decoder: Decoder,
    encoder: PropertyEncoder,
    declared: DeclaredQueues,
    transactions: Transactions,
    confirms: send::Confirms,
    /// Whether an ERROR was sent for a refused SEND that asked for no receipt. Only the first such
    /// refusal is reported.
    has_reported_refusal: bool,
    retry: RetryState,
}

/// The state that is kept while a frame waits for a permission, so that its next attempt uses the
/// same queue names.
#[derive(Debug, Default)]
struct RetryState {
    /// The randomness for the name of a new queue.
    entropy: Option<u128>,
    /// A temporary queue that is declared, but has no consumer yet.
    reply_queue: Option<Name>,
}

impl RetryState {
    fn entropy(&mut self, broker: &mut impl Broker) -> u128 {
        *self.entropy.get_or_insert_with(|| broker.entropy())
    }
}

impl Session {
    /// Creates the session of a new connection.
    pub fn new(config: Arc<Config>) -> Self {
        Self {
            config,
            version: Version::default(),
            decoder: Decoder::default(),
            encoder: PropertyEncoder::default(),
            declared: DeclaredQueues::default(),
            transactions: Transactions::default(),
            confirms: send::Confirms::default(),
            has_reported_refusal: false,
            retry: RetryState::default(),
        }
    }

    /// Reads the first frame, or returns `None` if it is incomplete. A frame that connects
    /// implicitly stays in the input, so that it is executed after the login.
    pub fn connect(&mut self, input: &mut &[u8]) -> Result<Option<Connect>, Fault> {
        let bytes_max = self.config.initial_frame_bytes_max;
        let input_with_frame = *input;
        let connect = match self
            .decoder
            .decode(input, bytes_max, "stomp_initial_frame_max")?
        {
            None => return Ok(None),
            Some(frame) if matches!(frame.command, b"CONNECT" | b"STOMP") => {
                Connect::from_frame(frame)?
            }
            Some(frame)
                if self.config.connects_implicitly
                    && IMPLICIT_COMMANDS.contains(&frame.command) =>
            {
                *input = input_with_frame;
                Connect {
                    is_implicit: true,
                    ..Connect::default()
                }
            }
            Some(_) => {
                let detail = "You must log in using CONNECT first";
                return Err(Fault::fatal("Illegal command", detail));
            }
        };
        self.version = connect.version;
        Ok(Some(connect))
    }

    /// Executes the complete frames of a client that has logged in, and advances the input past
    /// them. A fault that it returns is fatal.
    pub fn execute(
        &mut self,
        input: &mut &[u8],
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        let bytes_max = self.config.frame_bytes_max;
        loop {
            broker.check_capacity()?;
            let input_with_frame = *input;
            let Some(mut frame) = self.decoder.decode(input, bytes_max, "stomp_frame_max")? else {
                return Ok(());
            };
            if self.version == Version::V1_0 {
                // STOMP 1.0 allows spaces before header values.
                frame.trim_header_values();
            }
            match self.execute_frame(&frame, broker) {
                Ok(()) => {}
                Err(StopReason::Fault(fault)) => self.report_fault(&frame, fault, broker)?,
                Err(stop @ StopReason::Disconnect(_)) => return Err(stop),
                Err(stop @ (StopReason::Permissions | StopReason::Blocked)) => {
                    *input = input_with_frame;
                    return Err(stop);
                }
            }
            self.retry = RetryState::default();
        }
    }

    /// The memory that the open transactions hold.
    pub fn transaction_bytes(&self) -> u64 {
        self.transactions.bytes()
    }

    /// Frees the buffers of an idle connection.
    pub fn on_idle(&mut self) {
        self.encoder = PropertyEncoder::default();
    }

    fn execute_frame(
        &mut self,
        frame: &Frame<'_>,
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        match frame.command {
            b"SEND" => self.send(frame, broker),
            b"ACK" => self.settle(frame, Outcome::Ack, broker),
            b"NACK" => {
                let requeue = frame
                    .bool_header("requeue")
                    .unwrap_or(self.config.nack_requeues);
                self.settle(frame, Outcome::Nack { requeue }, broker)
            }
            b"SUBSCRIBE" => self.subscribe(frame, broker),
            b"UNSUBSCRIBE" => subscribe::unsubscribe(frame, broker),
            b"BEGIN" => {
                let bytes_max = self.config.transaction_bytes_max;
                self.transactions.begin(transaction_of(frame)?, bytes_max)?;
                send_receipt(frame, broker);
                Ok(())
            }
            b"ABORT" => {
                self.transactions.end(transaction_of(frame)?)?;
                send_receipt(frame, broker);
                Ok(())
            }
            b"COMMIT" => self.commit(frame, transaction_of(frame)?, broker),
            b"DISCONNECT" => Err(StopReason::Disconnect(receipt_of(frame))),
            b"CONNECT" | b"STOMP" => {
                Err(Fault::fatal("Bad CONNECT", "The client is already connected").into())
            }
            other => {
                let detail = format!("Could not interpret command \"{}\"\n", excerpt(other));
                Err(Fault::non_fatal("Bad command", detail).into())
            }
        }
    }

    /// Sends the ERROR for a frame, or returns the fault if it is fatal.
    #[cold]
    fn report_fault(
        &mut self,
        frame: &Frame<'_>,
        fault: Fault,
        broker: &mut impl Broker,
    ) -> Result<(), Fault> {
        let fault = fault.with_receipt(frame.header("receipt"));
        if fault.is_fatal {
            return Err(fault);
        }
        // A failed frame makes the COMMIT of its transaction fail too.
        if matches!(frame.command, b"SEND" | b"ACK" | b"NACK")
            && let Some(id) = frame.header("transaction")
            && let Ok(transaction) = self.transactions.get(id)
        {
            transaction.has_failed = true;
        }
        broker.with_outbound(|outbound| outbound.send_error(&fault));
        Ok(())
    }
}

fn transaction_of<'a>(frame: &'a Frame<'_>) -> Result<&'a [u8], Fault> {
    frame.header("transaction").ok_or_else(|| {
        let command = excerpt(frame.command);
        let detail = format!("\"{command}\" must include a 'transaction' header\n");
        Fault::non_fatal("Missing transaction", detail)
    })
}

fn receipt_of(frame: &Frame<'_>) -> Option<Box<[u8]>> {
    frame.header("receipt").map(Box::from)
}

/// Sends the requested receipt for a frame that changes nothing in the virtual host.
fn send_receipt(frame: &Frame<'_>, broker: &mut impl Broker) {
    if let Some(id) = frame.header("receipt") {
        broker.with_outbound(|outbound| outbound.send_receipt(id));
    }
}
