//! Carries out what a connection's input asks for, as the protocol session comes upon it.
//!
//! The shard is taken with the first command and held until the end of the read: one lock for
//! all that it brought.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_amqp::{Action, Code, Outgoing, Sink, Violation};
use menzil_base::Secret;
use menzil_core::{ChannelKey, Command, PublishRef, Refusal, Request, Shard, Subject};
use menzil_model::{DeliveryTag, Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::link::Link;
use menzil_node::driver::shard_driver::{Batch, Touched};

use crate::amqp::connection::{Authorization, End, log_refusal};
use crate::amqp::sasl::Response;

/// See the module.
pub(crate) struct Executor<'a> {
    node: &'a Node,
    link: &'a Arc<Link>,
    authorization: &'a mut Authorization,
    batch: Option<Batch<'a>>,
    said_something: bool,
    has_published: bool,
    /// What follows is not carried out yet: the client is to take some output first, or a
    /// back-end to say whether it may.
    holds: bool,
    /// To be logged once the shard is let go.
    denied: Vec<Refusal>,
    done: Done,
}

/// What is left when it is through.
#[derive(Default)]
pub(crate) struct Done {
    pub(crate) touched: Touched,
    /// What is to be carried out later, in order.
    pub(crate) held: Vec<Action>,
    pub(crate) is_closing: bool,
    pub(crate) question: Option<Question>,
    pub(crate) end: Option<End>,
    /// The connection is to be closed for it.
    pub(crate) violation: Option<Violation>,
}

/// What the guard makes of a request.
#[derive(PartialEq)]
enum Verdict {
    Permitted,
    /// The client has been told.
    Denied,
    /// It is to be held back.
    Unknown,
}

