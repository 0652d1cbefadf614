//! The stream protocol's handshake: peer properties, SASL, `Tune` and `Open`. SASL may be repeated
//! later, with a new secret.
//!
//! In a cluster, the client may be connected to an *entry node* that forwards it to the leader of
//! its virtual host. The leader then *replays* the recorded handshake.

use menzil_amqp::{Mechanism, OpenError};
use menzil_base::config::{Protocol, Settings};
use menzil_base::login::LoginRefused;
use menzil_base::{Secret, host};
use menzil_model::{Name, Table};
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::driver::connection_view::{self, ChannelHandshake, ClientInfo};
use menzil_stream::{Code, Command, Outgoing, StreamsInUse, Tag};

use super::connection::Connection;
use super::executor::StopReason;
use crate::connection::{LazyBatch, OpenFailure, WaitReason, await_catalog, describe_open_error};
use crate::sasl::{self, Response, USER_MISMATCH};

/// The smallest frame size that a client can negotiate. A smaller frame could not hold the replies
/// of the handshake.
const FRAME_BYTES_MIN: u32 = 1024;

/// The bytes of a `Deliver` frame that are reserved for headers, and not available to its chunk of
/// messages.
const CHUNK_OVERHEAD_BYTES: u32 = 128;

/// A chunk ends at this size, unless the client's frames are smaller.
const CHUNK_BYTES: u32 = 256 << 10;

/// What has been negotiated so far.
pub(super) struct Handshake {
    stage: Stage,
    /// Whether the handshake is replayed, so that the entry node has answered everything before
    /// `Open`.
    is_replayed: bool,
    /// The user's name, which is empty before the login.
    pub(super) user: Name,
    mechanism: Mechanism,
    properties: Table,
    /// Whether the client is RabbitMQ's Java client, which needs temporary refusals in another
    /// form.
    pub(super) is_java_client: bool,
    /// The streams that the client uses, or `None` if it is not told when the leader changes.
    pub(super) streams: Option<StreamsInUse>,
    /// The virtual host that the client has asked for.
    pub(super) virtual_host: Name,
    /// The negotiated frame size, which limits the frames that are sent to the client.
    frame_max: u32,
    /// The size limit of the client's frames after its login. It does not depend on the
    /// negotiation, because some clients exceed the size that they asked for.
    input_frame_max: u32,
    /// The size limit of the client's frames before its login.
    initial_frame_max: u32,
    pub(super) heartbeat_seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Login,
    /// The server has sent `Tune`, and waits for the client's answer.
    Tune,
    Tuned,
    Open,
    Ended,
}

/// A request that is answered asynchronously, because it may need an authentication backend.
pub(super) enum AuthRequest {
    Login(Tag, Response),
    Open(Tag, Name),
}

/// Returns the heartbeat interval that the server proposes, in seconds; 0 turns heartbeats off.
fn proposed_heartbeat(settings: &Settings) -> u16 {
    // In the setting, 0 selects the general heartbeat interval, and the maximum means off.
    match settings.stream_heartbeat_seconds {
        0 => settings.heartbeat_seconds,
        u16::MAX => 0,
        seconds => seconds,
    }
}

