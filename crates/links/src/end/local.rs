//! The source or destination (an *end*) of a shovel or federation link on this node. It uses an
//! in-process client, with the permissions of the user who created the link.

use std::sync::Arc;

use bytes::Bytes;
use menzil_core::forwarding::{Identify, MessageId, is_transient};
use menzil_core::{Output, Publish, Reply, Request, Shard, credit_bytes};
use menzil_model::{Message, Name};
use menzil_node::auth::access::{self, Identity, PermissionCheck};
use menzil_node::auth::users::Tag;
use menzil_node::client::{Client, ClientError, MessageOrigin};
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::{LinkAdmission, ShardDriver};
use menzil_node::resources::link_memory;

use super::credit::DeliveryCredit;
use super::held::HeldMessages;
use super::{ConnectContext, Event, LinkError};
use crate::cause::{ErrorCause, NO_VHOST_ACCESS_TEXT};
use crate::pace::Throttle;

/// The status of a link that a backlog of another virtual host blocks. It names nothing, because
/// the users who see the link may have no access to that virtual host.
pub(crate) const FOREIGN_BLOCK_TEXT: &str =
    "a backlog or the max-bytes limit of the destination blocks publishers";

/// While a virtual host has blocks, they are checked again after this much, as for a connection's reads.
const BLOCKED_BATCH_BYTES_MAX: u64 = 128 << 10;

pub(crate) struct LocalConnection {
    pub(super) client: Client,
    node: Arc<Node>,
    pub(crate) shard: Arc<ShardDriver>,
    creator: Option<Name>,
    /// Where the messages that this end publishes come from.
    pub(super) origin: MessageOrigin,
    /// Limits a link that continues although its virtual host has reached its quota.
    quota_throttle: Throttle,
    /// The limit on deliveries, once the end has started to consume.
    credit: Option<DeliveryCredit>,
    /// The messages as their queue stores them, if the link may dead-letter them.
    held: Option<HeldMessages>,
    /// This field follows `client`, so that a move waits until the client is closed.
    pub(super) admission: LinkAdmission,
}

impl From<ClientError> for LinkError {
    fn from(failure: ClientError) -> Self {
        match failure {
            ClientError::Refused(violation) => {
                let code = violation.code.number();
                let text = violation.text();
                // Released versions of `menzil migrate` depend on the wording "404 NOT_FOUND".
                let text = format!("{code} {}", String::from_utf8_lossy(&text));
                Self::from_reply(Some(code), text)
            }
            ClientError::Unavailable(reason) => reason.into(),
            ClientError::Blocked(_) => FOREIGN_BLOCK_TEXT.into(),
        }
    }
}

impl LocalConnection {
    pub(super) async fn open(vhost: &Name, context: &ConnectContext) -> Result<Self, LinkError> {
        let node = Arc::clone(&context.node);
        let identity = current_identity(&node, context.creator.as_ref(), vhost)?;
        let shard = node.shards.get(vhost.as_bytes()).ok_or_else(|| {
            if node.has_vhost(vhost.as_bytes()) {
                lost_leader_text(vhost)
            } else {
                format!("there is no vhost '{vhost}'")
            }
        })?;
        let admission = shard.admit_link().ok_or_else(|| lost_leader_text(vhost))?;
        let client = open_client(&node, &shard, &identity).await?;
        Ok(Self {
            client,
            node,
            shard,
            creator: context.creator.clone(),
            origin: MessageOrigin::New,
            quota_throttle: Throttle::for_blocked_bytes(),
            credit: None,
            held: None,
            admission,
        })
    }

    /// Replaces the client after a refused request has closed its channel.
    pub(super) async fn reopen_channel(&mut self) -> Result<(), LinkError> {
        let identity = self.identity()?;
        self.client = open_client(&self.node, &self.shard, &identity).await?;
        self.credit = None;
        Ok(())
    }

    fn identity(&self) -> Result<Identity, LinkError> {
        current_identity(&self.node, self.creator.as_ref(), &self.shard.name)
    }

    pub(super) fn cluster_name(&self) -> Name {
        Name::truncated_from(self.node.catalog.read().cluster_name().as_bytes())
    }

    pub(super) fn is_stream(&self, queue: &Name) -> bool {
        self.shard
            .inspect(|shard| shard.stream_id(queue.as_bytes()).is_some())
    }