/// What only the driver can answer.
pub(crate) enum Question {
    Login(Response),
    Open { virtual_host: Name },
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        node: &'a Node,
        link: &'a Arc<Link>,
        authorization: &'a mut Authorization,
        touched: Touched,
    ) -> Self {
        Self {
            node,
            link,
            authorization,
            batch: None,
            said_something: false,
            has_published: false,
            holds: false,
            denied: Vec::new(),
            done: Done {
                touched,
                ..Done::default()
            },
        }
    }

    /// Lets the shard go.
    pub(crate) fn finish(self) -> Done {
        let Self {
            batch, mut done, ..
        } = self;
        drop(batch);
        for refusal in &self.denied {
            log_denial(self.link, refusal);
        }
        if self.said_something && self.link.touch() {
            done.touched.push(Arc::clone(self.link));
        }
        done
    }

    /// The shard, from now on held; with what the link has sent given back to it.
    fn batch(&mut self) -> Option<(&mut Batch<'a>, &mut Touched)> {
        let touched = &mut self.done.touched;
        if self.batch.is_none() {
            let mut batch = self.link.shard()?.batch_of(self.node, self.link);
            batch.give_back(self.link, touched);
            self.batch = Some(batch);
        }
        self.batch.as_mut().map(|batch| (batch, touched))
    }

    /// Asks the guard for what `permit` finds that a request, or without one a publish, needs.
    #[inline(never)]
    fn judge(
        &mut self,
        asked: (ChannelKey, Option<&Request>),
        permit: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> Verdict {
        self.batch();
        let (Some(batch), Some(guard)) = (&mut self.batch, &mut self.authorization.guard) else {
            return Verdict::Permitted;
        };
        match permit(batch.shard(), &mut |subject| {
            guard.may(subject) == Some(true)
        }) {
            Ok(()) => Verdict::Permitted,
            Err(_) if guard.has_unknown() => {
                self.holds = true;
                Verdict::Unknown
            }
            Err(refusal) => {
                if self.node.refusals_logged.take(self.node.clock.uptime_ms()) {
                    self.denied.push(refusal.clone());
                }
                batch.deny(asked, refusal, &mut self.done.touched);
                Verdict::Denied
            }
        }
    }

    /// Permissions, and what the user's limits count.
    fn admit(&mut self, command: &Command) -> Verdict {
        match (command, &mut self.authorization.slot) {
            (Command::Request { channel, request }, _) if self.authorization.guard.is_some() => {
                return self.judge((*channel, Some(request)), |shard, may| {
                    shard.permit(*channel, request, may)
                });
            }
            (Command::ChannelOpened(key), Some(slot)) => {
                if let Err(text) = slot.open_channel(key.channel) {
                    self.done.violation = Some(Violation::new(Code::NotAllowed, text));
                    return Verdict::Denied;
                }
            }
            (Command::ChannelClosed(key), Some(slot)) => slot.close_channel(key.channel),
            (Command::ConnectionClosed { .. }, slot) => *slot = None,
            _ => {}
        }
        Verdict::Permitted
    }

    fn command(&mut self, command: Command) {
        match self.admit(&command) {
            Verdict::Permitted => {}
            Verdict::Denied => return,
            Verdict::Unknown => return self.done.held.push(Action::Command(command)),
        }
        let (node, link) = (self.node, self.link);
        let last = matches!(command, Command::ConnectionClosed { .. });
        let asks_for_content = is_get(&command);
        let Some((batch, touched)) = self.batch() else {
            return;
        };
        if let Command::ConnectionOpened { .. } = &command {
            batch.enter(link);
        }
        batch.execute(command, touched);
        batch.park(link);
        if asks_for_content
            && let Some(outbound) = batch.outbound(link, touched)
            && node.is_over(outbound.pending_bytes(), link)
        {
            // A few bytes ask for a whole message: what else was read waits until the client
            // has taken some.
            self.holds = true;
        } else if last {
            batch.leave(link.id);
        }
    }

    fn send(&mut self, outgoing: Outgoing) {
        self.done.is_closing |= matches!(outgoing, Outgoing::ConnectionException { .. });
        self.said_something = true;
        match &mut self.batch {
            Some(batch) => {
                let outbound = batch.outbound(self.link, &mut self.done.touched);
                if let Some(outbound) = outbound.and_then(|outbound| outbound.amqp()) {
                    outbound.send(outgoing);
                }
            }
            None => {
                if let Some(outbound) = self.link.outbound().amqp() {
                    outbound.send(outgoing);
                }
            }
        }
    }
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        if self.holds {
            self.done.held.push(action);
            return;
        }
        match action {
            Action::Command(Command::Request {
                channel,
                request: Request::Publish(publish),
            }) => self.publish(channel, &publish.borrowed()),
            Action::Command(command) => self.command(command),
            Action::Send(outgoing) => self.send(outgoing),
            Action::Authenticate {
                mechanism,
                user,
                password,
            } => {
                let password = Secret::new(password.as_bytes());
                self.done.question = Some(Question::Login(Response {
                    mechanism,
                    user,
                    password,
                }));
            }
            Action::Open { vhost } => {
                self.done.question = Some(Question::Open {
                    virtual_host: vhost,
                });
            }
            Action::Close { reason } => self.done.end = Some(End::Closed(reason)),
        }
    }

    fn publish(&mut self, channel: ChannelKey, publish: &PublishRef<'_>) {
        if !self.has_published {
            self.has_published = true;
            self.link.flow.publisher.store(true, Ordering::Relaxed);
        }
        if let Some(guard) = &mut self.authorization.guard
            && !self.holds
            && !guard.is_open(publish.exchange)
        {
            let verdict = self.judge((channel, None), |shard, may| {
                shard.permit_publish(channel, publish, may)
            });
            if verdict == Verdict::Denied {
                return;
            }
        }
        if self.holds {
            let request = Request::Publish(publish.to_owned());
            let command = Command::Request { channel, request };
            self.done.held.push(Action::Command(command));
            return;
        }
        let link = self.link;
        if let Some((batch, touched)) = self.batch() {
            batch.publish(channel, publish, touched);
            batch.park(link);
        }
    }

    fn acknowledge(&mut self, channel: ChannelKey, delivery_tags: &[DeliveryTag]) {
        if self.holds {
            let held = &mut self.done.held;
            return held.acknowledge(channel, delivery_tags);
        }
        let link = self.link;
        if let Some((batch, touched)) = self.batch() {
            batch.acknowledge(channel, delivery_tags, touched);
            batch.park(link);
        }
    }

    fn has_foresight(&self) -> bool {
        self.batch.as_ref().is_some_and(Batch::has_foresight)
    }

    fn foresee(&mut self, keys: &[(&[u8], &[u8])]) {
        if let Some(batch) = &self.batch {
            batch.foresee(keys);
        }
    }
}

#[cold]
fn log_denial(link: &Link, refusal: &Refusal) {
    if let Some(shard) = link.shard() {
        let told = menzil_amqp::refusal::violation(refusal, shard.name.as_bytes());
        log_refusal(link, &shard.name, &text_of(&told.detail));
    }
}

fn is_get(command: &Command) -> bool {
    let Command::Request { request, .. } = command else {
        return false;
    };
    matches!(request, Request::Get { .. })
}
