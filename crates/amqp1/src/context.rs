//! What the sessions and links of a connection share.

use std::collections::VecDeque;

use menzil_amqp1_codec::Value;
use menzil_core::{ChannelKey, Command, LinkRequest, Object, Refusal, Request};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Name};

use crate::attach::Attaching;
use crate::fault::{Fault, condition};
use crate::frame::{encoded, write_performative};
use crate::management::Pending;
use crate::wire::Wire;

/// The broker's limits and names for one connection.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The connection.
    pub connection: ConnectionId,
    /// The broker's container identifier.
    pub container: String,
    /// The node that serves the connection.
    pub node: String,
    /// The virtual host.
    pub virtual_host: Name,
    /// The largest frame that the client may send.
    pub frame_max: u32,
    /// The highest channel number.
    pub channel_max: u16,
    /// The highest link handle of a session.
    pub handle_max: u32,
    /// The client is asked to send a frame this often; 0 is never.
    pub idle_ms: u32,
    /// The largest message that the client may send, with all its sections.
    pub message_bytes_max: u64,
    /// The limit of all incomplete messages together.
    pub assembling_bytes_max: u64,
    /// Gives the AMQP 0-9-1 reply code and the text of a refusal in a virtual host.
    pub describe: fn(&Refusal, &Name) -> (u16, String),
    /// Randomness for the names of dynamic queues.
    pub entropy: fn() -> u128,
}

/// What depends on the broker's settings and on its cluster.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Features {
    /// Links may have addresses of version 1.
    pub address_v1: bool,
    /// Stream filters need no descriptors.
    pub bare_filters: bool,
    /// Every node can read annotations that a queue keeps in their AMQP 1.0 encoding.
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

/// What the driver is to do, in order, before it passes on the next frame.
#[derive(Debug)]
pub enum Action {
    /// Execute it if the user is permitted to.
    Command(Command),
    /// Acknowledge these deliveries.
    Acknowledge(ChannelKey, Vec<DeliveryTag>),
    /// Count a session against the user's limit of channels.
    Begin(ChannelId),
    /// Stop counting it.
    End(ChannelId),
    /// Check a new token, and then call [`crate::Endpoint::accept_token`] or close.
    Token(Vec<u8>),
    /// Close the connection in the shard, and then call [`crate::Endpoint::close`].
    Close(Option<Fault>),
}

#[derive(Debug)]
pub(crate) enum Queued {
    Action(Action),
    /// It is sent when the actions before it are done.
    Frame(Vec<u8>),
}

/// The channel of a session and the handle of a link.
pub(crate) type Place = (u16, u32);

/// See the module. Since actions are done before the next frame is read, at most one attach and
/// one management request are in progress.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) terms: Terms,
    pub(crate) features: Features,
    /// The largest frame that the client accepts.
    pub(crate) client_frame_max: u32,
    pub(crate) wire: Wire,
    pub(crate) queue: VecDeque<Queued>,
    /// By the number of the link's channel in the shard, minus one.
    pub(crate) places: Vec<Option<Place>>,
    pub(crate) attaching: Option<Attaching>,
    pub(crate) request: Option<Pending>,
    /// Links, and sessions without a handle, that have used half of their credit or window.
    pub(crate) running_low: Vec<(u16, Option<u32>)>,
    pub(crate) is_alarmed: bool,
    /// How many links the client has attached to send on.
    pub(crate) senders: u64,
    pub(crate) assembling_bytes: u64,
    /// Of deliveries that wait for the window of a session.
    pub(crate) blocked_bytes: usize,
}

impl Context {
    #[inline]
    pub(crate) fn key(&self, channel: ChannelId) -> ChannelKey {
        ChannelKey {
            connection: self.terms.connection,
            channel,
        }
    }

    pub(crate) fn act(&mut self, action: Action) {
        self.queue.push_back(Queued::Action(action));
    }

    pub(crate) fn ask(&mut self, link: ChannelId, request: Request) {
        self.act(Action::Command(Command::Request {
            channel: self.key(link),
            request,
        }));
    }

    /// Sends a frame after the actions that are queued.
    pub(crate) fn then_send(&mut self, channel: u16, code: u16, fields: &[Value<'_>]) {
        let frame = encoded(|out| write_performative(out, channel, code, fields));
        self.queue.push_back(Queued::Frame(frame));
    }

    /// The encoded error, or nothing.
    pub(crate) fn error(&self, fault: Option<&Fault>) -> Vec<u8> {
        fault
            .map(|fault| fault.encode(self.client_frame_max))
            .unwrap_or_default()
    }

    #[inline]
    pub(crate) fn place_of(&self, link: ChannelId) -> Option<Place> {
        *self.places.get(usize::from(link.number()) - 1)?
    }

    /// Takes the lowest free channel of the shard for a link.
    pub(crate) fn allocate(&mut self, place: Place) -> Result<ChannelId, Fault> {
        let free = self
            .places
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.places.len());
        let link = u16::try_from(free + 1).ok().and_then(ChannelId::new);
        let link = link.ok_or_else(|| {
            Fault::link(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "a connection may have at most 65535 links",
            )
        })?;
        match self.places.get_mut(free) {
            Some(entry) => *entry = Some(place),
            None => self.places.push(Some(place)),
        }
        Ok(link)
    }

    /// `attach` is one of the requests that attach a link.
    pub(crate) fn open_link(&mut self, link: ChannelId, attach: LinkRequest) {
        self.act(Action::Command(Command::ChannelOpened(self.key(link))));
        self.ask(link, Request::Link(attach));
    }

    pub(crate) fn close_link(&mut self, link: ChannelId) {
        if let Some(entry) = self.places.get_mut(usize::from(link.number()) - 1) {
            *entry = None;
        }
        self.act(Action::Command(Command::ChannelClosed(self.key(link))));
    }

    /// As in RabbitMQ, a missing permission ends the session, and any other refusal the link.
    pub(crate) fn fault_of(&self, refusal: &Refusal, place: Place) -> Fault {
        let (code, text) = (self.terms.describe)(refusal, &self.terms.virtual_host);
        let condition = match (refusal, code) {
            (Refusal::Access { .. }, _) => {
                return Fault::session(condition::UNAUTHORIZED_ACCESS, text);
            }
            (Refusal::NotFound(Object::Queue(name)), _)
                if self.attaching.as_ref().is_none_or(|one| one.place != place) =>
            {
                return Fault::link(
                    condition::RESOURCE_DELETED,
                    format!("queue '{name}' was deleted"),
                );
            }
            (Refusal::UserId { .. }, _) | (_, 403) => condition::UNAUTHORIZED_ACCESS,
            (Refusal::QueueLimit { .. } | Refusal::LimitReached { .. } | Refusal::NoRoom, _) => {
                condition::RESOURCE_LIMIT_EXCEEDED
            }
            (_, 404) => condition::NOT_FOUND,
            (_, 405) => condition::RESOURCE_LOCKED,
            (_, 540) => condition::NOT_IMPLEMENTED,
            _ => condition::PRECONDITION_FAILED,
        };
        Fault::link(condition, text)
    }
}
