//! The decisions of the handshake: the login and the virtual host. A token can be renewed later.

use std::pin::pin;
use std::sync::Arc;

use menzil_amqp::{Mechanism, OpenError};
use menzil_amqp1::{Fault, Handshake, Login, Open, Progress, Terms, condition};
use menzil_base::login::LoginRefused;
use menzil_base::{Secret, host, log};
use menzil_core::{Command, Refusal};
use menzil_model::{Escaped, Name, text_of};
use menzil_node::access::Ask;
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::{self, ChannelHandshake, ClientInfo};
use menzil_node::driver::link::Link;
use menzil_node::slot::{ConnectionSlot, is_led_elsewhere, lost_leader_text};

use super::connection::{Connection, Stage, Wait};
use crate::amqp::{log_refusal, why_not_opened};
use crate::connection::{Route, ServerClose, await_catalog, await_login};
use crate::sasl::{self, Response};

/// RabbitMQ's limit for the frames of the handshake, unless `initial_frame_max` is higher.
const INITIAL_FRAME_BYTES_LEAST: u32 = 8192;

/// A request whose answer takes time.
pub(super) enum Question {
    /// `None` if the response is malformed.
    Login(Option<Response>),
    Open(Open),
    Token(Secret),
}

pub(super) fn handshake(node: &Node, link: &Link) -> Handshake {
    let offered = sasl::offered(&node.settings, link.certificate().is_some());
    let frame_max = node
        .settings
        .initial_frame_max
        .as_u32()
        .max(INITIAL_FRAME_BYTES_LEAST);
    Handshake::new(
        offered.into_iter().map(Mechanism::name).collect(),
        frame_max,
    )
}

pub(super) fn terms(node: &Node, link: &Link) -> Terms {
    let settings = &node.settings;
    Terms {
        connection: link.id,
        container: node.catalog.read().cluster_name().to_owned(),
        node: host::node_name().to_owned(),
        virtual_host: Name::empty(),
        frame_max: settings.frame_max.as_u32(),
        channel_max: settings.amqp1_sessions_max - 1,
        handle_max: u32::from(settings.amqp1_links_max) - 1,
        idle_ms: u32::from(settings.heartbeat_seconds) * 500,
        message_bytes_max: settings.message_bytes_max.0,
        assembling_bytes_max: settings.assembling_bytes_per_connection.0,
        describe,
        entropy: menzil_base::entropy::entropy,
    }
}

fn describe(refusal: &Refusal, virtual_host: &Name) -> (u16, String) {
    let violation = menzil_amqp::refusal::violation(refusal, virtual_host.as_bytes());
    (violation.code.number(), text_of(&violation.detail))
}

impl Connection {
    /// Reads the handshake up to its next question. Returns the bytes used.
    pub(super) fn shake_hands(&mut self, input: &[u8]) -> usize {
        let (mut rest, mut replies) = (input, Vec::new());
        let question = loop {
            let Stage::Opening(handshake) = &mut self.stage else {
                return 0;
            };
            match handshake.step(&mut rest, &mut replies) {
                Ok(Progress::Continue) => {}
                Ok(Progress::Incomplete) => break Ok(None),
                Ok(Progress::Open(open)) => break Ok(Some(Question::Open(open))),
                Ok(Progress::Login {
                    mechanism,
                    response,
                }) => {
                    self.mechanism = mechanism;
                    break Ok(Some(Question::Login(read_response(mechanism, response))));
                }
                Err(fault) => break Err(fault),
            }
        };
        self.reply(&replies);
        match question {
            Ok(question) => self.wait = question.map(|question| Wait::Question(Box::new(question))),
            Err(fault) => self.finish(Some(&fault), log::info),
        }
        input.len() - rest.len()
    }

    /// If the client came through another node, that has sent the replies before `open`.
    fn reply(&mut self, bytes: &[u8]) {
        if self.state.link.entry.is_none() {
            self.endpoint(|one| one.send(bytes));
            self.state.flush();
        }
    }

    pub(super) async fn answer(&mut self, question: Question) {
        match question {
            Question::Login(response) => self.log_in(response).await,
            Question::Token(token) => self.renew(token).await,
            Question::Open(_) if self.state.node.refuses(&self.state.link) => {
                self.fail(
                    condition::CONNECTION_FORCED,
                    ServerClose::Maintenance.text(),
                );
            }
            Question::Open(open) => {
                let default =
                    Some(&*self.state.node.settings.default_vhost).filter(|name| !name.is_empty());
                let virtual_host = open
                    .virtual_host
                    .clone()
                    .unwrap_or_else(|| Name::cut(default.unwrap_or("/").as_bytes()));
                match self.state.route(&virtual_host).await {
                    Route::Here => self.open(open, &virtual_host).await,
                    Route::Tunnel => {}
                    Route::Refused(why) => self.fail(condition::CONNECTION_FORCED, &why),
                }
            }
        }
        self.heard_at_ms = self.state.now_ms();
    }

