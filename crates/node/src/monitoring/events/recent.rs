//! Copies of the latest events of a virtual host, which viewers poll (ADR 0042).
//!
//! Invariant: a viewer gets every event after its position, or is told that some may be missing.

use std::collections::VecDeque;

use menzil_base::entropy::entropy;
use menzil_core::Notice;
use menzil_model::{Name, Table};

const BYTES_MAX: usize = 16 << 20;
const AGE_MS_MAX: u64 = 60_000;

pub struct RecentEvents {
    /// The number of the next event. Numbers start at a random value, so that a viewer's position
    /// from another buffer is recognized as out of range.
    next_number: u64,
    events: VecDeque<RecentEvent>,
    bytes: usize,
}

#[derive(Clone)]
pub struct RecentEvent {
    pub routing_key: Name,
    pub headers: Table,
    time_ms: u64,
    bytes: usize,
}

pub struct EventPage {
    pub events: Vec<RecentEvent>,
    pub next_position: u64,
    /// Whether events after the requested position may be missing.
    pub has_gap: bool,
}

impl Default for RecentEvents {
    fn default() -> Self {
        Self {
            next_number: (entropy() >> u64::BITS) as u64,
            events: VecDeque::new(),
            bytes: 0,
        }
    }
}

impl RecentEvents {
    pub(crate) fn push(&mut self, now_ms: u64, notice: &Notice) {
        self.next_number = self.next_number.wrapping_add(1);
        self.bytes += notice.bytes();
        self.events.push_back(RecentEvent {
            routing_key: notice.routing_key.clone(),
            headers: notice.headers.clone().build(),
            time_ms: now_ms,
            bytes: notice.bytes(),
        });
        self.trim(now_ms);
    }

    /// Returns the events from a position on. Without a position, it starts at the next event.
    pub fn read(&mut self, now_ms: u64, position: Option<u64>) -> EventPage {
        self.trim(now_ms);
        let unread = position.map_or(0, |position| self.next_number.wrapping_sub(position));
        let unread = usize::try_from(unread).unwrap_or(usize::MAX);
        let first = self.events.len().saturating_sub(unread);
        EventPage {
            events: self.events.range(first..).cloned().collect(),
            next_position: self.next_number,
            has_gap: unread > self.events.len(),
        }
    }

    fn trim(&mut self, now_ms: u64) {
        while let Some(oldest) = self.events.front()
            && (self.bytes > BYTES_MAX || now_ms.saturating_sub(oldest.time_ms) > AGE_MS_MAX)
        {
            self.bytes -= oldest.bytes;
            self.events.pop_front();
        }
    }
}
