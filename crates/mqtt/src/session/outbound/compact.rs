//! Reduces the memory of idle connections. An [`Outbound`], the half of a connection that encodes
//! output, is replaced by a small struct while it has nothing to send. A connection with few recent
//! writes is compacted at once, and a busier connection is compacted only after a pause in its
//! writes.

use std::sync::Arc;

use menzil_core::{Effect, SendBuffer, TopicRights};

use super::aliases::Aliases;
use super::{Extras, Outbound, Phase};
use crate::codec::Version;
use crate::session::config::Denied;
use crate::session::traffic::Traffic;

/// An [`Outbound`], or the few values from which an idle one is rebuilt. The methods that it
/// shares with [`Outbound`] rebuild it only if they add output.
#[derive(Debug)]
pub struct CompactOutbound(Form);

#[derive(Debug)]
enum Form {
    /// The outbound half, and the number of writes since the last pause of [`PAUSE_MS`].
    Expanded(Box<Outbound>, u8),
    Idle(Idle),
}

/// The state of an open connection without output. Except for `uncommon` and `recent_writes`, the
/// fields are those of [`Outbound`].
#[derive(Debug)]
struct Idle {
    committed: u64,
    answered: u64,
    last_sent_ms: u64,
    uncommon: Option<Box<UncommonState>>,
    packet_bytes_max: u32,
    version: Version,
    refused_before_5: Denied,
    sends_reason_strings: bool,
    optional_codes: bool,
    /// The number of socket writes since the last pause of [`PAUSE_MS`].
    recent_writes: u8,
}

/// The state that only some idle connections have.
#[derive(Debug, Default)]
struct UncommonState {
    aliases: Option<Box<Aliases>>,
    rights: Option<Arc<TopicRights>>,
    extras: Option<Box<Extras>>,
}

impl CompactOutbound {
    /// Wraps an outbound half.
    pub fn new(outbound: Outbound) -> Self {
        Self(Form::Expanded(Box::new(outbound), 0))
    }

    /// Returns the outbound half, rebuilding it if it is idle.
    #[inline]
    pub fn expand(&mut self) -> &mut Outbound {
        match self.0 {
            Form::Expanded(ref mut outbound, _) => outbound,
            Form::Idle(_) => self.rebuild(),
        }
    }

    #[cold]
    fn rebuild(&mut self) -> &mut Outbound {
        if let Form::Idle(idle) = &mut self.0 {
            self.0 = Form::Expanded(Box::new(idle.take_outbound()), idle.recent_writes);
        }
        // The form is now `Expanded`, so this call returns at once.
        self.expand()
    }

    /// Returns the outbound half unless it is idle.
    #[inline]
    pub fn as_expanded(&self) -> Option<&Outbound> {
        match &self.0 {
            Form::Expanded(outbound, _) => Some(outbound),
            Form::Idle(_) => None,
        }
    }

    /// Like [`CompactOutbound::as_expanded`], but returns a mutable reference.
    #[inline]
    pub fn as_expanded_mut(&mut self) -> Option<&mut Outbound> {
        match &mut self.0 {
            Form::Expanded(outbound, _) => Some(outbound),
            Form::Idle(_) => None,
        }
    }

    /// Compacts the outbound half if it has no output, unless it writes so often that it would soon
    /// be rebuilt. Returns whether it is now compacted. Collect its counters and flow-control
    /// credit first, because it is not compacted while it has any.
    pub fn compact_if_low_traffic(&mut self) -> bool {
        if let Form::Expanded(outbound, recent_writes) = &mut self.0
            && *recent_writes <= LOW_TRAFFIC_WRITES_MAX
            && let Some(idle) = Idle::take_from(outbound, *recent_writes)
        {
            self.0 = Form::Idle(idle);
        }
        self.as_expanded().is_none()
    }

    /// Frees the unused memory of a connection that has stopped writing. Call this periodically.
    pub fn compact_if_idle(&mut self, now_ms: u64) {
        if let Form::Expanded(outbound, recent_writes) = &mut self.0
            && now_ms >= outbound.last_sent_ms + PAUSE_MS
        {
            *recent_writes = 0;
            outbound.shrink_buffers();
            self.compact_if_low_traffic();
        }
    }

    /// See [`Outbound::handle`].
    #[inline]
    pub fn handle(&mut self, effect: Effect) {
        self.expand().handle(effect);
    }

