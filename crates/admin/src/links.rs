//! The API's description of a *link*, which is a shovel, a federation link or an MQTT bridge. The
//! list of links, the explanation of routes and the topology map share it.
//!
//! A link has two *ends*: the source from which it takes messages, and the destination to which it
//! sends them. Federation upstreams and upstream sets are described in the same form as links.

use std::fmt;

use menzil_links::{Endpoint, Family, Link, State, Status};
use menzil_model::{Escaped, Name, text_of};
use serde::Serialize;

/// A link's identity, state and ends.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LinkSummary {
    /// `COMPONENT:NAME`, such as `shovel:orders`; for a federation link, its hexadecimal `id`.
    pub(crate) id: String,
    pub(crate) vhost: String,
    pub(crate) kind: LinkType,
    /// For a federation link, the name of the federated exchange or queue.
    pub(crate) name: String,
    /// The upstream of a federation link.
    pub(crate) upstream: Option<String>,
    pub(crate) state: LinkState,
    /// Messages that wait to be forwarded. Null while unknown.
    pub(crate) lag: Option<u64>,
    pub(crate) source: LinkEnd,
    pub(crate) destination: LinkEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LinkType {
    Shovel,
    Federation,
    Bridge,
    Upstream,
    UpstreamSet,
}

/// An upstream or set has the worst state of its links, or `unused` if no policy selects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LinkState {
    Failed,
    Blocked,
    Starting,
    Paused,
    Running,
    Unused,
}

/// Where a link takes messages from, or sends them to.
#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LinkEnd {
    /// The URI that was tried last, without its user name and password.
    pub(crate) uri: String,
    /// Its virtual host, if the end is on this broker.
    pub(crate) vhost: Option<String>,
    /// A queue, a stream or an AMQP 1.0 address. With `exchange`, it is the link's own queue.
    pub(crate) queue: Option<String>,
    pub(crate) exchange: Option<String>,
    pub(crate) key: Option<String>,
    /// The topic filters that a bridge subscribes to at this end.
    pub(crate) topics: Vec<String>,
}

impl LinkSummary {
    pub(crate) fn new(link: &Link, status: &Status) -> Self {
        let key = &link.key;
        let ends = link.endpoints();
        Self {
            id: key.api_address(),
            vhost: text(&key.vhost),
            kind: match key.kind.family() {
                Family::Shovel => LinkType::Shovel,
                Family::Federation => LinkType::Federation,
                Family::Bridge => LinkType::Bridge,
            },
            name: text(&key.name),
            upstream: (!key.upstream.is_empty()).then(|| text(&key.upstream)),
            state: if matches!(status.state, State::Running) && status.blocked_reason.is_some() {
                LinkState::Blocked
            } else {
                status.state.into()
            },
            lag: lag(link, status),
            source: LinkEnd::from_endpoint(&ends.source, &status.source_uri),
            destination: LinkEnd::from_endpoint(&ends.destination, &status.destination_uri),
        }
    }
}

/// Returns the number of messages that wait for a link, if it is known. A bridge counts only
/// outgoing messages. If it also receives messages and is not running, a count of 0 is treated as
/// unknown, because messages may wait on the other broker.
pub(crate) fn lag(link: &Link, status: &Status) -> Option<u64> {
    let receives_messages = !link.endpoints().destination.topics.is_empty();
    let may_be_incomplete = receives_messages && status.state != State::Running;
    status.lag().filter(|lag| *lag > 0 || !may_be_incomplete)
}

impl From<State> for LinkState {
    fn from(state: State) -> Self {
        match state {
            State::Starting => Self::Starting,
            State::Running => Self::Running,
            State::Failed => Self::Failed,
            State::Paused => Self::Paused,
        }
    }
}

impl LinkEnd {
    fn from_endpoint(end: &Endpoint, last_uri: &str) -> Self {
        let uri: &str = if last_uri.is_empty() {
            &end.uri
        } else {
            last_uri
        };
        Self {
            uri: uri.to_owned(),
            vhost: end.vhost.as_ref().map(text),
            queue: end.queue.as_ref().map(text),
            exchange: end.exchange.as_ref().map(text),
            key: end.key.as_ref().map(text),
            topics: end.topics.clone(),
        }
    }
}

/// Formats the link's kind and name, as in `shovel 'orders'`.
impl fmt::Display for LinkSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = match self.kind {
            LinkType::Shovel => ("shovel", &self.name),
            LinkType::Bridge => ("MQTT bridge", &self.name),
            LinkType::Federation | LinkType::Upstream | LinkType::UpstreamSet => (
                "federation upstream",
                self.upstream.as_ref().unwrap_or(&self.name),
            ),
        };
        write!(f, "{kind} '{}'", Escaped(name.as_bytes()))
    }
}

/// Formats the object and its location, as in `queue 'orders' at amqp://west`.
impl fmt::Display for LinkEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.exchange, &self.queue) {
            (Some(name), _) => write!(f, "exchange '{}' ", Escaped(name.as_bytes()))?,
            (None, Some(name)) => write!(f, "queue '{}' ", Escaped(name.as_bytes()))?,
            (None, None) if menzil_base::is_http_url(&self.uri) => {
                f.write_str("the HTTP server ")?;
            }
            (None, None) => f.write_str("its own exchange ")?,
        }
        match &self.vhost {
            Some(vhost) => write!(f, "in virtual host '{}'", Escaped(vhost.as_bytes())),
            None => write!(f, "at {}", Escaped(self.uri.as_bytes())),
        }
    }
}

fn text(name: &Name) -> String {
    text_of(name.as_bytes())
}
