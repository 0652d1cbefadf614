//! Handles ACK, NACK and COMMIT.
//!
//! A *settlement* is an ACK or a NACK. The *shard* is the state machine of the virtual host.

use memchr::memrchr;
use menzil_core::{Rejection, Request};
use menzil_model::{DeliveryTag, Name};

use super::{Session, receipt_of, send_receipt};
use crate::broker::{Broker, StopReason};
use crate::connect::Version;
use crate::fault::{Fault, excerpt};
use crate::frame::{Frame, parse_number};
use crate::outbound::{Outbound, SEPARATOR};
use crate::transaction::{Operation, Outcome, Settlement, Transaction};

impl Session {
    /// Handles an ACK or a NACK.
    pub(super) fn settle(
        &mut self,
        frame: &Frame<'_>,
        outcome: Outcome,
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        let settlement = self.parse_settlement(frame, outcome, broker)?;
        if let Some(id) = frame.header("transaction") {
            // A settlement has no content, so it reserves 0 bytes, and adds only the fixed overhead
            // to the size.
            let transaction =
                self.transactions
                    .reserve(id, 0, self.config.transaction_bytes_max)?;
            transaction.add(
                Operation::Settle(settlement),
                self.config.transaction_frames_max,
            )?;
            send_receipt(frame, broker);
            return Ok(());
        }
        match receipt_of(frame) {
            None => apply_settlement(&settlement, broker),
            // A receipt promises that the settlement is on disk. Ordinary settlements are synced
            // later, but a transaction is synced at once, so the settlement is wrapped in one.
            Some(receipt) => {
                self.apply_in_transaction(&[Operation::Settle(settlement)], [receipt], broker)
            }
        }
    }

    fn parse_settlement(
        &self,
        frame: &Frame<'_>,
        outcome: Outcome,
        broker: &mut impl Broker,
    ) -> Result<Settlement, Fault> {
        let header = match self.version {
            Version::V1_0 | Version::V1_1 => "message-id",
            Version::V1_2 => "id",
        };
        let header_fault = |message, article| {
            let command = excerpt(frame.command);
            let detail = format!("\"{command}\" must include {article} \"{header}\" header\n");
            Fault::non_fatal(message, detail)
        };
        let id = frame
            .header(header)
            .ok_or_else(|| header_fault("Missing header", "the"))?;
        let message_id =
            parse_message_id(id).ok_or_else(|| header_fault("Invalid header", "a valid"))?;
        // Check the session name too, because a delivery tag from an earlier connection would
        // settle a different message on this one.
        let find_consumer_tag = |outbound: &mut Outbound| {
            let (tag, _) = outbound.subscription(message_id.consumer_tag)?;
            (outbound.session() == message_id.session).then(|| tag.clone())
        };
        let consumer_tag = broker
            .with_outbound(find_consumer_tag)
            .flatten()
            .ok_or_else(|| {
                let detail = format!("Message with id \"{}\" has no subscription", excerpt(id));
                Fault::non_fatal("Subscription not found", detail)
            })?;
        let requeues = matches!(outcome, Outcome::Nack { requeue: true });
        Ok(Settlement {
            counts_as_failure: requeues && is_failed_delivery(frame, &consumer_tag, broker),
            consumer_tag,
            delivery_tag: message_id.delivery_tag,
            outcome,
        })
    }

    pub(super) fn commit(
        &mut self,
        frame: &Frame<'_>,
        id: &[u8],
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        // Permissions may have changed since the SEND.
        for operation in &self.transactions.get(id)?.operations {
            if let Operation::Publish { publish, .. } = operation {
                broker.authorize_publish(&publish.borrowed())?;
            }
        }
        let transaction = self.transactions.end(id)?;
        if let Some(reason) = abort_reason(&transaction, broker) {
            let detail = format!(
                "Transaction \"{}\" is aborted, because {reason}\n",
                excerpt(id)
            );
            return Err(Fault::non_fatal("Bad transaction", detail).into());
        }
        let receipts = transaction.receipts.into_iter().chain(receipt_of(frame));
        self.apply_in_transaction(&transaction.operations, receipts, broker)
    }

