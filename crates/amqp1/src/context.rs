//! The state that all sessions and links of a connection share, and the actions for its driver.
//!
//! The *driver* is the caller that owns the socket. It executes commands in the *shard*, the state
//! machine of the virtual host. There are two kinds of channel. The shard treats each link as a
//! channel, and identifies it by a `ChannelId`. A channel of type `u16` is the AMQP 1.0 channel of
//! a session.

use std::collections::VecDeque;

use menzil_amqp1_codec::Value;
use menzil_core::{ChannelKey, Command, LinkRequest, Object, Refusal, Request};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Name};

use crate::attach::PendingAttach;
use crate::fault::{Fault, condition, reply_code};
use crate::frame::{encode_to_vec, write_performative};
use crate::management::PendingRequest;
use crate::wire::OutputQueue;

/// The broker's limits and names for one connection.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The connection.
    pub connection: ConnectionId,
    /// The broker's container identifier.
    pub container: String,
    /// The name of the cluster node that serves the connection.
    pub node: String,
    /// The virtual host.
    pub virtual_host: Name,
    /// The largest frame that the client may send.
    pub frame_max: u32,
    /// The highest channel number.
    pub channel_max: u16,
    /// The highest link handle of a session.
    pub handle_max: u32,
    /// The idle timeout that the broker announces to the client; 0 disables it.
    pub idle_ms: u32,
    /// The largest message that the client may send, with all its sections.
    pub message_bytes_max: u64,
    /// The maximum total size of the messages of which only some frames have arrived.
    pub assembling_bytes_max: u64,
    /// Gives the AMQP 0-9-1 reply code and the text of a refusal in a virtual host.
    pub describe: fn(&Refusal, &Name) -> (u16, String),
    /// Randomness for the names of dynamic queues.
    pub entropy: fn() -> u128,
}

/// The optional behaviour that depends on the broker's settings and on its cluster.
#[derive(Clone, Copy, Debug)]
pub struct Features {
    /// Whether links may use version 1 of RabbitMQ's address format.
    pub address_v1: bool,
    /// Whether a stream filter is accepted without a descriptor.
    pub bare_filters: bool,
    /// Whether queues store annotations in their AMQP 1.0 encoding. Every node of the cluster must
    /// be able to read that encoding.
    pub exact_annotations: bool,
}

impl Default for Features {
    fn default() -> Self {
        Self {
            address_v1: false,
            bare_filters: true,
            exact_annotations: true,
        }
    }
}

/// An action for the driver, which performs all queued actions in order before it passes on the
/// next frame.
#[derive(Debug)]
pub enum Action {
    /// Execute the command if the user has permission.
    Command(Command),
    /// Acknowledge these deliveries.
    Acknowledge(ChannelKey, Vec<DeliveryTag>),
    /// Count a session against the user's limit of channels. The ID is the session's channel number
    /// plus 1.
    Begin(ChannelId),
    /// Stop counting a session against that limit.
    End(ChannelId),
    /// Check the client's new authentication token, and then call [`crate::Endpoint::accept_token`]
    /// or close.
    Token(Vec<u8>),
    /// Close the connection in the shard, and then call [`crate::Endpoint::close`].
    Close(Option<Fault>),
}

#[derive(Debug)]
pub(crate) enum QueuedItem {
    Action(Action),
    /// An encoded frame, which is sent when the actions before it are done.
    Frame(Vec<u8>),
}

/// Identifies a link by the channel of its session and its handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkLocation {
    pub(crate) channel: u16,
    pub(crate) handle: u32,
}

/// A session window or a link credit that is half used, and is renewed by the next
/// [`crate::Endpoint::flush`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FlowRenewal {
    pub(crate) channel: u16,
    /// The handle of the link, or `None` for the window of the session.
    pub(crate) handle: Option<u32>,
}

/// The shared state of a connection. Since actions are done before the next frame is read, at most
/// one attach and one management request are in progress.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) terms: Terms,
    pub(crate) features: Features,
    /// The largest frame that the client accepts.
    pub(crate) client_frame_max: u32,
    /// The encoded output of the connection.
    pub(crate) output: OutputQueue,
    /// The actions and frames that are waiting for the driver, in order.
    pub(crate) action_queue: VecDeque<QueuedItem>,
    /// The location of each link, indexed by [`link_index`].
    pub(crate) link_locations: Vec<Option<LinkLocation>>,
    pub(crate) pending_attach: Option<PendingAttach>,
    /// The management request that is waiting for its result.
    pub(crate) management_request: Option<PendingRequest>,
    pub(crate) renewals: Vec<FlowRenewal>,
    /// Whether a resource alarm is blocking publishers.
    pub(crate) is_alarm_active: bool,
    /// See [`crate::Endpoint::set_memory_short`].
    pub(crate) is_memory_short: bool,
    /// See [`crate::Endpoint::set_credit_bytes_max`].
    pub(crate) credit_bytes_max: Option<u64>,
    /// Whether the renewals of link credit wait.
    pub(crate) is_credit_withheld: bool,
    /// The number of sending links that the client has ever attached. It gives each such link a
    /// unique serial number.
    pub(crate) sender_count: u64,
    /// The total size of the messages of which only some frames have arrived.
    pub(crate) assembling_bytes: u64,
    /// The memory of the deliveries that wait for the window of a session.
    pub(crate) blocked_bytes: usize,
}