    /// Keeps each delivery until it is acknowledged, for [`Self::dead_letter`].
    pub(crate) fn enable_dead_lettering(&mut self) {
        self.held = Some(HeldMessages::default());
    }

    /// Dead-letters a delivery if a target is certain to keep it. It must still be acknowledged.
    pub(crate) fn dead_letter(&self, tag: u64) -> Result<(), &'static str> {
        let held = self.held.as_ref().ok_or("the link cannot dead-letter")?;
        held.dead_letter(&self.client, tag)
    }

    pub(super) async fn send(&mut self, request: Request) -> Result<(), ClientError> {
        match &request {
            Request::Consume(_) if self.credit.is_none() => {
                self.credit = Some(DeliveryCredit::new(&self.node, &mut self.client));
            }
            Request::Ack {
                delivery_tag,
                multiple: true,
            } => self.release_up_to(delivery_tag.0),
            _ => {}
        }
        self.client.send(request).await
    }

    fn release_up_to(&mut self, last_tag: u64) {
        if let Some(held) = &mut self.held {
            held.remove_up_to(last_tag);
        }
        if let Some(credit) = &mut self.credit {
            credit.record_ack_up_to(last_tag);
            credit.renew(&self.node, &self.client);
        }
    }

    /// How many messages may be published now, or why the node blocks this end.
    pub(super) fn publish_credit(&self) -> Result<u64, &'static str> {
        self.client
            .publish_credit(link_memory::ignored_alarm(&self.node))
    }

    /// Executes a request. Returns the message count for a queue's declaration, and otherwise 0.
    pub(super) async fn call(&mut self, request: Request) -> Result<u32, LinkError> {
        Ok(match self.client.call(request).await? {
            Output::Reply(Reply::QueueDeclareOk { message_count, .. }) => message_count,
            _ => 0,
        })
    }

    pub(super) async fn call_all(&mut self, requests: &[Request]) -> Result<(), LinkError> {
        for request in requests {
            self.client.send(request.clone()).await?;
            tokio::task::consume_budget().await;
        }
        for _ in requests {
            self.client.next_output().await?;
        }
        Ok(())
    }

    /// Returns how many of the messages may be published now, or [`ClientError::Blocked`].
    pub(crate) async fn count_unblocked(
        &mut self,
        messages: &[&Publish],
    ) -> Result<usize, ClientError> {
        if self.is_over_quota() && self.quota_throttle.throttled_until().is_some() {
            return Ok(0);
        }
        let mut bytes = 0;
        let batch: Vec<_> = messages
            .iter()
            .copied()
            .take_while(|message| {
                let has_room = bytes < BLOCKED_BATCH_BYTES_MAX;
                bytes += message.borrowed().total_bytes();
                has_room
            })
            .collect();
        self.client.count_unblocked(&batch, &self.origin).await
    }

    fn is_over_quota(&self) -> bool {
        self.shard.has_blocks() && self.shard.inspect(Shard::is_blocked_by_quota)
    }

    pub(super) async fn publish(&mut self, mut messages: Vec<Publish>) -> Result<(), LinkError> {
        // Most links restart when their creator's permissions change. A shovel that imports from
        // another broker does not restart, so its permissions are reloaded for each batch.
        let is_import = |message: &Publish| {
            message.exchange.as_bytes() == menzil_core::import::EXCHANGE.as_bytes()
        };
        if messages.first().is_some_and(is_import) {
            let identity = self.identity()?;
            self.client.reload_permissions(&identity);
        }
        let settings = &self.node.settings;
        let chunk_bytes = settings.chunk_bytes();
        let bytes_max = settings.message_bytes_max.0;
        for message in &mut messages {
            let bytes = message.borrowed().body_bytes();
            if bytes > bytes_max {
                return Err(format!("a message has {bytes} bytes: raise message_bytes_max").into());
            }
            // A large body is stored in chunks, but a remote source delivers it in one piece.
            if let [whole] = message.body.as_slice()
                && whole.len() > chunk_bytes
            {
                message.body = whole
                    .chunks(chunk_bytes)
                    .map(Bytes::copy_from_slice)
                    .collect();
            }
        }
        if self.origin != MessageOrigin::New && self.is_over_quota() {
            let sizes = messages
                .iter()
                .map(|message| message.borrowed().total_bytes());
            self.quota_throttle
                .record_sent(usize::try_from(sizes.sum::<u64>()).unwrap_or_default());
        }
        Ok(self.client.publish_all(messages).await?)
    }

    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        let receiving = Self::receive_output(&mut self.client, events, |tag, message| {
            if let Some(credit) = &mut self.credit {
                credit.record_delivery(tag, credit_bytes(&message));
            }
            if let Some(held) = &mut self.held {
                held.push(tag, message);
            }
        });
        tokio::select! {
            biased;
            () = self.admission.wait_for_move() => {}
            result = receiving => {
                if let Some(credit) = &mut self.credit {
                    credit.renew(&self.node, &self.client);
                }
                return result;
            }
        }
        events.push(Event::LeaderChanging);
        Ok(())
    }

    async fn receive_output(
        client: &mut Client,
        events: &mut Vec<Event>,
        mut on_delivery: impl FnMut(u64, Arc<Message>),
    ) -> Result<(), LinkError> {
        let mut is_cancelled = false;
        let on_output = |output| match output {
            Output::Deliver {
                consumer_tag,
                delivery_tag,
                redelivered,
                properties,
                message,
            } => {
                events.push(Event::Delivery {
                    // This node has already accepted the message.
                    is_too_large: false,
                    tag: delivery_tag.0,
                    is_redelivered: redelivered,
                    // For a link, the consumer tag carries the message's identifier and durability.
                    id: MessageId::of_tag(consumer_tag.as_bytes()),
                    is_transient: is_transient(consumer_tag.as_bytes()),
                    message: message_to_publish(&message, properties),
                });
                on_delivery(delivery_tag.0, message);
            }
            Output::Confirm { sequence, accepted } => {
                events.push(Event::Confirm {
                    sequence,
                    multiple: false,
                    is_accepted: accepted,
                });
            }
            Output::Return { message } => {
                events.push(Event::Returned(message_to_publish(&message, None)));
            }
            Output::Reply(Reply::ConsumeOk { .. }) => events.push(Event::ConsumerStarted),
            Output::Reply(Reply::QueueDeclareOk { message_count, .. }) => {
                events.push(Event::QueueLength(message_count));
            }
            Output::Cancelled { .. } => is_cancelled = true,
            _ => {}
        };
        client.next_batch(on_output).await?;
        if is_cancelled {
            Err(LinkError::consumer_cancelled())
        } else {
            Ok(())
        }
    }
}

