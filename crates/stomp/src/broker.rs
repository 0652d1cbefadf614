//! The interface through which a *session*, the receiving half of a STOMP connection, uses its
//! virtual host.
//!
//! A *shard* is the state machine of one virtual host, and [`Outbound`] encodes its results, called
//! *effects*, as STOMP frames.

use menzil_core::{PublishRef, Request};
use menzil_model::{DeliveryTag, Table};

use crate::{Fault, Outbound};

/// An AMQP channel in a shard, together with the connection's [`Outbound`].
///
/// When a method returns, the effects of its request have already reached the `Outbound`. If the
/// shard refuses a request, the method returns a fatal [`Fault`].
pub trait Broker {
    /// Fails with [`StopReason::Blocked`] while the channel takes no further requests.
    fn check_capacity(&mut self) -> Result<(), StopReason>;

    /// Checks the user's permissions for a request, without executing it.
    fn authorize(&mut self, request: &Request) -> Result<(), StopReason>;

    /// Checks the user's permissions for a publish. It also fails during a resource alarm.
    fn authorize_publish(&mut self, publish: &PublishRef<'_>) -> Result<(), StopReason>;

    /// Whether the user is known to lack a permission for a request. Unlike [`Broker::authorize`],
    /// this never stops the session.
    fn is_forbidden(&mut self, request: &Request) -> bool;

    /// Prevents the automatic deletion of a durable queue. Call this before cancelling a
    /// subscription whose permission was revoked, so that its messages are kept.
    fn hold_queue(&mut self, _name: &[u8]) {}

    /// Executes a request without checking permissions. It never has to wait.
    fn request(&mut self, request: Request) -> Result<(), StopReason>;

    /// Publishes a message. Like [`Broker::request`], it checks no permissions and never waits.
    /// Returns false if a queue or a full disk refuses the message.
    fn publish(&mut self, publish: &PublishRef<'_>) -> Result<bool, StopReason>;

    /// Acknowledges deliveries. Like [`Broker::request`], it never waits.
    fn acknowledge(&mut self, tags: &[DeliveryTag]) -> Result<(), StopReason>;

    /// Requests a confirm with the sequence number `number + 1` for the next publish. `None` takes
    /// the channel out of both confirm mode and transaction mode.
    fn set_confirm(&mut self, number: Option<u32>);

    /// Sets the prefetch limit of the next consumer; 0 means no limit.
    fn set_prefetch(&mut self, prefetch: u64);

    /// Whether the queue exists.
    fn has_queue(&mut self, name: &[u8]) -> bool;

    /// Whether an argument or a policy gives the queue a delivery limit.
    fn has_explicit_delivery_limit(&mut self, name: &[u8]) -> bool;

    /// The arguments of a queue, if it exists.
    fn queue_arguments(&mut self, name: &[u8]) -> Option<Table>;

    /// Runs `work` on the connection's [`Outbound`], or returns `None` if that is not available.
    fn with_outbound<T>(&mut self, work: impl FnOnce(&mut Outbound) -> T) -> Option<T>;

    /// Returns unpredictable bits.
    fn entropy(&mut self) -> u128;
}

/// Why a session does not execute the rest of its input now.
#[derive(Debug)]
pub enum StopReason {
    /// An authorization backend has not decided on a permission yet. The frame stays in the input.
    Permissions,
    /// A resource alarm or a busy channel holds back the frame, which stays in the input.
    Blocked,
    /// The client has sent DISCONNECT, and this is the value of its `receipt` header.
    Disconnect(Option<Box<[u8]>>),
    /// The client is to get an ERROR frame.
    Fault(Fault),
}

impl From<Fault> for StopReason {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}
