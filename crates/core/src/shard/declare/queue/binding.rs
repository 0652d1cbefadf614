//! Binding queues to exchanges, and unbinding them.
//!
//! Replies wait for the commit of `topology_index`, the journal index of the latest change to the
//! topology. An exchange can retain messages, and a new binding can ask for a *replay* of them.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition};
use menzil_model::{Name, QueueId};

use crate::api::{ChannelKey, Context, Object, QueueBind, Refusal, Reply};
use crate::arguments::check_argument_levels;
use crate::retention::ReplayRequester;
use crate::shard::clients::direct_reply::is_direct_reply_name;
use crate::shard::clients::method_ids::QUEUE_BIND;
use crate::shard::declare::exchange::ResolvedBinding;
use crate::shard::{Clients, Queues, Shard};
use crate::topology::{Topology, check_binding};

impl Shard {
    pub(crate) fn bind_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        bind: &QueueBind,
    ) -> Result<(), Refusal> {
        let name = self.clients.resolve_binding_queue_name(key, bind)?;
        if self.topology.exchange(bind.exchange.as_bytes()).is_none() {
            return Err(Refusal::NotFound(Object::Exchange(bind.exchange.clone())));
        }
        let (id, name) = self.find_open_queue(key, name)?;
        let is_shared_subscription = self
            .queues
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.role.shared_subscription_filter().is_some());
        if is_shared_subscription {
            // A shared subscription's queue cannot be bound, because its messages need an MQTT
            // topic.
            return Err(Refusal::ReservedPrefix(Object::Queue(name)));
        }

        let (resolved, exchange) =
            self.queues
                .build_queue_binding(&self.topology, bind, id, name)?;
        let binding = &resolved.binding;
        check_argument_levels(&bind.arguments, self.queues.feature_level)
            .map_err(|error| error.into_refusal(Object::Exchange(bind.exchange.clone())))?;
        check_binding(
            exchange,
            binding.destination,
            binding.key.as_bytes(),
            &bind.arguments,
        )?;
        let requester = ReplayRequester {
            channel: Some(key),
            nowait: bind.nowait,
            reply: Reply::QueueBindOk,
            method: QUEUE_BIND,
        };
        self.add_binding_and_replay(cx, resolved, requester)
    }

    pub(crate) fn unbind_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        bind: &QueueBind,
    ) -> Result<(), Refusal> {
        let name = self.clients.resolve_binding_queue_name(key, bind)?;
        // As in RabbitMQ, unbinding what does not exist succeeds even if another connection owns
        // the queue. Only the owner may remove a binding that exists.
        if let Some(id) = self.topology.queue(name.as_bytes())
            && let Ok((ResolvedBinding { binding, durable }, _)) =
                self.queues
                    .build_queue_binding(&self.topology, bind, id, name.clone())
            && self.topology.has_binding(&binding)
        {
            // This lookup serves only to check the owner.
            self.find_queue_by_exact_name(key, name)?;
            self.remove_binding(cx, key, binding, durable);
        }
        cx.send_reply(key, false, self.topology_index, Reply::QueueUnbindOk);
        Ok(())
    }
}

impl Queues {
    /// Builds a binding to the queue `id`, and returns it with its source exchange.
    pub(crate) fn build_queue_binding<'a>(
        &self,
        topology: &'a Topology,
        bind: &QueueBind,
        id: QueueId,
        name: Name,
    ) -> Result<(ResolvedBinding, &'a ExchangeDefinition), Refusal> {
        let exchange = topology
            .exchange(bind.exchange.as_bytes())
            .ok_or_else(|| Refusal::NotFound(Object::Exchange(bind.exchange.clone())))?;
        let uses_queue_name_as_key = bind.queue.is_empty() && bind.routing_key.is_empty();
        let binding = Binding {
            source: exchange.id,
            destination: Destination::Queue(id),
            key: if uses_queue_name_as_key {
                name
            } else {
                bind.routing_key.clone()
            },
            arguments: bind.arguments.clone(),
        };
        let is_durable = self
            .by_id
            .get(&id)
            .is_some_and(|queue| queue.definition.durable);
        let resolved = ResolvedBinding {
            binding,
            durable: exchange.durable && is_durable,
        };
        Ok((resolved, exchange))
    }
}

impl Clients {
    /// Resolves the queue name of a bind or unbind. Refuses reply-to names and the default
    /// exchange.
    fn resolve_binding_queue_name(
        &self,
        key: ChannelKey,
        bind: &QueueBind,
    ) -> Result<Name, Refusal> {
        let name = self.resolve_queue_name(key, &bind.queue)?;
        if is_direct_reply_name(name.as_bytes()) {
            return Err(Refusal::ReplyQueueBinding);
        }
        if bind.exchange.is_empty() {
            return Err(Refusal::DefaultExchange);
        }
        Ok(name)
    }
}
