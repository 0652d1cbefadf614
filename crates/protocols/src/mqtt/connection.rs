//! The MQTT side of the connection loop, over TCP or WebSocket.

mod access;
mod admission;
mod blocked;

use std::net::SocketAddr;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::Protocol;
use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_base::websocket::{Came, NORMAL, Saying, WebSocket};
use menzil_core::{Command, EndReason};
use menzil_model::ConnectionId;
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{CloseReason, Inbound, Login, Outbound};
use menzil_node::access::Guard;
use menzil_node::driver::link::{Link, Refused};
use menzil_node::driver::{Node, outbound};

use super::Service;
use super::authorization::Authorization;
use super::executor::Executor;
use super::login::Challenge;
use crate::connection::{ConnectionState, End, Handler, LazyBatch, ServerClose, isolation};

/// One MQTT connection.
pub(super) struct Connection {
    state: ConnectionState<CloseReason>,
    websocket: Option<Box<WebSocket>>,
    /// Why the WebSocket ended, and the reply. Both wait for earlier packets to be processed.
    websocket_end: Option<Box<(String, Saying)>>,
    service: Arc<Service>,
    inbound: Inbound,
    authorization: Authorization,
    /// The service's reload count at the last review.
    reloads: u32,
    /// The SCRAM challenge that the client must answer.
    challenge: Option<Box<Challenge>>,
    /// The login that the session waits for.
    login: Option<Box<Login>>,
    has_left: bool,
    denials_logged: admission::DenialsLogged,
}

impl Handler for Connection {
    type CloseReason = CloseReason;

    /// A client may publish and disconnect without reading.
    const READS_AFTER_WRITE_ERROR: bool = true;

    fn state(&mut self) -> &mut ConnectionState<CloseReason> {
        &mut self.state
    }

    fn guard(&mut self) -> Option<&mut Guard> {
        self.authorization.guard()
    }

    fn wants_input(&self) -> bool {
        self.inbound.wants_bytes() && (self.inbound.is_skimming() || self.state.has_room())
    }

    fn set_paused(&mut self, now_ms: u64, is_paused: bool) {
        self.inbound.hold(now_ms, is_paused);
    }

    fn receive(&mut self, bytes: &mut [u8]) {
        match self.websocket.take() {
            None => self.decode(bytes),
            Some(mut websocket) => {
                self.decode_frames(&mut websocket, bytes);
                self.websocket = Some(websocket);
            }
        }
        self.count_assembling();
    }

    fn resume(&mut self) -> bool {
        let Some(end) = self.websocket_end.take_if(|_| self.inbound.wants_bytes()) else {
            return false;
        };
        let (why, reply) = *end;
        self.send_control([reply]);
        self.state.end = Some(End::Transport(why));
        true
    }

    fn wants_authentication(&self) -> bool {
        self.login.is_some()
    }

    async fn authenticate(&mut self) {
        if let Some(mut login) = self.login.take() {
            self.answer(&mut login).await;
        }
    }

    fn restart_handshake_timer(&mut self, now_ms: u64) {
        self.inbound.restart_connect_timer(now_ms);
    }

    fn review_permissions(&mut self) {
        self.review();
    }

    fn on_permissions_known(&mut self) {
        self.review_subscriptions();
        self.inbound.ask_ahead();
        self.decode(&[]);
    }

    fn handle_alarms(&mut self) -> bool {
        // Buffered input cannot continue before the backend has answered.
        let awaits_backend = self.guard().is_some_and(|guard| guard.has_unknown());
        !awaits_backend && !self.inbound.is_skimming() && self.update_blocked()
    }

    fn on_refusal(&mut self, refused: Refused) {
        if let Refused::Session(reason) = refused {
            self.in_batch(|inbound, executor| inbound.session_ended(reason, executor));
        }
    }

