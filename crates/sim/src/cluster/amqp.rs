//! AMQP clients: publishers with confirms or transactions, consumers, and a client that changes a
//! binding.
//!
//! A *target* is a queue that a message must reach. The clients record what they send and receive
//! in the *history*, which checks the delivery guarantees. In the *recovery* phase at the end of a
//! run, they stop publishing and drain the queues.

mod topology;

use std::collections::{BTreeMap, VecDeque};

use menzil_core::{Consume, Effect, Output, Publish, Rejection, Reply, Request};
use menzil_model::{DeliveryTag, Name, Properties, Table};

use super::CheckResult;
use super::client::{ClientContext, Role};
use super::history::{Delivery, Target};
use crate::body::MessageNumber;
use topology::{FAN_OUT, QUEUES, REBOUND_EXCHANGE, binding, name_of, open, request};

const UNCONFIRMED_MAX: usize = 128;

// The values of the `delivery-mode` property.
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;

pub(super) struct Publisher {
    mode: Mode,
    /// Unconfirmed messages by publish sequence number.
    unconfirmed: BTreeMap<u64, MessageNumber>,
    sequence: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Confirms,
    Transactions,
    /// Publishes mandatory messages with confirms, to the queue whose binding changes.
    Mandatory,
}

struct Consumer {
    target: Target,
    unsettled: VecDeque<(DeliveryTag, MessageNumber)>,
}

/// A client that alternately binds and unbinds the queue [`Target::Bound`].
#[derive(Default)]
struct Binder {
    is_waiting: bool,
    /// Whether the next request is a bind rather than an unbind.
    binds_next: bool,
}

/// Creates the AMQP clients of one virtual host.
pub(super) fn roles() -> Vec<Box<dyn Role>> {
    let mut roles: Vec<Box<dyn Role>> = vec![Box::<Binder>::default()];
    for mode in [Mode::Confirms, Mode::Transactions, Mode::Mandatory] {
        roles.push(Box::new(Publisher {
            mode,
            ..Publisher::with_confirms()
        }));
    }
    for target in QUEUES {
        let unsettled = VecDeque::new();
        roles.push(Box::new(Consumer { target, unsettled }));
    }
    roles
}

/// Returns the channel output of an effect. After a refusal, which a full disk can cause, the
/// client closes its connection.
fn handle_effect(effect: Effect, context: &mut ClientContext<'_>) -> Option<Output> {
    let Effect::Channel { output, .. } = effect else {
        return None;
    };
    context.should_close |= matches!(output, Output::Refused { .. });
    Some(output)
}

impl Publisher {
    pub(super) fn with_confirms() -> Self {
        Self {
            mode: Mode::Confirms,
            unconfirmed: BTreeMap::new(),
            sequence: 0,
        }
    }

    fn publish(&mut self, context: &mut ClientContext<'_>) -> MessageNumber {
        let (exchange, targets): (_, &[Target]) = match context.env.prng.below(4) {
            _ if self.mode == Mode::Mandatory => (REBOUND_EXCHANGE, &[Target::Bound]),
            0 => ("", &[Target::Work]),
            1 => ("", &[Target::Expiring]),
            _ => ("amq.fanout", &FAN_OUT),
        };
        let number = context.new_message(targets);
        let is_persistent = !context.env.prng.one_in(12);
        context.env.history.message(number).is_persistent = is_persistent;
        let mut properties = Vec::new();
        Properties {
            delivery_mode: Some(if is_persistent { PERSISTENT } else { TRANSIENT }),
            ..Properties::default()
        }
        .write(&mut properties);
        let publish = Publish {
            exchange: Name::from(exchange),
            routing_key: name_of(targets[0]),
            mandatory: self.mode == Mode::Mandatory,
            properties: properties.into(),
            body: context.body(number),
        };
        context.send_operation(request(context, Request::Publish(publish)));
        self.sequence += 1;
        self.unconfirmed.insert(self.sequence, number);
        number
    }
}

