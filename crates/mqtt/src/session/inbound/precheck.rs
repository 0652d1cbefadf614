//! Pauses input while the driver fetches a packet's permissions from a remote server.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests. A *mount point* is a prefix that a listener adds to the topics of its clients, who do
//! not see it.

use menzil_core::Right;

use super::{Inbound, Phase, mount};
use crate::codec::{Decoded, Packet, decode};
use crate::session::action::Sink;

/// Whether [`Sink::can_answer`] is called before each packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precheck {
    Disabled,
    Enabled,
    /// A permission is not available yet, so input is buffered.
    Waiting,
}

impl Inbound {
    /// Makes the connection call [`Sink::can_answer`] before each packet that needs a permission.
    /// If that returns false, the driver stops reading and fetches the permissions. It then calls
    /// this method again to end the wait, followed by [`Inbound::receive`].
    pub fn enable_permission_precheck(&mut self) {
        self.precheck = Precheck::Enabled;
    }

    #[deprecated(note = "use `enable_permission_precheck`")]
    #[doc(hidden)]
    pub fn ask_ahead(&mut self) {
        self.enable_permission_precheck();
    }

    /// Whether the first packet of the input must wait for a permission lookup.
    #[cold]
    pub(super) fn must_wait_for_permission(&mut self, input: &[u8], out: &mut dyn Sink) -> bool {
        if self.precheck == Precheck::Enabled
            && self.phase == Phase::Running
            && !self.has_permissions_ready(input, out)
        {
            self.precheck = Precheck::Waiting;
        }
        self.precheck == Precheck::Waiting
    }

    /// Whether the permissions for the first packet are available. Invalid packets return true, so
    /// that normal processing reports the error.
    fn has_permissions_ready(&mut self, input: &[u8], out: &mut dyn Sink) -> bool {
        // The input continues the payload of a large PUBLISH, whose topic is already known.
        if let Some(partial_publish) = &self.partial_publish {
            return out.can_answer(Right::Write, partial_publish.topic());
        }
        match decode(input, self.version, &self.rules) {
            Ok(Decoded::Packet(Packet::Publish(publish), _)) => {
                let Ok(topic) = self.aliases.resolve(&publish, self.config.topic_alias_max) else {
                    return true;
                };
                if self.config.mount_point.is_empty() {
                    return out.can_answer(Right::Write, topic);
                }
                match mount::prefix_topic(&self.config, topic) {
                    Ok(mounted) => out.can_answer(Right::Write, &mounted),
                    Err(_) => true,
                }
            }
            Ok(Decoded::Packet(Packet::Subscribe(subscribe), _)) => {
                // Check every filter without short-circuiting, so that one lookup covers them all.
                let mut is_ready = true;
                for subscription in subscribe.subscriptions.iter() {
                    if let Some(filter) = mount::prefix_filter(&self.config, &subscription.filter)
                        && !out.can_answer(Right::Read, &filter)
                    {
                        is_ready = false;
                    }
                }
                is_ready
            }
            _ => true,
        }
    }
}
