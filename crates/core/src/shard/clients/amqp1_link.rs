//! Channels that are AMQP 1.0 links: their queues, and the outcomes of their publishes.
//!
//! Invariant: a link whose queue is deleted is closed with an error in the same call.
//!
//! The shard represents each link as a channel with at most one consumer. Each output carries the
//! journal index that must be committed before it is sent.

mod flow;

use std::collections::BTreeSet;

use menzil_amqp1_codec::Selector;
use menzil_model::{Map, Name, QueueId, Table};

use crate::api::{
    ChannelKey, Consume, Context, DIRECT_REPLY_TO, LinkOutput, LinkRequest, Object, QueueDeclare,
    QueueInfo, Refusal, Terminus,
};
use crate::delivery::{Amqp1LinkState, ChannelMode};
use crate::queue::Queue;
use crate::shard::publish::AdmissionResult;
use crate::shard::{Clients, NO_COMMIT_WAIT, Queues, Shard};
use crate::stream::ReaderProtocol;
use crate::topology::{Bindings, Topology, VIEW_PAGE_SLOTS};

/// The AMQP 1.0 links attached to each queue. No set is empty.
#[derive(Debug, Default)]
pub(crate) struct Amqp1Links {
    attached: Map<QueueId, BTreeSet<ChannelKey>>,
    /// The links that may need a notification when their queue changes.
    waiting: Map<QueueId, BTreeSet<ChannelKey>>,
    /// Exclusive queues that links have declared as durable. An exclusive queue never survives a
    /// restart, but management responses report these queues as durable.
    declared_durable: BTreeSet<QueueId>,
}

impl Amqp1Links {
    #[inline]
    pub(crate) fn has_waiting_links(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Schedules a notification for the AMQP 1.0 links of a queue that is being deleted. Returns
    /// whether there are any.
    pub(crate) fn on_queue_deleted(&mut self, id: QueueId) -> bool {
        self.declared_durable.remove(&id);
        let Some(links) = self.attached.remove(&id) else {
            return false;
        };
        self.waiting.insert(id, links);
        true
    }

    /// Detaches the link on channel `key` from its queue.
    pub(crate) fn detach_link(&mut self, id: QueueId, key: ChannelKey) {
        for links in [&mut self.attached, &mut self.waiting] {
            let Some(keys) = links.get_mut(&id) else {
                continue;
            };
            keys.remove(&key);
            if keys.is_empty() {
                links.remove(&id);
            }
        }
    }
}

impl Shard {
    /// Prepares an AMQP 1.0 link for an incoming transfer. The transfer's outcome is reported as a
    /// publisher confirm whose sequence number is `delivery` plus one. If `delivery` is `None`, no
    /// confirm is sent.
    #[inline]
    pub fn expect_transfer(&mut self, key: ChannelKey, delivery: Option<u32>) {
        if let Some(channel) = self.clients.channel_mut(key) {
            channel.mode = match delivery {
                Some(number) => ChannelMode::Confirm {
                    last: number.into(),
                },
                None => ChannelMode::Plain,
            };
        }
    }

    /// Executes a request of the link on channel `key`, and sends the response if the request has
    /// one.
    pub(crate) fn handle_link_request(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        request: LinkRequest,
    ) -> Result<(), Refusal> {
        let (commit_index, output) = match request {
            LinkRequest::Attach {
                terminus,
                is_temporary,
            } => {
                let attached = self.attach_link(cx, key, *terminus, is_temporary)?;
                (self.topology_index, attached)
            }
            LinkRequest::DeclareAndAttach {
                terminus,
                queue,
                is_durable,
            } => {
                self.declare_link_queue(cx, key, &queue, is_durable)?;
                let attached = self.attach_link(cx, key, *terminus, false)?;
                (self.topology_index, attached)
            }
            LinkRequest::AttachAndBind { terminus, bind } => {
                let attached = self.attach_link(cx, key, *terminus, true)?;
                self.bind_queue(cx, key, &bind)?;
                (self.topology_index, attached)
            }
            LinkRequest::Credit {
                credit,
                drains,
                echoes,
            } => {
                self.set_link_credit(cx, key, credit, drains, echoes);
                return Ok(());
            }
            LinkRequest::Annotate {
                delivery_tag,
                headers,
            } => return self.annotate_delivery(cx, key, delivery_tag, &headers),
            // This request only asks for a permission check, which is made before the request is
            // executed.
            LinkRequest::CheckTarget(_) => return Ok(()),
            LinkRequest::Release => {
                if let Some(link) = self.clients.link_mut(key) {
                    // The link's unsettled deliveries will be requeued without counting as failed.
                    link.is_detaching = true;
                }
                return Ok(());
            }
            LinkRequest::HoldQueue => {
                // A hold keeps the queue from expiring or being auto-deleted after the link closes.
                self.hold_queues_of_channel(key, cx.log);
                return Ok(());
            }
            // The response is sent once the earlier settlements are committed.
            LinkRequest::Sync => {
                let index = self.store_initial_offsets(cx.log, key)?;
                self.queues.settle_batch.write_to_journal(cx.log);
                (
                    self.queues.settle_batch.last_written_index.max(index),
                    LinkOutput::Synced,
                )
            }
            LinkRequest::DeclareQueue(declare) => {
                let info = self.declare_and_describe_queue(cx, key, *declare)?;
                (self.topology_index, LinkOutput::Queue(Box::new(info)))
            }
            LinkRequest::ListBindings {
                source,
                destination,
                key,
            } => (
                self.topology_index,
                LinkOutput::Bindings(arguments_of_matching_bindings(
                    &self.topology,
                    &source,
                    destination,
                    &key,
                )),
            ),
        };
        cx.send_to_amqp1_link(key, commit_index, output);
        Ok(())
    }

