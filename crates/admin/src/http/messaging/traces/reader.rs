//! Limits message traces to what the caller could also learn by consuming messages.
//!
//! A story is the record of the steps that one traced message took through the broker. A place is
//! the queue, stream, session or other object in which a step happened.

use menzil_core::story::{Binding, Bindings, Detail, Place, PlaceKind, Story, TraceKind};
use menzil_core::{Object, Right, Subject};
use menzil_model::{ConnectionId, Name};
use menzil_node::auth::access::Denial;
use menzil_node::auth::owners;
use menzil_node::driver::connection_view::connection;
use menzil_node::driver::shard_driver::ShardDriver;

use crate::http::mqtt::retained_payloads::{TopicReadAccess, is_allowed};
use crate::http::prelude::*;

/// Checks the current permissions of a caller in one virtual host. A check can block the thread
/// while it asks an authorization backend.
pub(super) struct TraceAccess<'a> {
    node: &'a Node,
    caller: &'a Caller,
    shard: &'a ShardDriver,
    /// Checks topic permissions. Its field `owner` is the calling user, and is unrelated to the
    /// owner of an exclusive queue.
    topics: TopicReadAccess<'a>,
    vhost: &'a [u8],
}

impl<'a> TraceAccess<'a> {
    pub(super) fn new(node: &'a Node, caller: &'a Caller, shard: &'a ShardDriver) -> Self {
        let vhost = shard.name.as_bytes();
        Self {
            node,
            caller,
            shard,
            topics: TopicReadAccess::new(node, caller, vhost),
            vhost,
        }
    }

    /// Returns whether the caller has the permission that `subject` describes.
    pub(super) fn has_permission(&self, subject: Subject<'_>) -> Result<bool, Denial> {
        is_allowed(self.topics.owner.check(self.vhost, subject))
    }

    pub(super) fn check_trace(&self, kind: TraceKind, name: &[u8]) -> Result<(), Denial> {
        owners::traces::check(&self.topics.owner, self.vhost, kind, name)
    }

    pub(super) fn may_trace(&self, kind: TraceKind, name: &Name) -> Result<bool, Denial> {
        is_allowed(self.check_trace(kind, name.as_bytes()))
    }

    /// Returns whether a queue of this name is now exclusive to a connection of another user.
    pub(super) fn is_exclusive_to_other(&self, queue: &[u8]) -> bool {
        let owner = self.shard.inspect(|shard| shard.view_queue(queue)?.owner);
        !self.may_read_exclusive(owner)
    }

    /// Returns whether the caller may read a queue that is exclusive to the connection `owner`, if
    /// any. A user of the control socket (`is_data_dir_owner`) may read every queue.
    fn may_read_exclusive(&self, owner: Option<ConnectionId>) -> bool {
        let is_callers_connection =
            |id| connection(self.node, id).is_some_and(|view| self.caller.owns_connection(&view));
        self.caller.identity.is_data_dir_owner || owner.is_none_or(is_callers_connection)
    }

    /// Removes the steps in queues that the caller may not read, and returns their number. Returns
    /// `None` if the caller could not have received the message at all.
    pub(super) fn remove_unreadable_steps(
        &self,
        story: &mut Story,
    ) -> Result<Option<usize>, Denial> {
        let may_subscribe = self.may_subscribe(story)?;
        let mut may_consume = false;
        let mut hidden_count = 0;
        for mut step in std::mem::take(&mut story.steps) {
            if let Some(place) = &step.place {
                if !self.may_read_place(place, may_subscribe)? {
                    hidden_count += 1;
                    continue;
                }
                may_consume = true;
            }
            if let Detail::Bindings(bindings) = &mut step.detail {
                *bindings = Arc::new(self.readable_bindings(bindings)?);
            }
            story.steps.push(step);
        }
        Ok((may_subscribe || may_consume).then_some(hidden_count))
    }

    /// Returns whether a binding or subscription of the caller could have received the message.
    fn may_subscribe(&self, story: &Story) -> Result<bool, Denial> {
        let message = &story.envelope;
        let exchange = message.exchange.as_bytes();
        let key = message.routing_key.as_bytes();
        let may_bind = || is_allowed(self.topics.owner.check_can_bind(self.vhost, exchange, key));
        match &message.topic {
            Some(topic) => Ok(self.topics.may_read(topic)? && (exchange.is_empty() || may_bind()?)),
            None if exchange.is_empty() => self.may_read_addressed_queue(story),
            None => may_bind(),
        }
    }

    /// Checks a message that was published to the default exchange, to which nothing can be bound.
    /// Returns true if the message reached no queue, and the caller may read a queue that has the
    /// routing key as its name.
    fn may_read_addressed_queue(&self, story: &Story) -> Result<bool, Denial> {
        let key = story.envelope.routing_key.as_bytes();
        let was_routed = story.steps.iter().any(|step| step.place.is_some());
        // Keys that begin with `amq.` are direct replies, or names that no client can declare.
        let is_reserved = key.starts_with(b"amq.") && !self.caller.identity.is_data_dir_owner;
        if was_routed || is_reserved || self.is_exclusive_to_other(key) {
            return Ok(false);
        }
        self.has_permission(Subject::Queue(key, Right::Read))
    }

    fn may_read_place(&self, place: &Place, may_subscribe: bool) -> Result<bool, Denial> {
        let name = place.name.as_bytes();
        match place.kind {
            PlaceKind::Queue | PlaceKind::Stream | PlaceKind::Collection => Ok(self
                .may_read_exclusive(place.owner)
                && self.has_permission(Subject::Queue(name, Right::Read))?),
            PlaceKind::Session | PlaceKind::SharedSubscription => place
                .topic
                .as_ref()
                .map_or(Ok(false), |topic| self.topics.may_read(topic)),
            PlaceKind::Delay | PlaceKind::Retention => {
                Ok(may_subscribe && self.has_permission(Subject::exchange(name, Right::Read))?)
            }
        }
    }

    fn readable_bindings(&self, bindings: &Bindings) -> Result<Bindings, Denial> {
        let mut listed = Vec::new();
        for binding in &bindings.listed {
            if self.may_read_destination(binding)? {
                listed.push(binding.clone());
            }
        }
        let omitted = bindings.omitted + bindings.listed.len() - listed.len();
        Ok(Bindings { listed, omitted })
    }

    fn may_read_destination(&self, binding: &Binding) -> Result<bool, Denial> {
        self.has_permission(match &binding.destination {
            Object::Queue(name) => Subject::Queue(name.as_bytes(), Right::Read),
            Object::Exchange(name) => Subject::exchange(name.as_bytes(), Right::Read),
        })
    }
}
