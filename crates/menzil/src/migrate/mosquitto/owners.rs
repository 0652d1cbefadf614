//! Determines the *owner* of each session and message in mosquitto's persistence file: its client
//! ID, user and listener, and whether it is a bridge.
//!
//! The file can lack these details. For example, formats before version 6 do not store the users of
//! sessions. Command-line flags supply what is missing.

use std::collections::BTreeMap;

use menzil_core::Options;
use menzil_mqtt::mosquitto_db::{Client, Database, Session};
use serde::Serialize;

use super::Arguments;

/// The first version of the file format that stores the users of sessions.
const FORMAT_WITH_USERS: u32 = 6;

/// A client, in the form that the server's import route expects.
#[derive(Serialize)]
pub(super) struct Owner {
    client_id: String,
    user: String,
    /// The port of the client's listener, or 0 if it is unknown.
    port: u16,
    /// The port from a `--session-port` without a client ID, or 0 if there is none.
    default_port: u16,
    bridge: bool,
}

/// The value of `--session-port`.
#[derive(Clone, Debug)]
pub(super) struct SessionPort {
    client_id: Option<String>,
    port: u16,
}

pub(super) struct Owners<'a> {
    database: &'a Database<'a>,
    arguments: &'a Arguments,
    /// The clients that published the stored messages, by identifier.
    publishers: BTreeMap<&'a [u8], Client<'a>>,
    bridges: Vec<&'a Session<'a>>,
}

impl<'a> Owners<'a> {
    pub(super) fn new(database: &'a Database<'a>, arguments: &'a Arguments) -> Self {
        let publishers = database
            .messages
            .iter()
            .map(|message| message.publisher)
            .filter(|client| database.format < FORMAT_WITH_USERS && !client.user.is_empty());
        let sessions = database.sessions.values();
        Self {
            database,
            arguments,
            // The file has the newest message first. Reverse it, so that the newest entry wins.
            publishers: publishers.rev().map(|client| (client.id, client)).collect(),
            bridges: sessions
                .filter(|session| is_bridge(database, session))
                .collect(),
        }
    }

    /// Returns the owner of a session. An error is the ID of an entry in `findings::REASONS`, which
    /// says why the session is left out.
    pub(super) fn session_owner(&self, session: &Session<'_>) -> Result<Owner, &'static str> {
        let client = session.client;
        let id = str::from_utf8(client.id).map_err(|_| "invalid")?;
        let user_flags = &self.arguments.session_user;
        let user_for_id = user_flags
            .iter()
            .filter_map(|argument| argument.rsplit_once('='))
            .find_map(|(client_id, user)| (client_id == id).then_some(user));
        let default_user = user_flags
            .iter()
            .find(|argument| !argument.contains('='))
            .map(String::as_str);
        // The user comes from the first of: the session itself, `--session-user ID=USER`, the
        // client's stored messages, and `--session-user USER`.
        let owner = match (user_for_id, self.publishers.get(client.id), default_user) {
            _ if !client.user.is_empty() => self.client_owner(&client),
            (None, Some(publisher), _) => self.client_owner(publisher),
            (Some(user), ..) | (None, None, Some(user)) => self.client_owner(&Client {
                user: user.replace("%c", id).as_bytes(),
                ..client
            }),
            (None, None, None) => self.client_owner(&client),
        };
        let owner = owner.ok_or("invalid")?;

        let is_named_bridge = self.is_named_bridge(id);
        let looks_like_bridge = is_bridge(self.database, session);
        if looks_like_bridge && !is_named_bridge && self.has_ambiguous_host_name(session) {
            return Err("hosts");
        }
        Ok(Owner {
            port: self.port_from_flags(Some(id)).unwrap_or(owner.port),
            default_port: self.port_from_flags(None).unwrap_or(0),
            bridge: is_named_bridge || looks_like_bridge,
            ..owner
        })
    }

    /// Describes a client. Returns `None` unless its identifier and user are UTF-8.
    pub(super) fn client_owner(&self, client: &Client<'_>) -> Option<Owner> {
        let id = str::from_utf8(client.id).ok()?;
        Some(Owner {
            client_id: id.to_owned(),
            user: str::from_utf8(client.user).ok()?.to_owned(),
            port: client.port,
            default_port: 0,
            bridge: has_bridge_id(client) || self.is_named_bridge(id),
        })
    }

    fn is_named_bridge(&self, id: &str) -> bool {
        self.arguments.bridge.iter().any(|argument| argument == id)
    }

    /// Returns the `--session-port` for a client ID or, if `id` is `None`, the one for all clients.
    fn port_from_flags(&self, id: Option<&str>) -> Option<u16> {
        let mut given = self.arguments.session_port.iter();
        let found = given.find(|argument| argument.client_id.as_deref() == id)?;
        Some(found.port)
    }

    /// Whether the bridge seems to have sessions from several host names, of which at least one has
    /// queued messages. The file does not tell which session is current, and an outdated session
    /// holds messages that were already forwarded.
    fn has_ambiguous_host_name(&self, session: &Session<'_>) -> bool {
        let queue_lengths: Vec<_> = self
            .bridges
            .iter()
            .filter(|other| is_same_bridge(session, other))
            .map(|bridge| bridge.queue.len())
            .collect();
        queue_lengths.len() > 1 && queue_lengths.iter().any(|count| *count > 0)
    }
}

/// Whether two sessions have the same bridge name and a subscription in common.
fn is_same_bridge(session: &Session<'_>, other: &Session<'_>) -> bool {
    bridge_name(session.client.id) == bridge_name(other.client.id)
        && other
            .subscriptions
            .iter()
            .any(|subscription| session.subscriptions.contains(subscription))
}

/// Returns the last part of a bridge's default client ID, which is `local.HOST.NAME`.
fn bridge_name(client_id: &[u8]) -> Option<&[u8]> {
    client_id.rsplit(|byte| *byte == b'.').next()
}

/// Whether a session is the local session of a bridge. Mosquitto 2.0.11 stores such sessions with
/// an expiry interval of 0. An ordinary session with that interval ends when its client
/// disconnects.
fn is_bridge(database: &Database<'_>, session: &Session<'_>) -> bool {
    let is_stored_despite_zero_expiry =
        session.expiry == 0 && session.client.port == 0 && !session.queue.is_empty();
    is_default_bridge(database, session)
        || is_stored_despite_zero_expiry && has_bridge_options(session)
}

/// Whether a session belongs to a bridge that uses the default `local_clientid`.
pub(super) fn is_default_bridge(database: &Database<'_>, session: &Session<'_>) -> bool {
    has_bridge_id(&session.client)
        && (has_bridge_options(session) || database.format < FORMAT_WITH_USERS)
}

/// Whether every subscription has No Local and Retain As Published, as a bridge's does.
fn has_bridge_options(session: &Session<'_>) -> bool {
    let bits = Options::BRIDGE.0;
    session
        .subscriptions
        .iter()
        .all(|subscription| subscription.options.0 & bits == bits)
}

/// Whether a client looks like the local end of a bridge. A bridge connects through no listener, so
/// its port is 0. An offline client can also have port 0, so the client ID is checked too.
fn has_bridge_id(client: &Client<'_>) -> bool {
    client.port == 0 && client.id.starts_with(b"local.")
}

impl std::str::FromStr for SessionPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (client_id, port) = match text.rsplit_once('=') {
            Some((id, port)) => (Some(id.to_owned()), port),
            None => (None, text),
        };
        let port = port.parse().ok().filter(|port| *port != 0);
        let port = port.ok_or("the port must be a number from 1 to 65535")?;
        Ok(Self { client_id, port })
    }
}
