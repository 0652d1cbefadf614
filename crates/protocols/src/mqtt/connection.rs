//! The task of one MQTT connection: reads, decides, writes.
//!
//! It is made as that of AMQP: everything between two awaits is one batch, and the shard is held
//! only inside [`Connection::in_batch`], which cannot wait.

mod access;
mod admission;
mod blocked;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_base::transport::Stream;
use menzil_base::websocket::{Came, NORMAL, Saying, WebSocket};
use menzil_core::{Command, EndReason};
use menzil_model::ConnectionId;
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{CloseReason, Inbound, Login, Outbound};
use menzil_node::driver::link::{self, Link, Protocol};
use menzil_node::driver::{Node, outbound};
use tokio::time::Instant;

use super::Service;
use super::authorization::Authorization;
use super::executor::Executor;
use super::login::Challenge;
use crate::connection::isolation;
use crate::connection::state::{self, ConnectionState};

/// One connection, from accept to the end of its socket.
pub struct Connection {
    state: ConnectionState,
    /// What the packets come in, where they do not come as they are.
    websocket: Option<Box<WebSocket>>,
    /// Its end and the answer to it, which wait for the packets that came before.
    parting: Option<Box<(String, Saying)>>,
    service: Arc<Service>,
    inbound: Inbound,
    authorization: Authorization,
    slot: Option<menzil_node::slot::ConnectionSlot>,
    /// Those of the service when the client was last looked at.
    reloads: u32,
    /// What it has to answer before it is let in.
    challenge: Option<Box<Challenge>>,
    /// What the protocol session waits for; it is not fed meanwhile.
    login: Option<Box<Login>>,
    /// Why the connection ends, once it does.
    end: Option<End>,
    /// The session was told that the socket is not read.
    is_held: bool,
    /// The shard knows that it is over.
    has_left: bool,
    denials_told: admission::DenialsTold,
}

/// How a connection ends.
#[derive(Debug)]
enum End {
    /// The protocol session has said its last word, which is still to be sent.
    Closed(CloseReason),
    /// The peer closed or reset the socket.
    PeerGone(String),
    /// It is over for WebSocket, whose last word is still to be sent.
    Transport(String),
}

impl Connection {
    pub fn new(
        node: &Arc<Node>,
        service: &Arc<Service>,
        (id, protocol): (ConnectionId, Protocol),
        stream: Stream,
        peer: SocketAddr,
    ) -> Self {
        service.open.fetch_add(1, Ordering::Relaxed);
        let (reader, socket) = stream.into_split();
        let now_ms = node.clock.now_ms();
        let outbound = outbound::Outbound::Mqtt(Outbound::new(now_ms));
        let link = Link::new((id, peer, protocol), socket, outbound);
        Self {
            state: ConnectionState::new(node, link, reader),
            websocket: (protocol == Protocol::MqttWs).then(|| Box::new(WebSocket::new())),
            parting: None,
            service: Arc::clone(service),
            inbound: Inbound::new(Arc::clone(&service.config), id, now_ms),
            authorization: Authorization::before_login(),
            slot: None,
            reloads: service.reloads(),
            challenge: None,
            login: None,
            end: None,
            is_held: false,
            has_left: false,
            denials_told: admission::DenialsTold::default(),
        }
    }

    /// Gives it a task, which would have room for it twice if `run` took it by value.
    pub fn spawn(mut self) {
        tokio::spawn(async move { isolation::contain(pin!(self.run())).await });
    }

    async fn run(&mut self) {
        log::debug(
            "connected",
            &[
                ("connection", &self.state.link.id),
                ("peer", &self.state.link.peer),
            ],
        );
        let end = self.serve().await;
        self.leave();
        if let End::Closed(_) | End::Transport(_) = end {
            if self.websocket.as_deref().is_some_and(WebSocket::is_open) {
                // Behind the last packet.
                self.say([Saying::Close(NORMAL)]);
            }
            Box::pin(self.state.linger()).await;
        }
        self.report(&end);
    }

