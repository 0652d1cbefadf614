//! Disconnects a shovel or federation link cleanly. Messages that the destination has confirmed are
//! acknowledged at the source, and all others are returned to the source.

use menzil_core::{Rejection, Request};
use menzil_model::DeliveryTag;

use super::{Destination, DisconnectReason, Forwarder, is_classic};
use crate::end::LinkError;
use crate::spec::Queue;
use crate::task::TaskCommand;

impl Forwarder {
    /// Waits for the confirms of what was sent.
    pub(super) async fn drain(&mut self) -> Result<(), LinkError> {
        let mut destination_events = Vec::new();
        while self.window.in_flight() > self.http_failures.awaiting_source.len() {
            let result = self
                .destination
                .wait_for_progress(&mut destination_events)
                .await;
            destination_events
                .drain(..)
                .for_each(|event| self.on_destination_event(event));
            result?;
        }
        Ok(())
    }

    /// Acknowledges what is confirmed, returns the rest, and disconnects.
    pub(super) async fn close(mut self, reason: &DisconnectReason) -> Result<(), LinkError> {
        let is_final = matches!(reason, DisconnectReason::Finished)
            || matches!(
                *self.cx.command.borrow(),
                TaskCommand::StopAndAbandonQueue | TaskCommand::StopAndDeleteQueue
            );
        if is_final {
            self.source.release_source().await?;
        }

        let returns_by_closing = self.should_return_by_closing(is_final);
        // Without a cancel, RabbitMQ can drop the last acknowledgements, which causes duplicates.
        if self.is_consuming && (is_final || !returns_by_closing) {
            self.cancel_consumer().await?;
        }

        self.acknowledge(u64::MAX).await?;
        // Messages that were confirmed after an unconfirmed one are acknowledged individually.
        for tag in self.window.done_tags().filter(|tag| *tag > self.acked_tag) {
            self.source
                .send(Request::Ack {
                    delivery_tag: DeliveryTag(tag),
                    multiple: false,
                })
                .await?;
        }

        // Tag 0 with `multiple` returns all unacknowledged messages. Menzil does not count this
        // against a delivery limit, but RabbitMQ 4.2 counts every return.
        let requeue = Request::Reject {
            delivery_tag: DeliveryTag(0),
            multiple: true,
            requeue: true,
            method: Rejection::Nack,
        };
        if !returns_by_closing {
            self.source.send(requeue).await?;
        }

        let destination = async {
            if let Destination::Connected(end) = self.destination {
                let _ = end.close().await;
            }
        };
        let (closed, ()) = tokio::join!(self.source.close(), destination);
        closed
    }

    /// Whether unconfirmed messages go back to the source by closing the channel, not by a nack.
    /// `is_final` says that the link will not consume from this source again.
    fn should_return_by_closing(&self, is_final: bool) -> bool {
        // The next connection of a shovel that keeps the order starts as soon as this consumer is
        // gone. Closing the channel removes the consumer and returns its messages in one step.
        let must_keep_order = self.cx.spec.consumer_wait().is_some();
        if !must_keep_order {
            return false;
        }
        if self.source.supports_message_ids() || is_classic(&self.queue) {
            return !is_final;
        }
        // A close can count toward the delivery limit of another broker's quorum queue. If the
        // queue has no limit, closing is better, because RabbitMQ puts nacked messages at the back
        // of such a queue.
        has_no_delivery_limit(&self.queue)
    }
}

/// Whether the definition says that the queue has no delivery limit.
pub(super) fn has_no_delivery_limit(queue: &Queue) -> bool {
    let limit = queue.arguments.find(b"x-delivery-limit");
    limit.is_some_and(|limit| limit.as_integer() == Some(-1))
}