impl Context {
    #[inline]
    pub(crate) fn channel_key(&self, channel: ChannelId) -> ChannelKey {
        ChannelKey {
            connection: self.terms.connection,
            channel,
        }
    }

    pub(crate) fn push_action(&mut self, action: Action) {
        self.action_queue.push_back(QueuedItem::Action(action));
    }

    /// Queues a request on the link's channel in the shard.
    pub(crate) fn push_request(&mut self, link: ChannelId, request: Request) {
        self.push_action(Action::Command(Command::Request {
            channel: self.channel_key(link),
            request,
        }));
    }

    /// Sends a frame after the actions that are queued.
    pub(crate) fn push_frame(&mut self, channel: u16, code: u16, fields: &[Value<'_>]) {
        let frame = encode_to_vec(|out| write_performative(out, channel, code, fields));
        self.action_queue.push_back(QueuedItem::Frame(frame));
    }

    /// Encodes a fault to fit into the client's frames. Without a fault, the result is empty.
    pub(crate) fn encode_error(&self, fault: Option<&Fault>) -> Vec<u8> {
        fault.map_or_default(|fault| fault.encode(self.client_frame_max))
    }

    #[inline]
    pub(crate) fn link_location(&self, link: ChannelId) -> Option<LinkLocation> {
        *self.link_locations.get(link_index(link))?
    }

    /// Takes the lowest free channel of the shard for a link.
    pub(crate) fn allocate_channel(&mut self, location: LinkLocation) -> Result<ChannelId, Fault> {
        let free_index = self
            .link_locations
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.link_locations.len());
        let Some(link) = u16::try_from(free_index + 1).ok().and_then(ChannelId::new) else {
            return Err(Fault::link(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "a connection may have at most 65535 links",
            ));
        };
        match self.link_locations.get_mut(free_index) {
            Some(entry) => *entry = Some(location),
            None => self.link_locations.push(Some(location)),
        }
        Ok(link)
    }

    /// Opens the link's channel in the shard, and queues the request that attaches it.
    pub(crate) fn open_link(&mut self, link: ChannelId, attach: LinkRequest) {
        self.push_action(Action::Command(Command::ChannelOpened(
            self.channel_key(link),
        )));
        self.push_request(link, Request::Link(attach));
    }

    pub(crate) fn close_link(&mut self, link: ChannelId) {
        if let Some(entry) = self.link_locations.get_mut(link_index(link)) {
            *entry = None;
        }
        self.push_action(Action::Command(Command::ChannelClosed(
            self.channel_key(link),
        )));
    }

    /// Converts a refusal of the shard into a fault. As in RabbitMQ, a missing permission ends the
    /// session, and any other refusal ends the link.
    pub(crate) fn refusal_to_fault(&self, refusal: &Refusal, location: LinkLocation) -> Fault {
        let (code, text) = (self.terms.describe)(refusal, &self.terms.virtual_host);
        let is_attaching = self
            .pending_attach
            .as_ref()
            .is_some_and(|pending| pending.location == location);
        let condition = match (refusal, code) {
            (Refusal::Access { .. }, _) => {
                return Fault::session(condition::UNAUTHORIZED_ACCESS, text);
            }
            // If the link is already attached, its queue existed then and has since been deleted.
            (Refusal::NotFound(Object::Queue(name)), _) if !is_attaching => {
                return Fault::link(
                    condition::RESOURCE_DELETED,
                    format!("queue '{name}' was deleted"),
                );
            }
            (Refusal::UserId { .. }, _) | (_, reply_code::ACCESS_REFUSED) => {
                condition::UNAUTHORIZED_ACCESS
            }
            (Refusal::QueueLimit { .. } | Refusal::LimitReached { .. } | Refusal::NoRoom, _) => {
                condition::RESOURCE_LIMIT_EXCEEDED
            }
            (_, reply_code::NOT_FOUND) => condition::NOT_FOUND,
            (_, reply_code::RESOURCE_LOCKED) => condition::RESOURCE_LOCKED,
            (_, reply_code::NOT_IMPLEMENTED) => condition::NOT_IMPLEMENTED,
            _ => condition::PRECONDITION_FAILED,
        };
        Fault::link(condition, text)
    }
}

/// Returns a link's index in [`Context::link_locations`]. The shard's channel numbers start at 1.
#[inline]
fn link_index(link: ChannelId) -> usize {
    usize::from(link.number()) - 1
}
