//! Handles SUBSCRIBE and UNSUBSCRIBE.

use std::collections::VecDeque;

use menzil_core::{Consume, ExchangeDeclare, QueueBind, Request};
use menzil_model::{Name, Table};

use super::{Session, receipt_of};
use crate::broker::{Broker, StopReason};
use crate::destination::{Destination, Kind};
use crate::fault::{Fault, excerpt};
use crate::frame::Frame;
use crate::outbound::{
    AckMode, DESTINATION_PREFIX, ID_PREFIX, Outbound, Subscription, describe_subscription,
};
use crate::queue::{
    consumer_arguments, declaration, durable_id, durable_queue_name, requested_queue_name,
    subscription_queue_name,
};

/// The prefix of a temporary reply queue's destination. The server subscribes to such a queue by
/// itself, with the destination as the `id`, so clients may not use ids with this prefix.
pub(super) const TEMPORARY_PREFIX: &[u8] = b"/temp-queue/";

impl Session {
    pub(super) fn subscribe(
        &mut self,
        frame: &Frame<'_>,
        broker: &mut impl Broker,
    ) -> Result<(), StopReason> {
        let durable_id = durable_id(frame)?;
        let destination = Destination::from_frame(frame)?;
        let tag = consumer_tag_of(frame)?;
        let mode = ack_mode_of(frame)?;
        // A prefetch count of 0 means no limit.
        let prefetch = frame.number_header("prefetch-count")?.unwrap_or(0);
        let arguments = consumer_arguments(frame)?;
        check_tag_is_unused(&tag, broker)?;

        // A subscription to a topic or an exchange gets a queue of its own, which is bound to the
        // exchange. Any other destination names its queue directly.
        let needs_binding = matches!(destination.kind, Kind::Topic | Kind::Exchange);
        let queue = match (needs_binding, requested_queue_name(frame)?, durable_id) {
            (false, ..) => Name::truncated_from(&destination.key),
            (true, Some(name), _) => name,
            (true, None, Some(id)) => durable_queue_name(&destination.key, id),
            (true, None, None) => {
                subscription_queue_name(&self.retry.entropy(broker).to_be_bytes())
            }
        };
        let mut subscription = new_subscription(mode, queue);
        let request = consume_request(&tag, &subscription, arguments, broker);
        if needs_binding {
            let binding = QueueBind {
                queue: subscription.queue.clone(),
                exchange: Name::truncated_from(destination.exchange(&self.config.topic_exchange)),
                routing_key: Name::truncated_from(&destination.key),
                nowait: false,
                arguments: Table::empty(),
            };
            declare_and_bind(frame, destination.kind, &binding, &request, broker)?;
            subscription.binding = Some(Box::new(binding));
            subscription.is_topic = destination.kind == Kind::Topic;
        } else {
            if destination.kind == Kind::Queue {
                self.declare_once(frame, &destination.key, broker)?;
            }
            broker.authorize(&request)?;
        }

        broker.set_prefetch(prefetch);
        broker.with_outbound(|outbound| {
            outbound.subscribe(tag, subscription);
            outbound.send_receipts_after_reply(receipt_of(frame));
        });
        broker.request(request)
    }

    /// Cancels the subscriptions to topics and exchanges whose bindings the user's permissions no
    /// longer allow. The virtual host itself cancels the subscriptions whose queue the user may no
    /// longer read.
    pub fn review_subscriptions(broker: &mut impl Broker) -> Result<(), StopReason> {
        let bindings = broker.with_outbound(|outbound| outbound.bindings());
        for (consumer_tag, binding) in bindings.unwrap_or_default() {
            let queue = binding.queue.clone();
            if broker.is_forbidden(&Request::QueueBind(binding)) {
                // Keep a durable queue from being deleted automatically with its consumer.
                broker.hold_queue(queue.as_bytes());
                broker.request(cancel_request(&consumer_tag))?;
                broker.with_outbound(|outbound| outbound.cancel_by_server(&consumer_tag));
            }
        }
        Ok(())
    }
}

fn check_tag_is_unused(tag: &Name, broker: &mut impl Broker) -> Result<(), Fault> {
    let is_in_use =
        broker.with_outbound(|outbound| outbound.subscription(tag.as_bytes()).is_some());
    if is_in_use == Some(true) {
        let tag = excerpt(tag.as_bytes());
        let detail = format!("A subscription identified by '{tag}' already exists.");
        return Err(Fault::fatal("Duplicated subscription identifier", detail));
    }
    Ok(())
}

/// Declares and binds the queue of a subscription. It checks the permissions and the exchange
/// first, so that a refusal leaves no queue behind.
fn declare_and_bind(
    frame: &Frame<'_>,
    kind: Kind,
    binding: &QueueBind,
    consume: &Request,
    broker: &mut impl Broker,
) -> Result<(), StopReason> {
    let existing = broker.queue_arguments(binding.queue.as_bytes());
    let declare = declaration(frame, kind, binding.queue.clone(), existing.as_ref())?;
    let declare = Request::QueueDeclare(declare);
    let bind = Request::QueueBind(binding.clone());
    for request in [&declare, consume, &bind] {
        broker.authorize(request)?;
    }

    // A passive declaration only checks that the exchange exists.
    broker.request(Request::ExchangeDeclare(ExchangeDeclare {
        exchange: binding.exchange.clone(),
        kind: Name::empty(),
        passive: true,
        durable: false,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: Table::empty(),
    }))?;
    broker.request(declare)?;
    broker.request(bind)
}