/// Returns the creator's identity with its current permissions, or an unrestricted identity if the
/// link has no creator. Fails if the creator has no access to the virtual host.
fn current_identity(
    node: &Node,
    creator: Option<&Name>,
    vhost: &Name,
) -> Result<Identity, LinkError> {
    let mut identity = creator.map_or_else(Identity::data_dir_owner, |user| {
        access::offline_identity(&node.users, user)
    });
    identity.tags = identity.current_tags();
    // An administrator's link keeps the `user_id` of other users' messages.
    if identity.tags.has(Tag::Administrator) {
        let tags = identity.tags.names().iter().map(String::as_str);
        identity.tags = tags.chain(["impersonator"]).collect();
    }
    if !identity.try_check_permission(PermissionCheck::virtual_host(vhost.as_bytes())) {
        let user = &identity.name;
        let text = format!("the link's creator '{user}' {NO_VHOST_ACCESS_TEXT} '{vhost}'");
        return Err(LinkError::new(ErrorCause::AccessDenied, text));
    }
    Ok(identity)
}

/// Opens a client. The empty `Identify` tells the shard that the client is a link. A link keeps a
/// message that is returned as unroutable, so the message is not lost.
async fn open_client(
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    identity: &Identity,
) -> Result<Client, ClientError> {
    let mut client = Client::open(Arc::clone(node), Arc::clone(shard), identity).await?;
    client.send(Request::Identify(Identify::default())).await?;
    Ok(client)
}

/// Converts a stored message into a publish. If `properties` is given, it replaces the message's
/// own.
pub(super) fn message_to_publish(message: &Message, properties: Option<Bytes>) -> Publish {
    Publish {
        exchange: Name::truncated_from(message.exchange()),
        routing_key: Name::truncated_from(message.routing_key()),
        mandatory: false,
        properties: properties.unwrap_or_else(|| Bytes::copy_from_slice(message.properties())),
        body: message.body_parts().collect(),
    }
}
