//! Handles connection methods: the handshake, `update-secret` and close (AMQP 0-9-1 §1.4).
//!
//! The *driver* is the caller that owns the socket and performs each `Action`. An open connection
//! is *registered* with the core, the state machine of exchanges and queues.

use bytes::Bytes;

use menzil_core::Command;
use menzil_model::{Name, Table};

use super::channel::{
    decode, method_frame, split_method_id, unexpected_frame_error, unknown_frame_error,
};
use super::{Inbound, Phase};
use crate::action::{Action, AuthError, CloseReason, OpenError, Outgoing, Sink};
use crate::frame::{BODY, Frame, HEADER, HEARTBEAT, METHOD};
use crate::handshake::{self, Capabilities};
use crate::method::MethodId;
use crate::methods::{
    ConnectionCloseOk, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, ConnectionUpdateSecret,
    ConnectionUpdateSecretOk, Method,
};
use crate::sasl::{Mechanism, Secret};
use crate::violation::{Code, Violation};

/// The size of the class, the weight and the body size, with which a content header begins.
const CONTENT_HEADER_BYTES_MIN: usize = 12;

impl Inbound {
    /// Starts the handshake after a valid protocol header.
    pub(super) fn start_handshake(&mut self, out: &mut dyn Sink) {
        self.phase = Phase::Start;
        // In a replayed handshake, another node has already sent this frame to the client.
        if !self.is_replayed {
            send_frame(
                out,
                handshake::start_frame(&self.config, self.offers_import),
            );
        }
    }

    /// Handles a frame on channel 0.
    pub(super) fn handle_connection_frame(
        &mut self,
        frame: Frame<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        let is_closing = matches!(self.phase, Phase::Closing(_) | Phase::Closed);
        match frame.kind {
            METHOD => {}
            _ if is_closing => return Ok(()),
            HEARTBEAT if frame.payload.is_empty() => return Ok(()),
            // Content is never valid on channel 0. A well-formed header is reported as unexpected,
            // and a truncated one as unknown.
            HEADER if frame.payload.len() >= CONTENT_HEADER_BYTES_MIN => {
                return Err(unexpected_frame_error(frame));
            }
            BODY => return Err(unexpected_frame_error(frame)),
            _ => return Err(unknown_frame_error(frame)),
        }
        if is_closing {
            if let Ok((id, _)) = split_method_id(frame) {
                self.handle_method_after_close(id, out);
            }
            return Ok(());
        }

        let (id, fields) = split_method_id(frame)?;
        // An error that names no method is attributed to the method in this frame.
        decode(id, fields)
            .and_then(|method| self.handle_connection_method(method, out))
            .map_err(|violation| match violation.method {
                MethodId::NONE => violation.by(id),
                _ => violation,
            })
    }

    fn handle_connection_method(
        &mut self,
        method: Method<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        match (&self.phase, method) {
            (Phase::Start, Method::ConnectionStartOk(start)) => self.handle_start_ok(start, out),
            (Phase::Tune, Method::ConnectionTuneOk(tune)) => self.handle_tune_ok(tune, out),
            (Phase::Open, Method::ConnectionOpen(open)) => {
                self.handle_open(open, out);
                Ok(())
            }
            (Phase::Running, Method::ConnectionClose(_)) => {
                self.handle_client_close(out);
                Ok(())
            }
            (Phase::Running, Method::ConnectionUpdateSecret(update)) => {
                self.update_secret(update, out);
                Ok(())
            }
            (phase, _) => {
                let text = format!(
                    "unexpected method in connection state {}",
                    phase.rabbitmq_name()
                );
                Err(Violation::new(Code::ChannelError, text))
            }
        }
    }