    async fn serve(&mut self) -> End {
        let node = Arc::clone(&self.state.node);
        let link = Arc::clone(&self.state.link);
        let mut stopping = node.stopping.subscribe();
        let mut told_to_stop = false;
        let mut timer = pin!(tokio::time::sleep_until(self.deadline()));
        loop {
            if let Some(end) = self.end.take() {
                return end;
            }
            if let Some(mut login) = self.login.take() {
                // Its state is large and soon over: an idle task is not to have room for it.
                Box::pin(self.answer(&mut login)).await;
                continue;
            }
            if self
                .authorization
                .guard()
                .is_some_and(|guard| guard.has_unknown())
            {
                Box::pin(self.look_up()).await;
                continue;
            }
            if self.heed_alarms() {
                continue;
            }
            if let Some(parting) = self.parting.take_if(|_| self.inbound.wants_bytes()) {
                let (why, saying) = *parting;
                self.say([saying]);
                return End::Transport(why);
            }
            // First: the deadline of a peer that is read again is another.
            let reads = self.may_read();
            state::arm(timer.as_mut(), self.deadline());
            let writes = link.blocked.load(Ordering::Acquire);
            let mut was_woken = false;
            tokio::select! {
                () = poll_fn(|cx| self.poll_read(cx)), if reads => {}
                _ = link.socket().writable(), if writes => {
                    link.blocked.store(false, Ordering::Release);
                    self.state.flush();
                }
                () = link.wake.notified() => {
                    self.look_around();
                    was_woken = true;
                }
                () = timer.as_mut() => self.on_time(),
                _ = stopping.wait_for(|stopping| *stopping), if !told_to_stop => {
                    told_to_stop = true;
                    self.on_stop();
                }
            }
            if was_woken {
                // A long backlog comes in many such rounds; others run in between.
                tokio::task::yield_now().await;
            }
        }
    }

    fn deadline(&self) -> Instant {
        let all = [
            self.inbound.throttled_until_ms(),
            self.inbound.deadline(),
            self.state.deadline(),
            self.authorization.identity().expires_at_ms,
        ];
        let at_ms = all.into_iter().flatten().min().unwrap_or(u64::MAX);
        self.state.node.clock.instant(at_ms).into()
    }

    /// False while what was read could not be taken further. Silence of a peer that is not
    /// read means nothing.
    fn may_read(&mut self) -> bool {
        let may =
            self.inbound.wants_bytes() && (self.inbound.is_skimming() || self.state.has_room());
        if may == self.is_held {
            self.is_held = !may;
            self.inbound.hold(self.state.node.clock.now_ms(), !may);
        }
        may
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        state::with_buffer(|buffer| {
            match ready!(self.state.poll_read(cx, buffer)) {
                Ok(bytes) => self.take_in(bytes),
                Err(why) => self.end = Some(End::PeerGone(why)),
            }
            Poll::Ready(())
        })
    }

    /// Bytes of the socket, by whoever they were read.
    pub fn take_in(&mut self, bytes: &mut [u8]) {
        self.hear_refusals();
        self.review();
        if self.end.is_some() {
            return;
        }
        if let Some(guard) = self.authorization.guard() {
            guard.trim(self.state.node.clock.now_ms());
        }
        match self.websocket.take() {
            None => self.receive(bytes),
            Some(mut websocket) => {
                self.unwrap_frames(&mut websocket, bytes);
                self.websocket = Some(websocket);
            }
        }
        self.count_kept();
    }

    fn count_kept(&mut self) {
        let assembling = self.inbound.assembling_bytes();
        if !self.state.count_assembling(assembling) {
            self.end = Some(End::PeerGone("no memory for its packet".to_owned()));
        }
    }

    fn receive(&mut self, bytes: &[u8]) {
        let now_ms = self.state.node.clock.now_ms();
        self.in_batch(|inbound, executor| inbound.receive(now_ms, bytes, &mut entropy, executor));
    }

    /// As [`Connection::receive`], of what comes in frames, with one batch for all of them.
    fn unwrap_frames(&mut self, websocket: &mut WebSocket, mut bytes: &mut [u8]) {
        let now_ms = self.state.node.clock.now_ms();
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
        self.parting = end;
        self.say(sayings);
    }

    fn say(&mut self, sayings: impl IntoIterator<Item = Saying>) {
        let mut says_something = false;
        for saying in sayings {
            self.state.link.say(saying);
            says_something = true;
        }
        if says_something {
            self.state.flush();
        }
    }

    /// What the shard ended since the last input, by whoever's hand.
    fn hear_refusals(&mut self) {
        for refused in self.state.link.take_refusals() {
            // The others are of the other protocol.
            if let link::Refused::Session(reason) = refused {
                self.in_batch(|inbound, executor| inbound.session_ended(reason, executor));
            }
        }
    }