    async fn log_in(&mut self, response: Option<Response>) {
        let is_ready = await_catalog(&self.state.node, &self.state.link)
            .await
            .is_ok();
        let verdict = match response {
            _ if !is_ready => Some(Err(LoginRefused::Unreachable)),
            Some(response) => self.check(response).await,
            None => Some(Err(LoginRefused::Credentials)),
        };
        let login = match verdict {
            None => return,
            Some(Ok(())) => Login::Accepted,
            Some(Err(refused)) if refused.is_temporary() => Login::Later,
            Some(Err(_)) => Login::Refused,
        };
        let mut outcome = Vec::new();
        Handshake::write_outcome(login, &mut outcome);
        self.reply(&outcome);
        if login != Login::Accepted {
            // Refused logins have their own, rate-limited line.
            self.finish(
                Some(&Fault::new(condition::UNAUTHORIZED_ACCESS, "login refused")),
                log::debug,
            );
        }
    }

    async fn renew(&mut self, password: Secret) {
        let user = self.user.as_bytes().to_vec();
        match self
            .check(Response {
                mechanism: Mechanism::Plain,
                user,
                password,
            })
            .await
        {
            None => {}
            Some(Ok(())) => drop(self.endpoint(menzil_amqp1::Endpoint::accept_token)),
            Some(Err(refused)) if refused.is_temporary() => {
                self.fail(condition::CONNECTION_FORCED, refused.retry_text());
            }
            Some(Err(_)) => self.fail(
                condition::UNAUTHORIZED_ACCESS,
                "the new token was refused; the broker's log says why",
            ),
        }
    }

    /// `None` if the connection ended meanwhile.
    async fn check(&mut self, response: Response) -> Option<Result<(), LoginRefused>> {
        let (node, link) = (Arc::clone(&self.state.node), Arc::clone(&self.state.link));
        let user = response.user(&node, &link);
        let login = pin!(response.check(&node, &link));
        let restart = |this: &mut Self, now_ms| this.heard_at_ms = now_ms;
        let verdict = await_login(self, restart, self.is_open(), login).await?;
        if let Err(refused) = verdict {
            let (user, why) = (Escaped(&user), refused.advice());
            node.logins.log_refusal(
                node.clock.uptime_ms(),
                &link.fields(&[("user", &user), ("why", &why)]),
            );
        }
        Some(verdict.map(|identity| {
            self.user = identity.name.clone();
            link.set_identity(identity);
        }))
    }

    async fn open(&mut self, open: Open, virtual_host: &Name) {
        let (node, link) = (Arc::clone(&self.state.node), Arc::clone(&self.state.link));
        let slot = match link.identity() {
            Some(identity) => {
                ConnectionSlot::take(
                    &node,
                    &link,
                    &identity,
                    Ask::virtual_host(virtual_host.as_bytes()),
                )
                .await
            }
            None => Err(OpenError::Refused),
        };
        match slot {
            Ok(slot) => self.state.slot = Some(slot),
            Err(_) if is_led_elsewhere(&node, virtual_host) => {
                return self.fail(
                    condition::CONNECTION_FORCED,
                    &lost_leader_text(virtual_host),
                );
            }
            Err(error) => {
                if node.refusals_logged.take(node.clock.uptime_ms()) {
                    log_refusal(&link, virtual_host, why_not_opened(error));
                }
                let why = format!(
                    "cannot open virtual host '{virtual_host}': {}",
                    why_not_opened(error)
                );
                return self.finish(Some(&Fault::new(condition_of(error), why)), log::debug);
            }
        }
        self.enter_shard(&open, virtual_host);
    }

    fn enter_shard(&mut self, open: &Open, virtual_host: &Name) {
        let (node, link) = (&self.state.node, &self.state.link);
        let cluster_name = node.catalog.read().cluster_name().to_owned();
        let common = crate::stream::server_properties(&node.settings, &cluster_name);
        let properties = [&common[..], &[("node", host::node_name())]].concat();
        let channel_max = self
            .endpoint(|one| one.open(open, virtual_host, &properties))
            .unwrap_or_default();
        if let Some(shard) = link.shard() {
            let mut batch = shard.batch(node);
            batch.enter(link);
            let opened = Command::ConnectionOpened {
                connection: link.id,
                user: self.user.clone(),
                cancel_notify: false,
            };
            batch.execute(opened, &mut self.state.touched);
            if let Some(entry) = &link.entry {
                batch.set_connection_node(link.id, entry.node);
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

fn read_response(name: &str, response: &[u8]) -> Option<Response> {
    let mechanism = Mechanism::ALL.into_iter().find(|one| one.name() == name)?;
    // Some clients repeat the user as the authorization identity (RFC 4616).
    let mut parts = response.splitn(3, |byte| *byte == 0);
    let repeated = parts
        .next()
        .filter(|first| mechanism == Mechanism::Plain && Some(*first) == parts.next());
    let (user, password) = mechanism.read(response.get(repeated.map_or(0, <[u8]>::len)..)?)?;
    Some(Response {
        mechanism,
        user,
        password: Secret::new(password.as_bytes()),
    })
}

fn condition_of(error: OpenError) -> &'static str {
    match error {
        OpenError::NotFound => condition::NOT_FOUND,
        OpenError::Refused => condition::UNAUTHORIZED_ACCESS,
        OpenError::Down => condition::CONNECTION_FORCED,
        OpenError::VhostLimit(_) | OpenError::UserLimit(_) | OpenError::NodeLimit(_) => {
            condition::RESOURCE_LIMIT_EXCEEDED
        }
    }
}
