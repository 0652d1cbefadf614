//! Answers CONNECT: authenticates the client and opens its virtual host.

use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;

use menzil_amqp::OpenError;
use menzil_base::config::{Anonymous, Protocol, Settings};
use menzil_base::entropy::entropy;
use menzil_base::host::{self, is_loopback};
use menzil_base::login::{Attempt, LoginRefused};
use menzil_base::tls::Certificate;
use menzil_base::websocket::{Credentials, WebSocket};
use menzil_base::{Secret, log};
use menzil_core::{ChannelKey, Command};
use menzil_model::{Name, Table, TableBuilder, Value};
use menzil_node::auth::access::Identity;
use menzil_node::auth::login::{login, login_preauthenticated, login_with_certificate};
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::{ChannelHandshake, ClientInfo, Handshake};
use menzil_stomp::{Connect, Fault, Version};

use super::connection::{Connection, Stage};
use super::executor::CHANNEL;
use crate::connection::{
    OpenFailure, ServerClose, await_catalog, await_login, describe_open_error,
};

/// The user and the password that RabbitMQ assumes where CONNECT has none.
const GUEST: &str = "guest";

/// How a client identifies itself.
enum LoginMethod<'a> {
    Password(Credentials),
    Certificate(&'a Certificate),
    /// The client has sent no credentials, so it logs in as `stomp_default_user`.
    DefaultUser,
}

impl LoginMethod<'_> {
    /// The kind of login, as RabbitMQ names it.
    fn mechanism(&self) -> &'static str {
        match self {
            Self::Password(_) => "stomp_headers",
            Self::Certificate(_) => "ssl",
            Self::DefaultUser => "config",
        }
    }

    fn user(&self, node: &Node) -> Name {
        match self {
            Self::Password(credentials) => Name::truncated_from(&credentials.user),
            Self::Certificate(certificate) => certificate
                .user_names
                .first()
                .cloned()
                .unwrap_or_else(Name::empty),
            Self::DefaultUser => Name::truncated_from(node.settings.stomp_default_user.as_bytes()),
        }
    }
}

impl Connection {
    /// Answers a CONNECT frame with CONNECTED, or closes the connection.
    pub(super) async fn connect(&mut self, mut connect: Connect) {
        // The catalog holds the users, and must be current before a login is checked.
        if let Err(reason) = await_catalog(&self.state.node, &self.state.connection).await {
            return self.force_close(&reason);
        }
        let Some(mechanism) = self.log_in(&mut connect).await else {
            return;
        };

        let vhost = requested_virtual_host(&self.state.node.settings, &connect);
        match self.state.open_virtual_host(&vhost).await {
            Ok(()) => self.enter_shard(&connect, mechanism),
            // Another node leads the virtual host, and answers the client.
            Err(OpenFailure::Tunnelled) => {}
            Err(OpenFailure::Refused(OpenError::NotFound | OpenError::Refused)) => {
                self.refuse(format!("Virtual host '{vhost}' access denied"));
            }
            Err(OpenFailure::Refused(error)) => self.refuse(describe_open_error(error).to_owned()),
            Err(OpenFailure::Maintenance) => self.force_close(ServerClose::Maintenance.text()),
            Err(OpenFailure::Unavailable(reason)) => self.force_close(&reason),
            Err(OpenFailure::LostLeader(_)) => self.force_close(&lost_leader_text(&vhost)),
        }
    }

    /// Takes the credentials of the WebSocket upgrade, or else those of the CONNECT frame.
    fn take_credentials(&mut self, connect: &mut Connect) -> Option<Credentials> {
        // As in RabbitMQ, a passcode alone is that of the default user, if that has a password.
        let settings = &self.state.node.settings;
        let has_password =
            !settings.stomp_default_pass.is_empty() || settings.stomp_default_user == GUEST;
        if connect.login.is_none() && connect.passcode.is_some() && has_password {
            connect.login = Some(settings.stomp_default_user.as_bytes().to_vec());
        }
        let password = Secret::new(connect.passcode.take().unwrap_or_else(|| GUEST.into()));
        let user = connect.login.take();
        let from_upgrade = self
            .websocket
            .as_deref_mut()
            .and_then(WebSocket::take_credentials);
        match from_upgrade {
            Some(credentials) => Some(*credentials),
            None => user.map(|user| Credentials { user, password }),
        }
    }

