//! Generates random client requests according to each channel's role.
//!
//! Publishes are registered with the oracle, the reference model that checks the broker. A feature
//! level selects a part of the topology: higher levels add queues with features such as
//! dead-lettering and delays.

mod dynamic_topology;

use bytes::Bytes;
use menzil_core::{Consume, Publish, Rejection, Request};
use menzil_model::table::TableBuilder;
use menzil_model::{DeliveryTag, Name, Properties, Table, Value};

use crate::body::{MessageNumber, body};
use crate::channel::{Channel, RequestKind, Role, State};
use crate::message::ClientMessage;
use crate::oracle::{Oracle, SentMessage};
use crate::prng::Prng;
use crate::scenario::Scenario;
use crate::topology::{
    DEDUPLICATING_QUEUE, DELAYED_EXCHANGES, FeatureLevel, GROUP_HEADER, QUEUES, QueueNumber, Route,
    declarations, queues, routes,
};

/// Generates one client's next requests, and collects them in `outgoing`.
pub(crate) struct Workload<'a> {
    pub(crate) prng: &'a mut Prng,
    pub(crate) oracle: &'a mut Oracle,
    pub(crate) scenario: &'a Scenario,
    pub(crate) client: u64,
    pub(crate) outgoing: Vec<ClientMessage>,
}

