//! What a client sends on each kind of channel.
//!
//! A role decides what a channel does, and a style varies how it does so. `env.is_recovering` marks
//! the last phase of a simulation, in which faults have ended and clients only finish their work.
//! The ledger records what clients know about each message.

use menzil_amqp::frame::{BODY, HEADER, write_frame};
use menzil_amqp::methods::{
    BasicAck, BasicCancel, BasicGet, BasicNack, BasicPublish, ChannelClose, ChannelOpen,
    ConfirmSelect, Method, TxCommit, TxRollback, TxSelect,
};
use menzil_core::DIRECT_REPLY_TO;
use menzil_model::wire::Writer as _;
use menzil_model::{Properties, TableBuilder, Value};

use super::channel::Channel;
use super::requests::{
    self, ARCHIVE, AckMode, DIRECT, FAN_OUT, GROUP_HEADER, Request, WITH_REPLY, method_frame,
    name_of,
};
use crate::body::{self, MessageNumber};
use crate::cluster::CheckResult;
use crate::cluster::resume::ledger::{PublishOutcome, Queue, Route};
use crate::cluster::world::Env;

/// The AMQP clients of each virtual host. Each client has one channel for each listed role.
pub(in crate::cluster::resume) const CLIENTS: [&[Role]; 3] = [
    &[
        Role::Confirms,
        Role::Plain,
        Role::Consumer(Queue::FirstWork),
        Role::Consumer(Queue::SingleActive),
        Role::Consumer(Queue::Grouped),
    ],
    &[
        Role::Transactions,
        Role::Consumer(Queue::Limited),
        Role::Echo,
    ],
    &[
        Role::TransactionalConsumer(Queue::SecondWork),
        Role::Confirms,
        Role::Consumer(Queue::SingleActive),
        Role::Consumer(Queue::Grouped),
    ],
];

const OUTSTANDING_MAX: usize = 40;
const CONSUMER_TAG: &[u8] = b"consumer";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cluster::resume) enum Role {
    Confirms,
    /// Publishes without confirms. The reply to a later request shows that a message is stored.
    Plain,
    Transactions,
    Consumer(Queue),
    TransactionalConsumer(Queue),
    /// Sends transient requests to its own transient queue, and answers them by direct reply-to.
    Echo,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Usual,
    /// Has a prefetch count of 1, and acknowledges with tag 0.
    AcknowledgesAll,
    /// Uses `basic.get`.
    Polls,
    /// The client was connected directly to the leader when the leadership moved to another node.
    /// The broker may then close this transactional channel and roll back its transaction.
    OnOldLeader,
}

impl Role {
    pub(super) fn queue(self) -> Queue {
        match self {
            Self::Consumer(queue) | Self::TransactionalConsumer(queue) => queue,
            _ => Queue::Own,
        }
    }
}

impl Style {
    pub(super) fn random(role: Role, env: &mut Env) -> Self {
        let styles = [Self::Usual, Self::Usual, Self::AcknowledgesAll, Self::Polls];
        match role {
            Role::Consumer(queue) if !queue.is_ordered() && !env.is_recovering => {
                env.prng.pick(&styles)
            }
            _ => Self::Usual,
        }
    }
}

impl Channel {
    /// Queues the requests that open the channel and prepare it for its role.
    pub(super) fn queue_setup_requests(&mut self, env: &mut Env) {
        let nowait = env.prng.one_in(2);
        self.prefetch = match self.style {
            _ if self.role == Role::Echo => 2,
            _ if self.opened_after_faults => 200,
            Style::AcknowledgesAll => 1,
            _ => env.prng.pick(&[2, 10, 50]),
        };
        let role_requests = self.build_role_requests(nowait, env);

        let open = Method::ChannelOpen(ChannelOpen { out_of_band: b"" });
        self.planned_requests.push_back(Request::new(&open));
        self.planned_requests.extend(requests::topology(nowait));
        self.planned_requests.extend(role_requests);
    }

