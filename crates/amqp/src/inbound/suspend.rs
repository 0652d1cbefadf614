//! Captures and restores the input state of a connection, as part of a [`SuspendedSession`].
//!
//! A connection is *suspended* when the leadership of its virtual host moves to another node. Input
//! that has not been executed is encoded as frames again, for the next leader to parse.

use menzil_core::{Command, Request};
use menzil_model::ChannelId;

use super::assembly::PartialMessage;
use super::channel::{ChannelState, method_frame};
use super::{Inbound, Phase};
use crate::action::Action;
use crate::frame::FRAME_OVERHEAD_BYTES;
use crate::methods::{BasicAck, Method};
use crate::suspended::SuspendedSession;

impl Inbound {
    /// Whether the connection is open and not closing, and no new secret is being checked.
    #[doc(hidden)]
    pub fn can_suspend(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    /// Whether [`Inbound::encode`] accepts the action.
    #[doc(hidden)]
    pub fn can_encode(action: &Action) -> bool {
        matches!(
            action,
            Action::Command(Command::Request {
                request: Request::Publish(_) | Request::Ack { .. },
                ..
            })
        )
    }

    /// Turns publishes and acknowledgements that were parsed but not executed back into input for
    /// the next leader. Returns `None` if there is any other action.
    #[doc(hidden)]
    pub fn encode(&self, actions: &[Action]) -> Option<Vec<u8>> {
        let payload_bytes_max = self.frame_bytes_max as usize - FRAME_OVERHEAD_BYTES;
        let mut out = Vec::new();
        for action in actions {
            let Action::Command(Command::Request { channel, request }) = action else {
                return None;
            };
            let number = channel.channel.number();
            if let Request::Publish(publish) = request {
                PartialMessage::from(publish.clone()).write_frames(
                    number,
                    payload_bytes_max,
                    &mut out,
                );
            } else if let Request::Ack {
                delivery_tag,
                multiple,
            } = *request
            {
                let ack = Method::BasicAck(BasicAck {
                    delivery_tag: delivery_tag.0,
                    multiple,
                });
                out.extend_from_slice(&method_frame(number, &ack));
            } else {
                return None;
            }
        }
        Some(out)
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::UpdatingSecret)
    }

    /// Returns each channel that is in use, and whether it waits for the client's close-ok.
    pub(crate) fn channels_in_use(&self) -> impl Iterator<Item = (ChannelId, bool)> {
        self.channels.iter().filter_map(|(id, state)| match state {
            ChannelState::Open(_) => Some((id, false)),
            ChannelState::Closing => Some((id, true)),
            ChannelState::ClosedByClient => None,
        })
    }

    /// The frames of the incomplete messages, followed by the buffered input.
    pub(crate) fn unexecuted_input(&self) -> Vec<u8> {
        let payload_bytes_max = self.frame_bytes_max as usize - FRAME_OVERHEAD_BYTES;
        let mut out = Vec::new();
        for (id, state) in self.channels.iter() {
            state.write_incomplete(id.number(), payload_bytes_max, &mut out);
        }
        out.extend_from_slice(&self.buffered);
        out
    }

    /// Puts a new inbound half into the state of an open connection, skipping the handshake.
    pub(crate) fn restore(&mut self, session: &SuspendedSession) {
        let negotiated = &session.negotiated;
        self.phase = Phase::Running;
        self.phase_deadline_ms = None;
        self.is_registered = true;
        self.frame_bytes_max = negotiated.frame_max;
        self.channel_max = negotiated.channel_max;
        self.heartbeat_ms = negotiated.heartbeat_seconds * 1000;
        self.capabilities = session.capabilities();
        self.client_properties = negotiated.client_properties.clone();
        self.mechanism = negotiated.mechanism;
        self.user = session.user().clone();
        self.vhost = session.vhost().clone();
        for channel in &session.channels {
            let state = if channel.is_closing {
                ChannelState::Closing
            } else {
                ChannelState::open()
            };
            self.channels.insert(channel.id, state);
        }
    }
}