    /// Why a WebSocket client with a loopback address does not count as a loopback client.
    fn non_local_reason(&self) -> Option<&str> {
        if !is_loopback(self.state.connection.peer.ip()) {
            return None;
        }
        self.websocket.as_deref()?.non_local_reason()
    }

    /// Authenticates the client. Returns the kind of login, or `None` if the connection has ended.
    async fn log_in(&mut self, connect: &mut Connect) -> Option<&'static str> {
        let node = Arc::clone(&self.state.node);
        let connection = Arc::clone(&self.state.connection);
        let method = if let Some(credentials) = self.take_credentials(connect) {
            LoginMethod::Password(credentials)
        } else if node.settings.stomp_certificate_login
            && let Some(certificate) = connection.certificate()
        {
            LoginMethod::Certificate(certificate)
        } else {
            LoginMethod::DefaultUser
        };
        let mechanism = method.mechanism();
        let user = method.user(&node);

        let non_local_reason = self.non_local_reason().map(str::to_owned);
        // The unspecified address denies the client the privileges of a loopback address.
        let from = match non_local_reason {
            Some(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            None => connection.peer.ip(),
        };
        let is_default = matches!(method, LoginMethod::DefaultUser);
        let is_renewal = false;
        let refused =
            match await_login(self, is_renewal, pin!(verify_login(&node, method, from))).await? {
                Ok(identity) => {
                    self.user = identity.name.clone();
                    connection.set_identity(identity);
                    return Some(mechanism);
                }
                Err(refused) => refused,
            };

        let advice = refused.advice();
        let mut fields = connection.log_fields(&[("user", &user), ("why", &advice)]);
        if let Some(reason) = &non_local_reason {
            fields.push(("not_loopback", reason));
        }
        node.logins.log_refusal(node.clock.uptime_ms(), &fields);

        let detail = if refused.is_temporary() {
            refused.retry_text().to_owned()
        } else if is_default && matches!(refused, LoginRefused::Unproved(_)) {
            "Missing login or passcode header(s)".to_owned()
        } else if refused == LoginRefused::NotLoopback {
            "non-loopback access denied".to_owned()
        } else {
            format!("Access refused for user '{user}'")
        };
        self.refuse(detail);
        None
    }

    /// Refuses the CONNECT. The close is logged at debug level, because the refusal has its own,
    /// rate-limited line.
    fn refuse(&mut self, detail: String) {
        self.fail(&Fault::fatal("Bad CONNECT", detail), log::debug);
    }

    /// Sends CONNECTED, adds the connection and its channel to the shard, and lists the connection.
    fn enter_shard(&mut self, connect: &Connect, auth_mechanism: &'static str) {
        if let Some(slot) = &mut self.state.slot
            && let Err(limit) = slot.open_channel(CHANNEL)
        {
            self.renew_queue_expiry();
            return self.fail(&Fault::fatal("Bad CONNECT", limit.to_string()), log::info);
        }

        let properties = self.send_connected(connect);
        self.open_in_shard();

        self.stage = Stage::Open;
        // The timeout is based on the interval that the client has offered, because the client
        // never has to send heart-beats more often than that.
        self.heartbeat_seconds = connect.receive_ms.div_ceil(1000);
        let handshake = Handshake {
            protocol: protocol_name(connect.version, self.websocket.is_some()),
            timeout_seconds: self.heartbeat_seconds,
            client: ClientInfo::Properties(properties.unwrap_or_default()),
            channels: Some(Box::new(ChannelHandshake {
                auth_mechanism,
                channel_max: 1,
                frame_max: self.state.node.settings.stomp_frame_max.as_u32(),
            })),
        };
        self.state.set_open(self.user.clone(), handshake);
        self.state.flush();
    }

    /// Restarts the expiry period of the user's queues, so that they do not expire while a limit
    /// keeps the user out.
    fn renew_queue_expiry(&self) {
        if let Some(shard) = self.state.connection.shard()
            && let Some(identity) = self.state.connection.identity()
        {
            shard
                .batch(&self.state.node)
                .renew_queue_expiry_for_user(identity.name);
        }
    }

