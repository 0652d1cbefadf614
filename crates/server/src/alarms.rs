//! Memory and disk: when they run short, and which publishers wait for it (ADR 0022).
//!
//! ```text
//! ample ──▶ tight: who publishes to growing queues is slowed ──▶ alarm: who publishes is blocked
//! ```
//! Both are done by not reading a socket. Invariant: a connection that is blocked stays so until
//! no alarm at all is left.

pub(crate) mod body_cache;
pub(crate) mod journal;
pub(crate) mod machine;
mod trim;
mod uncommitted;
pub(crate) mod vigil;
pub(crate) mod watermarks;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::config::Settings;
use crate::driver::Node;
use crate::driver::link::Link;
use crate::log;
use crate::ration::Ration;
use watermarks::{Reading, Watermarks};

/// Why publishers are blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alarm {
    /// Over `memory_high_watermark`.
    Memory = 1,
    /// Under `disk_free_limit`.
    DiskLow = 2,
    /// The journal has no room for more messages.
    DiskFull = 4,
    /// The disk has not answered for a while.
    DiskStalled = 8,
}

impl Alarm {
    pub(crate) const ALL: [Self; 4] = [
        Self::Memory,
        Self::DiskLow,
        Self::DiskFull,
        Self::DiskStalled,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::DiskLow => "disk_low",
            Self::DiskFull => "disk_full",
            Self::DiskStalled => "disk_stalled",
        }
    }

    /// As RabbitMQ knows it.
    pub(crate) fn resource(self) -> &'static str {
        if self == Self::Memory {
            "memory"
        } else {
            "disk"
        }
    }

    /// What the log says when it begins and ends.
    fn lines(self) -> (&'static str, &'static str) {
        match self {
            Self::Memory => (
                "memory is over memory_high_watermark: publishers wait, consumers go on",
                "memory is under its watermark again",
            ),
            Self::DiskLow => (
                "free space is under disk_free_limit: publishers wait, consumers go on",
                "free space is over its limit again",
            ),
            Self::DiskFull => (
                "the disk is full: publishers wait, consumers go on; free some space",
                "the disk has room again",
            ),
            Self::DiskStalled => (
                "the disk stalls: a write takes longer than a second; publishers wait",
                "the disk answers again",
            ),
        }
    }
}

/// The alarms of a node.
pub(crate) struct Alarms {
    /// A bit for each.
    raised: AtomicU8,
    is_tight: AtomicBool,
    /// A connection may owe something; see [`Pace`].
    has_debtors: AtomicBool,
    /// Held for a whole look, so that an older one never has the last word.
    watermarks: Mutex<Watermarks>,
    reading: Mutex<Reading>,
    /// Of connections that ended while they were blocked.
    lines: Ration,
}

