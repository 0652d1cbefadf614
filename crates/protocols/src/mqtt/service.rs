//! The state that the MQTT connections of one listener share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use bytes::Bytes;
use menzil_base::config::{
    Anonymous, Listener, MQTT_VERSIONS, Protocol, Redirect, Settings, Unanswered,
};
use menzil_base::rate_limit::RateLimiter;
use menzil_base::websocket;
use menzil_model::Name;
use menzil_mqtt::codec::{Qos, ReasonCode, TextPolicy, Version};
use menzil_mqtt::{CompactOutbound, MqttConfig, Rate};
use menzil_node::auth::access::Identity;
use menzil_node::auth::sessions::authorization::{AccessContext, Authorization};
use menzil_node::auth::sessions::{TopicRules, exchange_override};
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::driver::outbound::Outbound;
use parking_lot::Mutex;

use super::connection::Connection;
use crate::connection::{self, ResumingClient};
use crate::service::{self, Incoming};

/// The settings and counters of one MQTT or Redis listener.
pub(crate) struct Service {
    /// MQTT over TCP or over WebSocket, or Redis.
    pub(crate) protocol: Protocol,
    /// The listener's name.
    pub(super) listener: String,
    /// The configuration of the start.
    pub(crate) config: Arc<MqttConfig>,
    /// `None` unless the protocol is MQTT over WebSocket.
    pub(super) websocket: Option<Arc<websocket::Options>>,
    /// The listener's virtual host.
    pub(crate) vhost: Name,
    /// Whether clients cannot choose another virtual host with their user name.
    pub(crate) is_vhost_fixed: bool,
    /// The exchange that permissions are checked against.
    pub(crate) exchange: Name,
    /// The user name under which anonymous clients are listed.
    pub(crate) anonymous_user: Name,
    /// Whether a client certificate identifies the user.
    pub(crate) certificate_login: bool,
    /// Whether a certificate is accepted even if its name is not that of a known user.
    pub(crate) certificate_any_user: bool,
    /// The number of open connections.
    pub(crate) open_connections: AtomicUsize,
    pub(crate) connections_max: usize,
    reloadable_settings: Mutex<Arc<ReloadableSettings>>,
    connect_rate: Mutex<Rate>,
    /// The number of reloads so far. Connections compare it to notice a reload.
    reload_count: AtomicU32,
    denial_log_limiter: RateLimiter,
    /// The identity and the session owner (the user as a session stores it) of the last login. A
    /// fleet of clients often has one user, and its connections then share one copy of each.
    last_identity: Mutex<Option<Arc<Identity>>>,
    last_owner: Mutex<Name>,
}

/// How a user name that is not a known user is treated where anonymous clients are allowed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownUserPolicy {
    /// The authentication backends decide.
    Checked,
    /// The name is ignored.
    Anonymous,
    /// The client is anonymous, but gets the topic rules of the user name that it has sent.
    Unverified,
}