    fn handle_start_ok(
        &mut self,
        start: ConnectionStartOk<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        self.capabilities = Capabilities::from_client_properties(start.client_properties);
        self.client_properties = Table::copy_from(start.client_properties).unwrap_or_default();
        let Some(mechanism) = self
            .config
            .mechanisms
            .iter()
            .copied()
            .find(|known| known.name().as_bytes() == start.mechanism)
        else {
            let name = start.mechanism;
            let text = [b"unknown authentication mechanism '", name, b"'"].concat();
            return Err(Violation::new(Code::CommandInvalid, text));
        };

        let Some((user, password)) = mechanism.read(start.response) else {
            // The response is not shown: it may hold most of a password.
            let text = format!("{mechanism} response invalid");
            return Err(Violation::new(Code::SyntaxError, text));
        };

        self.phase = Phase::Authenticating(mechanism);
        out.action(Action::Authenticate {
            mechanism,
            user,
            password,
        });
        Ok(())
    }

    /// Delivers the result of [`Action::Authenticate`]. Call [`Inbound::receive`] next.
    pub fn authenticated(
        &mut self,
        now_ms: u64,
        result: Result<Name, AuthError>,
        out: &mut dyn Sink,
    ) {
        self.now_ms = now_ms;
        match (&self.phase, result) {
            (Phase::Authenticating(mechanism), Ok(user)) => {
                self.mechanism = *mechanism;
                self.user = user;
                self.phase = Phase::Tune;
                if !self.is_replayed {
                    send_frame(out, handshake::tune(&self.config));
                }
            }
            (Phase::Authenticating(mechanism), Err(error)) => {
                let violation = handshake::login_refused(mechanism.name(), error);
                if self.capabilities.authentication_failure_close {
                    self.refuse_handshake(violation, out);
                } else {
                    self.discard_input(CloseReason::Refused(violation));
                }
            }
            (Phase::UpdatingSecret, Ok(_)) => {
                self.phase = Phase::Running;
                let method = Method::ConnectionUpdateSecretOk(ConnectionUpdateSecretOk {});
                out.action(Action::Send(Outgoing::Frame(method_frame(0, &method))));
            }
            (Phase::UpdatingSecret, Err(_)) => {
                let text = "New secret was refused by one of the backends";
                let violation = Violation::new(Code::NotAllowed, text);
                self.close_with_error(violation.by(ConnectionUpdateSecret::ID), out);
            }
            _ => {}
        }
    }

    /// Restarts the handshake timeout, if the connection is waiting for the result of
    /// [`Action::Authenticate`].
    pub fn restart_handshake_timer(&mut self, now_ms: u64) {
        if matches!(self.phase, Phase::Authenticating(_)) {
            self.phase_deadline_ms = Some(now_ms + self.config.handshake_ms);
        }
    }

    /// Closes the connection with reply code 320, which invites the client to try again. The driver
    /// calls this if it cannot answer [`Action::Authenticate`] or [`Action::Open`] now.
    pub fn refuse_for_now(&mut self, now_ms: u64, text: &str, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        let violation = Violation::new(Code::ConnectionForced, text);
        if matches!(self.phase, Phase::Authenticating(_)) {
            self.refuse_handshake(violation, out);
        } else {
            self.close_with_error(violation, out);
        }
    }

    fn handle_tune_ok(
        &mut self,
        tune: ConnectionTuneOk,
        out: &mut dyn Sink,
    ) -> Result<(), Violation> {
        handshake::check_tune(&self.config, tune)?;
        self.frame_bytes_max = tune.frame_max;
        self.channel_max = tune.channel_max;
        self.heartbeat_ms = u64::from(tune.heartbeat) * 1000;
        self.phase = Phase::Open;
        out.action(Action::Send(Outgoing::Tuned {
            frame_bytes_max: tune.frame_max,
            heartbeat_seconds: tune.heartbeat,
            blocked_notify: self.capabilities.blocked_notify,
        }));
        Ok(())
    }

    fn handle_open(&mut self, open: ConnectionOpen<'_>, out: &mut dyn Sink) {
        self.vhost = Name::truncated_from(open.virtual_host);
        self.phase = Phase::Opening;
        out.action(Action::Open {
            vhost: self.vhost.clone(),
        });
    }