    /// Queues CONNECTED, and returns the client properties that listings show.
    fn send_connected(&self, connect: &Connect) -> Option<Table> {
        let node = &self.state.node;
        let settings = &node.settings;
        let version = match settings.product.as_str() {
            "RabbitMQ" => host::RABBITMQ_VERSION,
            _ => env!("CARGO_PKG_VERSION"),
        };
        let server = if settings.stomp_hide_server {
            None
        } else if settings.stomp_names_rabbitmq && settings.product != "RabbitMQ" {
            let product = &settings.product;
            Some(format!(
                "{product}/{version} (RabbitMQ/{})",
                host::RABBITMQ_VERSION
            ))
        } else {
            Some(format!("{}/{version}", settings.product))
        };
        self.with_outbound(|outbound| {
            let session = outbound.open(connect, server.as_deref(), entropy(), node.clock.now_ms());
            TableBuilder::new()
                .field("product", Value::LongString(b"STOMP client"))
                .field("session_id", Value::LongString(session.as_bytes()))
                .build()
        })
    }

    /// Opens the connection and its only channel in the shard, the state of the virtual host.
    fn open_in_shard(&mut self) {
        let connection = &self.state.connection;
        let Some(shard) = connection.shard() else {
            return;
        };
        let mut batch = shard.batch(&self.state.node);
        let opened = Command::ConnectionOpened {
            connection: connection.id,
            user: self.user.clone(),
            cancel_notify: true,
        };
        batch.add_connection(connection);
        batch.execute(opened, &mut self.state.flush_list);
        if let Some(entry_node) = &connection.tunnel_origin {
            batch.set_connection_node(connection.id, entry_node.node);
        }
        let channel = ChannelKey {
            connection: connection.id,
            channel: CHANNEL,
        };
        batch.execute(Command::ChannelOpened(channel), &mut self.state.flush_list);
    }
}

/// Returns the virtual host that CONNECT names, or else the default one. A missing or overlong name
/// becomes the empty name, which no virtual host has.
fn requested_virtual_host(settings: &Settings, connect: &Connect) -> Name {
    let requested = if let Some(host) = connect.host.as_deref() {
        Some(host)
    } else if settings.stomp_virtual_host.is_empty() {
        settings.virtual_hosts.first().map(String::as_bytes)
    } else {
        Some(settings.stomp_virtual_host.as_bytes())
    };
    requested.and_then(Name::new).unwrap_or_else(Name::empty)
}

/// Verifies a login from the address `from`, and returns the identity that it proves.
async fn verify_login(
    node: &Node,
    method: LoginMethod<'_>,
    from: IpAddr,
) -> Result<Identity, LoginRefused> {
    let protocol = Protocol::Stomp;
    let settings = &node.settings;
    let Credentials { user, password } = match method {
        LoginMethod::Password(credentials) => credentials,
        LoginMethod::Certificate(certificate) => {
            let mqtt_context = None;
            let accepts_unknown_user = false;
            return login_with_certificate(
                node,
                certificate,
                from,
                protocol,
                mqtt_context,
                accepts_unknown_user,
            )
            .await;
        }
        LoginMethod::DefaultUser => match (settings.stomp_anonymous, &*settings.stomp_default_user)
        {
            (Anonymous::Never, _) | (_, "") => {
                return Err(LoginRefused::Unproved(
                    "there is no default user for STOMP: configure a login in the client",
                ));
            }
            (Anonymous::Loopback, _) if !is_loopback(from) => {
                return Err(LoginRefused::Unproved(
                    "STOMP clients without a login may connect over loopback only: configure a \
                     login in the client, or set stomp_anonymous = \"always\"",
                ));
            }
            (_, user) if !settings.stomp_default_pass.is_empty() => Credentials {
                user: user.as_bytes().to_vec(),
                password: Secret::new(settings.stomp_default_pass.as_str()),
            },
            // The default password is checked, so changing it also disables this login.
            (_, GUEST) => Credentials {
                user: GUEST.into(),
                password: Secret::new(GUEST),
            },
            // Any other default user was configured explicitly, and needs no password.
            (_, user) => {
                return login_preauthenticated(node, user.as_bytes(), from, protocol).await;
            }
        },
    };
    let attempt = Attempt {
        user: &user,
        password,
        from,
        protocol,
    };
    login(node, attempt).await
}

fn protocol_name(version: Version, is_websocket: bool) -> &'static str {
    match (version, is_websocket) {
        (Version::V1_0, false) => "STOMP 1.0",
        (Version::V1_1, false) => "STOMP 1.1",
        (Version::V1_2, false) => "STOMP 1.2",
        (Version::V1_0, true) => "Web STOMP 1.0",
        (Version::V1_1, true) => "Web STOMP 1.1",
        (Version::V1_2, true) => "Web STOMP 1.2",
    }
}
