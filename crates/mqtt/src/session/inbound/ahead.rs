//! Packets that wait while the driver asks another machine for their permission.

use menzil_core::Right;

use super::{Inbound, Phase};
use crate::codec::{Decoded, Packet, decode};
use crate::session::action::Sink;

/// Whether [`Sink::can_answer`] is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asking {
    No,
    Yes,
    /// It said no: input is kept.
    Waits,
}

impl Inbound {
    /// From now on [`Sink::can_answer`] is asked before each packet that needs a permission. After
    /// a no the driver reads nothing, finds the answers, and calls this again and then
    /// [`Inbound::receive`].
    pub fn ask_ahead(&mut self) {
        self.asking = Asking::Yes;
    }

    /// Whether the packet at the start of the input cannot be decided yet.
    #[cold]
    pub(super) fn must_wait(&mut self, input: &[u8], out: &mut dyn Sink) -> bool {
        if self.asking == Asking::Yes
            && self.phase == Phase::Running
            && !self.can_decide(input, out)
        {
            self.asking = Asking::Waits;
        }
        self.asking == Asking::Waits
    }

    /// What is wrong with a packet is found when it is read in earnest.
    fn can_decide(&mut self, input: &[u8], out: &mut dyn Sink) -> bool {
        if let Some(assembly) = &self.assembly {
            return out.can_answer(Right::Write, assembly.topic());
        }
        match decode(input, self.version, &self.rules) {
            Ok(Decoded::Packet(Packet::Publish(publish), _)) => {
                let topic = self.aliases.topic_of(&publish, self.config.topic_alias_max);
                topic
                    .ok()
                    .is_none_or(|topic| out.can_answer(Right::Write, topic))
            }
            Ok(Decoded::Packet(Packet::Subscribe(subscribe), _)) => {
                // Each is asked, so that one wait serves all.
                let all = subscribe.subscriptions.iter();
                all.filter(|one| !out.can_answer(Right::Read, one.filter.as_bytes()))
                    .count()
                    == 0
            }
            _ => true,
        }
    }
}