impl Role for Publisher {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.unconfirmed = BTreeMap::new();
        self.sequence = 0;
        let select = match self.mode {
            Mode::Transactions => Request::TxSelect,
            Mode::Confirms | Mode::Mandatory => Request::ConfirmSelect { nowait: true },
        };
        open(context, [select]);
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        match handle_effect(effect, context) {
            Some(Output::Return { message }) => context.env.history.record_return(&message),
            Some(Output::Confirm { sequence, accepted }) => {
                let number = self
                    .unconfirmed
                    .remove(&sequence)
                    .ok_or("a second confirm")?;
                if accepted {
                    context.record_confirm(number)
                } else {
                    Ok(())
                }
            }
            Some(Output::Reply(Reply::TxCommitOk)) => std::mem::take(&mut self.unconfirmed)
                .into_values()
                .try_for_each(|number| context.record_confirm(number)),
            _ => Ok(()),
        }
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        if context.env.is_recovering || self.unconfirmed.len() >= UNCONFIRMED_MAX {
            return;
        }
        if self.mode != Mode::Transactions {
            let count_max = if self.mode == Mode::Mandatory {
                3
            } else {
                context.env.scenario.batch_max
            };
            for _ in 0..context.env.prng.below(count_max) {
                self.publish(context);
            }
        } else if self.unconfirmed.is_empty() {
            // A transaction is identified by the number of its first message.
            let first = context.env.history.next_number();
            for _ in 0..=context.env.prng.below(4) {
                let number = self.publish(context);
                context.env.history.message(number).transaction = first;
            }
            context.send_operation(request(context, Request::TxCommit));
        }
    }

    fn is_done(&self) -> bool {
        self.unconfirmed.is_empty()
    }
}

impl Role for Consumer {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.unsettled.clear();
        let qos = Request::Qos {
            prefetch_size: 0,
            prefetch_count: if context.env.is_recovering {
                200
            } else {
                context.env.prng.pick(&[3, 40, 200])
            },
            global: false,
        };
        let consume = Consume {
            queue: name_of(self.target),
            consumer_tag: Name::from("consumer"),
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments: Table::empty(),
            entropy: 0,
            reply_entropy: 0,
        };
        open(context, [qos, Request::Consume(consume)]);
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        if let Some(Output::Deliver {
            delivery_tag,
            redelivered,
            message,
            ..
        }) = handle_effect(effect, context)
        {
            let number = context.env.history.record_delivery(Delivery {
                message: &message,
                target: self.target,
                term: context.term,
                allows_duplicate: redelivered,
            })?;
            self.unsettled.push_back((delivery_tag, number));
        }
        Ok(())
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        let is_recovering = context.env.is_recovering;
        // Some messages stay unacknowledged for a long time, so that space reclamation moves their
        // records.
        let skipped_count = if is_recovering {
            0
        } else {
            context.env.prng.pick(&[1, 1, 2, 10])
        };
        while let Some((delivery_tag, number)) = self.unsettled.remove(skipped_count) {
            let reject = |requeue| Request::Reject {
                delivery_tag,
                multiple: false,
                requeue,
                method: Rejection::Nack,
            };
            // Out of 16 deliveries, one is requeued on average, and on the work queue five are
            // dead-lettered. The others are acknowledged.
            let settle = match context.env.prng.below(16) {
                0 if !is_recovering => reject(true),
                1..6 if self.target == Target::Work => reject(false),
                _ => {
                    context.env.history.record_ack(number, self.target);
                    Request::Ack {
                        delivery_tag,
                        multiple: false,
                    }
                }
            };
            context.send_operation(request(context, settle));
        }
    }

    fn is_done(&self) -> bool {
        self.unsettled.is_empty()
    }

    fn offline_steps_max(&self) -> u64 {
        match self.target {
            Target::Backlog | Target::Expiring => 300,
            _ => 5,
        }
    }
}

impl Role for Binder {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.is_waiting = false;
        open(context, []);
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        if let Some(Output::Reply(reply @ (Reply::QueueBindOk | Reply::QueueUnbindOk))) =
            handle_effect(effect, context)
        {
            let history = &mut context.env.history;
            // Every message that is published after a bind-ok must reach the queue.
            let is_bound = reply == Reply::QueueBindOk;
            let bound_from = is_bound.then(|| history.next_number());
            history.group(context.group).bound_from = bound_from;
            self.is_waiting = false;
            self.binds_next = !is_bound;
        }
        Ok(())
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        if self.is_waiting || context.env.is_recovering || !context.env.prng.one_in(20) {
            return;
        }
        self.is_waiting = true;
        // Until the reply arrives, it is unknown whether the binding exists.
        context.env.history.group(context.group).bound_from = None;
        let binding = binding(REBOUND_EXCHANGE, Target::Bound);
        let change = if self.binds_next {
            Request::QueueBind(binding)
        } else {
            Request::QueueUnbind(binding)
        };
        context.send_operation(request(context, change));
    }

    fn is_done(&self) -> bool {
        !self.is_waiting
    }

    fn follows_leader(&self) -> bool {
        true
    }
}
