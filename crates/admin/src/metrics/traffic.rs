//! Counter families that channels share with exchanges and queues, without their prefix.

use menzil_core::{Consumed, Publishes};

use super::page::Family;

#[rustfmt::skip]
pub(super) const PUBLISHES: &[Family<Publishes>] = &[
    ("messages_published_total", |publishes| publishes.published,
        "Messages published."),
    ("messages_unroutable_dropped_total", |publishes| publishes.dropped,
        "Unroutable messages that were dropped."),
    ("messages_unroutable_returned_total", |publishes| publishes.returned,
        "Unroutable messages returned to the publisher."),
];

#[rustfmt::skip]
pub(super) const DELIVERIES: &[Family<Consumed>] = &[
    ("messages_delivered_ack_total", |consumed| consumed.deliver,
        "Messages delivered to consumers with manual acknowledgement."),
    ("messages_delivered_total", |consumed| consumed.deliver_no_ack,
        "Messages delivered to consumers with automatic acknowledgement."),
    ("get_ack_total", |consumed| consumed.get,
        "Messages fetched by basic.get with manual acknowledgement."),
    ("get_total", |consumed| consumed.get_no_ack,
        "Messages fetched by basic.get with automatic acknowledgement."),
    ("get_empty_total", |consumed| consumed.get_empty,
        "Calls of basic.get that returned no message."),
    ("messages_redelivered_total", |consumed| consumed.redeliver,
        "Messages redelivered."),
    ("messages_acked_total", |consumed| consumed.ack,
        "Messages acknowledged by consumers."),
];