impl Workload<'_> {
    pub(crate) fn act(&mut self, channel: &mut Channel) {
        match channel.state {
            State::Closing => return,
            State::Closed => return self.open(channel),
            State::Open => {}
        }
        if !channel.is_set_up {
            channel.is_set_up = true;
            return self.set_up(channel);
        }
        if self.prng.one_in(self.scenario.close_channel_one_in) {
            channel.state = State::Closing;
            channel.pending.push_back(RequestKind::Close);
            self.outgoing
                .push(ClientMessage::CloseChannel(channel.number));
            return;
        }
        match channel.role {
            Role::Publisher => self.publish_some(channel),
            Role::UnconfirmedPublisher => self.publish(channel),
            Role::Worker => {
                if self.prng.one_in(2) {
                    self.settle(channel);
                } else {
                    self.publish_some(channel);
                }
            }
            Role::Consumer | Role::AutoAckConsumer => self.consume_or_settle(channel),
            Role::Getter => self.get_or_settle(channel),
            Role::Transactor => self.transact(channel),
            Role::TopologyChanger => self.change_topology(channel),
        }
    }

    /// Sends a request and records that it awaits a reply.
    fn call(&mut self, channel: &mut Channel, pending: RequestKind, request: Request) {
        channel.pending.push_back(pending);
        self.outgoing
            .push(ClientMessage::Request(channel.number, request));
    }

    /// Sends a request that has no reply.
    fn send_without_reply(&mut self, channel: &Channel, request: Request) {
        self.outgoing
            .push(ClientMessage::Request(channel.number, request));
    }

    fn open(&mut self, channel: &mut Channel) {
        *channel = Channel::new(channel.number, channel.role);
        channel.state = State::Open;
        channel.pending.push_back(RequestKind::Open);
        self.outgoing
            .push(ClientMessage::OpenChannel(channel.number));
    }

    fn set_up(&mut self, channel: &mut Channel) {
        match channel.role {
            Role::Publisher | Role::Worker => {
                self.call(
                    channel,
                    RequestKind::ConfirmSelect,
                    Request::ConfirmSelect { nowait: false },
                );
            }
            Role::Transactor => self.call(channel, RequestKind::TxSelect, Request::TxSelect),
            Role::Consumer
            | Role::AutoAckConsumer
            | Role::Getter
            | Role::UnconfirmedPublisher
            | Role::TopologyChanger => {}
        }
        if matches!(channel.role, Role::Worker | Role::Consumer) {
            let qos = Request::Qos {
                prefetch_size: 0,
                prefetch_count: self.prng.pick(&[1, 2, 5, 10, 0]),
                global: self.prng.one_in(3),
            };
            self.call(channel, RequestKind::Qos, qos);
        }
        if channel.role == Role::Worker {
            self.consume(channel);
        }
    }

    /// Declares the fixed topology. The first client does this before any other request.
    pub(crate) fn declare_topology(&mut self, channel: &mut Channel) {
        for request in declarations(self.scenario.node.feature_level) {
            let pending = match request {
                Request::ExchangeDeclare(_) => RequestKind::ExchangeDeclare,
                Request::QueueDeclare(_) => RequestKind::QueueDeclare,
                Request::ExchangeBind(_) => RequestKind::ExchangeBind,
                _ => RequestKind::QueueBind,
            };
            self.call(channel, pending, request);
        }
    }

    fn publish_some(&mut self, channel: &mut Channel) {
        let window = self.scenario.unconfirmed_max;
        for _ in 0..=self.prng.below(4) {
            if channel.unconfirmed.len() as u64 >= window {
                return;
            }
            self.publish(channel);
        }
    }

    fn publish(&mut self, channel: &mut Channel) {
        let route = self.pick_route();
        if self.prng.one_in(25) {
            return self.publish_unroutable(channel);
        }
        let deduplicates = route.key == DEDUPLICATING_QUEUE;
        if deduplicates && is_in_confirm_mode(channel) && self.prng.one_in(3) {
            return self.resend(channel, route);
        }
        let persistent = !self.prng.one_in(self.scenario.transient_one_in) || deduplicates;
        let length = self.pick_body_length();
        let expires = self.prng.one_in(15) && !deduplicates;
        let ttl_ms = expires.then_some(EXPIRATION_MS);
        let priority = if self.scenario.node.feature_level > 0 {
            self.prng.pick(&[0, 0, 1, 2, 5])
        } else {
            0
        };
        let is_delayed = DELAYED_EXCHANGES.contains(&route.exchange) && !self.prng.one_in(6);
        let group_key = if self.scenario.node.feature_level > 1 {
            self.prng.pick(&[None, Some(1), Some(2), Some(3)])
        } else {
            None
        };
        let sent = SentMessage {
            delay_ms: is_delayed.then(|| self.prng.pick(&DELAYS_MS)),
            group_key,
            resend_of: None,
            publisher: (self.client, channel.number),
            targets: route.queues,
            is_atomic: route.is_atomic,
            persistent,
            length,
            ttl_ms,
            priority,
            wants_confirm: is_in_confirm_mode(channel),
        };
        let number = self.oracle.record_publish(&sent);
        let mandatory = self.prng.one_in(4);
        self.send_publish(channel, route, number, &sent, mandatory);
    }

    /// Picks the feature level of the next request.
    fn pick_feature_level(&mut self) -> FeatureLevel {
        let highest = self.scenario.node.feature_level;
        let uses_features = highest > 0 && self.prng.below(100) < self.scenario.feature_percent;
        if !uses_features {
            0
        } else if highest > 1 && self.prng.one_in(4) {
            1
        } else {
            highest
        }
    }

    /// Picks a feature level, then one of the routes that it adds.
    fn pick_route(&mut self) -> Route {
        let level = self.pick_feature_level();
        let first = level.checked_sub(1).map_or(0, |lower| routes(lower).len());
        self.prng.pick(&routes(level)[first..])
    }

    /// Picks a feature level, then one of the queues that it adds.
    fn pick_queue(&mut self) -> QueueNumber {
        let level = self.pick_feature_level();
        let first = level.checked_sub(1).map_or(0, |lower| queues(lower).len());
        first + self.prng.index(queues(level).len() - first)
    }

    fn publish_unroutable(&mut self, channel: &mut Channel) {
        let route = Route {
            exchange: "direct",
            key: "nowhere",
            queues: &[],
            is_atomic: false,
        };
        let sent = SentMessage {
            publisher: (self.client, channel.number),
            targets: &[],
            is_atomic: false,
            persistent: true,
            length: self.pick_body_length(),
            ttl_ms: None,
            priority: 0,
            wants_confirm: is_in_confirm_mode(channel),
            delay_ms: None,
            group_key: None,
            resend_of: None,
        };
        let number = self.oracle.record_publish(&sent);
        let mandatory = number.is_multiple_of(2);
        self.send_publish(channel, route, number, &sent, mandatory);
    }

    /// Resends an earlier message, as a publisher does after a lost confirm or by mistake.
    fn resend(&mut self, channel: &mut Channel, route: Route) {
        let Some((number, length)) = self.oracle.pick_message_to_resend(self.prng) else {
            return;
        };
        let sent = SentMessage {
            publisher: (self.client, channel.number),
            targets: &[],
            is_atomic: false,
            persistent: true,
            length,
            ttl_ms: None,
            priority: 0,
            wants_confirm: true,
            delay_ms: None,
            group_key: None,
            resend_of: Some(number),
        };
        let resend = self.oracle.record_publish(&sent);
        self.send_publish(channel, route, resend, &sent, false);
    }

    fn pick_body_length(&mut self) -> usize {
        let range = match self.prng.below(20) {
            0 => self.scenario.large_bytes,
            1..=4 => 1500,
            _ => 100,
        };
        // A body begins with the number of its message.
        size_of::<MessageNumber>() + self.prng.index(range)
    }

    fn send_publish(
        &mut self,
        channel: &mut Channel,
        route: Route,
        number: MessageNumber,
        sent: &SentMessage,
        mandatory: bool,
    ) {
        if sent.wants_confirm {
            channel.sequence += 1;
            channel.unconfirmed.insert(channel.sequence, number);
        }
        let body_number = sent.resend_of.unwrap_or(number);
        let bytes = Bytes::from(body(body_number, sent.length));
        let chunk = self.scenario.chunk_bytes;
        let parts = (0..bytes.len())
            .step_by(chunk)
            .map(|index| bytes.slice(index..bytes.len().min(index + chunk)))
            .collect();
        let publish = Publish {
            exchange: Name::from(route.exchange),
            routing_key: Name::from(route.key),
            mandatory,
            properties: encode_properties(number, sent),
            body: parts,
        };
        self.send_without_reply(channel, Request::Publish(publish));
    }

    /// Starts a consumer on every queue of the fixed topology.
    pub(crate) fn consume_all(&mut self, channel: &mut Channel) {
        for queue in 0..queues(self.scenario.node.feature_level).len() {
            self.consume_from(channel, queue);
        }
    }

    fn consume(&mut self, channel: &mut Channel) {
        let queue = self.pick_queue();
        self.consume_from(channel, queue);
    }

    fn consume_from(&mut self, channel: &mut Channel, queue: usize) {
        let no_ack = channel.role == Role::AutoAckConsumer;
        channel.consumer_count += 1;
        // The oracle reads the queue and the mode from the consumer tag: `n` means `no_ack`, and
        // `a` means manual acknowledgements.
        let tag = format!(
            "{}|{}|{}",
            QUEUES[queue].name,
            if no_ack { "n" } else { "a" },
            channel.consumer_count
        );
        channel.consumers.insert(tag.clone().into_bytes(), no_ack);
        let consume = Consume {
            queue: Name::from(QUEUES[queue].name),
            consumer_tag: Name::truncated_from(tag.as_bytes()),
            no_local: false,
            no_ack,
            exclusive: false,
            nowait: false,
            arguments: Table::empty(),
            entropy: 0,
            reply_entropy: 0,
        };
        self.call(channel, RequestKind::Consume, Request::Consume(consume));
    }

    fn consume_or_settle(&mut self, channel: &mut Channel) {
        if channel.consumers.is_empty() || (channel.consumers.len() < 3 && self.prng.one_in(20)) {
            return self.consume(channel);
        }
        if self.prng.one_in(15)
            && let Some((tag, &no_ack)) = channel.consumers.iter().next()
            && !no_ack
        {
            let tag = tag.clone();
            channel.consumers.remove(&tag);
            let cancel = Request::Cancel {
                consumer_tag: Name::truncated_from(&tag),
                nowait: false,
            };
            return self.call(channel, RequestKind::Cancel, cancel);
        }
        if self.prng.one_in(40) && channel.role == Role::Consumer {
            channel.deliveries.clear();
            let recover = Request::Recover {
                requeue: true,
                reply: true,
            };
            return self.call(channel, RequestKind::Recover, recover);
        }
        self.settle(channel);
    }

    /// Settles a random delivery, sometimes with `multiple`.
    fn settle(&mut self, channel: &mut Channel) {
        if channel.deliveries.is_empty() {
            return;
        }
        // A pending `basic.recover` may requeue these deliveries, which invalidates their tags.
        if channel.pending.contains(&RequestKind::Recover) {
            return;
        }
        let index = self.prng.index(channel.deliveries.len());
        let tag = channel.deliveries[index];
        // Do not requeue behind a pending `basic.get`: the oracle cannot know when it takes effect.
        let is_getting = channel.has_pending_get();
        let multiple = self.prng.one_in(5);
        if multiple {
            channel.deliveries.retain(|other| *other > tag);
        } else {
            channel.deliveries.remove(index);
        }
        let delivery_tag = DeliveryTag(tag);
        let is_transactional = channel.role == Role::Transactor;
        let request = match self.prng.below(10) {
            0..=6 => Request::Ack {
                delivery_tag,
                multiple,
            },
            7 => Request::Reject {
                delivery_tag,
                multiple,
                requeue: false,
                method: Rejection::Nack,
            },
            _ => Request::Reject {
                delivery_tag,
                multiple,
                requeue: !is_transactional && !is_getting,
                method: self.pick_rejection(multiple),
            },
        };
        channel.transaction_operations += 1;
        self.send_without_reply(channel, request);
    }

    /// Picks `basic.reject` or `basic.nack`. Only `basic.reject` counts as a failed delivery.
    fn pick_rejection(&mut self, multiple: bool) -> Rejection {
        if self.scenario.node.feature_level > 1 && !multiple && self.prng.one_in(2) {
            Rejection::Reject
        } else {
            Rejection::Nack
        }
    }

    fn get_or_settle(&mut self, channel: &mut Channel) {
        if !channel.deliveries.is_empty() && self.prng.one_in(2) {
            return self.settle(channel);
        }
        if channel.has_pending_get() {
            return;
        }
        let queue = Name::from(QUEUES[self.pick_queue()].name);
        if self.prng.one_in(self.scenario.purge_one_in) {
            let purge = Request::QueuePurge {
                queue,
                nowait: false,
            };
            return self.call(channel, RequestKind::Purge, purge);
        }
        let no_ack = self.prng.one_in(3);
        channel.get_no_ack = no_ack;
        self.call(channel, RequestKind::Get, Request::Get { queue, no_ack });
    }

    fn transact(&mut self, channel: &mut Channel) {
        if channel.has_pending_get() || channel.pending.contains(&RequestKind::TxCommit) {
            return;
        }
        match self.prng.below(10) {
            0..=3 => {
                channel.transaction_operations += 2;
                self.publish(channel);
                self.publish(channel);
            }
            4 => self.settle(channel),
            5..=6 => {
                channel.get_no_ack = false;
                let queue = Name::from(QUEUES[self.pick_queue()].name);
                let get = Request::Get {
                    queue,
                    no_ack: false,
                };
                self.call(channel, RequestKind::Get, get);
            }
            7..=8 if channel.transaction_operations > 0 => {
                channel.transaction_operations = 0;
                self.call(channel, RequestKind::TxCommit, Request::TxCommit);
            }
            9 if self.prng.one_in(8) => {
                // Rolled-back settlements leave their deliveries unacknowledged; closing the
                // channel requeues them.
                channel.state = State::Closing;
                channel.pending.push_back(RequestKind::TxRollback);
                channel.pending.push_back(RequestKind::Close);
                self.outgoing
                    .push(ClientMessage::Request(channel.number, Request::TxRollback));
                self.outgoing
                    .push(ClientMessage::CloseChannel(channel.number));
            }
            _ => {}
        }
    }
}