    /// Delivers the result of [`Action::Open`]. Call [`Inbound::receive`] next.
    pub fn opened(&mut self, now_ms: u64, result: Result<(), OpenError>, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        if !matches!(self.phase, Phase::Opening) {
            return;
        }
        if let Err(error) = result {
            let violation = handshake::open_refused(error, &self.vhost, &self.user);
            self.vhost = Name::empty();
            self.close_with_error(violation.by(ConnectionOpen::ID), out);
            return;
        }

        self.phase = Phase::Running;
        self.phase_deadline_ms = None;
        self.is_registered = true;
        out.action(Action::Command(Command::ConnectionOpened {
            connection: self.connection,
            user: self.user.clone(),
            cancel_notify: self.capabilities.cancel_notify,
        }));
        out.action(Action::Send(Outgoing::Opened {
            vhost: self.vhost.clone(),
        }));
    }

    fn update_secret(&mut self, update: ConnectionUpdateSecret<'_>, out: &mut dyn Sink) {
        self.phase = Phase::UpdatingSecret;
        out.action(Action::Authenticate {
            mechanism: Mechanism::Plain,
            user: self.user.as_bytes().to_vec(),
            password: Secret::new(update.new_secret),
        });
    }

    fn handle_client_close(&mut self, out: &mut dyn Sink) {
        self.unregister(out);
        self.phase = Phase::Closed;
        self.phase_deadline_ms = Some(self.now_ms + self.close_wait_ms());
    }

    /// Handles a method after either side has sent `connection.close`. All methods except close and
    /// close-ok are ignored.
    fn handle_method_after_close(&mut self, id: MethodId, out: &mut dyn Sink) {
        if id == ConnectionCloseOk::ID {
            let phase = std::mem::replace(&mut self.phase, Phase::Ended);
            self.close_socket(phase.close_reason().unwrap_or(CloseReason::Closed), out);
        } else if id == crate::methods::ConnectionClose::ID
            && matches!(self.phase, Phase::Closing(_))
        {
            // Both sides closed at once.
            let close_ok = Method::ConnectionCloseOk(ConnectionCloseOk {});
            out.action(Action::Send(Outgoing::Frame(method_frame(0, &close_ok))));
        }
    }

    /// Closes the connection with reply code 320, for an operator or a shutdown.
    pub fn close(&mut self, now_ms: u64, text: &str, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        match self.phase {
            Phase::Running | Phase::UpdatingSecret => {
                self.close_with_error(Violation::new(Code::ConnectionForced, text), out);
            }
            Phase::Header
            | Phase::Start
            | Phase::Authenticating(_)
            | Phase::Tune
            | Phase::Open
            | Phase::Opening => self.close_socket(CloseReason::Forced, out),
            Phase::Closing(_) | Phase::Closed | Phase::Discarding(_) | Phase::Ended => {}
        }
    }

    /// Closes the connection with the error from [`crate::Outbound::failure`].
    pub fn fail(&mut self, now_ms: u64, violation: Violation, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        self.close_with_error(violation, out);
    }

    /// Closes the connection with an error. A client that has not logged in gets no reply and a
    /// delayed close, which slows down password guessing.
    pub(super) fn close_with_error(&mut self, violation: Violation, out: &mut dyn Sink) {
        match self.phase {
            Phase::Running | Phase::UpdatingSecret => {
                let is_open = self.is_registered;
                out.action(Action::Send(Outgoing::ConnectionException {
                    violation: violation.clone(),
                    is_open,
                }));
                self.unregister(out);
                self.await_close_ok(CloseReason::Violated(violation));
            }
            Phase::Open | Phase::Opening => self.refuse_handshake(violation, out),
            // The client has logged in and asked for invalid limits, so it is told the reason.
            Phase::Tune if violation.code == Code::NotAllowed => {
                self.refuse_handshake(violation, out);
            }
            Phase::Header | Phase::Start | Phase::Authenticating(_) | Phase::Tune => {
                self.discard_input(CloseReason::Refused(violation));
            }
            Phase::Closing(_) | Phase::Closed | Phase::Discarding(_) | Phase::Ended => {}
        }
    }

