//! The AMQP 1.0 handshake: the login, the opening of the virtual host, and the renewal of tokens.
//!
//! In a cluster, a client may be connected to an *entry node* that forwards its bytes to the leader
//! of its virtual host. The leader then runs the handshake again from the recorded input.

use menzil_amqp::{Mechanism, OpenError};
use menzil_amqp1::{Fault, Features, Handshake, Login, Open, Progress, Terms, condition};
use menzil_base::login::LoginRefused;
use menzil_base::{Secret, host, log};
use menzil_core::{Command, Refusal};
use menzil_model::{Name, text_of};
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::driver::connection_view::{self, ChannelHandshake, ClientInfo};
use menzil_node::feature_level;

use super::connection::{Connection, Stage};
use crate::connection::{OpenFailure, ServerClose, WaitReason, await_catalog, describe_open_error};
use crate::sasl::{self, Response};

/// RabbitMQ's limit for the frames of the handshake, unless `initial_frame_max` is higher.
const INITIAL_FRAME_BYTES_MIN: u32 = 8192;

/// A request that is answered asynchronously, because it may need an authentication backend.
pub(crate) enum AuthRequest {
    /// A login with this SASL response, which is `None` if it was malformed.
    Login(Option<Response>),
    Open(Open),
    /// A new token for a connection that is already open.
    Token(Secret),
}

/// Creates the handshake's state machine, with the SASL mechanisms that this client is offered.
pub(super) fn new_handshake(node: &Node, connection: &ConnectionHandle) -> Handshake {
    let offered = sasl::offered_mechanisms(node, connection.certificate().is_some());
    let frame_max = node
        .settings
        .initial_frame_max
        .as_u32()
        .max(INITIAL_FRAME_BYTES_MIN);
    Handshake::new(
        offered.into_iter().map(Mechanism::name).collect(),
        frame_max,
    )
}

/// Returns the names and limits with which a connection's endpoint starts.
pub(super) fn endpoint_config(node: &Node, connection: &ConnectionHandle) -> Terms {
    let settings = &node.settings;
    Terms {
        connection: connection.id,
        container: node.catalog.read().cluster_name().to_owned(),
        node: host::node_name().to_owned(),
        virtual_host: Name::empty(),
        frame_max: settings.frame_max.as_u32(),
        // These two are the highest allowed numbers, and numbering starts at 0.
        channel_max: settings.amqp1_sessions_max - 1,
        handle_max: u32::from(settings.amqp1_links_max) - 1,
        // Half of the heartbeat interval, in milliseconds.
        idle_ms: u32::from(settings.heartbeat_seconds) * 500,
        message_bytes_max: settings.message_bytes_max.0,
        assembling_bytes_max: settings.assembling_bytes_per_connection.0,
        describe: describe_refusal,
        entropy: menzil_base::entropy::entropy,
    }
}

/// Returns the AMQP 0-9-1 reply code and text of a refusal.
fn describe_refusal(refusal: &Refusal, virtual_host: &Name) -> (u16, String) {
    let violation = menzil_amqp::refusal::violation(refusal, virtual_host.as_bytes());
    (violation.code.number(), text_of(&violation.detail))
}

impl Connection {
    /// Reads the handshake up to its next request. Returns the bytes used.
    pub(super) fn read_handshake(&mut self, input: &[u8]) -> usize {
        let mut rest = input;
        let mut replies = Vec::new();
        let request = loop {
            let Stage::Opening(handshake) = &mut self.stage else {
                return 0;
            };
            match handshake.step(&mut rest, &mut replies) {
                Ok(Progress::Continue) => {}
                Ok(Progress::Incomplete) => break Ok(None),
                Ok(Progress::Open(open)) => break Ok(Some(AuthRequest::Open(open))),
                Ok(Progress::Login {
                    mechanism,
                    response,
                }) => {
                    self.mechanism = mechanism;
                    break Ok(Some(AuthRequest::Login(parse_sasl_response(
                        mechanism, response,
                    ))));
                }
                Err(fault) => break Err(fault),
            }
        };
        self.send_handshake_reply(&replies);
        match request {
            Ok(request) => {
                self.framed.wait = request.map(|request| WaitReason::Auth(Box::new(request)));
            }
            Err(fault) => self.finish(Some(&fault), log::info),
        }
        input.len() - rest.len()
    }