/// The settings that a reload changes.
pub(super) struct ReloadableSettings {
    /// The listener's name if it has its own password files, rule files or mount point. Otherwise
    /// it is empty, and the listener shares those of the server.
    scope: Name,
    /// The configuration of new MQTT connections.
    config: Arc<MqttConfig>,
    /// Where anonymous clients may connect from.
    pub(super) anonymous: Anonymous,
    pub(super) unknown_user: UnknownUserPolicy,
    /// The start that every client identifier must have.
    pub(super) client_id_prefix: String,
    /// The rules that restrict access to topics, if there are any.
    pub(super) rules: Option<Arc<TopicRules>>,
    /// The reason code with which all clients are redirected, if `mqtt_redirect` is set.
    pub(super) redirect: Option<ReasonCode>,
    /// The server that clients are redirected to.
    pub(super) server_reference: Option<String>,
}

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first_input: &mut [u8]) {
        let connections_max = self.connections_max;
        let reached_limit = (self.open_connections.load(Ordering::Relaxed) >= connections_max)
            .then_some(connections_max);
        let mqtt_outbound = menzil_mqtt::Outbound::new(incoming.node.clock.now_ms());
        let outbound = Outbound::Mqtt(CompactOutbound::new(mqtt_outbound));
        if let Some(state) = incoming.admit(self.protocol, outbound, reached_limit) {
            connection::spawn(Connection::new(state, self), first_input);
        }
    }

    fn restore(self: Arc<Self>, client: ResumingClient) -> Result<(), String> {
        Connection::restore(self, client)
    }

    /// Stores the reloaded settings. Each connection applies them when it next wakes or reads.
    fn reload(&self, listener: &Listener, rules: Option<Arc<TopicRules>>) {
        let reloaded = session_config(listener, None);
        let config = MqttConfig {
            packet_bytes_max: reloaded.packet_bytes_max,
            connect_bytes_max: self.config.connect_bytes_max.min(reloaded.packet_bytes_max),
            payload_bytes_max: reloaded.payload_bytes_max,
            in_flight_max: reloaded.in_flight_max,
            keep_alive_max_s: reloaded.keep_alive_max_s,
            session_expiry_max_s: reloaded.session_expiry_max_s,
            retain_available: reloaded.retain_available,
            assigns_client_ids: reloaded.assigns_client_ids,
            assigned_id_prefix: reloaded.assigned_id_prefix,
            ..MqttConfig::clone(&self.config)
        };
        let settings = ReloadableSettings::new(listener, Arc::new(config), rules);
        *self.reloadable_settings.lock() = Arc::new(settings);
        self.reload_count.fetch_add(1, Ordering::Release);
    }
}

impl Service {
    /// Creates the service of a listener. Returns `None` if a node without a cluster lacks the
    /// virtual host, which the validation of the settings rules out.
    pub(crate) fn new(
        node: &Node,
        listener: &Listener,
        rules: Option<Arc<TopicRules>>,
    ) -> Option<Self> {
        let settings = &listener.settings;
        let has_own_vhost = !settings.mqtt_virtual_host.is_empty();
        let is_vhost_fixed = has_own_vhost && !settings.mqtt_user_selects_virtual_host;
        let virtual_host = if has_own_vhost {
            &settings.mqtt_virtual_host
        } else {
            settings.virtual_hosts.first()?
        };
        let vhost = Name::truncated_from(virtual_host.as_bytes());
        if node.cluster.is_none() && node.shards.get(vhost.as_bytes()).is_none() {
            return None;
        }
        let exchange = exchange_override(&node.settings, listener);
        let config = Arc::new(session_config(listener, exchange));
        let reloadable = ReloadableSettings::new(listener, Arc::clone(&config), rules);
        Some(Self {
            // MQTT clients reach an HTTP listener over WebSocket.
            protocol: if listener.protocol == Protocol::Http {
                Protocol::MqttWs
            } else {
                listener.protocol
            },
            listener: listener.name.clone(),
            config,
            websocket: websocket_options(listener).map(Arc::new),
            vhost,
            is_vhost_fixed,
            exchange: Name::truncated_from(settings.mqtt_exchange.as_bytes()),
            anonymous_user: match settings.mqtt_anonymous_user.as_bytes() {
                [] => Name::from(menzil_base::config::ANONYMOUS),
                user => Name::truncated_from(user),
            },
            certificate_login: settings.mqtt_certificate_login,
            certificate_any_user: settings.mqtt_certificate_any_user,
            open_connections: AtomicUsize::new(0),
            connections_max: settings.connections_max,
            reloadable_settings: Mutex::new(Arc::new(reloadable)),
            connect_rate: Mutex::new(Rate::new(settings.mqtt_connects_per_second)),
            reload_count: AtomicU32::new(0),
            denial_log_limiter: RateLimiter::default(),
            last_identity: Mutex::default(),
            last_owner: Mutex::new(Name::empty()),
        })
    }

    /// Returns the protocol under which logins are checked and counted. WebSocket counts as plain
    /// MQTT.
    pub(super) fn login_protocol(&self) -> Protocol {
        if self.protocol == Protocol::MqttWs {
            Protocol::Mqtt
        } else {
            self.protocol
        }
    }

    pub(super) fn reloadable_settings(&self) -> Arc<ReloadableSettings> {
        Arc::clone(&self.reloadable_settings.lock())
    }

    /// The name of the listener's own users and rules, which is empty if it has none.
    pub(super) fn scope(&self) -> Name {
        self.reloadable_settings.lock().scope.clone()
    }