    /// Creates the queue of a link that is about to be attached, unless it exists.
    fn declare_link_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        name: &Name,
        is_durable: bool,
    ) -> Result<(), Refusal> {
        // Mark the channel as a link first, so that a refusal does not close its connection.
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            channel.amqp1_link = Some(Box::default());
        }
        if self.queue_id(name.as_bytes()).is_some() || name.as_bytes().starts_with(DIRECT_REPLY_TO)
        {
            return Ok(());
        }
        if name.as_bytes().starts_with(b"amq.") {
            return Err(Refusal::ReservedPrefix(Object::Queue(name.clone())));
        }

        let declare = QueueDeclare {
            durable: is_durable,
            exclusive: false,
            ..temporary_queue_declaration(name)
        };
        self.create_queue(cx, key, &declare).map(drop)
    }

    /// Attaches a link to its source or target. If `is_temporary` is true, the queue is created for
    /// this link and is deleted when the link closes.
    fn attach_link(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        terminus: Terminus,
        is_temporary: bool,
    ) -> Result<LinkOutput, Refusal> {
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            channel.amqp1_link = Some(Box::new(Amqp1LinkState {
                is_temporary,
                ..Amqp1LinkState::default()
            }));
        }

        let is_stream = self.attach_terminus(cx, key, terminus, is_temporary)?;

        let reply_consumer = self
            .clients
            .channels
            .get(&key)
            .and_then(|channel| channel.reply_consumer.as_ref());
        Ok(LinkOutput::Attached {
            reply_name: reply_consumer.map(|reply_consumer| reply_consumer.name.clone()),
            is_stream,
        })
    }

    /// Checks the link's source or target, and attaches the link to its queue if it has one.
    /// Returns whether that queue is a stream.
    fn attach_terminus(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        terminus: Terminus,
        is_temporary: bool,
    ) -> Result<bool, Refusal> {
        let mut is_stream = false;
        match terminus {
            Terminus::Unbound => {}
            Terminus::Exchange(name) => match self.topology.exchange(name.as_bytes()) {
                None => return Err(Refusal::NotFound(Object::Exchange(name))),
                Some(exchange) if exchange.internal => return Err(Refusal::InternalExchange(name)),
                Some(_) => {}
            },
            // A direct reply-to name is a valid target, but has no queue to attach to.
            Terminus::Queue(name) if self.clients.has_reply_consumer(&name) => {}
            Terminus::Queue(name) => {
                is_stream = self
                    .attach_to_queue(cx, key, &name, is_temporary)?
                    .is_some_and(|queue| queue.role.is_stream());
                // The link publishes through the default exchange, so the queue must be one that
                // this exchange routes to. That excludes the queues of MQTT shared subscriptions.
                if self.topology.queue(name.as_bytes()).is_none() {
                    return Err(Refusal::NotFound(Object::Queue(name)));
                }
            }
            Terminus::Source(consume, selector) => {
                let queue = self.attach_to_queue(cx, key, &consume.queue, is_temporary)?;
                is_stream = queue.is_some_and(|queue| queue.role.is_stream());
                let cannot_filter = queue.is_some() && !is_stream;
                if cannot_filter && !selector.is_empty() {
                    return Err(Refusal::InvalidArgument {
                        object: Object::Queue(consume.queue),
                        argument: Name::from("filter"),
                        reason: "filter expressions need a stream".to_owned(),
                    });
                }
                self.attach_consumer(cx, key, consume, selector)?;
            }
        }
        Ok(is_stream)
    }

    /// Attaches the link to the named queue and returns the queue, if it exists.
    fn attach_to_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        name: &Name,
        is_temporary: bool,
    ) -> Result<Option<&Queue>, Refusal> {
        let queue_id = if is_temporary {
            Some(self.create_queue(cx, key, &temporary_queue_declaration(name))?)
        } else {
            self.queue_id(name.as_bytes())
        };
        let (Some(id), Some(link)) = (queue_id, self.clients.link_mut(key)) else {
            return Ok(None);
        };
        link.queue = Some((id, name.clone()));
        self.links.attached.entry(id).or_default().insert(key);
        Ok(self.queues.by_id.get(&id))
    }

    /// Starts the consumer of a receiving link. If it reads a stream, `selector` filters the
    /// messages.
    fn attach_consumer(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        consume: Consume,
        selector: Selector,
    ) -> Result<(), Refusal> {
        self.handle_basic_consume(cx, key, consume)?;
        if let Some(channel) = self.clients.channels.get(&key)
            && let Some(id) = channel.consumers.values().next()
            && let Some(consumer) = self.clients.consumers.get(id)
            && let Some(reader) = self.streams.get_and_schedule_reader(consumer.queue, *id)
            && let ReaderProtocol::Consumer {
                selector: current, ..
            } = &mut reader.protocol
        {
            *current = selector;
        }
        Ok(())
    }

    fn declare_and_describe_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        declare: QueueDeclare,
    ) -> Result<QueueInfo, Refusal> {
        let name = declare.queue.clone();
        let is_new = self.queue_id(name.as_bytes()).is_none();
        let is_declared_durable = is_new && declare.durable && declare.exclusive;
        if !declare.passive {
            self.declare_queue(cx, key, declare)?;
        }

        let id = self.queue_id(name.as_bytes());
        if is_declared_durable && let Some(id) = id {
            self.links.declared_durable.insert(id);
        }
        let is_reported_durable = id.is_some_and(|id| self.links.declared_durable.contains(&id));

        match self.view_queue(name.as_bytes()) {
            Some(view) => Ok(QueueInfo {
                name,
                kind: view.kind,
                is_new,
                is_durable: is_reported_durable || view.definition.durable,
                is_exclusive: view.definition.exclusive,
                is_auto_delete: view.definition.auto_delete,
                arguments: view.definition.arguments.clone(),
                messages: view.ready,
                consumers: view.consumers,
            }),
            None if self.clients.has_reply_consumer(&name) => {
                Ok(describe_reply_queue(name, is_reported_durable))
            }
            None => Err(Refusal::NotFound(Object::Queue(name))),
        }
    }
}

