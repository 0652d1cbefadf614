//! Identifies a shard's transient state across planned changes of leader.
//!
//! Invariant: under one key, a queue and a sequence never name two messages. A crash or restart can
//! reuse sequences, so only a shard that has imported a handoff keeps the key.

use menzil_model::wire::{Reader, Writer as _};

use crate::shard::Shard;

/// The identity of a shard's transient state.
#[derive(Clone, Copy, Debug)]
pub struct TransientIdentity {
    /// A random number.
    pub key: u64,
    /// The number of handoffs since the key was chosen.
    pub move_count: u64,
}

impl TransientIdentity {
    /// Writes the identity that the next leader gets.
    pub(super) fn write_next(identity: Option<Self>, out: &mut Vec<u8>) {
        out.put_u8(identity.is_some().into());
        if let Some(identity) = identity {
            out.put_u64(identity.key);
            out.put_u64(identity.move_count.saturating_add(1));
        }
    }

    /// Reads the result of [`Self::write_next`] into `identity`. Returns `None` if it is malformed.
    pub(super) fn read(reader: &mut Reader<'_>, identity: &mut Option<Self>) -> Option<()> {
        if reader.u8().ok()? != 0 {
            let key = reader.u64().ok()?;
            let move_count = reader.u64().ok()?;
            *identity = Some(Self { key, move_count });
        }
        Some(())
    }
}

impl Shard {
    /// Returns the identity from the handoff, or else creates one with the key `random`.
    #[doc(hidden)]
    pub fn ensure_transient_identity(&mut self, random: u64) -> TransientIdentity {
        *self.transient_identity.get_or_insert(TransientIdentity {
            key: random,
            move_count: 0,
        })
    }
}