impl Handshake {
    pub(super) fn new(settings: &Settings, is_replayed: bool) -> Self {
        Self {
            stage: Stage::Login,
            is_replayed,
            user: Name::empty(),
            mechanism: Mechanism::Plain,
            properties: Table::empty(),
            frame_max: settings.stream_frame_max.as_u32(),
            is_java_client: false,
            streams: None,
            virtual_host: Name::empty(),
            input_frame_max: settings.stream_frame_max.as_u32(),
            initial_frame_max: match settings.stream_initial_frame_max.as_u32() {
                0 => settings.initial_frame_max.as_u32(),
                bytes => bytes,
            },
            heartbeat_seconds: proposed_heartbeat(settings).into(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    /// Marks the connection as ended. Returns whether it was open.
    pub(super) fn end(&mut self) -> bool {
        let was_open = self.is_open();
        self.stage = Stage::Ended;
        was_open
    }

    pub(super) fn frame_bytes_max(&self) -> u32 {
        if self.user.is_empty() {
            self.initial_frame_max
        } else {
            self.input_frame_max
        }
    }

    /// Sends a reply, unless the client's entry node has already sent it.
    fn reply(&self, batch: &mut LazyBatch<'_>, outgoing: Outgoing<'_>) {
        if !self.is_replayed {
            batch.send(|outbound| outbound.stream().map(|stream| stream.send(outgoing)));
        }
    }

    /// Handles a command of the handshake. A login or an `Open` is returned as
    /// [`StopReason::Wait`], for the connection to answer.
    pub(super) fn receive(
        &mut self,
        command: Command<'_>,
        batch: &mut LazyBatch<'_>,
    ) -> Result<(), StopReason> {
        let node = batch.node;
        let has_certificate = batch.connection.certificate().is_some();
        match (command, self.stage) {
            (Command::PeerProperties(tag, properties), Stage::Login) => {
                self.properties = menzil_core::table_of(&properties);
                self.detect_client_library(node, &properties);
                let cluster_name = node.catalog.read().cluster_name().to_owned();
                self.reply(
                    batch,
                    Outgoing::Properties(tag, &server_properties(&node.settings, &cluster_name)),
                );
            }
            (Command::SaslHandshake(tag), Stage::Login | Stage::Open) => {
                let names: Vec<_> = sasl::offered_mechanisms(node, has_certificate)
                    .into_iter()
                    .map(Mechanism::name)
                    .collect();
                self.reply(batch, Outgoing::Mechanisms(tag, &names));
            }
            (
                Command::Authenticate {
                    tag,
                    mechanism,
                    response,
                },
                Stage::Login | Stage::Open,
            ) => {
                let chosen = sasl::offered_mechanisms(node, has_certificate)
                    .into_iter()
                    .find(|offered| offered.name().as_bytes() == mechanism);
                return Err(self.parse_login(tag, chosen, response));
            }
            (
                Command::Tune {
                    frame_max,
                    heartbeat_seconds,
                },
                Stage::Tune,
            ) => {
                // A size of 0 means that the client has no limit.
                if frame_max != 0 {
                    self.frame_max = self.frame_max.min(frame_max.max(FRAME_BYTES_MIN));
                }
                self.stage = Stage::Tuned;
                self.heartbeat_seconds = heartbeat_seconds.into();
            }
            // Some clients answer `Tune` twice, or only after they have sent `Open`.
            (Command::Tune { .. }, Stage::Tuned | Stage::Open) => {}
            (Command::Open { tag, virtual_host }, Stage::Tune | Stage::Tuned) => {
                let name = Name::new(virtual_host).unwrap_or_else(Name::empty);
                return Err(StopReason::Wait(WaitReason::Auth(AuthRequest::Open(
                    tag, name,
                ))));
            }
            _ => return Err(StopReason::OutOfOrder),
        }
        Ok(())
    }

    fn detect_client_library(&mut self, node: &Node, properties: &[(&[u8], &[u8])]) {
        self.is_java_client = properties.contains(&(b"platform", b"Java"));
        // The JavaScript client is not notified of a change of leader. It would discard its
        // publishers and consumers, and then throw an uncaught exception, because it
        // expects its connections to stay open.
        let is_javascript = properties.contains(&(b"platform", b"javascript"));
        self.streams = if node.cluster.is_some() && !is_javascript {
            Some(StreamsInUse::default())
        } else {
            None
        };
    }

    /// Parses a SASL response. Returns the wait for its login, or the refusal.
    fn parse_login(
        &mut self,
        tag: Tag,
        mechanism: Option<Mechanism>,
        response: &[u8],
    ) -> StopReason {
        if self.is_open() && mechanism != Some(self.mechanism) {
            return StopReason::Refused {
                tag,
                code: Code::CannotChangeMechanism,
                reason: "the SASL mechanism was changed",
            };
        }
        let Some(mechanism) = mechanism else {
            return StopReason::Refused {
                tag,
                code: Code::MechanismNotSupported,
                reason: "the SASL mechanism is not offered",
            };
        };
        let Some((user, password)) = mechanism.read(response) else {
            return StopReason::Refused {
                tag,
                code: Code::SaslError,
                reason: "the SASL response is malformed",
            };
        };
        self.mechanism = mechanism;
        let credentials = Response {
            mechanism,
            user,
            password: Secret::new(password.as_bytes()),
        };
        StopReason::Wait(WaitReason::Auth(AuthRequest::Login(tag, credentials)))
    }
}

impl Connection {
    pub(super) async fn log_in(&mut self, tag: Tag, response: Response) {
        let is_renewal = self.handshake.is_open();
        if !is_renewal
            && let Err(reason) = await_catalog(&self.state.node, &self.state.connection).await
        {
            return self.refuse_temporarily(tag, &reason);
        }
        match response.log_in(self, is_renewal).await {
            // The connection has ended during the check.
            None => {}
            Some(Ok(user)) => {
                self.handshake.user = user;
                self.accept_login(tag, is_renewal);
            }
            Some(Err(refused)) if refused.is_temporary() => {
                self.refuse_temporarily(tag, refused.retry_text());
            }
            Some(Err(refused)) => self.refuse(tag, refusal_code(refused), "login refused"),
        }
    }

    fn accept_login(&mut self, tag: Tag, is_renewal: bool) {
        if !self.handshake.is_replayed {
            self.send(Outgoing::Code(tag, Code::Ok));
        }
        if is_renewal {
            return;
        }
        self.handshake.stage = Stage::Tune;
        if !self.handshake.is_replayed {
            self.send(Outgoing::Tune {
                frame_max: self.handshake.frame_max,
                heartbeat_seconds: proposed_heartbeat(&self.state.node.settings).into(),
            });
        }
    }

    pub(super) async fn open(&mut self, tag: Tag, virtual_host: &Name) {
        self.handshake.virtual_host = virtual_host.clone();
        let error = match self.state.open_virtual_host(virtual_host).await {
            Ok(()) => return self.accept_open(tag),
            Err(OpenFailure::Tunnelled) => return,
            Err(OpenFailure::Maintenance) => {
                return self.refuse_temporarily(tag, "the node is in maintenance mode");
            }
            Err(OpenFailure::Unavailable(reason)) => return self.refuse_temporarily(tag, &reason),
            Err(OpenFailure::LostLeader(error)) => {
                self.state.log_open_error(virtual_host, error);
                return self.refuse_temporarily(tag, "this node no longer leads the virtual host");
            }
            Err(OpenFailure::Refused(error)) => error,
        };
        if error == OpenError::Down {
            self.refuse_temporarily(tag, describe_open_error(error));
        } else {
            self.refuse(
                tag,
                Code::VirtualHostAccessFailure,
                describe_open_error(error),
            );
        }
    }

    fn accept_open(&mut self, tag: Tag) {
        self.enter_shard();
        let (host, port) = advertised_endpoint(&self.state.node, &self.state.connection);
        let properties = [
            ("advertised_host", host.as_str()),
            ("advertised_port", &port.to_string()),
        ];
        if let Some(outbound) = self.state.connection.outbound().stream() {
            outbound.endpoint = (host.clone(), port);
            outbound.frame_max = self.handshake.frame_max;
            outbound.heartbeat_ms = self.handshake.heartbeat_seconds * 1000;
        }
        self.send(Outgoing::Properties(tag, &properties));
    }

    /// Adds the connection to the shard of its virtual host, and makes it visible in listings.
    fn enter_shard(&mut self) {
        let state = &self.state;
        let handshake = &mut self.handshake;
        handshake.stage = Stage::Open;
        handshake.is_replayed = false;
        if let Some(shard) = state.connection.shard() {
            let chunk_bytes = CHUNK_BYTES.min(handshake.frame_max - CHUNK_OVERHEAD_BYTES);
            shard.batch(&state.node).open_stream_client(
                &state.connection,
                handshake.user.clone(),
                chunk_bytes.into(),
            );
        }
        let negotiated = ChannelHandshake {
            auth_mechanism: handshake.mechanism.name(),
            channel_max: 0,
            frame_max: handshake.frame_max,
        };
        let listing = connection_view::Handshake {
            protocol: "stream",
            timeout_seconds: handshake.heartbeat_seconds,
            client: ClientInfo::Properties(std::mem::take(&mut handshake.properties)),
            channels: Some(Box::new(negotiated)),
        };
        state.set_open(handshake.user.clone(), listing);
        // Check the access again, because the virtual host may have been deleted or lost its leader
        // before the connection was listed.
        state.connection.request_permission_check();
    }
}

/// Returns the properties that the server announces. `version` is a RabbitMQ version, because
/// clients choose their commands by it.
pub(crate) fn server_properties<'a>(
    settings: &'a Settings,
    cluster_name: &'a str,
) -> [(&'a str, &'a str); 5] {
    [
        ("cluster_name", cluster_name),
        ("menzil_version", env!("CARGO_PKG_VERSION")),
        ("platform", "Rust"),
        ("product", &settings.product),
        ("version", host::RABBITMQ_VERSION),
    ]
}

/// Returns the host and port for the client's further connections. Unless this node advertises a
/// host, that is the address that the client has reached, because every node serves every stream.
fn advertised_endpoint(node: &Node, connection: &ConnectionHandle) -> (String, u16) {
    let settings = &node.settings;
    let is_tls = connection.tls().is_some();
    let local_address = connection.local_address().ok();
    let mut port = local_address.map_or(0, |address| address.port());
    let mut host = settings.stream_advertised_host.clone();
    if host.is_empty() {
        host = local_address.map_or_default(|address| address.ip().to_canonical().to_string());
    } else if connection.tunnel_origin.is_some() {
        // The local port is the entry node's, so use this node's own port with the advertised host
        // name.
        let endpoints = node.endpoints.lock();
        let listener = endpoints
            .iter()
            .find(|listener| listener.protocol == Protocol::Stream && listener.is_tls == is_tls);
        port = listener.map_or(port, |listener| listener.address.port());
    }
    let advertised_port = if is_tls {
        settings.stream_advertised_tls_port
    } else {
        settings.stream_advertised_port
    };
    if advertised_port != 0 {
        port = advertised_port;
    }
    (host, port)
}

fn refusal_code(refused: LoginRefused) -> Code {
    if refused == LoginRefused::NotLoopback {
        Code::NotLoopback
    } else if refused == USER_MISMATCH {
        Code::CannotChangeUser
    } else {
        Code::AuthenticationFailure
    }
}
