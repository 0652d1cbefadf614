//! Handles SEND, and declares the queues that it needs.

use bytes::Bytes;
use menzil_core::{Body, PublishRef, QueueDeclare, Request};
use menzil_model::{Name, Table};

use super::Session;
use super::subscribe::{TEMPORARY_PREFIX, consume_request, consumer_tag, new_subscription};
use crate::broker::{Broker, StopReason};
use crate::destination::{Destination, Kind};
use crate::fault::Fault;
use crate::frame::{Frame, too_large};
use crate::outbound::{AckMode, ID_PREFIX, Outbound};
use crate::queue::{declaration, redeclaration};
use crate::transaction::Operation;

/// The channel's publisher confirms, which implement the receipts of SEND frames. Confirms are on
/// for a SEND that asks for a receipt, and off for any other.
#[derive(Debug, Default)]
pub(super) struct Confirms {
    /// A wrapping count of the SEND frames that asked for a receipt.
    number: u32,
    is_on: bool,
}

impl Confirms {
    /// Sets the confirm mode for the next publish, and registers the receipt that its confirm
    /// triggers.
    #[inline]
    pub(super) fn prepare(&mut self, receipt: Option<&[u8]>, broker: &mut impl Broker) {
        if let Some(receipt) = receipt {
            self.number = self.number.wrapping_add(1);
            // `Broker::set_confirm` gives the confirm a sequence number one above its argument.
            let sequence = u64::from(self.number) + 1;
            broker.with_outbound(|outbound| outbound.expect_confirm(sequence, receipt));
            broker.set_confirm(Some(self.number));
        } else if self.is_on {
            broker.set_confirm(None);
        }
        self.is_on = receipt.is_some();
    }
}

impl Session {
    pub(super) fn send(
        &mut self,
        frame: &Frame<'_>,
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        self.check_send(frame)?;
        let destination = Destination::from_frame(frame)?;
        if destination.kind == Kind::Queue {
            self.declare_once(frame, &destination.key, broker)?;
        }

        let reply_queue = self.resolve_reply_queue(frame, broker)?;

        // The journal stores a large body in chunks, so it is split here.
        let parts: Vec<_>;
        let publish = PublishRef {
            exchange: destination.exchange(&self.config.topic_exchange),
            routing_key: &destination.key,
            mandatory: false,
            properties: self.encoder.encode(frame, reply_queue.as_ref())?,
            body: if frame.body.len() <= self.config.chunk_bytes {
                Body::Whole(frame.body)
            } else {
                let chunks = frame.body.chunks(self.config.chunk_bytes);
                parts = chunks.map(Bytes::copy_from_slice).collect();
                Body::Parts(&parts)
            },
        };
        broker.authorize_publish(&publish)?;

        let receipt = frame.header("receipt");
        let Some(transaction_id) = frame.header("transaction") else {
            self.confirms.prepare(receipt, broker);
            let is_accepted = broker.publish(&publish)?;
            // A client that asks for no receipts may never read its socket, so an ERROR for each
            // message would eventually block it. Only its first refusal is reported.
            let is_refused_without_receipt = !is_accepted && receipt.is_none();
            if is_refused_without_receipt && !self.has_reported_refusal {
                self.has_reported_refusal = true;
                return Err(Fault::message_refused(
                    " Further refusals are reported only with a receipt.",
                )
                .into());
            }
            return Ok(());
        };

        // In a transaction, the message counts against the size limit and waits for COMMIT.
        let bytes = publish.total_bytes() + receipt.map_or(0, <[u8]>::len) as u64;
        let transaction =
            self.transactions
                .reserve(transaction_id, bytes, self.config.transaction_bytes_max)?;
        let operation = Operation::Publish {
            publish: publish.to_owned(),
            is_to_declared_queue: destination.kind == Kind::Queue,
        };
        transaction.add(operation, self.config.transaction_frames_max)?;
        transaction.receipts.extend(receipt.map(Box::from));
        Ok(())
    }

    fn check_send(&self, frame: &Frame<'_>) -> Result<(), Fault> {
        if frame.header("message-id").is_some() {
            let detail = "'message-id' is not allowed on 'SEND'.\n";
            return Err(Fault::non_fatal("Invalid header", detail));
        }
        let bytes_max = self.config.message_bytes_max;
        if frame.body.len() > bytes_max {
            return Err(too_large(format!(
                "The body is larger than {bytes_max} bytes: send a smaller one, or raise \
                 message_bytes_max."
            )));
        }
        Ok(())
    }

    /// Declares a queue unless this connection has done so and the queue still exists.
    #[inline]
    pub(super) fn declare_once(
        &mut self,
        frame: &Frame<'_>,
        queue: &[u8],
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        let declare = match self.declared.get(queue) {
            Some(_) if broker.has_queue(queue) => return Ok(()),
            // The queue has been deleted, so recreate it based on the earlier declaration.
            Some(previous) => redeclaration(frame, previous)?,
            None => {
                let existing = broker.queue_arguments(queue);
                declaration(
                    frame,
                    Kind::Queue,
                    Name::truncated_from(queue),
                    existing.as_ref(),
                )?
            }
        };
        let request = Request::QueueDeclare(declare.clone());
        broker.authorize(&request)?;
        broker.request(request)?;
        self.declared.insert(declare);
        Ok(())
    }

    /// If `reply-to` is a temporary queue, returns its real name. The first use declares the queue
    /// and subscribes to it.
    fn resolve_reply_queue(
        &mut self,
        frame: &Frame<'_>,
        broker: &mut impl Broker,
    ) -> Result<Option<Name>, StopReason> {
        let reply_to = frame.header("reply-to");
        let Some(reply_to) = reply_to.filter(|text| text.starts_with(TEMPORARY_PREFIX)) else {
            return Ok(None);
        };
        let id = [TEMPORARY_PREFIX, &Destination::parse(reply_to)?.key].concat();
        let tag = consumer_tag(ID_PREFIX, &id, "reply-to")?;
        if let Some(queue) = broker
            .with_outbound(|outbound| outbound.subscribed_queue(&tag))
            .flatten()
        {
            return Ok(Some(queue));
        }
        self.create_reply_queue(tag, broker).map(Some)
    }

    /// Declares a temporary queue, subscribes to it, and returns its generated name.
    fn create_reply_queue(
        &mut self,
        tag: Name,
        broker: &mut impl Broker,
    ) -> Result<Name, StopReason> {
        // An earlier attempt of this frame may have declared the queue, and then waited for the
        // permission to consume from it.
        if self.retry.reply_queue.is_none() {
            let request = Request::QueueDeclare(QueueDeclare {
                // An empty name makes the server generate one.
                queue: Name::empty(),
                passive: false,
                durable: false,
                exclusive: true,
                auto_delete: true,
                nowait: false,
                arguments: Table::empty(),
                entropy: self.retry.entropy(broker),
            });
            broker.authorize(&request)?;
            broker.request(request)?;
            self.retry.reply_queue = broker
                .with_outbound(Outbound::take_declared_queue)
                .flatten();
        }

        let queue = self.retry.reply_queue.clone().unwrap_or_else(Name::empty);
        let subscription = new_subscription(AckMode::Automatic, queue.clone());
        let request = consume_request(&tag, &subscription, Table::empty(), broker);
        broker.authorize(&request)?;
        broker.with_outbound(|outbound| outbound.subscribe(tag, subscription));
        broker.request(request)?;
        Ok(queue)
    }
}