    fn build_role_requests(&self, nowait: bool, env: &mut Env) -> Vec<Request> {
        let resource_name = self.id.to_string();
        let prefetch = self.prefetch;
        // An empty consumer tag makes the broker generate one.
        let tag = if nowait || self.style == Style::Usual {
            CONSUMER_TAG
        } else {
            b""
        };
        let consume = requests::consume(name_of(self.role.queue()), tag, AckMode::Manual, nowait);
        let confirms = Method::ConfirmSelect(ConfirmSelect { nowait });
        let transactions = Method::TxSelect(TxSelect {});
        let methods = match self.role {
            Role::Confirms => vec![confirms],
            Role::Transactions => vec![transactions],
            Role::Consumer(_) if self.style != Style::Polls => {
                vec![requests::qos(prefetch), consume]
            }
            Role::Plain | Role::Consumer(_) => Vec::new(),
            Role::TransactionalConsumer(_) => vec![transactions, requests::qos(prefetch), consume],
            Role::Echo => vec![
                requests::declare_exchange(resource_name.as_bytes()),
                if env.prng.one_in(2) {
                    requests::declare(b"", b"", WITH_REPLY)
                } else {
                    requests::declare_auto_delete(resource_name.as_bytes())
                },
                requests::bind(b"", resource_name.as_bytes(), b"any", nowait),
                requests::qos(prefetch),
                consume,
                requests::consume(DIRECT_REPLY_TO, b"", AckMode::Automatic, WITH_REPLY),
                confirms,
            ],
        };
        methods.iter().map(Request::new).collect()
    }

    /// Sends the queued requests, and then a random mix of acknowledgements, publishes and other
    /// requests.
    pub(super) fn act(&mut self, env: &mut Env) -> CheckResult {
        while self.may_send_request()
            && let Some(request) = self.planned_requests.pop_front()
        {
            self.send(request);
        }
        let has_backlog = !self.planned_requests.is_empty() || self.frames.len() > OUTSTANDING_MAX;
        if self.is_closing() || has_backlog {
            return Ok(());
        }
        self.settle(env);
        if !self.may_send_request() || self.pending_requests.len() > 3 {
            return Ok(());
        }
        if !env.is_recovering && self.unconfirmed.len() + self.published.len() < OUTSTANDING_MAX {
            for _ in 0..env.prng.pick(&[0, 0, 0, 1, 1, 4]) {
                self.publish(None, env)?;
            }
        }
        for address in std::mem::take(&mut self.reply_to) {
            self.publish(Some(&address), env)?;
        }
        self.send_random_request(env)
    }

    fn may_send_request(&self) -> bool {
        !self.is_closing() && (self.uses_pipelining || self.pending_requests.is_empty())
    }

    /// Decides whether to close the channel. After the faults have ended, each older channel is
    /// replaced by one that consumes quickly.
    fn should_close(&self, env: &mut Env) -> bool {
        if env.is_recovering {
            !self.opened_after_faults && self.expected_messages.is_empty()
        } else {
            env.prng.one_in(150)
        }
    }

    fn send_random_request(&mut self, env: &mut Env) -> CheckResult {
        let has_work = !self.published.is_empty() || !self.acknowledged.is_empty();
        let is_transactional = matches!(
            self.role,
            Role::Transactions | Role::TransactionalConsumer(_)
        );
        let method = if is_transactional && has_work && env.prng.one_in(2) {
            return self.end_transaction(env);
        } else if self.should_close(env) {
            Method::ChannelClose(ChannelClose {
                reply_code: 200,
                reply_text: b"",
                class_id: 0,
                method_id: 0,
            })
        } else if self.style == Style::Polls && self.unsettled.len() < OUTSTANDING_MAX {
            Method::BasicGet(BasicGet {
                ticket: 0,
                queue: name_of(self.role.queue()),
                no_ack: false,
            })
        } else if self.role.queue() != Queue::Own
            && !self.role.queue().is_ordered()
            && !env.is_recovering
            && env.prng.one_in(12)
        {
            self.check_or_replace_consumer(env);
            return Ok(());
        } else if (has_work || !env.is_recovering) && env.prng.one_in(12) {
            let declare = requests::declare(ARCHIVE, b"", env.prng.one_in(3));
            let bind = requests::bind(ARCHIVE, FAN_OUT, b"", env.prng.one_in(3));
            env.prng.pick(&[declare, bind])
        } else {
            return Ok(());
        };
        env.operations += 1;
        self.send(Request::new(&method));
        Ok(())
    }