    /// Applies the operations as one transaction of the shard. Its commit releases the receipts.
    fn apply_in_transaction(
        &mut self,
        operations: &[Operation],
        receipts: impl IntoIterator<Item = Box<[u8]>>,
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        // Turn confirms off, because a channel cannot use them together with transactions.
        self.confirms.prepare(None, broker);
        broker.request(Request::TxSelect)?;
        for operation in operations {
            match operation {
                // The result is ignored, because the commit reports a refused message.
                Operation::Publish { publish, .. } => {
                    broker.publish(&publish.borrowed())?;
                }
                Operation::Settle(settlement) => apply_settlement(settlement, broker)?,
            }
        }
        broker.with_outbound(|outbound| outbound.send_receipts_after_reply(receipts));
        broker.request(Request::TxCommit)?;
        // Resetting the confirm mode also takes the channel out of transaction mode.
        broker.set_confirm(None);
        Ok(())
    }
}

/// Whether a NACK counts as a failed delivery. The header `delivery-failed` decides if it is
/// present. Otherwise the NACK counts only if the queue has an explicit delivery limit, so that the
/// default limit of a quorum queue does not drop the message unexpectedly.
fn is_failed_delivery(frame: &Frame<'_>, consumer_tag: &Name, broker: &mut impl Broker) -> bool {
    if let Some(has_failed) = frame.bool_header("delivery-failed") {
        return has_failed;
    }
    broker
        .with_outbound(|outbound| outbound.subscribed_queue(consumer_tag))
        .flatten()
        .is_some_and(|queue| broker.has_explicit_delivery_limit(queue.as_bytes()))
}

/// Returns the reason that a transaction cannot commit, if there is one.
fn abort_reason(transaction: &Transaction, broker: &mut impl Broker) -> Option<String> {
    if transaction.has_failed {
        return Some("one of its frames failed".to_owned());
    }
    for operation in &transaction.operations {
        if let Operation::Publish {
            publish,
            is_to_declared_queue: true,
        } = operation
            && !broker.has_queue(publish.routing_key.as_bytes())
        {
            return Some(format!("queue '{}' has been deleted", publish.routing_key));
        }
    }
    None
}

/// Settles the deliveries one by one, because the channel's `multiple` flag would also cover the
/// deliveries of other subscriptions.
fn apply_settlement(settlement: &Settlement, broker: &mut impl Broker) -> Result<(), StopReason> {
    let Settlement {
        consumer_tag,
        delivery_tag,
        outcome,
        counts_as_failure,
    } = settlement;
    let cumulative = broker
        .with_outbound(|outbound| outbound.take_deliveries_up_to(consumer_tag, *delivery_tag))
        .flatten();
    let single = [*delivery_tag];
    let tags = cumulative.as_deref().unwrap_or(&single);
    let Outcome::Nack { requeue } = *outcome else {
        return broker.acknowledge(tags);
    };

    // The shard counts a `Reject` as a failed delivery, and does not count a `Nack`.
    let method = if *counts_as_failure {
        Rejection::Reject
    } else {
        Rejection::Nack
    };
    tags.iter().try_for_each(|tag| {
        broker.request(Request::Reject {
            delivery_tag: *tag,
            multiple: false,
            requeue,
            method,
        })
    })
}

/// The parts of the `message-id` header of a MESSAGE.
struct MessageId<'a> {
    consumer_tag: &'a [u8],
    session: &'a [u8],
    delivery_tag: DeliveryTag,
}

/// Parses `CONSUMER_TAG@@SESSION@@DELIVERY_TAG`. It is split from the end, because the consumer tag
/// can itself contain `@`.
fn parse_message_id(id: &[u8]) -> Option<MessageId<'_>> {
    let (rest, delivery_tag) = split_at_last_separator(id)?;
    let (consumer_tag, session) = split_at_last_separator(rest)?;
    Some(MessageId {
        consumer_tag,
        session,
        delivery_tag: DeliveryTag(parse_number(delivery_tag)?),
    })
}

fn split_at_last_separator(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (first, last) = text.split_at_checked(memrchr(b'@', text)? + 1)?;
    Some((first.strip_suffix(SEPARATOR)?, last))
}