    /// See [`Outbound::committed`].
    pub fn committed(&mut self, index: u64) {
        match &mut self.0 {
            Form::Expanded(outbound, _) => outbound.committed(index),
            Form::Idle(idle) => idle.committed = idle.committed.max(index),
        }
    }

    /// See [`Outbound::discard_waiting`].
    #[doc(hidden)]
    pub fn discard_waiting(&mut self) {
        if let Some(outbound) = self.as_expanded_mut() {
            outbound.discard_waiting();
        }
    }

    /// See [`Outbound::has_sent`].
    pub fn record_write(&mut self, now_ms: u64) {
        let (last_sent_ms, recent_writes) = match &mut self.0 {
            Form::Expanded(outbound, recent_writes) => (&mut outbound.last_sent_ms, recent_writes),
            Form::Idle(idle) => (&mut idle.last_sent_ms, &mut idle.recent_writes),
        };
        let is_after_pause = now_ms >= *last_sent_ms + PAUSE_MS;
        *recent_writes = if is_after_pause {
            1
        } else {
            recent_writes.saturating_add(1)
        };
        *last_sent_ms = now_ms;
    }

    /// See [`Outbound::flush`].
    pub fn flush(&mut self) {
        if let Some(outbound) = self.as_expanded_mut() {
            outbound.flush();
        }
    }

    /// See [`Outbound::hand_over`].
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        if let Some(outbound) = self.as_expanded_mut() {
            outbound.hand_over(sending);
        }
    }

    /// See [`Outbound::waits_for`].
    pub fn waits_for(&self) -> Option<u64> {
        self.as_expanded()?.waits_for()
    }

    /// See [`Outbound::take_credit`].
    pub fn take_credit(&mut self) -> u64 {
        self.as_expanded_mut().map_or(0, Outbound::take_credit)
    }

    /// See [`Outbound::pending_bytes`].
    pub fn pending_bytes(&self) -> usize {
        self.as_expanded().map_or(0, Outbound::pending_bytes)
    }
}

impl Idle {
    /// Takes the state of an idle connection. Returns `None`, and changes nothing, if it is busy.
    fn take_from(outbound: &mut Outbound, recent_writes: u8) -> Option<Self> {
        let is_output_sent = outbound.pending_bytes() == 0
            && outbound.responses.is_empty()
            && outbound.deliveries.is_empty();
        if !outbound.is_open() || !is_output_sent {
            return None;
        }

        let is_all_collected = outbound.requests.is_empty()
            && outbound.credit == 0
            && outbound.traffic == Traffic::default()
            && outbound.reasons.counts().is_empty();
        if !is_all_collected {
            return None;
        }

        let has_uncommon_state =
            outbound.aliases.is_some() || outbound.rights.is_some() || outbound.extras.is_some();
        Some(Self {
            committed: outbound.committed,
            answered: outbound.answered,
            last_sent_ms: outbound.last_sent_ms,
            uncommon: has_uncommon_state.then(|| {
                Box::new(UncommonState {
                    aliases: outbound.aliases.take(),
                    rights: outbound.rights.take(),
                    extras: outbound.extras.take(),
                })
            }),
            packet_bytes_max: outbound.packet_bytes_max,
            version: outbound.version,
            refused_before_5: outbound.refused_before_5,
            sends_reason_strings: outbound.sends_reason_strings,
            optional_codes: outbound.optional_codes,
            recent_writes,
        })
    }

    fn take_outbound(&mut self) -> Outbound {
        let uncommon = self.uncommon.take().map_or_default(|boxed| *boxed);
        Outbound {
            version: self.version,
            packet_bytes_max: self.packet_bytes_max,
            refused_before_5: self.refused_before_5,
            sends_reason_strings: self.sends_reason_strings,
            optional_codes: self.optional_codes,
            phase: Phase::Open,
            committed: self.committed,
            aliases: uncommon.aliases,
            rights: uncommon.rights,
            extras: uncommon.extras,
            answered: self.answered,
            ..Outbound::new(self.last_sent_ms)
        }
    }
}

/// The time without a write that counts as a pause.
const PAUSE_MS: u64 = 500;
/// A connection with more writes than this is compacted only after a pause. The limit is enough for
/// a client to connect, subscribe and exchange a few messages.
const LOW_TRAFFIC_WRITES_MAX: u8 = 8;