    /// The configuration of new MQTT connections.
    pub(super) fn current_config(&self) -> Arc<MqttConfig> {
        Arc::clone(&self.reloadable_settings.lock().config)
    }

    /// The configuration of a new connection, whose certificate may give its client identifier.
    pub(super) fn config_for(&self, connection: &ConnectionHandle) -> Arc<MqttConfig> {
        let mut config = self.current_config();
        if config.uses_user_as_client_id
            && self.certificate_login
            && let Some(certificate) = connection.certificate()
            && let Some(user) = certificate.user_names.first()
        {
            Arc::make_mut(&mut config).certificate_user =
                Some(Bytes::copy_from_slice(user.as_bytes()));
        }
        config
    }

    /// Applies the current topic rules and permissions to a client of this listener.
    pub(crate) fn authorize(
        &self,
        identity: Arc<Identity>,
        client_id: &Bytes,
        node: &Node,
        connection: &ConnectionHandle,
    ) -> Authorization {
        let reloadable = self.reloadable_settings();
        let shard = connection.shard();
        let context = AccessContext {
            rules: reloadable.rules.as_deref(),
            listener_scope: reloadable.scope.as_bytes(),
            exchange: self.exchange.clone(),
            vhost: shard.as_ref().map(|shard| &shard.name),
        };
        Authorization::for_client(identity, client_id, context, node)
    }

    /// The number of reloads so far.
    pub(super) fn reload_count(&self) -> u32 {
        self.reload_count.load(Ordering::Acquire)
    }

    /// Counts a CONNECT. Returns false if it exceeds the rate limit.
    pub(crate) fn try_count_connect(&self, now_ms: u64) -> bool {
        let mut connect_rate = self.connect_rate.lock();
        if connect_rate.ready_at_ms() > now_ms {
            return false;
        }
        connect_rate.take(now_ms, 1);
        true
    }

    /// Wraps the identity in an `Arc`, reusing the last login's `Arc` if the two identities are
    /// interchangeable. The identity of a user with topic permissions is never shared, because it
    /// caches a regular expression that is specific to one client.
    pub(super) fn intern_identity(&self, identity: Identity, vhost: &Name) -> Arc<Identity> {
        if !identity
            .authority
            .allows_every_topic(vhost.as_bytes(), self.exchange.as_bytes())
        {
            return Arc::new(identity);
        }
        let mut last = self.last_identity.lock();
        if let Some(shared) = &*last
            && shared.is_interchangeable_with(&identity)
        {
            return Arc::clone(shared);
        }
        let shared = Arc::new(identity);
        *last = Some(Arc::clone(&shared));
        shared
    }

    /// Returns a name that equals `owner`, and shares its memory with the last login's if possible.
    pub(super) fn intern_owner(&self, owner: Name) -> Name {
        let mut last = self.last_owner.lock();
        if *last != owner {
            *last = owner;
        }
        last.clone()
    }

    /// Whether another denial may be logged now. The rate is limited for the whole listener,
    /// because a client that is closed for a denied publish reconnects and repeats it.
    pub(crate) fn should_log_denial(&self, uptime_ms: u64) -> bool {
        self.denial_log_limiter.try_acquire(uptime_ms)
    }
}

impl UnknownUserPolicy {
    fn from_settings(settings: &Settings) -> Self {
        if settings.mqtt_unverified_users {
            Self::Unverified
        } else if settings.mqtt_unknown_as_anonymous {
            Self::Anonymous
        } else {
            Self::Checked
        }
    }
}

impl ReloadableSettings {
    fn new(listener: &Listener, config: Arc<MqttConfig>, rules: Option<Arc<TopicRules>>) -> Self {
        let settings = &listener.settings;
        Self {
            scope: Name::truncated_from(listener.scope.as_bytes()),
            config,
            anonymous: settings.mqtt_anonymous,
            client_id_prefix: settings.mqtt_client_id_prefix.clone(),
            unknown_user: UnknownUserPolicy::from_settings(settings),
            rules,
            redirect: match settings.mqtt_redirect {
                Redirect::Off => None,
                Redirect::Temporary => Some(ReasonCode::UseAnotherServer),
                Redirect::Permanent => Some(ReasonCode::ServerMoved),
            },
            server_reference: non_empty(&settings.mqtt_server_reference),
        }
    }
}

