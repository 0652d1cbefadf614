//! The sessions and links of a connection, for the management API.

use menzil_amqp1_codec::Address;
use menzil_model::{ChannelId, Name, text_of};

use crate::endpoint::Endpoint;
use crate::performative::{SETTLED, UNSETTLED};
use crate::session::{Link, LinkSlot};

/// A session, with the fields of the standard's flow control.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "named as in the standard")]
pub struct SessionView {
    pub channel: u16,
    pub handle_max: u32,
    pub next_incoming_id: u32,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
    pub remote_outgoing_window: u32,
    /// Deliveries to the client that it has not settled.
    pub unsettled: usize,
    pub links: Vec<LinkView>,
}

/// A link.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "named as in the standard")]
pub struct LinkView {
    /// The channel that represents the link in the state machine of the virtual host.
    pub id: ChannelId,
    pub handle: u32,
    pub name: Name,
    /// Empty for an anonymous target.
    pub address: String,
    /// Whether the client sends on this link.
    pub is_incoming: bool,
    pub sender_settle_mode: &'static str,
    pub message_bytes_max: Option<u64>,
    pub delivery_count: u32,
    pub credit: u32,
    /// The name of each filter, and its value if that is a text or a number.
    pub filters: Vec<(String, String)>,
}

impl LinkView {
    fn new(link: &Link, sender_mode: Option<u32>, message_bytes_max: u64) -> Self {
        Self {
            id: link.id,
            handle: link.handle,
            name: link.name.clone(),
            address: link.address.clone(),
            is_incoming: false,
            sender_settle_mode: match sender_mode {
                Some(UNSETTLED) => "unsettled",
                Some(SETTLED) => "settled",
                _ => "mixed",
            },
            message_bytes_max: (message_bytes_max < u64::MAX).then_some(message_bytes_max),
            delivery_count: link.delivery_count,
            credit: link.credit,
            filters: Vec::new(),
        }
    }

    /// Returns the queue that the address names, or an empty string if it names none.
    pub fn queue(&self) -> String {
        match Address::parse(self.address.as_bytes()) {
            Some(address) if address.exchange.is_empty() => text_of(&address.key),
            _ => String::new(),
        }
    }
}

impl Endpoint {
    /// Returns the sessions in the order of their channels.
    pub fn sessions(&self) -> Vec<SessionView> {
        let views = self.sessions.iter().flatten().map(|session| SessionView {
            channel: session.window.channel,
            handle_max: session.handle_max,
            next_incoming_id: session.window.next_incoming_id,
            incoming_window: if self.cx.is_alarm_active {
                0
            } else {
                session.window.incoming
            },
            next_outgoing_id: session.window.next_outgoing_id,
            remote_incoming_window: session.window.remote_incoming,
            remote_outgoing_window: session.window.remote_outgoing,
            unsettled: session.window.unsettled.count,
            links: session
                .slots
                .iter()
                .filter_map(|slot| self.link_view(slot))
                .collect(),
        });
        views.collect()
    }

    fn link_view(&self, slot: &LinkSlot) -> Option<LinkView> {
        match slot {
            LinkSlot::Incoming(incoming) => Some(LinkView {
                is_incoming: true,
                ..LinkView::new(
                    &incoming.link,
                    incoming.sender_mode,
                    self.cx.terms.message_bytes_max,
                )
            }),
            LinkSlot::Outgoing(outgoing) => {
                let mode = if outgoing.sends_settled {
                    SETTLED
                } else {
                    UNSETTLED
                };
                Some(LinkView {
                    filters: outgoing.filters.clone(),
                    ..LinkView::new(&outgoing.link, Some(mode), outgoing.message_bytes_max)
                })
            }
            LinkSlot::Free | LinkSlot::Detached => None,
        }
    }
}