    /// Sends a reply that precedes `open`, unless the client's entry node has already sent it.
    fn send_handshake_reply(&mut self, bytes: &[u8]) {
        if self.state.connection.tunnel_origin.is_none() {
            self.with_endpoint(|endpoint| endpoint.send(bytes));
            self.state.flush();
        }
    }

    /// Checks a SASL response and sends the outcome.
    pub(super) async fn log_in(&mut self, response: Option<Response>) {
        // The catalog holds the users, and must be current before a login is checked.
        let is_catalog_current = await_catalog(&self.state.node, &self.state.connection)
            .await
            .is_ok();
        let verdict = if !is_catalog_current {
            Some(Err(LoginRefused::Unreachable))
        } else if let Some(response) = response {
            let is_renewal = false;
            response.log_in(self, is_renewal).await
        } else {
            Some(Err(LoginRefused::Credentials))
        };

        let login = match verdict {
            // The connection has ended during the check.
            None => return,
            Some(Ok(user)) => {
                self.user = user;
                Login::Accepted
            }
            Some(Err(refused)) if refused.is_temporary() => {
                // Clients give up after any failure of SASL, even a temporary one, but retry if
                // the socket closes without an outcome.
                let fault = Fault::new(condition::CONNECTION_FORCED, refused.retry_text());
                return self.finish(Some(&fault), log::debug);
            }
            Some(Err(_)) => Login::Refused,
        };

        let mut outcome = Vec::new();
        Handshake::write_outcome(login, &mut outcome);
        self.send_handshake_reply(&outcome);
        if login == Login::Refused {
            // Refused logins have their own, rate-limited line.
            self.finish(
                Some(&Fault::new(condition::UNAUTHORIZED_ACCESS, "login refused")),
                log::debug,
            );
        }
    }

    /// Replaces the token of an open connection, or closes the connection if the token is refused.
    pub(super) async fn renew_token(&mut self, password: Secret) {
        let response = Response {
            mechanism: Mechanism::Plain,
            user: self.user.as_bytes().to_vec(),
            password,
        };
        let is_renewal = true;
        // The verdict is `None` if the connection has ended.
        let verdict = response.log_in(self, is_renewal).await;
        if matches!(verdict, Some(Err(_))) {
            // Tell the shard that the broker causes this close, so that no delivery counts as
            // failed.
            self.state.interrupt();
        }
        match verdict {
            None => {}
            Some(Ok(user)) => {
                self.user = user;
                self.with_endpoint(menzil_amqp1::Endpoint::accept_token);
            }
            Some(Err(refused)) if refused.is_temporary() => {
                self.fail(condition::CONNECTION_FORCED, refused.retry_text());
            }
            Some(Err(_)) => self.fail(
                condition::UNAUTHORIZED_ACCESS,
                "the new token was refused; the broker's log says why",
            ),
        }
    }

    /// Opens the virtual host that the client's `open` names, or closes the connection.
    pub(super) async fn open(&mut self, open: Open) {
        let default_name = &self.state.node.settings.default_vhost;
        let virtual_host = match &open.virtual_host {
            Some(name) => name.clone(),
            None if default_name.is_empty() => Name::from("/"),
            None => Name::truncated_from(default_name.as_bytes()),
        };
        let reason = match self.state.open_virtual_host(&virtual_host).await {
            Ok(()) => return self.enter_shard(&open, &virtual_host),
            Err(OpenFailure::Tunnelled) => return,
            Err(OpenFailure::Refused(error)) => {
                let cause = describe_open_error(error);
                let reason = format!("cannot open virtual host '{virtual_host}': {cause}");
                return self.finish(
                    Some(&Fault::new(error_condition(error), reason)),
                    log::debug,
                );
            }
            Err(OpenFailure::Maintenance) => ServerClose::Maintenance.text().to_owned(),
            Err(OpenFailure::Unavailable(reason)) => reason,
            Err(OpenFailure::LostLeader(_)) => lost_leader_text(&virtual_host),
        };
        self.fail(condition::CONNECTION_FORCED, &reason);
    }