    fn check_outbound(&mut self) {
        let mut outbound = self.state.link.outbound();
        let failure = outbound.mqtt().and_then(|one| one.failure().cloned());
        drop(outbound);
        if let Some(fault) = failure {
            let now_ms = self.state.now_ms();
            self.in_batch(|inbound, executor| inbound.fail(now_ms, fault, executor));
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        let all = [
            self.inbound.throttled_until_ms(),
            self.inbound.deadline(),
            self.authorization.identity().expires_at_ms,
        ];
        all.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now_ms: u64) {
        if self
            .authorization
            .identity()
            .has_expired(&self.state.node.clock)
        {
            self.state.link.ask_for_review();
            self.review();
        }
        self.in_batch(|inbound, executor| inbound.timeout(now_ms, executor));
        if self.inbound.throttled_until_ms().is_some() {
            self.decode(&[]);
            self.count_assembling();
        }
        self.state.link.rest(now_ms);
    }

    fn close(&mut self, cause: ServerClose<'_>) {
        match cause {
            ServerClose::Shutdown | ServerClose::Maintenance => {
                self.redirect_or(ReasonCode::ShuttingDown)
            }
            ServerClose::Operator(_) => {
                // A revoked login has the more specific reason code.
                self.review();
                self.disconnect(ReasonCode::AdministrativeAction);
            }
        }
    }

    fn leave(&mut self) {
        if std::mem::replace(&mut self.has_left, true) {
            return;
        }
        self.state.release_limits();
        let connection = self.state.link.id;
        let request = self.inbound.disconnected();
        self.state
            .leave_shard(request.map(|request| Command::Session {
                connection,
                request,
            }));
        self.review_after_leaving();
    }

    fn before_linger(&mut self) {
        if self.websocket.as_deref().is_some_and(WebSocket::is_open) {
            self.send_control([Saying::Close(NORMAL)]);
        }
    }

    fn log_end(&self, end: &End<CloseReason>) {
        let (level, why): (fn(&str, &[log::Field<'_>]), String) = match end {
            End::Closed(CloseReason::Goodbye(_)) => (log::debug, "closed by the client".to_owned()),
            End::Closed(CloseReason::Violated(fault))
                if fault.reason == ReasonCode::QuotaExceeded =>
            {
                (log::info, format!("refused: {fault}"))
            }
            End::Closed(CloseReason::Ended(EndReason::NoRoom)) => (
                log::info,
                "refused: not enough disk space for the session or will".to_owned(),
            ),
            End::Closed(CloseReason::Violated(fault)) => {
                (log::info, format!("protocol violation: {fault}"))
            }
            End::Closed(CloseReason::Ended(EndReason::TakenOver)) => (
                log::info,
                "session taken over by a connection with the same client identifier".to_owned(),
            ),
            // Refused logins and limits have their own, rate-limited lines.
            End::Closed(CloseReason::Refused(
                reason @ (ReasonCode::BadCredentials
                | ReasonCode::NotAuthorized
                | ReasonCode::ServerBusy
                | ReasonCode::ServerUnavailable
                | ReasonCode::ConnectionRateExceeded),
            )) => (log::debug, format!("refused: {reason:?}")),
            End::Closed(reason) => (log::info, format!("{reason:?}")),
            End::Aborted(why) | End::Transport(why) => (log::debug, why.clone()),
        };
        level(
            "disconnected",
            &[
                ("connection", &self.state.link.id),
                ("peer", &self.state.link.peer),
                ("client_id", &admission::shown(self.inbound.client_id())),
                ("user", self.authorization.user()),
                ("why", &why),
            ],
        );
    }
}

impl Connection {
    pub(super) fn new(
        node: &Arc<Node>,
        service: &Arc<Service>,
        id: ConnectionId,
        stream: Stream,
        peer: SocketAddr,
    ) -> Self {
        service.open.fetch_add(1, Ordering::Relaxed);
        let (reader, socket) = stream.into_split();
        let now_ms = node.clock.now_ms();
        let outbound = outbound::Outbound::Mqtt(Outbound::new(now_ms));
        let protocol = service.protocol;
        let link = Link::new((id, peer, protocol), socket, outbound);
        Self {
            state: ConnectionState::new(node, link, reader),
            websocket: (protocol == Protocol::MqttWs).then(|| Box::new(WebSocket::new())),
            websocket_end: None,
            service: Arc::clone(service),
            inbound: Inbound::new(Arc::clone(&service.config), id, now_ms),
            authorization: Authorization::before_login(),

            reloads: service.reloads(),
            challenge: None,
            login: None,

            has_left: false,
            denials_logged: admission::DenialsLogged::default(),
        }
    }

    fn count_assembling(&mut self) {
        self.state.count_assembling(self.inbound.assembling_bytes());
    }

    fn decode(&mut self, bytes: &[u8]) {
        let now_ms = self.state.now_ms();
        self.in_batch(|inbound, executor| inbound.receive(now_ms, bytes, &mut entropy, executor));
    }

    /// Like [`Connection::decode`] for WebSocket frames, with one batch for all of them.
    fn decode_frames(&mut self, websocket: &mut WebSocket, mut bytes: &mut [u8]) {
        let now_ms = self.state.now_ms();
        let (mut sayings, mut end) = (Vec::new(), None);
        self.in_batch(|inbound, executor| {
            while let Some(came) = websocket.next(&mut bytes) {
                match came {
                    Came::Bytes(bytes) => {
                        inbound.receive(now_ms, bytes, &mut entropy, executor);
                    }
                    Came::Answer(saying) => sayings.push(saying),
                    Came::End(why, saying) => end = Some(Box::new((why, saying))),
                }
                if end.is_some() || executor.is_over() {
                    return;
                }
            }
        });
        self.websocket_end = end;
        self.send_control(sayings);
    }

    /// Sends WebSocket handshake replies and control frames.
    fn send_control(&mut self, sayings: impl IntoIterator<Item = Saying>) {
        let mut has_output = false;
        for saying in sayings {
            self.state.link.say(saying);
            has_output = true;
        }
        if has_output {
            self.state.flush();
        }
    }

    fn disconnect(&mut self, reason: ReasonCode) {
        let now_ms = self.state.now_ms();
        self.in_batch(|inbound, executor| inbound.close(now_ms, reason, executor));
    }

    /// Runs `work` with an executor for its actions, then flushes the affected connections.
    fn in_batch(&mut self, work: impl FnOnce(&mut Inbound, &mut Executor<'_>)) {
        let ConnectionState {
            node,
            link,
            touched,
            end,
            ..
        } = &mut self.state;
        let batch = LazyBatch::new(node, link, std::mem::take(touched));
        let mut executor = Executor::new(batch, &mut self.authorization);
        self.inbound.set_alarm(node.alarms.is_past_watermark());
        if !isolation::survives(link, || work(&mut self.inbound, &mut executor)) {
            // The session's state cannot be trusted after a panic, so tell the shard from here.
            let _ = self.inbound.disconnected();
            executor.abandon();
            *end = Some(End::Aborted("internal error".to_owned()));
        }
        let done = executor.finish(touched);
        if self.inbound.is_blocked() {
            node.alarms.catch(&link.flow);
        }
        if done.login.is_some() {
            self.login = done.login;
        }
        if let Some(reason) = done.end {
            *end = Some(End::Closed(reason));
        }
        node.flush(touched);
        if let Some(shard) = link.shard() {
            *shard.mqtt_received.lock() += self.inbound.take_traffic();
        }
        if let Some(filter) = &done.denied_filter {
            self.log_denied_subscription(filter);
        }
        if done.denied > 0 {
            self.log_denied_publish(done.denied, &done.denied_topic);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.service.open.fetch_sub(1, Ordering::Relaxed);
    }
}
