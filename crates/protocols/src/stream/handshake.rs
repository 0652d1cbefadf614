//! The handshake: properties, SASL, `Tune` and `Open`. SASL may be repeated later, with a new secret.

use menzil_amqp::{Mechanism, OpenError};
use menzil_base::config::{Protocol, Settings};
use menzil_base::login::LoginRefused;
use menzil_base::{Secret, host};
use menzil_model::{Name, Table};
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::{self, ChannelHandshake, ClientInfo};
use menzil_node::driver::link::ConnectionHandle;
use menzil_stream::{Code, Command, Outgoing, StreamsInUse, Tag};

use super::connection::Connection;
use super::executor::Stop;
use crate::connection::{LazyBatch, NotOpened, Wait, await_catalog, why_not_opened};
use crate::sasl::{self, OTHER_USER, Response};

/// A smaller frame could not hold the replies of the handshake.
const FRAME_BYTES_LEAST: u32 = 1024;

/// A chunk ends at this size, unless the client's frames are smaller.
const CHUNK_BYTES: u32 = 256 << 10;

/// What has been negotiated so far.
pub(super) struct Handshake {
    stage: Stage,
    /// Another node has answered everything before `Open`.
    is_replayed: bool,
    /// Empty before the login.
    pub(super) user: Name,
    mechanism: Mechanism,
    properties: Table,
    pub(super) is_java_client: bool,
    /// `None` if the client is not told when the leader changes.
    pub(super) streams: Option<StreamsInUse>,
    /// The virtual host that the client has asked for.
    pub(super) virtual_host: Name,
    /// The negotiated frame size, which limits the frames that are sent to the client.
    frame_max: u32,
    /// The limits of the client's frames after and before its login. They do not depend on the
    /// negotiation, because some clients exceed the size that they asked for.
    input_frame_max: u32,
    initial_frame_max: u32,
    pub(super) heartbeat_seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Login,
    Tune,
    Tuned,
    Open,
    Ended,
}

/// A request whose answer takes time.
pub(super) enum AuthRequest {
    Login(Tag, Response),
    Open(Tag, Name),
}

fn proposed_heartbeat(settings: &Settings) -> u16 {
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

    /// Returns whether the connection was open.
    pub(super) fn end(&mut self) -> bool {
        std::mem::replace(&mut self.stage, Stage::Ended) == Stage::Open
    }

    pub(super) fn frame_bytes_max(&self) -> u32 {
        if self.user.is_empty() {
            self.initial_frame_max
        } else {
            self.input_frame_max
        }
    }

    pub(super) fn receive(
        &mut self,
        command: Command<'_>,
        batch: &mut LazyBatch<'_>,
    ) -> Result<(), Stop> {
        let node = batch.node;
        let link = batch.link;
        let is_replayed = self.is_replayed;
        let mut send = |outgoing: Outgoing<'_>| {
            if !is_replayed {
                batch.send(|outbound| outbound.stream().map(|one| one.send(outgoing)));
            }
        };
        let offered = || sasl::offered(&node.settings, link.certificate().is_some());
        match (command, self.stage) {
            (Command::PeerProperties(tag, properties), Stage::Login) => {
                self.properties = menzil_core::table_of(&properties);
                self.is_java_client = properties.contains(&(b"platform", b"Java"));
                // The JavaScript client would discard its publishers and consumers, and then throw
                // an uncaught exception, because it expects its connections to stay open.
                let is_javascript = properties.contains(&(b"platform", b"javascript"));
                self.streams =
                    (node.cluster.is_some() && !is_javascript).then(StreamsInUse::default);
                let cluster_name = node.catalog.read().cluster_name().to_owned();
                send(Outgoing::Properties(
                    tag,
                    &server_properties(&node.settings, &cluster_name),
                ));
            }
            (Command::SaslHandshake(tag), Stage::Login | Stage::Open) => {
                let names: Vec<_> = offered().into_iter().map(Mechanism::name).collect();
                send(Outgoing::Mechanisms(tag, &names));
            }
            (
                Command::Authenticate {
                    tag,
                    mechanism,
                    response,
                },
                Stage::Login | Stage::Open,
            ) => {
                let chosen = offered()
                    .into_iter()
                    .find(|one| one.name().as_bytes() == mechanism);
                return Err(self.ask_for_login(tag, chosen, response));
            }
            (
                Command::Tune {
                    frame_max,
                    heartbeat_seconds,
                },
                Stage::Tune,
            ) => {
                if frame_max != 0 {
                    self.frame_max = self.frame_max.min(frame_max.max(FRAME_BYTES_LEAST));
                }
                self.stage = Stage::Tuned;
                self.heartbeat_seconds = heartbeat_seconds.into();
            }
            // Some clients answer `Tune` twice, or only after they have sent `Open`.
            (Command::Tune { .. }, Stage::Tuned | Stage::Open) => {}
            (Command::Open { tag, virtual_host }, Stage::Tune | Stage::Tuned) => {
                let name = Name::new(virtual_host).unwrap_or_else(Name::empty);
                return Err(Stop::Wait(Wait::Auth(AuthRequest::Open(tag, name))));
            }
            _ => return Err(Stop::OutOfOrder),
        }
        Ok(())
    }

    fn ask_for_login(&mut self, tag: Tag, mechanism: Option<Mechanism>, response: &[u8]) -> Stop {
        if self.is_open() && mechanism != Some(self.mechanism) {
            return Stop::Refused(
                tag,
                Code::CannotChangeMechanism,
                "the SASL mechanism was changed",
            );
        }
        let Some(mechanism) = mechanism else {
            return Stop::Refused(
                tag,
                Code::MechanismNotSupported,
                "the SASL mechanism is not offered",
            );
        };
        let Some((user, password)) = mechanism.read(response) else {
            return Stop::Refused(tag, Code::SaslError, "the SASL response is malformed");
        };
        self.mechanism = mechanism;
        let password = Secret::new(password.as_bytes());
        Stop::Wait(Wait::Auth(AuthRequest::Login(
            tag,
            Response {
                mechanism,
                user,
                password,
            },
        )))
    }
}

