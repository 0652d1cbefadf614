//! An in-process client: one connection with one channel. The shard cannot tell it from an AMQP
//! client, so the same rules apply.
//!
//! Invariant: once it is dropped, everything it did is on disk and it holds no message. It blocks
//! the thread.

mod replay;

use std::num::NonZeroU16;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use menzil_amqp::Violation;
use menzil_core::{
    ChannelKey, Command, Output, Publish, Refusal, Rejection, Request, credit_bytes,
};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Message, Name};

use crate::access::{Guard, Identity};
use crate::driver::Node;
use crate::driver::shard_driver::{Batch, ShardDriver, Touched};
use crate::users::Tag;

/// See the module.
pub struct Client<'a> {
    pub node: &'a Node,
    pub shard: &'a ShardDriver,
    key: ChannelKey,
    guard: Option<Box<Guard>>,
    outputs: mpsc::Receiver<Output>,
    unsettled: Vec<DeliveryTag>,
}

/// Why a request was not carried out.
pub enum Failure {
    /// What a client of AMQP would be told.
    Refused(Violation),
    /// It may work later.
    Unavailable(&'static str),
}

/// What became of a publish.
pub enum Published {
    Routed,
    Unroutable,
    /// By a queue that is full.
    Refused,
}

/// As `basic.get-ok`.
pub struct Got {
    delivery_tag: DeliveryTag,
    pub redelivered: bool,
    pub message_count: u32,
    /// In place of the message's.
    pub properties: Option<Bytes>,
    pub message: Arc<Message>,
}

/// What is to become of messages that were got.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Settle {
    Acknowledge,
    Reject,
    /// Which does not count against a delivery limit.
    Requeue,
}

impl<'a> Client<'a> {
    pub fn open(
        node: &'a Node,
        shard: &'a ShardDriver,
        identity: &Identity,
    ) -> Result<Self, Failure> {
        // From the other end than those of sockets.
        static NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
        let connection = ConnectionId(NEXT.fetch_sub(1, Ordering::Relaxed));
        let key = ChannelKey {
            connection,
            channel: ChannelId(NonZeroU16::MIN),
        };
        let (mailbox, outputs) = mpsc::channel();
        shard.clients.lock().insert(connection, mailbox);
        let client = Self {
            node,
            shard,
            key,
            guard: Guard::of(identity, &shard.name, None, node.clock.now_ms()),
            outputs,
            unsettled: Vec::new(),
        };
        let user = identity.name.clone();
        client.execute(Command::ConnectionOpened {
            connection,
            user,
            cancel_notify: false,
        });
        let who = (connection, identity.tags.has(Tag::Impersonator));
        client.in_batch(|batch, touched| batch.review_connection(who, &mut |_| true, touched));
        client.execute(Command::ChannelOpened(key));
        client.next_output()?;
        Ok(client)
    }

    /// A request that has an answer.
    pub fn ask(&mut self, request: Request) -> Result<Output, Failure> {
        if *self.node.stopping.borrow() {
            return Err(Failure::Unavailable("the server stops"));
        }
        let (channel, mut touched) = (self.key, Touched::new());
        self.permitted(&request)?
            .execute(Command::Request { channel, request }, &mut touched);
        self.node.flush(&mut touched);
        self.next_output()
    }

