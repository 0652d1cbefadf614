//! The unacknowledged messages of an HTTP shovel as their queue stores them, from which the node
//! that leads the queue makes dead letters.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_core::{DeadLetterError, TransferError};
use menzil_model::{DeliveryTag, Message};
use menzil_node::client::Client;

#[derive(Default)]
pub(super) struct HeldMessages {
    /// The messages with their delivery tags, in order.
    messages: VecDeque<(u64, Arc<Message>)>,
}

impl HeldMessages {
    pub(super) fn push(&mut self, tag: u64, message: Arc<Message>) {
        self.messages.push_back((tag, message));
    }

    pub(super) fn remove_up_to(&mut self, last_tag: u64) {
        let count = self.messages.partition_point(|(tag, _)| *tag <= last_tag);
        self.messages.drain(..count);
    }

    /// Dead-letters a delivery, or says why that is not possible.
    pub(super) fn dead_letter(&self, client: &Client, tag: u64) -> Result<(), &'static str> {
        self.messages
            .iter()
            .find(|(other, _)| *other == tag)
            .ok_or(DeadLetterError::NotHeld)
            .and_then(|(_, message)| client.dead_letter(DeliveryTag(tag), message))
            .map_err(describe)
    }
}

fn describe(error: DeadLetterError) -> &'static str {
    match error {
        DeadLetterError::NotHeld => "the shovel no longer holds it",
        DeadLetterError::Stream => "a stream has no dead letters: make the server accept it",
        DeadLetterError::NoExchange => {
            "its queue has no dead-letter exchange: set one with a policy"
        }
        DeadLetterError::Unroutable => {
            "the dead-letter exchange is missing or has no route for it: bind a queue to it"
        }
        DeadLetterError::Cycle => {
            "the dead-letter exchange routes it back to its queue: set a dead-letter routing key"
        }
        DeadLetterError::Blocked => {
            "a dead-letter queue is blocked, because it is using up the space: consume from it"
        }
        DeadLetterError::Target(TransferError::DiskFull) => "the disk is full: free some space",
        DeadLetterError::Target(error) if error.is_temporary() => {
            "a dead-letter queue is full: consume from it, or raise its limit"
        }
        DeadLetterError::Target(_) => {
            "no target of the dead-letter exchange is certain to keep it: bind a durable queue \
             without limits"
        }
    }
}