impl Connection {
    pub(super) async fn log_in(&mut self, tag: Tag, response: Response) {
        let is_renewal = self.handshake.is_open();
        if !is_renewal && let Err(why) = await_catalog(&self.state.node, &self.state.link).await {
            return self.refuse_for_now(tag, &why);
        }
        match response.log_in(self, is_renewal).await {
            None => {}
            Some(Ok(user)) => {
                self.handshake.user = user;
                self.accept_login(tag, is_renewal);
            }
            Some(Err(refused)) if refused.is_temporary() => {
                self.refuse_for_now(tag, refused.retry_text());
            }
            Some(Err(refused)) => self.refuse(tag, code_of(refused), "login refused"),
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
            let heartbeat_seconds = proposed_heartbeat(&self.state.node.settings).into();
            self.send(Outgoing::Tune {
                frame_max: self.handshake.frame_max,
                heartbeat_seconds,
            });
        }
    }

    pub(super) async fn open(&mut self, tag: Tag, virtual_host: &Name) {
        self.handshake.virtual_host = virtual_host.clone();
        let error = match self.state.open_virtual_host(virtual_host).await {
            Ok(()) => return self.accept_open(tag),
            Err(NotOpened::Tunnelled) => return,
            Err(NotOpened::Maintenance) => {
                return self.refuse_for_now(tag, "the node is in maintenance mode");
            }
            Err(NotOpened::Unavailable(why)) => return self.refuse_for_now(tag, &why),
            Err(NotOpened::LostLeader(error)) => {
                self.state.log_open_error(virtual_host, error);
                return self.refuse_for_now(tag, "this node no longer leads the virtual host");
            }
            Err(NotOpened::Refused(error)) => error,
        };
        if error == OpenError::Down {
            self.refuse_for_now(tag, why_not_opened(error));
        } else {
            self.refuse(tag, Code::VirtualHostAccessFailure, why_not_opened(error));
        }
    }

    fn accept_open(&mut self, tag: Tag) {
        self.enter_shard();
        let (host, port) = endpoint(&self.state.node, &self.state.link);
        let properties = [
            ("advertised_host", host.as_str()),
            ("advertised_port", &port.to_string()),
        ];
        if let Some(outbound) = self.state.link.outbound().stream() {
            outbound.endpoint = (host.clone(), port);
            outbound.frame_max = self.handshake.frame_max;
            outbound.heartbeat_ms = self.handshake.heartbeat_seconds * 1000;
        }
        self.send(Outgoing::Properties(tag, &properties));
    }

    fn enter_shard(&mut self) {
        let state = &self.state;
        let handshake = &mut self.handshake;
        handshake.stage = Stage::Open;
        handshake.is_replayed = false;
        if let Some(shard) = state.link.shard() {
            let chunk_bytes = CHUNK_BYTES.min(handshake.frame_max - FRAME_BYTES_LEAST / 8);
            shard.batch(&state.node).open_stream_client(
                &state.link,
                handshake.user.clone(),
                chunk_bytes.into(),
            );
        }
        let negotiated = ChannelHandshake {
            auth_mechanism: handshake.mechanism.name(),
            channel_max: 0,
            frame_max: handshake.frame_max,
        };
        let shown = connection_view::Handshake {
            protocol: "stream",
            timeout_seconds: handshake.heartbeat_seconds,
            client: ClientInfo::Properties(std::mem::take(&mut handshake.properties)),
            channels: Some(Box::new(negotiated)),
        };
        state.set_open(handshake.user.clone(), shown);
        // Its virtual host may have been deleted, or have lost its leader, before it was listed.
        state.link.request_permission_check();
    }
}

/// Clients decide by `version` which commands they use, so it is that of RabbitMQ.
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

/// Where the client is to open further connections: unless this node advertises a host, the
/// address that it has reached. Every node serves every stream.
fn endpoint(node: &Node, link: &ConnectionHandle) -> (String, u16) {
    let settings = &node.settings;
    let is_tls = link.tls().is_some();
    let reached = link.local().ok();
    let mut port = reached.map_or(0, |address| address.port());
    let mut host = settings.stream_advertised_host.clone();
    if host.is_empty() {
        host = reached
            .map(|address| address.ip().to_canonical().to_string())
            .unwrap_or_default();
    } else if link.tunnel_origin.is_some() {
        let listening = node.listening.lock();
        let own = listening
            .iter()
            .find(|one| one.protocol == Protocol::Stream && one.is_tls == is_tls);
        port = own.map_or(port, |own| own.address.port());
    }
    let advertised = if is_tls {
        settings.stream_advertised_tls_port
    } else {
        settings.stream_advertised_port
    };
    (host, if advertised == 0 { port } else { advertised })
}

fn code_of(refused: LoginRefused) -> Code {
    if refused == LoginRefused::NotLoopback {
        Code::NotLoopback
    } else if refused == OTHER_USER {
        Code::CannotChangeUser
    } else {
        Code::AuthenticationFailure
    }
}