/// Whether the channel is in confirm mode.
fn is_in_confirm_mode(channel: &Channel) -> bool {
    matches!(channel.role, Role::Publisher | Role::Worker)
}

/// Encodes the property flags and property list of a message.
fn encode_properties(number: MessageNumber, sent: &SentMessage) -> Bytes {
    let mut headers = TableBuilder::new();
    if let Some(delay) = sent.delay_ms {
        headers = headers.field("x-delay", Value::I64(i64::try_from(delay).unwrap_or(0)));
    }
    if let Some(key) = sent.group_key {
        headers = headers.field(GROUP_HEADER, Value::I64(key.into()));
    }
    let headers = headers.build();
    // A resend's body has the original's number, so `correlation_id` carries its own.
    let resend = sent.resend_of.map(|_| number.to_string());
    let deduplicates = sent.targets.iter().any(|queue| QUEUES[*queue].deduplicates);
    let deduplication_id = deduplicates.then_some(number);
    let id = sent.resend_of.or(deduplication_id).map(|id| id.to_string());
    let expiration = sent.ttl_ms.map(|ttl| ttl.to_string());
    let properties = Properties {
        delivery_mode: Some(if sent.persistent { 2 } else { 1 }),
        priority: (sent.priority > 0).then_some(sent.priority),
        expiration: expiration.as_deref().map(str::as_bytes),
        headers: (!headers.is_empty()).then_some(headers.as_bytes()),
        message_id: id.as_deref().map(str::as_bytes),
        correlation_id: resend.as_deref().map(str::as_bytes),
        ..Properties::default()
    };
    let mut bytes = Vec::new();
    properties.write(&mut bytes);
    Bytes::from(bytes)
}

/// The per-message TTL, for messages that have one.
const EXPIRATION_MS: u64 = 300;
/// The possible delays of a delayed message.
const DELAYS_MS: [u64; 5] = [1, 30, 200, 700, 1500];
/// The queues that are declared and deleted at random.
pub(crate) const DYNAMIC_QUEUES: [&str; 4] = ["c0", "c1", "c2", "c3"];
/// The exchanges that are declared and deleted at random.
pub(crate) const DYNAMIC_EXCHANGES: [&str; 2] = ["x0", "x1"];
