//! The task of one connection: reads, decides, writes.
//!
//! Invariant: everything between two awaits is one batch; the shard is held only inside
//! [`Connection::in_batch`], which cannot wait. The task wakes for bytes, for room in a socket
//! that was full, for its timers and for the end of the server, never for a message.

mod authorization;
mod blocked;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use menzil_amqp::{
    Action, AuthError, CloseReason, Code, Inbound, SessionConfig, Sink as _, Violation,
};
use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_base::login::LoginRefused;
use menzil_base::transport::Stream;
use menzil_core::Command;
use menzil_model::{ConnectionId, Escaped, Name, text_of};
use menzil_node::access::Guard;
use menzil_node::driver::Node;
use menzil_node::driver::link::{Link, Protocol, Refused};
use menzil_node::driver::outbound::Outbound;
use menzil_node::driver::shard_driver::Touched;
use tokio::time::Instant;

use crate::amqp::executor::{Executor, Question};
use crate::amqp::sasl::{self, Response};
use crate::connection::isolation;
use crate::connection::state::{self, ConnectionState};

pub(crate) use authorization::{Authorization, log_refusal};

/// One connection, from accept to the end of its socket.
pub struct Connection {
    state: ConnectionState,
    inbound: Inbound,
    user: Name,
    authorization: Authorization,
    /// Kept between batches for their memory.
    actions: Vec<Action>,
    /// What the protocol session waits for; it is not fed meanwhile.
    question: Option<Question>,
    /// Why the connection ends, once it does.
    end: Option<End>,
    /// The connection is being closed: what still comes in goes nowhere and is always read.
    is_closing: bool,
    /// The session was told that the socket is not read.
    is_held: bool,
    blocked_sent: bool,
}

/// How a connection ends.
#[derive(Debug)]
pub(crate) enum End {
    /// The protocol session has said its last word, which is still to be sent.
    Closed(CloseReason),
    /// The peer closed or reset the socket.
    PeerGone(String),
}

impl End {
    fn forced(text: &str) -> Self {
        Self::Closed(CloseReason::Violated(Violation::new(
            Code::ConnectionForced,
            text,
        )))
    }
}

impl Connection {
    pub fn new(
        node: &Arc<Node>,
        config: &Arc<SessionConfig>,
        id: ConnectionId,
        stream: Stream,
        peer: SocketAddr,
    ) -> Self {
        let (reader, socket) = stream.into_split();
        let now_ms = node.clock.now_ms();
        let outbound = Outbound::Amqp(menzil_amqp::Outbound::new(now_ms));
        let link = Link::new((id, peer, Protocol::Amqp), socket, outbound);
        let config = sasl::session_config(node, config, &link);
        Self {
            state: ConnectionState::new(node, link, reader),
            inbound: Inbound::new(with_cluster_name(node, config), id, now_ms),
            user: Name::empty(),
            authorization: Authorization::default(),
            actions: Vec::new(),
            question: None,
            end: None,
            is_closing: false,
            is_held: false,
            blocked_sent: false,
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
        if let End::Closed(_) = end {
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
            if let Some(question) = self.question.take() {
                self.answer(question).await;
                continue;
            }
            if let Some(end) = self.heed_alarms() {
                return end;
            }
            if self
                .authorization
                .guard
                .as_deref()
                .is_some_and(Guard::has_unknown)
            {
                Box::pin(self.look_up()).await;
                continue;
            }
            if self.has_leftovers() && self.has_room() {
                if self.actions.is_empty() {
                    self.inbound.unblock();
                    self.take_in(&[]);
                } else {
                    self.carry_out();
                }
                tokio::task::yield_now().await;
                continue;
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
                    self.close(STOP_TEXT);
                }
            }
            if was_woken {
                // A long backlog comes in many such rounds; others run in between.
                tokio::task::yield_now().await;
            }
        }
    }

    fn deadline(&self) -> Instant {
        let inbound = self.inbound.deadline();
        let outbound = self
            .state
            .link
            .outbound()
            .amqp()
            .and_then(|outbound| outbound.heartbeat_due());
        let at_ms = [
            inbound,
            outbound,
            self.authorization.expires_at_ms,
            self.state.deadline(),
        ]
        .into_iter()
        .flatten()
        .min();
        self.state
            .node
            .clock
            .instant(at_ms.unwrap_or(u64::MAX))
            .into()
    }

    /// False while what was read could not be taken further. Silence of a peer that is not
    /// read means nothing.
    fn may_read(&mut self) -> bool {
        let may = !self.has_leftovers() && self.has_room();
        if may == self.is_held {
            self.is_held = !may;
            self.inbound.hold(self.state.node.clock.now_ms(), !may);
        }
        may
    }