    /// The shard, held since it was found that the user may ask for that.
    fn permitted(&mut self, request: &Request) -> Result<Batch<'a>, Failure> {
        let Some(guard) = &mut self.guard else {
            return Ok(self.shard.batch(self.node));
        };
        guard.trim(self.node.clock.now_ms());
        loop {
            let batch = self.shard.batch(self.node);
            let verdict = batch.shard().permit(self.key, request, &mut |subject| {
                guard.may(subject).unwrap_or(false)
            });
            match verdict {
                Ok(()) => return Ok(batch),
                Err(refusal) if !guard.has_unknown() => return Err(self.refused(&refusal)),
                Err(_) => drop(batch),
            }
            tokio::runtime::Handle::current().block_on(guard.look_up());
        }
    }

    /// One that is mandatory.
    pub fn publish(&mut self, publish: Publish) -> Result<Published, Failure> {
        if self.node.maintenance.is_draining() {
            return Err(Failure::Unavailable(
                "the node is drained: `menzil ctl revive` ends that",
            ));
        }
        if let Some(why) = self.node.why_blocked() {
            return Err(Failure::Unavailable(why));
        }
        self.ask(Request::ConfirmSelect { nowait: false })?;
        let Output::Confirm { accepted, .. } = self.ask(Request::Publish(publish))? else {
            // That was its return; the confirm follows.
            self.next_output()?;
            return Ok(Published::Unroutable);
        };
        Ok(if accepted {
            Published::Routed
        } else {
            Published::Refused
        })
    }

    /// The head of a queue, which is out until [`Client::settle`].
    pub fn get(&mut self, queue: Name) -> Result<Option<Got>, Failure> {
        let output = self.ask(Request::Get {
            queue,
            no_ack: false,
        })?;
        let Output::GetOk {
            delivery_tag,
            redelivered,
            message_count,
            properties,
            message,
        } = output
        else {
            return Ok(None);
        };
        self.unsettled.push(delivery_tag);
        let (connection, bytes) = (self.key.connection, credit_bytes(&message));
        self.execute(Command::Drained { connection, bytes });
        Ok(Some(Got {
            delivery_tag,
            redelivered,
            message_count,
            properties,
            message,
        }))
    }

    /// All that is out.
    pub fn settle(&mut self, how: Settle) {
        let (channel, multiple, tags) = (self.key, true, std::mem::take(&mut self.unsettled));
        for &delivery_tag in tags.chunks(SETTLED_AT_ONCE).filter_map(<[_]>::last) {
            let request = match how {
                Settle::Acknowledge => Request::Ack {
                    delivery_tag,
                    multiple,
                },
                Settle::Reject | Settle::Requeue => Request::Reject {
                    delivery_tag,
                    multiple,
                    requeue: how == Settle::Requeue,
                    method: Rejection::Nack,
                },
            };
            self.execute(Command::Request { channel, request });
        }
    }

    fn execute(&self, command: Command) {
        self.in_batch(|batch, touched| batch.execute(command, touched));
    }

    fn in_batch<T>(&self, work: impl FnOnce(&mut Batch<'_>, &mut Touched) -> T) -> T {
        let mut touched = Touched::new();
        let done = work(&mut self.shard.batch(self.node), &mut touched);
        self.node.flush(&mut touched);
        done
    }

    fn next_output(&self) -> Result<Output, Failure> {
        while !self.shard.is_deleted() {
            match self.outputs.recv_timeout(LOOK_EVERY) {
                Ok(Output::Refused { refusal, .. }) => return Err(self.refused(&refusal)),
                Ok(output) => return Ok(output),
                Err(_) if *self.node.stopping.borrow() => {
                    return Err(Failure::Unavailable("the server stops"));
                }
                Err(_) => {}
            }
        }
        Err(Failure::Unavailable("the virtual host was deleted"))
    }

    fn refused(&self, refusal: &Refusal) -> Failure {
        Failure::Refused(menzil_amqp::refusal::violation(
            refusal,
            self.shard.name.as_bytes(),
        ))
    }

    fn wait_for_the_disk(&self) {
        let appended = self.node.journal.appended(self.shard.id);
        self.node.wait_committed(self.shard, appended);
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.settle(Settle::Requeue);
        let connection = self.key.connection;
        self.shard.clients.lock().remove(&connection);
        self.execute(Command::ConnectionClosed { connection });
        self.wait_for_the_disk();
    }
}

const SETTLED_AT_ONCE: usize = 256;
const LOOK_EVERY: Duration = Duration::from_millis(100);