    /// Answers the client's `open`, and returns the negotiated highest channel number.
    fn answer_open(&self, open: &Open, virtual_host: &Name) -> u16 {
        let node = &self.state.node;
        let cluster_name = node.catalog.read().cluster_name().to_owned();
        let mut properties =
            crate::stream::server_properties(&node.settings, &cluster_name).to_vec();
        properties.push(("node", host::node_name()));
        let features = Features {
            address_v1: node.settings.amqp1_address_v1,
            bare_filters: node.settings.amqp1_bare_filters,
            exact_annotations: node.has_feature_level(feature_level::RELEASE_0_3),
        };
        self.with_endpoint(|endpoint| endpoint.set_features(features));
        self.with_endpoint(|endpoint| endpoint.open(open, virtual_host, &properties))
            .unwrap_or_default()
    }

    /// Answers `open`, adds the connection to the shard of its virtual host, and makes it visible
    /// in connection listings.
    fn enter_shard(&mut self, open: &Open, virtual_host: &Name) {
        let channel_max = self.answer_open(open, virtual_host);

        let node = &self.state.node;
        let connection = &self.state.connection;
        if let Some(shard) = connection.shard() {
            let mut batch = shard.batch(node);
            batch.add_connection(connection);
            let opened = Command::ConnectionOpened {
                connection: connection.id,
                user: self.user.clone(),
                cancel_notify: false,
            };
            batch.execute(opened, &mut self.state.flush_list);
            if let Some(origin) = &connection.tunnel_origin {
                batch.set_connection_node(connection.id, origin.node);
            }
        }

        self.stage = Stage::Open;
        let channels = ChannelHandshake {
            auth_mechanism: self.mechanism,
            channel_max,
            frame_max: node.settings.frame_max.as_u32(),
        };
        let handshake = connection_view::Handshake {
            protocol: "AMQP 1-0",
            timeout_seconds: node.settings.heartbeat_seconds.into(),
            client: ClientInfo::Container(open.container.clone(), open.properties.clone()),
            channels: Some(Box::new(channels)),
        };
        self.state.set_open(self.user.clone(), handshake);
        self.state.flush();
    }
}

/// Parses a SASL response. Returns `None` if it is malformed or the mechanism is unknown.
fn parse_sasl_response(name: &str, mut response: &[u8]) -> Option<Response> {
    let mechanism = Mechanism::ALL
        .into_iter()
        .find(|mechanism| mechanism.name() == name)?;
    if mechanism == Mechanism::Plain {
        // Some clients repeat the user as the authorization identity (RFC 4616), which is skipped.
        let mut parts = response.splitn(3, |byte| *byte == 0);
        let authorization_id = parts.next()?;
        if parts.next() == Some(authorization_id) {
            response = response.get(authorization_id.len()..)?;
        }
    }
    let (user, password) = mechanism.read(response)?;
    Some(Response {
        mechanism,
        user,
        password: Secret::new(password.as_bytes()),
    })
}

fn error_condition(error: OpenError) -> &'static str {
    match error {
        OpenError::NotFound => condition::NOT_FOUND,
        OpenError::Refused => condition::UNAUTHORIZED_ACCESS,
        OpenError::Down => condition::CONNECTION_FORCED,
        OpenError::VhostLimit(_) | OpenError::UserLimit(_) | OpenError::NodeLimit(_) => {
            condition::RESOURCE_LIMIT_EXCEEDED
        }
    }
}