impl Alarms {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            raised: AtomicU8::new(0),
            is_tight: AtomicBool::new(false),
            has_debtors: AtomicBool::new(false),
            watermarks: Mutex::new(Watermarks::new(settings)),
            reading: Mutex::default(),
            lines: Ration::default(),
        }
    }

    pub(crate) fn is_raised(&self, alarm: Alarm) -> bool {
        self.raised.load(Ordering::Acquire) & alarm as u8 != 0
    }

    pub(crate) fn raised(&self) -> impl Iterator<Item = Alarm> {
        Alarm::ALL
            .into_iter()
            .filter(|alarm| self.is_raised(*alarm))
    }

    /// Whether the disk lacks room.
    pub(crate) fn is_disk_raised(&self) -> bool {
        self.is_raised(Alarm::DiskLow) || self.is_raised(Alarm::DiskFull)
    }

    /// Whether a watermark is passed.
    pub(crate) fn is_past_watermark(&self) -> bool {
        self.is_raised(Alarm::Memory) || self.is_raised(Alarm::DiskLow)
    }

    /// Whether one stands that may last until queues are drained; a stall ends by itself.
    pub(crate) fn needs_consumers(&self) -> bool {
        self.raised.load(Ordering::Acquire) & !(Alarm::DiskStalled as u8) != 0
    }

    /// Whether a watermark is near.
    pub(crate) fn is_tight(&self) -> bool {
        self.is_tight.load(Ordering::Relaxed)
    }

    /// As of the last look.
    pub(crate) fn reading(&self) -> Reading {
        *self.reading.lock()
    }

    /// Why publishers are not read, as `connection.blocked` says it.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        // One load, lest an alarm that takes another's place go unseen.
        let raised = self.raised.load(Ordering::Acquire);
        let has = |alarm: Alarm| raised & alarm as u8 != 0;
        match (
            has(Alarm::DiskLow) || has(Alarm::DiskFull),
            has(Alarm::Memory),
        ) {
            (true, true) => Some("low on disk & memory"),
            (true, false) => Some("low on disk"),
            (false, true) => Some("low on memory"),
            (false, false) => has(Alarm::DiskStalled).then_some("the disk does not answer"),
        }
    }

    /// The connection publishes: past a watermark it is blocked for that.
    pub(crate) fn catch(&self, link: &Link) {
        link.publisher.store(true, Ordering::Relaxed);
        if self.is_past_watermark() {
            link.pace.is_blocked.store(true, Ordering::Relaxed);
        }
    }

    /// The connection published that much to queues that grow.
    pub(crate) fn charge(&self, link: &Link, bytes: u64) {
        if bytes > 0 {
            link.pace
                .owed_bytes
                .fetch_add(bytes.min(OWED_BYTES_MAX), Ordering::AcqRel);
            self.has_debtors.store(true, Ordering::Release);
        }
    }

    /// Why the connection is blocked, if it is. For its own task.
    ///
    /// A watermark waits for the next publish, so that who published once and only consumes now
    /// goes on. The journal cannot wait: what is read, it would have to refuse.
    pub(crate) fn blocks(&self, link: &Link) -> Option<&'static str> {
        let is_urgent = || self.is_raised(Alarm::DiskFull) || self.is_raised(Alarm::DiskStalled);
        let reason = self.reason().filter(|_| {
            link.pace.is_blocked.load(Ordering::Relaxed)
                || is_urgent() && link.publisher.load(Ordering::Relaxed)
        });
        link.pace
            .is_blocked
            .store(reason.is_some(), Ordering::Relaxed);
        reason
    }

    /// The state of a connection in RabbitMQ's words.
    pub(crate) fn state_of(&self, link: &Link) -> &'static str {
        match self.reason() {
            Some(_) if link.pace.is_blocked.load(Ordering::Relaxed) => "blocked",
            Some(_) => "blocking",
            None if link.pace.is_slowed() || link.held_back.load(Ordering::Relaxed) => "flow",
            None => "running",
        }
    }
}

/// Says of alarms whether they stand, and tells the log, the event exchange and the connections
/// of what is new.
fn set(node: &Node, mut alarms: [(Alarm, bool, &[log::Field<'_>]); 2]) {
    // No gap where one takes the other's place.
    alarms.sort_by_key(|(_, stands, _)| !stands);
    for (alarm, stands, fields) in alarms {
        if node.alarms.is_raised(alarm) == stands {
            continue;
        }
        let (begins, ends) = alarm.lines();
        let event = if stands {
            node.alarms.raised.fetch_or(alarm as u8, Ordering::AcqRel);
            log::error(begins, fields);
            "alarm.set"
        } else {
            node.alarms
                .raised
                .fetch_and(!(alarm as u8), Ordering::AcqRel);
            log::info(ends, &[]);
            "alarm.cleared"
        };
        node.events.raise(
            event,
            &[("source", &alarm.resource()), ("name", &alarm.name())],
        );
        for link in node.links.lock().values() {
            link.wake.notify_one();
        }
    }
}

/// How one connection is held to what the node can take.
#[derive(Default)]
pub(crate) struct Pace {
    is_blocked: AtomicBool,
    /// What it published to growing queues and has not waited for yet.
    owed_bytes: AtomicU64,
}

impl Pace {
    pub(crate) fn is_slowed(&self) -> bool {
        self.owed_bytes.load(Ordering::Acquire) > BYTES_PER_LOOK
    }

    /// Time has passed. True where the connection may have waited for that.
    fn forgive(&self, bytes: u64) -> bool {
        let less = |owed: u64| (owed > 0).then(|| owed.saturating_sub(bytes));
        let before = self
            .owed_bytes
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, less);
        before.is_ok_and(|owed| owed > BYTES_PER_LOOK)
    }
}

/// With ten looks a second, what a slowed connection may add is 1 MB a second.
const BYTES_PER_LOOK: u64 = 100_000;

/// Five seconds, however large a message was.
const OWED_BYTES_MAX: u64 = 50 * BYTES_PER_LOOK;