/// Returns the WebSocket options of a listener, or `None` if it does not accept WebSocket.
fn websocket_options(listener: &Listener) -> Option<websocket::Options> {
    let settings = &listener.settings;
    let path = if listener.protocol == Protocol::Http {
        // The HTTP listener selects the path itself.
        String::new()
    } else if listener.protocol == Protocol::MqttWs {
        settings.mqtt_ws_path.clone()
    } else {
        return None;
    };
    Some(websocket::Options {
        path,
        origins: settings.mqtt_ws_origins.clone(),
        ..websocket::Options::default()
    })
}

/// Converts a listener's settings into the configuration of its protocol sessions.
fn session_config(listener: &Listener, exchange: Option<Name>) -> MqttConfig {
    let settings = &listener.settings;
    let enabled_versions = MQTT_VERSIONS
        .into_iter()
        .zip(Version::ALL)
        .filter(|(name, _)| settings.mqtt_versions.iter().any(|enabled| enabled == name));
    let packet_bytes_max = u32::try_from(settings.mqtt_packet_bytes_max.0).unwrap_or(u32::MAX);
    let login_seconds = match settings.mqtt_login_timeout_seconds {
        0 => settings.handshake_timeout_seconds,
        seconds => seconds,
    };
    MqttConfig {
        versions: enabled_versions.map(|(_, version)| version).collect(),
        exchange,
        connect_ms: login_seconds.saturating_mul(1000),
        connect_bytes_max: settings
            .mqtt_connect_bytes_max
            .as_u32()
            .min(packet_bytes_max),
        packet_bytes_max,
        message_bytes_max: settings.message_bytes_max.0,
        chunk_bytes: settings.chunk_bytes(),
        receive_max: settings.mqtt_receive_max,
        in_flight_max: settings.mqtt_in_flight_max,
        publishes_per_second: settings.mqtt_publishes_per_second,
        bytes_per_second: settings.mqtt_bytes_per_second.as_u32(),
        topic_alias_max: settings.mqtt_topic_alias_max,
        topic_alias_out_max: settings.mqtt_topic_alias_max,
        keep_alive_max_s: settings.mqtt_keep_alive_max,
        session_expiry_max_s: settings.mqtt_session_expiry_max,
        reason_strings: settings.mqtt_reason_strings,
        dollar_topics: settings.mqtt_dollar_topics,
        qos_max: Qos::new(settings.mqtt_qos_max).unwrap_or(Qos::ExactlyOnce),
        retain_available: settings.mqtt_retain,
        wildcard_available: settings.mqtt_wildcards,
        subscription_ids_available: settings.mqtt_subscription_ids,
        shared_available: settings.mqtt_shared_subscriptions,
        assigns_client_ids: settings.mqtt_assigns_client_ids,
        assigned_id_prefix: settings.mqtt_assigned_id_prefix.clone(),
        uses_user_as_client_id: settings.mqtt_user_as_client_id,
        certificate_user: None,
        response_information: non_empty(&settings.mqtt_response_information),
        server_reference: non_empty(&settings.mqtt_server_reference),
        optional_codes: settings.mqtt_optional_codes,
        denied_before_5: settings.mqtt_denied_before_5.into(),
        refused_before_5: settings.mqtt_refused_before_5.into(),
        text: if settings.mqtt_control_characters {
            TextPolicy::Any
        } else {
            TextPolicy::Plain
        },
        topic_levels_max: settings.mqtt_topic_levels_max,
        checks_payload_format: settings.mqtt_checks_payload_format,
        lets_subscription_ids_pass: settings.mqtt_ignores_published_ids,
        acknowledges_denied: settings.mqtt_acknowledges_denied
            && settings.mqtt_denied_before_5 == Unanswered::Silent,
        payload_bytes_max: match settings.mqtt_payload_bytes_max.0 {
            0 => u64::MAX,
            bytes => bytes,
        },
        mount_point: listener.mount_point.clone().into(),
    }
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() {
        return None;
    }
    Some(text.to_owned())
}