    /// Either cancels the consumer and starts it again, or checks with a passive declaration that
    /// the queue still has a consumer.
    fn check_or_replace_consumer(&mut self, env: &mut Env) {
        let queue = name_of(self.role.queue());
        if self.style == Style::Usual && env.prng.one_in(2) {
            let cancel = Method::BasicCancel(BasicCancel {
                consumer_tag: CONSUMER_TAG,
                nowait: false,
            });
            let consume =
                requests::consume(queue, CONSUMER_TAG, AckMode::Manual, env.prng.one_in(2));
            self.planned_requests
                .extend([cancel, consume].iter().map(Request::new));
        } else {
            self.send(Request {
                declares_consumed_queue: self.style != Style::Polls,
                ..Request::new(&requests::declare_passively(queue))
            });
        }
    }

    fn end_transaction(&mut self, env: &mut Env) -> CheckResult {
        let commits = self.role != Role::Transactions || !env.prng.one_in(5);
        let mut request = Request::new(&if commits {
            Method::TxCommit(TxCommit {})
        } else {
            Method::TxRollback(TxRollback {})
        });
        request.stored_messages = std::mem::take(&mut self.published);
        request.removed_messages = std::mem::take(&mut self.acknowledged);
        if commits {
            // The messages may be stored from now on, but only the reply proves that they are.
            for number in &request.stored_messages {
                env.ledger.set_outcome(*number, PublishOutcome::Unknown)?;
            }
        }
        env.operations += 1;
        self.send(request);
        Ok(())
    }

    /// Publishes a message if the role does so. With `reply_address`, the message is a direct
    /// reply.
    fn publish(&mut self, reply_address: Option<&[u8]>, env: &mut Env) -> CheckResult {
        let route = match self.role {
            Role::Confirms => env
                .prng
                .pick(&[Route::FanOut, Route::Limited, Route::Nowhere]),
            Role::Plain | Role::Transactions => Route::FanOut,
            Role::Echo if self.expected_messages.len() < 8 || reply_address.is_some() => {
                Route::Echo
            }
            _ => return Ok(()),
        };
        let number = env.ledger.record_publish(self.group, self.id, route);
        let sent = env.ledger.message(number);
        match self.role {
            Role::Plain => sent.is_persistent = !env.prng.one_in(3),
            Role::Transactions => sent.transaction = *self.published.first().unwrap_or(&number),
            _ => self.sequence += 1,
        }
        self.write_publish(number, reply_address, env);

        env.operations += 1;
        match self.role {
            Role::Plain | Role::Transactions => self.published.push(number),
            _ => {
                self.unconfirmed.insert(self.sequence, number);
            }
        }
        if route == Route::Echo {
            self.expected_messages.insert(number);
        }
        match self.role {
            // The message must not appear in a queue before its commit is sent.
            Role::Transactions => env.ledger.set_outcome(number, PublishOutcome::NotStored),
            _ => Ok(()),
        }
    }