    /// Like [`Inbound::close_with_error`], for errors after which the next frame boundary is
    /// unknown.
    pub(super) fn close_after_framing_error(&mut self, violation: Violation, out: &mut dyn Sink) {
        let default_reason = CloseReason::Violated(violation.clone());
        self.close_with_error(violation, out);
        // A close-ok can no longer be parsed, so discard the input instead of waiting for one.
        let phase = std::mem::replace(&mut self.phase, Phase::Ended);
        self.discard_input(phase.close_reason().unwrap_or(default_reason));
    }

    /// Refuses the handshake with `connection.close`, and waits briefly for close-ok.
    fn refuse_handshake(&mut self, violation: Violation, out: &mut dyn Sink) {
        out.action(Action::Send(Outgoing::ConnectionException {
            violation: violation.clone(),
            is_open: false,
        }));
        self.phase = Phase::Closing(CloseReason::Refused(violation));
        self.phase_deadline_ms = Some(self.now_ms + self.config.refusal_delay_ms);
    }

    /// Ignores all further input, and schedules the socket to close after the refusal delay.
    fn discard_input(&mut self, reason: CloseReason) {
        self.phase = Phase::Discarding(reason);
        self.phase_deadline_ms = Some(self.now_ms + self.config.refusal_delay_ms);
        self.clear_input();
    }

    pub(super) fn await_close_ok(&mut self, reason: CloseReason) {
        self.phase = Phase::Closing(reason);
        self.phase_deadline_ms = Some(self.now_ms + self.close_wait_ms());
        self.clear_channels();
    }

    /// Notifies the core, at most once, that the connection is closed.
    fn unregister(&mut self, out: &mut dyn Sink) {
        self.clear_channels();
        if self.is_registered {
            self.is_registered = false;
            out.action(Action::Command(Command::ConnectionClosed {
                connection: self.connection,
            }));
        }
    }

    /// Drops the buffered input and all channels.
    pub(super) fn clear_input(&mut self) {
        self.buffered = Vec::new();
        self.clear_channels();
    }

    fn clear_channels(&mut self) {
        self.channels.clear();
        self.assembling_bytes = 0;
    }

    /// Returns the close timeout. As in RabbitMQ, it is at most one heartbeat interval.
    fn close_wait_ms(&self) -> u64 {
        match self.heartbeat_ms {
            0 => self.config.close_wait_ms,
            interval => interval.min(self.config.close_wait_ms),
        }
    }

    /// Tells the driver to close the socket without sending further frames.
    pub(super) fn close_socket(&mut self, reason: CloseReason, out: &mut dyn Sink) {
        self.unregister(out);
        self.clear_input();
        self.phase = Phase::Ended;
        self.phase_deadline_ms = None;
        out.action(Action::Close { reason });
    }
}

impl Phase {
    /// Returns the close reason if the connection is closing.
    pub(super) fn close_reason(self) -> Option<CloseReason> {
        match self {
            Self::Closing(reason) | Self::Discarding(reason) => Some(reason),
            Self::Closed => Some(CloseReason::Closed),
            Self::Header
            | Self::Start
            | Self::Authenticating(_)
            | Self::Tune
            | Self::Open
            | Self::Opening
            | Self::Running
            | Self::UpdatingSecret
            | Self::Ended => None,
        }
    }

    /// The state's name in RabbitMQ's texts.
    fn rabbitmq_name(&self) -> &'static str {
        match self {
            Self::Header => "pre_init",
            Self::Start => "starting",
            Self::Authenticating(_) => "securing",
            Self::Tune => "tuning",
            Self::Open | Self::Opening => "opening",
            Self::Running | Self::UpdatingSecret => "running",
            Self::Closing(_) | Self::Closed | Self::Discarding(_) | Self::Ended => "closed",
        }
    }
}

fn send_frame(out: &mut dyn Sink, frame: Vec<u8>) {
    out.action(Action::Send(Outgoing::Frame(Bytes::from(frame))));
}