    /// Runs `work` with somebody who carries its actions out, then writes the sockets of all
    /// whom that concerns.
    fn in_batch(&mut self, work: impl FnOnce(&mut Inbound, &mut Executor<'_>)) {
        let node = Arc::clone(&self.state.node);
        let link = Arc::clone(&self.state.link);
        let touched = std::mem::take(&mut self.state.touched);
        let mut executor = Executor::new(&node, &link, &mut self.authorization, touched);
        self.inbound.set_alarm(node.alarms.is_past_watermark());
        let survived = isolation::survives(&link, || work(&mut self.inbound, &mut executor));
        if !survived {
            // The state of the session is not trusted any more, so the shard is told from here.
            let _ = self.inbound.disconnected();
            executor.abandon();
            self.end = Some(End::PeerGone("internal error".to_owned()));
        }
        let done = executor.finish();
        if self.inbound.is_blocked() {
            node.alarms.catch(&link.flow);
        }
        if done.login.is_some() {
            self.login = done.login;
        }
        if let Some(reason) = done.end {
            self.end = Some(End::Closed(reason));
        }
        self.state.touched = done.touched;
        node.flush(&mut self.state.touched);
        if let Some(shard) = link.shard() {
            *shard.mqtt_received.lock() += self.inbound.take_traffic();
        }
        if let Some(filter) = &done.denied_filter {
            self.tell_of_denied_filter(filter);
        }
        if done.denied > 0 {
            self.tell_of_denial(done.denied, &done.denied_topic);
        }
    }

    /// Somebody woke the task: the socket is full or broken, the session ended or something
    /// cannot be sent, reading may go on, or there was a reload.
    fn look_around(&mut self) {
        if self.state.node.maintenance.closes_connections() {
            self.on_stop();
        }
        self.hear_refusals();
        self.review();
        if self.state.link.take_closing().is_some() {
            let (now_ms, reason) = (
                self.state.node.clock.now_ms(),
                ReasonCode::AdministrativeAction,
            );
            self.in_batch(|inbound, executor| inbound.close(now_ms, reason, executor));
        }
        let mut outbound = self.state.link.outbound();
        let failure = outbound.mqtt().and_then(|one| one.failure().cloned());
        drop(outbound);
        if let Some(fault) = failure {
            let now_ms = self.state.node.clock.now_ms();
            self.in_batch(|inbound, executor| inbound.fail(now_ms, fault, executor));
        }
        self.state.flush();
    }

    fn on_time(&mut self) {
        if self
            .authorization
            .identity()
            .has_expired(&self.state.node.clock)
        {
            self.state.link.ask_for_review();
            self.review();
        }
        let now_ms = self.state.node.clock.now_ms();
        self.in_batch(|inbound, executor| inbound.timeout(now_ms, executor));
        if self.inbound.throttled_until_ms().is_some() {
            self.receive(&[]);
            self.count_kept();
        }
        self.state.link.rest(now_ms);
        self.state.flush();
    }

    /// The connection is over: its session hears of it, if the shard does not know yet.
    fn leave(&mut self) {
        if std::mem::replace(&mut self.has_left, true) {
            return;
        }
        self.slot = None;
        self.state.count_assembling(0);
        let request = self.inbound.disconnected();
        let Some(shard) = self.state.link.shard() else {
            return;
        };
        let connection = self.state.link.id;
        // An answer has nobody to go to any more.
        let mut batch = shard.batch(&self.state.node);
        batch.leave(connection);
        if let Some(request) = request {
            let command = Command::Session {
                connection,
                request,
            };
            batch.execute(command, &mut self.state.touched);
        }
        drop(batch);
        self.state.node.flush(&mut self.state.touched);
        self.review_after_leaving();
    }

    fn report(&self, end: &End) {
        let (level, why): (fn(&str, &[log::Field<'_>]), String) = match end {
            End::Closed(CloseReason::Goodbye(_)) => (log::debug, "closed by the client".to_owned()),
            End::Closed(CloseReason::Violated(fault))
                if fault.reason == ReasonCode::QuotaExceeded =>
            {
                (log::info, format!("refused: {fault}"))
            }
            End::Closed(CloseReason::Ended(EndReason::NoRoom)) => (
                log::info,
                "refused: the disk has no room for its session or will".to_owned(),
            ),
            End::Closed(CloseReason::Violated(fault)) => {
                (log::info, format!("violated the protocol: {fault}"))
            }
            End::Closed(CloseReason::Ended(EndReason::TakenOver)) => (
                log::info,
                "another connection came with this client identifier".to_owned(),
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
            End::PeerGone(why) | End::Transport(why) => (log::debug, why.clone()),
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

impl Drop for Connection {
    /// However the task ends, by a panic or with the runtime too, nobody keeps anything of it.
    fn drop(&mut self) {
        self.service.open.fetch_sub(1, Ordering::Relaxed);
        self.leave();
    }
}
