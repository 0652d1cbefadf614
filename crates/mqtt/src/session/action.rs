//! Actions that the inbound half asks the driver to perform, and the driver's replies.
//!
//! The *inbound half* of a connection decodes the input, and the *outbound half* encodes the
//! output. The *driver* is the task that owns the socket and performs the actions that the protocol
//! code requests. The *core* holds the sessions, subscriptions and messages of a virtual host, in a
//! state machine called a *shard*. It returns its results as *effects*.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use menzil_core::{Body, EndReason, Right, SessionRequest, TopicPublish, TopicRights};
use menzil_model::Name;

use super::config::Denied;
use super::fault::Fault;
use crate::codec::{PropertyList, ReasonCode, Version};

/// Receives the actions of the inbound half as the input is parsed.
pub trait Sink {
    /// Handles one action.
    fn action(&mut self, action: Action);

    /// Equivalent to [`Action::Request`].
    fn request(&mut self, request: SessionRequest) {
        self.action(Action::Request(request));
    }

    /// Like [`Action::Publish`], but borrows the message from the input buffer.
    fn publish(&mut self, publish: &TopicPublish<'_>) {
        self.action(Action::Publish(Box::new(OwnedPublish::of(publish))));
    }

    /// Whether this PUBLISH must stay in the input until [`super::Inbound::unblock`]. Its payload
    /// is left out. Called only after [`super::Inbound::check_routes`].
    #[doc(hidden)]
    fn must_wait(&mut self, _publish: &TopicPublish<'_>, _payload_bytes: u64) -> bool {
        false
    }

    /// The same for the remaining payload of a large PUBLISH.
    #[doc(hidden)]
    fn must_rest_wait(&mut self, _publish: &TopicPublish<'_>) -> bool {
        false
    }

    /// Handles a PUBLISH that is not passed to the core. `answer` is the acknowledgement to send,
    /// if any. Each PUBLISH that does not end the connection is passed either to this method or to
    /// [`Sink::publish`].
    #[doc(hidden)]
    fn discard(&mut self, _reason: ReasonCode, answer: Option<Outgoing>) {
        if let Some(answer) = answer {
            self.action(Action::Send(answer));
        }
    }

    /// Called before an [`Action::Denied`] whose cause is the size of the payload.
    #[doc(hidden)]
    fn report_oversized(&mut self) {}

    /// Whether the client may publish to the topic. Called once for each incoming message, and for
    /// the will when the connection is accepted.
    fn may_publish(&mut self, _topic: &[u8]) -> bool {
        true
    }

    /// Checks whether the client may subscribe to the filter. The filter includes any
    /// `$share/GROUP/` prefix.
    fn may_subscribe(&mut self, _filter: &[u8]) -> Permission {
        Permission::Granted
    }

    /// Whether [`Sink::may_publish`] (write access to a topic) or [`Sink::may_subscribe`] (read
    /// access to a filter) can answer without waiting. Called only after
    /// [`super::Inbound::enable_permission_precheck`].
    fn can_answer(&mut self, _right: Right, _text: &[u8]) -> bool {
        true
    }

    /// Returns the client's topic permissions (its *rights*), or `None` if the client is
    /// unrestricted. Called when the connection is accepted, and by
    /// [`super::Inbound::permissions_changed`].
    fn rights(&mut self) -> Option<Arc<TopicRights>> {
        None
    }

    /// Returns the number of the client's publishes that have been completed, from
    /// [`super::Outbound::answered`]. It is called occasionally to detect a client that exceeds the
    /// server's Receive Maximum (MQTT-3.3.4-7). The default implementation disables the check.
    fn answered(&mut self) -> u64 {
        u64::MAX
    }
}

impl Sink for Vec<Action> {
    fn action(&mut self, action: Action) {
        self.push(action);
    }
}

/// The result of the permission check for a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The subscription is allowed.
    Granted,
    /// The subscription is denied with this code, usually [`ReasonCode::NotAuthorized`]. Before 5.0
    /// the client always receives 0x80.
    Denied(ReasonCode),
}

/// An action for the driver. Actions run in order: the effects of a request reach
/// [`super::Outbound`] before anything that a later action sends.
#[derive(Clone, Debug)]
pub enum Action {
    /// Check the credentials, then call [`super::Inbound::authenticated`]. Input processing pauses
    /// until then.
    Authenticate(Box<Login>),
    /// Execute the request in the virtual host's shard, as [`menzil_core::Command::Session`]. The
    /// first is [`SessionRequest::Open`], and the last is [`SessionRequest::Leave`].
    Request(SessionRequest),
    /// Publish the message with [`menzil_core::Shard::publish_topic`].
    Publish(Box<OwnedPublish>),
    /// Pass the value to [`super::Outbound::send`].
    Send(Outgoing),
    /// Count and log a publish that was denied.
    Denied {
        /// The topic of the message.
        topic: Bytes,
        /// The QoS level, 0 to 2.
        qos: u8,
    },
    /// Send the remaining output, then close the socket. This is the last action.
    Close {
        /// The reason to log.
        reason: CloseReason,
    },
}

/// The identity and credentials of a client to authenticate.
#[derive(Clone, Debug)]
pub struct Login {
    /// The protocol version.
    pub version: Version,
    /// The client identifier, which the server may have assigned.
    pub client_id: Bytes,
    /// The identifier that the user name has replaced, except in a renewal.
    pub replaced_client_id: Option<Bytes>,
    /// The user name from CONNECT. Without it and without [`Login::step`], the client is anonymous.
    pub user: Option<Bytes>,
    /// The password from CONNECT.
    pub password: Option<Secret>,
    /// The current step of MQTT 5.0 enhanced authentication (§4.12).
    pub step: Option<AuthStep>,
    /// Whether a connected client is re-authenticating (§4.12.1).
    pub is_renewal: bool,
}