impl Clients {
    pub(crate) fn is_amqp1_link(&self, key: ChannelKey) -> bool {
        self.channels
            .get(&key)
            .is_some_and(|channel| channel.amqp1_link.is_some())
    }

    fn link_mut(&mut self, key: ChannelKey) -> Option<&mut Amqp1LinkState> {
        self.channel_mut(key)?.amqp1_link.as_deref_mut()
    }

    /// Sends a link the reason for the negative confirm that its publish is about to get.
    pub(crate) fn send_rejection_reason(
        &self,
        cx: &mut Context<'_>,
        queues: &Queues,
        key: ChannelKey,
        confirm: Option<u64>,
        admission: &AdmissionResult,
    ) {
        if let Some(sequence) = confirm
            && self.is_amqp1_link(key)
        {
            let refusing_queue = admission
                .refused_by
                .first()
                .and_then(|id| queues.by_id.get(id));
            let queue =
                refusing_queue.map_or_else(Name::empty, |queue| queue.definition.name.clone());
            cx.send_to_amqp1_link(
                key,
                NO_COMMIT_WAIT,
                LinkOutput::Rejected {
                    sequence,
                    queue,
                    is_disk_full: admission.is_disk_full,
                },
            );
        }
    }
}

fn temporary_queue_declaration(name: &Name) -> QueueDeclare {
    QueueDeclare {
        queue: name.clone(),
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: false,
        nowait: true,
        arguments: Table::empty(),
        // Randomness is needed only to generate a name, and this queue already has one.
        entropy: 0,
    }
}

fn arguments_of_matching_bindings(
    topology: &Topology,
    source: &Name,
    destination: Object,
    key: &Name,
) -> Vec<Table> {
    let selection = Bindings::To(destination);
    let pages = (0..)
        .step_by(VIEW_PAGE_SLOTS)
        .map_while(|from| topology.view_bindings(&selection, from));
    pages
        .flatten()
        .filter(|binding| binding.source == *source && binding.key == *key)
        .map(|binding| binding.arguments)
        .collect()
}

/// Describes a direct reply-to name as an empty queue with one consumer.
fn describe_reply_queue(name: Name, is_durable: bool) -> QueueInfo {
    QueueInfo {
        name,
        kind: "volatile",
        is_new: false,
        is_durable,
        is_exclusive: true,
        is_auto_delete: true,
        arguments: Table::empty(),
        messages: 0,
        consumers: 1,
    }
}