/// Returns the topic of a subscription, or `None` if its destination is not a topic. Fails if the
/// subscription does not exist.
fn subscribed_topic(tag: &Name, broker: &mut impl Broker) -> Result<Option<Name>, Fault> {
    let topic_of = |outbound: &mut Outbound| {
        let (_, subscription) = outbound.subscription(tag.as_bytes())?;
        let topic = match &subscription.binding {
            Some(binding) if subscription.is_topic => Some(binding.routing_key.clone()),
            _ => None,
        };
        Some(topic)
    };
    let Some(topic) = broker.with_outbound(topic_of).flatten() else {
        let detail = format!(
            "UNSUBSCRIBE must refer to an existing subscription.\nSubscription to \"{}\" not \
             found.\n",
            describe_subscription(tag.as_bytes())
        );
        return Err(Fault::non_fatal("No subscription found", detail));
    };
    Ok(topic)
}

pub(super) fn unsubscribe(frame: &Frame<'_>, broker: &mut impl Broker) -> Result<(), StopReason> {
    let durable_id = durable_id(frame)?;
    let tag = consumer_tag_of(frame)?;
    let topic = subscribed_topic(&tag, broker)?;

    // Ending a durable topic subscription also deletes its queue. The receipt follows the reply to
    // the last request.
    let last_request = if let Some(topic) = topic
        && let Some(id) = durable_id
    {
        let delete = Request::QueueDelete {
            queue: requested_queue_name(frame)?
                .unwrap_or_else(|| durable_queue_name(topic.as_bytes(), id)),
            if_unused: false,
            if_empty: false,
            nowait: false,
        };
        broker.authorize(&delete)?;
        broker.request(cancel_request(&tag))?;
        delete
    } else {
        cancel_request(&tag)
    };
    broker.with_outbound(|outbound| outbound.send_receipts_after_reply(receipt_of(frame)));
    broker.request(last_request)?;
    broker.with_outbound(|outbound| outbound.cancel(&tag));
    Ok(())
}

pub(super) fn new_subscription(mode: AckMode, queue: Name) -> Subscription {
    Subscription {
        mode,
        queue,
        binding: None,
        is_topic: false,
        is_cancelled: false,
        unacknowledged: VecDeque::new(),
    }
}

/// Builds the request that starts the subscription's consumer.
pub(super) fn consume_request(
    consumer_tag: &Name,
    subscription: &Subscription,
    arguments: Table,
    broker: &mut impl Broker,
) -> Request {
    Request::Consume(Consume {
        queue: subscription.queue.clone(),
        consumer_tag: consumer_tag.clone(),
        no_local: false,
        no_ack: subscription.mode == AckMode::Automatic,
        exclusive: false,
        nowait: false,
        arguments,
        // `entropy` is used to generate a consumer tag, which is not needed here. `reply_entropy`
        // is used to generate the address of a direct reply-to consumer.
        entropy: 0,
        reply_entropy: broker.entropy(),
    })
}

fn cancel_request(consumer_tag: &Name) -> Request {
    Request::Cancel {
        consumer_tag: consumer_tag.clone(),
        nowait: false,
    }
}

/// Builds a consumer tag from `text`, the value of the header `header`. The prefix takes two of the
/// tag's 255 bytes.
pub(super) fn consumer_tag(prefix: &[u8], text: &[u8], header: &str) -> Result<Name, Fault> {
    Name::new(&[prefix, text].concat())
        .ok_or_else(|| Fault::invalid_header(header, "at most 253 bytes long"))
}

fn consumer_tag_of(frame: &Frame<'_>) -> Result<Name, Fault> {
    match (frame.header("id"), frame.header("destination")) {
        (Some(id), _) if id.starts_with(TEMPORARY_PREFIX) => {
            let command = excerpt(frame.command);
            let detail = format!("{command} 'id' may not start with /temp-queue/\n");
            Err(Fault::non_fatal("Invalid id", detail))
        }
        (Some(id), _) => consumer_tag(ID_PREFIX, id, "id"),
        (None, Some(destination)) => consumer_tag(DESTINATION_PREFIX, destination, "destination"),
        (None, None) => Err(Fault::non_fatal(
            "Missing destination or id",
            "UNSUBSCRIBE must include a 'destination' or 'id' header",
        )),
    }
}

fn ack_mode_of(frame: &Frame<'_>) -> Result<AckMode, Fault> {
    match frame.header("ack") {
        None | Some(b"auto") => Ok(AckMode::Automatic),
        Some(b"client") => Ok(AckMode::Cumulative),
        Some(b"client-individual") => Ok(AckMode::Individual),
        Some(_) => Err(Fault::invalid_header(
            "ack",
            "auto, client or client-individual",
        )),
    }
}