    fn has_leftovers(&self) -> bool {
        !self.actions.is_empty() || self.inbound.is_blocked()
    }

    fn has_room(&self) -> bool {
        self.is_closing || self.state.has_room()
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

    fn take_in(&mut self, bytes: &[u8]) {
        self.hear_refusals();
        if let Some(guard) = &mut self.authorization.guard {
            guard.trim(self.state.node.clock.now_ms());
        }
        self.receive(bytes);
        if !self.state.count_assembling(self.inbound.assembling_bytes()) {
            self.end = Some(End::PeerGone("no memory for its message".to_owned()));
        }
    }

    fn receive(&mut self, bytes: &[u8]) {
        self.review_if_asked();
        let now_ms = self.state.node.clock.now_ms();
        self.inbound
            .set_alarm(self.state.node.alarms.needs_consumers());
        if self.actions.is_empty() {
            self.in_batch(|inbound, executor| {
                inbound.receive(now_ms, bytes, &mut entropy, executor);
            });
        } else {
            // What was read before goes first.
            let inbound = &mut self.inbound;
            inbound.receive(now_ms, bytes, &mut entropy, &mut self.actions);
            self.carry_out();
        }
        if self.inbound.is_blocked() && self.actions.is_empty() {
            self.state.node.alarms.catch(&self.state.link.flow);
        }
    }

    /// What the shard refused since the last input, by whoever's hand.
    fn hear_refusals(&mut self) {
        for refused in self.state.link.take_refusals() {
            match refused {
                Refused::ClosedByClient(channel) => self.inbound.channel_closed(channel),
                Refused::Channel(channel) => {
                    if let Some(slot) = &mut self.authorization.slot {
                        slot.close_channel(channel);
                    }
                    self.inbound.channel_refused(channel);
                }
                Refused::Connection => {
                    self.is_closing = true;
                    self.inbound.connection_refused();
                }
                // Of the other protocol.
                Refused::Session(_) => {}
            }
        }
    }

    /// Everything that was left over, in order, holding the shard once.
    fn carry_out(&mut self) {
        if let Some(Action::Close {
            reason: CloseReason::HeartbeatTimeout,
        }) = self.actions.last()
        {
            // A peer that is taken for dead is told nothing more.
            self.state.link.broken.store(true, Ordering::Release);
        }
        let actions = std::mem::take(&mut self.actions);
        self.in_batch(|_, executor| {
            for action in actions {
                executor.action(action);
            }
        });
    }

    /// Runs `work` with somebody who carries its actions out, then writes the sockets of all
    /// whom that concerns.
    fn in_batch(&mut self, work: impl FnOnce(&mut Inbound, &mut Executor<'_>)) {
        let node = Arc::clone(&self.state.node);
        let link = Arc::clone(&self.state.link);
        let mut executor = Executor::new(
            &node,
            &link,
            &mut self.authorization,
            std::mem::take(&mut self.state.touched),
        );
        let survived = isolation::survives(&link, || work(&mut self.inbound, &mut executor));
        let done = executor.finish();
        if !survived {
            return self.abandon(done.touched);
        }
        self.is_closing |= done.is_closing;
        if done.question.is_some() {
            self.question = done.question;
        }
        if done.end.is_some() {
            self.end = done.end;
        }
        self.actions.extend(done.held);
        self.state.touched = done.touched;
        node.flush(&mut self.state.touched);
        if let Some(violation) = done.violation {
            self.inbound
                .fail(node.clock.now_ms(), violation, &mut self.actions);
            self.carry_out();
        }
    }

    /// Ends the connection after a panic. The state of its session is not trusted any more.
    #[cold]
    fn abandon(&mut self, touched: Touched) {
        self.state.touched = touched;
        self.state.node.flush(&mut self.state.touched);
        let _ = self.inbound.disconnected();
        let connection = self.state.link.id;
        self.actions = vec![Action::Command(Command::ConnectionClosed { connection })];
        self.leave();
        self.end = Some(End::PeerGone("internal error".to_owned()));
    }

    /// Somebody woke the task: the socket is full or broken, something was refused or failed,
    /// or reading may go on.
    fn look_around(&mut self) {
        if self.state.node.maintenance.closes_connections() {
            self.close(menzil_node::maintenance::CLOSE_TEXT);
        }
        if self.state.link.broken.load(Ordering::Acquire) {
            self.end = Some(End::PeerGone("writing to the socket failed".to_owned()));
            return;
        }
        self.hear_refusals();
        if let Some(reason) = self.state.link.take_closing() {
            self.close(&reason);
        }
        self.review_if_asked();
        let failure = self
            .state
            .link
            .outbound()
            .amqp()
            .and_then(|outbound| outbound.failure().cloned());
        if let Some(violation) = failure {
            let now_ms = self.state.node.clock.now_ms();
            self.inbound.fail(now_ms, violation, &mut self.actions);
            self.carry_out();
        }
        self.state.flush();
    }

    fn on_time(&mut self) {
        let now_ms = self.state.node.clock.now_ms();
        if self
            .authorization
            .expires_at_ms
            .is_some_and(|at_ms| at_ms <= now_ms)
        {
            self.review();
        }
        let held = self.actions.len();
        self.inbound.timeout(now_ms, &mut self.actions);
        self.state.link.rest(now_ms);
        if self.actions.len() > held {
            self.carry_out();
        }
        self.state.flush();
    }

    /// What was read and not carried out yet is dropped, like what was not read.
    fn close(&mut self, text: &str) {
        if self.actions.iter().any(is_end) {
            // Unanswered: `connection.close-ok` would say that all before it was taken.
            self.leave();
            self.end = Some(End::forced(text));
            return;
        }
        self.actions.clear();
        let now_ms = self.state.node.clock.now_ms();
        self.inbound.close(now_ms, text, &mut self.actions);
        self.carry_out();
    }

    /// Answers the session, which then goes on with the input that it kept meanwhile.
    async fn answer(&mut self, question: Question) {
        match question {
            Question::Login(response) => {
                let Some(verdict) = self.check_login(response).await else {
                    return;
                };
                let now_ms = self.state.node.clock.now_ms();
                let (inbound, out) = (&mut self.inbound, &mut self.actions);
                inbound.restart_handshake_timer(now_ms);
                match verdict {
                    Err(refused) if refused.is_temporary() => {
                        inbound.refuse_for_now(now_ms, refused.retry_text(), out);
                    }
                    verdict => inbound.authenticated(now_ms, verdict.map_err(auth_error), out),
                }
            }
            Question::Open { .. } if self.state.node.maintenance.is_draining() => {
                self.close(menzil_node::maintenance::CLOSE_TEXT);
            }
            Question::Open { virtual_host } => Box::pin(self.open(&virtual_host)).await,
        }
        self.receive(&[]);
    }

    /// `None` if the connection ended meanwhile. The wait is not the client's delay, so it does not
    /// count against the handshake timeout.
    async fn check_login(&mut self, response: Response) -> Option<Result<Name, LoginRefused>> {
        let node = Arc::clone(&self.state.node);
        let link = Arc::clone(&self.state.link);
        let user = &response.user(&node, &link);
        let mut login = Box::pin(response.check(&node, &link));
        let verdict = loop {
            tokio::select! {
                verdict = login.as_mut() => break verdict,
                () = tokio::time::sleep_until(self.deadline()) => {}
            }
            if link.identity().is_none() && self.state.has_peer_closed() {
                self.end = Some(End::PeerGone("closed by the peer".to_owned()));
                return None;
            }
            self.inbound.restart_handshake_timer(node.clock.now_ms());
            self.on_time();
            if self.end.is_some() {
                return None;
            }
        };
        self.user = Name::cut(user);
        if let Err(refused) = verdict {
            node.logins.log_refusal(
                node.clock.uptime_ms(),
                &[
                    ("connection", &self.state.link.id),
                    ("peer", &self.state.link.peer),
                    ("user", &Escaped(user)),
                    ("why", &refused.advice()),
                ],
            );
        }
        Some(verdict.map(|identity| {
            self.user = identity.name.clone();
            self.state.link.set_identity(identity);
            self.user.clone()
        }))
    }

    /// The connection is over: what it held goes back, if the shard does not know yet.
    fn leave(&mut self) {
        self.authorization.slot = None;
        self.state.count_assembling(0);
        // The session takes it that the core has heard of a close that is still held.
        let held = self.actions.drain(..).find_map(|action| {
            let Action::Command(close @ Command::ConnectionClosed { .. }) = action else {
                return None;
            };
            Some(close)
        });
        let Some(command) = self.inbound.disconnected().or(held) else {
            return;
        };
        let Some(shard) = self.state.link.shard() else {
            return;
        };
        // The answer has nobody to go to any more.
        let mut batch = shard.batch(&self.state.node);
        batch.leave(self.state.link.id);
        batch.execute(command, &mut self.state.touched);
        drop(batch);
        self.state.node.flush(&mut self.state.touched);
    }

    fn report(&self, end: &End) {
        let (level, why): (fn(&str, &[log::Field<'_>]), String) = match end {
            End::Closed(CloseReason::Closed) => (log::debug, "closed by the client".to_owned()),
            // Refused logins have their own, rate-limited line.
            End::Closed(CloseReason::Refused(violation))
                if matches!(violation.code, Code::AccessRefused | Code::ConnectionForced) =>
            {
                (log::debug, told("login refused", violation))
            }
            End::Closed(CloseReason::Refused(violation)) => {
                (log::info, told("refused in the handshake", violation))
            }
            End::Closed(CloseReason::Violated(violation))
                if violation.code == Code::ConnectionForced =>
            {
                (log::info, told("closed by the server", violation))
            }
            End::Closed(CloseReason::Violated(violation)) => {
                (log::info, told("violated the protocol", violation))
            }
            End::Closed(CloseReason::ProtocolHeader(header)) => (log::info, foreign(*header)),
            End::Closed(CloseReason::HandshakeTimeout) => {
                (log::info, "the handshake took too long".to_owned())
            }
            End::Closed(CloseReason::HeartbeatTimeout) => (
                log::info,
                "nothing was heard for two heartbeat intervals".to_owned(),
            ),
            End::Closed(CloseReason::CoreRefused) => {
                (log::info, "a request ended the connection".to_owned())
            }
            End::Closed(CloseReason::Forced) if *self.state.node.stopping.borrow() => {
                (log::info, "the server stops".to_owned())
            }
            End::Closed(CloseReason::Forced) if self.state.node.maintenance.is_draining() => {
                (log::info, "the node is drained".to_owned())
            }
            End::Closed(CloseReason::Forced) => (log::info, "closed by the server".to_owned()),
            End::Closed(CloseReason::Ahead) => (
                log::info,
                "the client sent too much ahead of an answer".to_owned(),
            ),
            End::PeerGone(why) => (log::debug, why.clone()),
        };
        level(
            "disconnected",
            &[
                ("connection", &self.state.link.id),
                ("peer", &self.state.link.peer),
                ("user", &self.user),
                ("why", &why),
            ],
        );
    }
}

impl Drop for Connection {
    /// However the task ends, by a panic or with the runtime too, nobody keeps anything of it.
    fn drop(&mut self) {
        self.leave();
    }
}

/// Whether the connection is over for the session that asked for it.
fn is_end(action: &Action) -> bool {
    matches!(
        action,
        Action::Close { .. } | Action::Command(Command::ConnectionClosed { .. })
    )
}

/// With the name that the cluster has now.
fn with_cluster_name(node: &Node, mut config: Arc<SessionConfig>) -> Arc<SessionConfig> {
    let catalog = node.catalog.read();
    if config.cluster_name != catalog.cluster_name() {
        catalog
            .cluster_name()
            .clone_into(&mut Arc::make_mut(&mut config).cluster_name);
    }
    config
}

/// What a client did wrong, in the words that it was told.
fn told(what: &str, violation: &Violation) -> String {
    let (code, detail) = (violation.code, text_of(&violation.detail));
    format!("{what}: {} {} - {detail}", code.number(), code.name())
}

/// What came in the place of a protocol header.
fn foreign(header: [u8; 8]) -> String {
    let is_plain = header.iter().all(|byte| matches!(byte, b' '..=b'~'));
    match header {
        // The record of a client hello.
        [22, 3, _, _, _, 1, ..] => {
            "the client began with TLS, and this port speaks AMQP 0-9-1 without it".to_owned()
        }
        [b'A', b'M', b'Q', b'P', version @ ..] => {
            let version = version.map(|byte| byte.to_string()).join("-");
            format!("the client asked for AMQP version {version}, not 0-0-9-1")
        }
        _ if is_plain => {
            let text = String::from_utf8_lossy(&header);
            format!("the client sent \"{text}\", not AMQP 0-9-1")
        }
        _ => format!("the client sent {}, not AMQP 0-9-1", header.escape_ascii()),
    }
}

const STOP_TEXT: &str = "broker forced connection closure with reason 'shutdown'";

fn auth_error(refused: LoginRefused) -> AuthError {
    if refused == LoginRefused::NotLoopback {
        AuthError::NotLocal
    } else {
        AuthError::Refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_protocol_header_is_told_in_words() {
        for (header, told) in [
            (b"GET / HT", "the client sent \"GET / HT\", not AMQP 0-9-1"),
            (
                b"AMQP\x00\x01\x00\x00",
                "the client asked for AMQP version 0-1-0-0, not 0-0-9-1",
            ),
            (
                b"\x16\x03\x01\x02\x00\x01\x00\x01",
                "the client began with TLS, and this port speaks AMQP 0-9-1 without it",
            ),
            (
                b"\x00\x01abcdef",
                "the client sent \\x00\\x01abcdef, not AMQP 0-9-1",
            ),
        ] {
            assert_eq!(foreign(*header), told);
        }
    }
}
