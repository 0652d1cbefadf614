//! The identity and status of a link (a shovel, a federation link or an MQTT bridge), as operators
//! see them. Invariant: the status contains no password.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use menzil_base::{clock, log};
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::link::{BRIDGE, SHOVEL, STATIC_SHOVEL};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::Notify;

use crate::cause::ErrorCause;
use crate::endpoints::Endpoints;
use crate::history::{History, StateChange};
use crate::pump::KnownStreams;

/// A link's identity on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkKey {
    pub vhost: Name,
    pub kind: Kind,
    /// The name of the shovel or bridge, or of the federated exchange or queue.
    pub name: Name,
    /// The name of a federation link's upstream. It is empty for other links.
    pub upstream: Name,
    /// The exchange or queue on the upstream, if an upstream set overrides it. Otherwise it is
    /// empty.
    pub remote_name: Name,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    DynamicShovel,
    StaticShovel,
    /// A link of a federated exchange.
    Exchange,
    /// A link of a federated queue.
    Queue,
    Bridge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Shovel,
    Federation,
    Bridge,
}

impl Kind {
    pub fn family(self) -> Family {
        match self {
            Self::DynamicShovel | Self::StaticShovel => Family::Shovel,
            Self::Exchange | Self::Queue => Family::Federation,
            Self::Bridge => Family::Bridge,
        }
    }

    /// Returns the value of the field `type` in RabbitMQ's status listings.
    pub fn name(self) -> &'static str {
        match self {
            Self::DynamicShovel => "dynamic",
            Self::StaticShovel => "static",
            Self::Exchange => "exchange",
            Self::Queue => "queue",
            Self::Bridge => "bridge",
        }
    }
}

impl LinkKey {
    /// Returns the name that the link gives its connections, in RabbitMQ's form.
    pub(crate) fn connection_name(&self) -> String {
        if self.kind.family() == Family::Shovel {
            format!("Shovel {}", self.name)
        } else {
            format!(
                "Federation link (upstream: {}, {}: {})",
                self.upstream,
                self.kind.name(),
                self.name
            )
        }
    }

    /// An identifier that stays the same across restarts and nodes.
    pub fn id(&self) -> String {
        format!("{:016x}", self.stable_hash())
    }

    /// Returns the string that addresses the link in `/api/links`. It is unique within the virtual
    /// host, and equals [`LinkKey::id`] only for a federation link.
    pub fn api_address(&self) -> String {
        let component = match self.kind {
            Kind::DynamicShovel => SHOVEL,
            Kind::StaticShovel => STATIC_SHOVEL,
            Kind::Bridge => BRIDGE,
            Kind::Exchange | Kind::Queue => return self.id(),
        };
        format!("{component}:{}", text_of(self.name.as_bytes()))
    }

    /// Returns the hash of the key, of which [`LinkKey::id`] is the hexadecimal form.
    pub fn stable_hash(&self) -> u64 {
        let Self {
            vhost,
            kind,
            name,
            upstream,
            remote_name,
        } = self;
        let parts = [
            vhost.as_bytes(),
            kind.name().as_bytes(),
            name.as_bytes(),
            upstream.as_bytes(),
            remote_name.as_bytes(),
        ];
        crate::spec::stable_hash(&parts.join(&0))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Starting,
    Running,
    /// The link has failed, and usually waits to try again.
    Failed,
    Paused,
}

/// Why a connected bridge does not move all of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BridgeObstacle {
    /// This broker blocks its incoming messages.
    LocalBlock,
    /// The other broker acknowledges its outgoing messages too slowly, or not at all.
    OtherBroker,
    /// The other broker has refused one of its subscriptions.
    Subscription,
}

#[derive(Clone, Debug, Default)]
pub struct Status {
    pub state: State,
    /// When the state began, in milliseconds since 1970.
    pub since_ms: u64,
    /// Why the destination takes no messages now.
    pub blocked_reason: Option<String>,
    /// What `blocked_reason` describes, if the link is a bridge.
    pub bridge_obstacle: Option<BridgeObstacle>,
    /// The text of the latest error, and its time in milliseconds since 1970. The error is kept
    /// after the link has recovered.
    pub last_error: Option<(String, u64)>,
    pub last_error_cause: ErrorCause,
    pub errors: u64,
    /// How often a connection to the source has ended, which returns the messages in transit.
    pub source_disconnects: u64,
    /// Messages that the destination has confirmed.
    pub forwarded: u64,
    /// Confirmed messages per second.
    pub rate: u64,
    /// The number of messages that the link has dropped, because they were unroutable, had looped
    /// in a federation, or could not be relayed by a bridge.
    pub dropped: u64,
    /// Messages that were received and are not confirmed.
    pub pending: u64,
    /// The number of ready messages in the source queue at the last check.
    pub source_length: Option<u64>,
    /// Messages until `src-delete-after` is reached.
    pub remaining: Option<u64>,
    /// The URIs that were tried last.
    pub source_uri: String,
    pub destination_uri: String,
    /// Whether `max-hops` is reduced, because the cluster has no name.
    pub is_limited_to_one_hop: bool,
}

/// The start of the period over which a link's rate is measured.
pub(crate) struct RateSample {
    pub(crate) at: tokio::time::Instant,
    /// The count of forwarded messages at that time.
    pub(crate) forwarded: u64,
}

