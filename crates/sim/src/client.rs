//! A simulated client. It has one connection at a time, and each of its channels has a role.
//!
//! The client reports what it receives to the oracle, which is the reference model of the broker.

use menzil_core::{ChannelKey, Reply};
use menzil_model::{ChannelId, ConnectionId};

use crate::channel::{Channel, RequestKind, Role, State};
use crate::message::{ServerMessage, ServerMethod};
use crate::oracle::Oracle;

/// A client's connection and channels.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) number: u64,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) channels: Vec<Channel>,
    /// Whether the client has sent `connection.close`.
    pub(crate) is_closing_connection: bool,
    pub(crate) roles: Vec<Role>,
}

impl Client {
    pub(crate) fn new(number: u64, roles: Vec<Role>) -> Self {
        Self {
            number,
            connection: None,
            channels: Vec::new(),
            is_closing_connection: false,
            roles,
        }
    }

    /// Resets the client's state for a new connection.
    pub(crate) fn connect(&mut self, connection: ConnectionId) {
        self.connection = Some(connection);
        self.is_closing_connection = false;
        self.channels = (1..)
            .zip(&self.roles)
            .map(|(number, role)| Channel::new(number, *role))
            .collect();
    }

    /// Discards the connection and its channels.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.channels.clear();
        self.is_closing_connection = false;
    }

    /// Handles a message from the broker. Returns false if the connection has ended.
    pub(crate) fn receive(&mut self, message: ServerMessage, oracle: &mut Oracle) -> bool {
        let Some(connection) = self.connection else {
            return false;
        };
        // Channel 0 carries only the end of the connection.
        let Some(id) = ChannelId::new(message.channel) else {
            return false;
        };
        let key = ChannelKey {
            connection,
            channel: id,
        };
        let Some(channel) = self.channels.get_mut(usize::from(message.channel) - 1) else {
            oracle.fail(format!(
                "something came for channel {id:?}, which is not open"
            ));
            return true;
        };
        if channel.state == State::Closed {
            oracle.fail(format!("{:?} came on a closed channel", message.method));
            return true;
        }
        match message.method {
            ServerMethod::Reply(Reply::ChannelClosed) => {
                handle_close_ok(channel, key, oracle);
            }
            ServerMethod::Reply(reply) => {
                channel.on_reply(&reply, oracle);
                oracle.record_reply(key, &reply);
            }
            ServerMethod::Content {
                consumer_tag,
                delivery_tag,
                redelivered,
                body,
            } => {
                let Some(message_number) =
                    oracle.record_delivery(key, delivery_tag, redelivered, &body)
                else {
                    return true;
                };
                channel.on_delivery(
                    consumer_tag.as_deref(),
                    delivery_tag,
                    message_number,
                    oracle,
                );
            }
            ServerMethod::Returned { body } => oracle.record_return(key, &body),
            ServerMethod::Confirm {
                sequence,
                multiple,
                accepted,
            } => channel.on_confirm(key, sequence, multiple, accepted, oracle),
            ServerMethod::Cancelled => {}
            ServerMethod::Refused { why } => {
                if why.is_empty() {
                    oracle.fail("a refusal without a reason".to_owned());
                }
                reset_after_channel_error(channel);
                oracle.record_channel_error(key);
            }
            ServerMethod::ConnectionClosed => return false,
        }
        true
    }
}

fn handle_close_ok(channel: &mut Channel, key: ChannelKey, oracle: &mut Oracle) {
    if oracle.is_refused(key) {
        // Both sides closed the channel at once, and the broker's close was never sent.
        channel
            .pending
            .retain(|pending| *pending == RequestKind::Close);
    }
    channel.on_reply(&Reply::ChannelClosed, oracle);
    oracle.record_reply(key, &Reply::ChannelClosed);
    *channel = Channel::new(channel.number, channel.role);
}

fn reset_after_channel_error(channel: &mut Channel) {
    let is_closing = channel.state == State::Closing;
    *channel = Channel::new(channel.number, channel.role);
    if is_closing {
        // Both sides closed the channel at once; the client's close-ok is still due.
        channel.state = State::Closing;
        channel.pending.push_back(RequestKind::Close);
    }
}