/// One step of an authentication, from the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthStep {
    /// The authentication method, such as `SCRAM-SHA-256`.
    pub method: Bytes,
    /// The client's authentication data; empty if it sent none.
    pub data: Bytes,
    /// The number of the step, starting at 0.
    pub round: u32,
}

/// The driver's decision on a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The client is authenticated.
    Granted {
        /// The user whose permissions apply; empty if there is no specific user.
        user: Name,
        /// The final authentication data for the client, if any (§3.2.2.3.18).
        data: Option<Vec<u8>>,
    },
    /// Send a challenge to the client (§4.12). Valid only if the login had a [`Login::step`].
    Challenge {
        /// The authentication data to send.
        data: Vec<u8>,
    },
    /// The login is refused.
    Refused {
        /// A CONNACK reason code: bad credentials, not authorized, banned, busy, unavailable, bad
        /// authentication method, quota exceeded or connection rate exceeded. "Use another server"
        /// and "server moved" are sent with [`super::MqttConfig::server_reference`].
        reason: ReasonCode,
    },
}

/// A password, which is omitted from debug output and overwritten when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Copies the password.
    pub fn new(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// Returns the password.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.fill(0);
    }
}

/// An owned version of [`TopicPublish`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedPublish {
    /// The packet identifier; 0 for QoS 0.
    pub packet_id: u16,
    /// The QoS level, 0 to 2.
    pub qos: u8,
    /// The RETAIN flag.
    pub retain: bool,
    /// The topic name.
    pub topic: Bytes,
    /// The encoded properties that are forwarded to subscribers.
    pub properties: Bytes,
    /// The message expiry interval in seconds.
    pub expiry: Option<u32>,
    /// The payload, in chunks of equal size; the last may be shorter.
    pub payload: Vec<Bytes>,
}

impl OwnedPublish {
    /// Copies a borrowed publish.
    pub fn of(publish: &TopicPublish<'_>) -> Self {
        let payload = match publish.payload {
            Body::Whole([]) => Vec::new(),
            Body::Whole(body) => vec![Bytes::copy_from_slice(body)],
            Body::Parts(parts) => parts.to_vec(),
        };
        Self {
            packet_id: publish.packet_id,
            qos: publish.qos,
            retain: publish.retain,
            topic: Bytes::copy_from_slice(publish.topic),
            properties: Bytes::copy_from_slice(publish.properties),
            expiry: publish.expiry,
            payload,
        }
    }

    /// Borrows the publish in the form that the core takes.
    pub fn borrowed(&self) -> TopicPublish<'_> {
        TopicPublish {
            packet_id: self.packet_id,
            qos: self.qos,
            retain: self.retain,
            topic: &self.topic,
            properties: &self.properties,
            expiry: self.expiry,
            payload: match self.payload.as_slice() {
                [] => Body::Whole(&[]),
                [whole] => Body::Whole(whole),
                parts => Body::Parts(parts),
            },
        }
    }
}

/// Output that originates in the protocol session instead of the core.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// The client is accepted. CONNACK is sent once the core has opened the session.
    Accepted(Box<Accepted>),
    /// PUBACK or PUBREC for a discarded message, in the order of the publishes.
    Refused {
        /// The packet identifier of the PUBLISH.
        packet_id: u16,
        /// The QoS level, 1 or 2.
        qos: u8,
        /// The reason code.
        reason: ReasonCode,
    },
    /// New topic permissions. Messages that the client may not read are withheld from now on.
    Rights(Option<Arc<TopicRights>>),
    /// The positions of the filters in the next UNSUBSCRIBE that the client may not remove.
    #[doc(hidden)]
    UnsubscribeDenied(Vec<usize>),
    /// PINGRESP, which overtakes pending responses.
    PingResp,
    /// An encoded packet, which overtakes pending responses.
    Packet(Vec<u8>),
    /// The final packet: a CONNACK with an error, a DISCONNECT, or no bytes at all. Pending
    /// deliveries are dropped.
    Last(Vec<u8>),
}

/// The CONNACK properties and encoding settings of an accepted connection.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// The protocol version.
    pub version: Version,
    /// The properties of CONNACK.
    pub properties: PropertyList,
    /// The client's Maximum Packet Size.
    pub packet_bytes_max: u32,
    /// The maximum number of topic aliases that the server may set.
    pub topic_alias_max: u16,
    /// The response, before 5.0, to a publish that is refused because a queue or the disk is full.
    pub refused_before_5: Denied,
    /// Whether negative acknowledgements include a reason string.
    pub explains: bool,
    /// Whether to send the optional reason codes; see [`super::MqttConfig::optional_codes`].
    pub optional_codes: bool,
    /// The topic prefix that is hidden from the client; see [`super::MqttConfig::mount_point`].
    #[doc(hidden)]
    pub mount_point: Bytes,
}

/// The reason for closing a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client did not finish connecting in time.
    ConnectTimeout,
    /// Nothing was received for one and a half keep alive intervals.
    KeepAliveTimeout,
    /// CONNECT was refused with that code.
    Refused(ReasonCode),
    /// The client violated the protocol or exceeded a limit.
    Violated(Fault),
    /// The client sent DISCONNECT with this code.
    Goodbye(ReasonCode),
    /// The core ended the session's connection.
    Ended(EndReason),
    /// A publish was denied or refused, which cannot be reported before 5.0.
    Denied,
    /// The server closed the connection with this code.
    Stopped(ReasonCode),
    /// The client sent too much data while input processing was paused.
    Ahead,
}
