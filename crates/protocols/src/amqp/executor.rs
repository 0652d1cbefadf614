//! Executes the actions that the AMQP session decodes from one read.

use std::sync::atomic::Ordering;

use menzil_amqp::{Action, CloseReason, Code, Outgoing, Sink, Violation};
use menzil_base::Secret;
use menzil_core::{ChannelKey, Command, PublishRef, Refusal, Request, Shard, Subject};
use menzil_model::{DeliveryTag, Name};
use menzil_node::auth::access::PermissionCache;
use menzil_node::connections::slot::ConnectionSlot;
use menzil_node::driver::shard_driver::Batch;

use crate::connection::{LazyBatch, log_denial};
use crate::sasl::Response;

pub(crate) struct Executor<'a> {
    batch: LazyBatch<'a>,
    slot: &'a mut Option<ConnectionSlot>,
    guard: Option<&'a mut PermissionCache>,
    has_published: bool,
    /// Further actions are deferred until the client reads some output or a backend answers.
    holds: bool,
    /// Logged after the shard is unlocked.
    denied: Vec<Refusal>,
    done: Done,
}

/// What a batch leaves for the connection to do.
#[derive(Default)]
pub(crate) struct Done {
    /// Deferred actions, in order.
    pub(crate) held: Vec<Action>,
    pub(crate) is_closing: bool,
    pub(crate) auth_request: Option<AuthRequest>,
    pub(crate) end: Option<CloseReason>,
    /// Closes the connection.
    pub(crate) violation: Option<Violation>,
}

/// The result of a permission check.
#[derive(PartialEq)]
enum Verdict {
    Permitted,
    /// The client has been sent the refusal.
    Denied,
    /// The request is deferred until the backend answers.
    Unknown,
}

/// A decision that the session waits for.
pub(crate) enum AuthRequest {
    Login(Response),
    Open { virtual_host: Name },
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        batch: LazyBatch<'a>,
        slot: &'a mut Option<ConnectionSlot>,
        guard: Option<&'a mut PermissionCache>,
    ) -> Self {
        Self {
            batch,
            slot,
            guard,
            has_published: false,
            holds: false,
            denied: Vec::new(),
            done: Done::default(),
        }
    }

    /// Unlocks the shard.
    pub(crate) fn finish(self) -> Done {
        let link = self.batch.link;
        self.batch.finish();
        for refusal in &self.denied {
            log_denial(link, refusal);
        }
        self.done
    }

    /// Checks the permissions that `permit` requires for a request (`None` for a publish).
    #[inline(never)]
    fn judge(
        &mut self,
        asked: (ChannelKey, Option<&Request>),
        permit: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> Verdict {
        let Some(guard) = &mut self.guard else {
            return Verdict::Permitted;
        };
        match self.batch.permit(guard, asked, permit, &mut self.denied) {
            Some(true) => Verdict::Permitted,
            Some(false) => Verdict::Denied,
            None => {
                self.holds = true;
                Verdict::Unknown
            }
        }
    }

    /// Checks permissions, and counts channels against the user's limit.
    fn admit(&mut self, command: &Command) -> Verdict {
        match (command, &mut *self.slot) {
            (Command::Request { channel, request }, _) if self.guard.is_some() => {
                return self.judge((*channel, Some(request)), |shard, may| {
                    shard.permit(*channel, request, may)
                });
            }
            (Command::ChannelOpened(key), Some(slot)) => {
                if let Err(text) = slot.open_channel(key.channel) {
                    self.batch.note_refusal();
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
        let node = self.batch.node;
        let link = self.batch.link;
        let last = matches!(command, Command::ConnectionClosed { .. });
        let asks_for_content = is_get(&command);
        let Some((batch, touched)) = self.batch.lock() else {
            return;
        };
        let is_first = matches!(command, Command::ConnectionOpened { .. });
        if is_first {
            batch.add_connection(link);
        }
        batch.execute(command, touched);
        if is_first && let Some(entry) = &link.tunnel_origin {
            batch.set_connection_node(link.id, entry.node);
            batch.register_client(link);
        }
        batch.park(link);
        if asks_for_content
            && let Some(outbound) = batch.outbound(link, touched)
            && node.exceeds_outbox_limit(outbound.pending_bytes(), link)
        {
            // A small request can fetch a large message, so defer the remaining input until the
            // client has read some output.
            self.holds = true;
        } else if last {
            batch.remove_connection(link.id);
        }
    }

    fn send(&mut self, outgoing: Outgoing) {
        let connection = self.batch.link.id;
        if let Outgoing::ConnectionException { violation, .. } = &outgoing
            && violation.code == Code::ResourceError
            && let Some((batch, _)) = self.batch.lock()
        {
            batch.interrupt(connection);
            batch.hold_queues_of(connection);
        }
        self.done.is_closing |= matches!(outgoing, Outgoing::ConnectionException { .. });
        self.batch
            .send(|outbound| outbound.amqp().map(|amqp| amqp.send(outgoing)));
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
                self.done.auth_request = Some(AuthRequest::Login(Response {
                    mechanism,
                    user,
                    password,
                }));
            }
            Action::Open { vhost } => {
                self.done.auth_request = Some(AuthRequest::Open {
                    virtual_host: vhost,
                });
            }
            Action::Close { reason } => self.done.end = Some(reason),
        }
    }

    fn publish(&mut self, channel: ChannelKey, publish: &PublishRef<'_>) {
        if !self.has_published {
            self.has_published = true;
            self.batch
                .link
                .flow
                .publisher
                .store(true, Ordering::Relaxed);
        }
        if let Some(guard) = &mut self.guard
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
        let link = self.batch.link;
        if let Some((batch, touched)) = self.batch.lock() {
            batch.publish(channel, publish, touched);
            batch.park(link);
        }
    }

    fn acknowledge(&mut self, channel: ChannelKey, delivery_tags: &[DeliveryTag]) {
        if self.holds {
            let held = &mut self.done.held;
            return held.acknowledge(channel, delivery_tags);
        }
        let link = self.batch.link;
        if let Some((batch, touched)) = self.batch.lock() {
            batch.acknowledge(channel, delivery_tags, touched);
            batch.park(link);
        }
    }

    fn has_foresight(&self) -> bool {
        self.batch
            .locked
            .as_ref()
            .is_some_and(Batch::can_prefetch_routes)
    }

    fn foresee(&mut self, keys: &[(&[u8], &[u8])]) {
        if let Some(batch) = &self.batch.locked {
            batch.prefetch_routes(keys);
        }
    }
}

fn is_get(command: &Command) -> bool {
    let Command::Request { request, .. } = command else {
        return false;
    };
    matches!(request, Request::Get { .. })
}