    /// Builds the message `number`, with a body of random size, and queues its frames.
    fn write_publish(
        &mut self,
        number: MessageNumber,
        reply_address: Option<&[u8]>,
        env: &mut Env,
    ) {
        let sent = env.ledger.message(number);
        let route = sent.route;
        let resource_name = self.id.to_string();
        let (exchange, routing_key): (&[u8], &[u8]) = match (route, reply_address) {
            (_, Some(address)) => (b"", address),
            (Route::FanOut | Route::Topic, _) => (FAN_OUT, b""),
            (Route::Limited, _) => (b"", name_of(Queue::Limited)),
            (Route::Nowhere, _) => (DIRECT, b"nowhere"),
            (Route::Echo, _) => (resource_name.as_bytes(), b""),
        };
        let headers = TableBuilder::new()
            .field(GROUP_HEADER, Value::Bool(true))
            .build();
        let properties = Properties {
            headers: (route == Route::FanOut).then_some(headers.as_bytes()),
            delivery_mode: Some(if sent.is_persistent { 2 } else { 1 }),
            reply_to: (route == Route::Echo && reply_address.is_none()).then_some(DIRECT_REPLY_TO),
            ..Properties::default()
        };
        let method = BasicPublish {
            ticket: 0,
            exchange,
            routing_key,
            mandatory: true,
            immediate: false,
        };
        let length = size_of::<MessageNumber>() + env.prng.pick(&[0, 10, 10, 10, 30, 30, 30, 300]);
        let length = if env.prng.one_in(100) { 4500 } else { length };
        let body = body::body(number, length);
        // A payload of 4088 bytes fills a frame of the negotiated size of 4096 bytes.
        let frame_payload_bytes = env.prng.pick(&[200, 4088]);
        self.write_message(method, &properties, &body, frame_payload_bytes);
    }

    fn write_message(
        &mut self,
        method: BasicPublish<'_>,
        properties: &Properties<'_>,
        body: &[u8],
        payload_bytes: usize,
    ) {
        let number = self.number;
        let mut header = Vec::new();
        write_frame(&mut header, HEADER, number, |out| {
            // The header begins with class 60 (`basic`) and a weight of 0.
            out.put(&[0, 60, 0, 0]);
            out.put_u64(body.len() as u64);
            properties.write(out);
        });
        self.frames
            .extend([method_frame(number, &Method::BasicPublish(method)), header]);
        for part in body.chunks(payload_bytes) {
            let mut frame = Vec::new();
            write_frame(&mut frame, BODY, number, |out| out.put(part));
            self.frames.push_back(frame);
        }
    }

    /// Settles some deliveries. Others stay unsettled long enough to see a change of leader.
    fn settle(&mut self, env: &mut Env) {
        let settles_promptly = self.opened_after_faults || self.style == Style::AcknowledgesAll;
        let keeps_some = !settles_promptly && !matches!(self.role, Role::TransactionalConsumer(_));
        let unsettled_min = if keeps_some {
            usize::from(self.prefetch / 2).min(3)
        } else {
            0
        };
        while self.unsettled.len() > unsettled_min
            && (self.opened_after_faults || !env.prng.one_in(3))
        {
            let index = env.prng.index(self.unsettled.len());
            let multiple = settles_promptly || env.prng.one_in(4);
            let requeue =
                matches!(self.role, Role::Consumer(_)) && !settles_promptly && env.prng.one_in(8);
            let (mut delivery_tag, _) = self.unsettled[index];
            let mut range = if multiple { 0..=index } else { index..=index };
            if self.style == Style::AcknowledgesAll {
                delivery_tag = 0;
                range = 0..=0;
            }
            for (tag, number) in self.unsettled.drain(range) {
                let copy = env.ledger.queued_copy(number, self.role.queue());
                if requeue {
                    copy.holder = None;
                } else {
                    copy.is_acknowledged = true;
                }
                env.ledger.workers.record_settlement(self.id, tag);
                env.ledger.settled.insert((self.number, tag, number));
                if matches!(self.role, Role::TransactionalConsumer(_)) {
                    self.acknowledged.push(number);
                }
            }

            let method = if requeue {
                Method::BasicNack(BasicNack {
                    delivery_tag,
                    multiple,
                    requeue,
                })
            } else {
                Method::BasicAck(BasicAck {
                    delivery_tag,
                    multiple,
                })
            };
            env.operations += 1;
            self.frames.push_back(method_frame(self.number, &method));
        }
    }
}