impl Status {
    /// Computes the rate from the messages that were forwarded during `elapsed`.
    pub(crate) fn set_rate(&mut self, forwarded_before: u64, elapsed: std::time::Duration) {
        let elapsed_ms = u64::try_from(elapsed.as_millis())
            .unwrap_or(u64::MAX)
            .max(1);
        self.rate = ((self.forwarded - forwarded_before) * 1000).div_ceil(elapsed_ms);
    }

    /// Returns how many messages have yet to be forwarded, if the source reports its length.
    pub fn lag(&self) -> Option<u64> {
        self.source_length.map(|length| length + self.pending)
    }
}

/// The state of a link that its task shares with the HTTP API.
pub struct Link {
    pub key: LinkKey,
    /// The queue and exchange names of the link's definition, under RabbitMQ's status field names.
    pub(crate) route: Mutex<Map<String, Value>>,
    pub(crate) endpoints: Mutex<Arc<Endpoints>>,
    pub(crate) status: Mutex<Status>,
    /// The recent changes of state. If both locks are needed, `status` is locked first.
    history: Mutex<History>,
    pub(crate) restart: Notify,
    /// Whether the link is being stopped because the node stops.
    pub(crate) stops_with_node: AtomicBool,
    pub(crate) streams: Mutex<KnownStreams>,
}

impl Link {
    pub(crate) fn new(key: LinkKey) -> Self {
        let status = Status {
            since_ms: clock::system_ms(),
            ..Status::default()
        };
        let mut history = History::default();
        history.record(status.state, None);
        Self {
            key,
            route: Mutex::default(),
            endpoints: Mutex::default(),
            status: status.into(),
            history: history.into(),
            stops_with_node: AtomicBool::new(false),
            restart: Notify::new(),
            streams: Mutex::default(),
        }
    }

    /// Returns the current status. A link that moves no messages does not ask its source for the
    /// lag, so the length of a local source is read here.
    pub fn status(&self) -> Status {
        let mut status = self.status.lock().clone();
        if status.state != State::Running || status.blocked_reason.is_some() {
            let length = self.endpoints().source_length(status.pending);
            status.source_length = length.or(status.source_length);
        }
        status
    }

    pub fn endpoints(&self) -> Arc<Endpoints> {
        Arc::clone(&self.endpoints.lock())
    }

    /// Returns the link's recent changes of state, with the newest first.
    pub fn changes(&self) -> Vec<StateChange> {
        self.history.lock().changes()
    }

    pub fn route(&self) -> Map<String, Value> {
        self.route.lock().clone()
    }

    /// Makes the link reconnect both ends now, unless the link is paused.
    pub fn restart(&self) {
        self.restart.notify_one();
    }

    /// Changes the link's state, and records the change in its history.
    pub(crate) fn set_state(&self, state: State) {
        let mut status = self.status.lock();
        if status.state == state {
            return;
        }
        status.state = state;
        status.since_ms = clock::system_ms();
        status.blocked_reason = None;
        self.history.lock().record(state, None);
        drop(status);
        if state == State::Running {
            self.log(log::info, "link running", None);
        }
    }

    /// Records whether the destination blocks the link. If so, it is connected, and an earlier failure is over.
    pub(crate) fn set_blocked(&self, reason: Option<&str>) {
        if reason.is_some() {
            self.set_state(State::Running);
        }
        self.status.lock().blocked_reason = reason.map(str::to_owned);
    }

    /// Records an error after which the link keeps its state.
    pub(crate) fn record_error(&self, reason: &str) {
        self.store_error(&mut self.status.lock(), ErrorCause::Other, reason);
    }

    fn store_error(&self, status: &mut Status, cause: ErrorCause, reason: &str) {
        status.last_error_cause = cause;
        status.last_error = Some((reason.to_owned(), clock::system_ms()));
        status.errors += 1;
        self.history.lock().record(status.state, Some(reason));
    }

    /// Enters the failed state. An error that repeats is logged once.
    pub(crate) fn fail(&self, cause: ErrorCause, reason: &str) {
        let mut status = self.status.lock();
        let has_failed = status.state == State::Failed;
        if !has_failed {
            status.state = State::Failed;
            status.since_ms = clock::system_ms();
        }
        status.blocked_reason = None;
        let is_repeated = has_failed
            && status
                .last_error
                .as_ref()
                .is_some_and(|(text, _)| text == reason);
        self.store_error(&mut status, cause, reason);
        drop(status);
        if !is_repeated {
            self.log(log::warn, "link failed", Some(("why", &reason)));
        }
    }

    /// Logs a message with the fields that identify the link, followed by `extra_field`.
    pub(crate) fn log(
        &self,
        log_at_level: fn(&str, &[log::Field<'_>]),
        message: &str,
        extra_field: Option<log::Field<'_>>,
    ) {
        let key = &self.key;
        let kind = if key.kind.family() == Family::Shovel {
            "shovel"
        } else {
            key.kind.name()
        };
        let mut fields: Vec<log::Field<'_>> = vec![("virtual_host", &key.vhost), (kind, &key.name)];
        if !key.upstream.is_empty() {
            fields.push(("upstream", &key.upstream));
        }
        fields.extend(extra_field);
        log_at_level(message, &fields);
    }
}
