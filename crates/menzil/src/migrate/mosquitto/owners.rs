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
            .filter(|client| database.format < 6 && !client.user.is_empty());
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

    /// Returns the owner of a session, or the ID of the reason to leave the session out.
    pub(super) fn session_owner(&self, session: &Session<'_>) -> Result<Owner, &'static str> {
        let client = session.client;
        let id = str::from_utf8(client.id).map_err(|_| "invalid")?;
        let given = || self.arguments.session_user.iter();
        let mut named = given().filter_map(|argument| argument.rsplit_once('='));
        let named = named.find_map(|(client_id, user)| (client_id == id).then_some(user));
        let general = given()
            .find(|argument| !argument.contains('='))
            .map(String::as_str);
        // The user comes from the first of: the session itself, `--session-user ID=USER`, the
        // client's stored messages, and `--session-user USER`.
        let owner = match (named, self.publishers.get(client.id), general) {
            _ if !client.user.is_empty() => self.publisher_owner(&client),
            (None, Some(publisher), _) => self.publisher_owner(publisher),
            (Some(user), ..) | (None, None, Some(user)) => self.publisher_owner(&Client {
                user: user.replace("%c", id).as_bytes(),
                ..client
            }),
            (None, None, None) => self.publisher_owner(&client),
        };
        let owner = owner.ok_or("invalid")?;
        let is_named = self.is_named_bridge(id);
        let is_found = is_bridge(self.database, session);
        if is_found && !is_named && self.has_other_hosts(session) {
            return Err("hosts");
        }
        Ok(Owner {
            port: self.given_port(Some(id)).unwrap_or(owner.port),
            default_port: self.given_port(None).unwrap_or(0),
            bridge: is_named || is_found,
            ..owner
        })
    }

    /// Describes a client. Returns `None` unless its identifier and user are UTF-8.
    pub(super) fn publisher_owner(&self, client: &Client<'_>) -> Option<Owner> {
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
    fn given_port(&self, id: Option<&str>) -> Option<u16> {
        let mut given = self.arguments.session_port.iter();
        let found = given.find(|argument| argument.client_id.as_deref() == id)?;
        Some(found.port)
    }

    /// Whether the bridge has a backlog, and seems to have sessions from several host names. The
    /// file does not tell which is current, and the others have copies of forwarded messages.
    fn has_other_hosts(&self, session: &Session<'_>) -> bool {
        // A bridge's default client ID is `local.HOST.NAME`, so compare the last part.
        let name = session.client.id.rsplit(|byte| *byte == b'.').next();
        let backlogs: Vec<_> = self
            .bridges
            .iter()
            .filter(|other| {
                other.client.id.rsplit(|byte| *byte == b'.').next() == name
                    && other
                        .subscriptions
                        .iter()
                        .any(|subscription| session.subscriptions.contains(subscription))
            })
            .map(|bridge| bridge.queue.len())
            .collect();
        backlogs.len() > 1 && backlogs.iter().any(|count| *count > 0)
    }
}

/// Whether a session is the local session of a bridge. Mosquitto 2.0.11 stores such sessions with
/// an expiry interval of 0, which no offline client can have.
fn is_bridge(database: &Database<'_>, session: &Session<'_>) -> bool {
    let is_kept = session.expiry == 0 && session.client.port == 0 && !session.queue.is_empty();
    is_default_bridge(database, session) || is_kept && has_bridge_options(session)
}

/// Whether a session belongs to a bridge that uses the default `local_clientid`.
pub(super) fn is_default_bridge(database: &Database<'_>, session: &Session<'_>) -> bool {
    has_bridge_id(&session.client) && (has_bridge_options(session) || database.format < 6)
}

fn has_bridge_options(session: &Session<'_>) -> bool {
    let bits = Options::BRIDGE.0;
    session
        .subscriptions
        .iter()
        .all(|subscription| subscription.options.0 & bits == bits)
}

/// Whether a client looks like the local end of a bridge. Port 0 alone is not enough, because an
/// offline client has no listener either.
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
