//! Memory and disk alarms, and the flow control of publishers (ADR 0022).
//!
//! ```text
//! normal ──▶ near a limit: publishers to growing queues are throttled ──▶ alarm: publishers block
//! ```
//! Both work by not reading a socket. Invariant: a blocked connection stays blocked until every
//! alarm has cleared.

mod trim;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Instant;

use menzil_base::config::Settings;
use menzil_base::config::Watermark;
use menzil_base::rate_limit::RateLimiter;
use parking_lot::Mutex;

use trim::Trimmer;

/// Why publishers are blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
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
    pub const ALL: [Self; 4] = [
        Self::Memory,
        Self::DiskLow,
        Self::DiskFull,
        Self::DiskStalled,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::DiskLow => "disk_low",
            Self::DiskFull => "disk_full",
            Self::DiskStalled => "disk_stalled",
        }
    }

    /// As RabbitMQ knows it.
    pub fn resource(self) -> &'static str {
        if self == Self::Memory {
            "memory"
        } else {
            "disk"
        }
    }

    /// What the log says when it begins and ends.
    pub(crate) fn lines(self) -> (&'static str, &'static str) {
        match self {
            Self::Memory => (
                "memory alarm raised: usage is above memory_high_watermark; publishers are \
                 blocked, consumers continue",
                "memory alarm cleared",
            ),
            Self::DiskLow => (
                "disk alarm raised: free space is below disk_free_limit; publishers are blocked, \
                 consumers continue",
                "disk alarm cleared: free space is above disk_free_limit",
            ),
            Self::DiskFull => (
                "the disk is full: publishers are blocked, consumers continue; free some space",
                "the disk is no longer full",
            ),
            Self::DiskStalled => (
                "the disk is stalled: a write is taking longer than a second; publishers are \
                 blocked",
                "the disk is no longer stalled",
            ),
        }
    }
}

/// The bit in [`Alarms::raised`] for a virtual host led here whose majority lacks disk space. It
/// blocks like [`Alarm::DiskLow`], but says nothing about this node's disk.
pub(crate) const MAJORITY_DISK_LOW: u8 = 16;

/// The alarms of a node.
pub struct Alarms {
    /// A bit for each.
    pub(crate) raised: AtomicU8,
    pub(crate) is_tight: AtomicBool,
    /// A connection may owe something; see [`Flow`].
    pub(crate) has_debtors: AtomicBool,
    /// Held for a whole look, so that an older one never has the last word.
    pub(crate) watermarks: Mutex<Watermarks>,
    pub(crate) reading: Mutex<Reading>,
    /// Of connections that ended while they were blocked.
    pub lines: RateLimiter,
}

impl Alarms {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            raised: AtomicU8::new(0),
            is_tight: AtomicBool::new(false),
            has_debtors: AtomicBool::new(false),
            watermarks: Mutex::new(Watermarks::new(settings)),
            reading: Mutex::default(),
            lines: RateLimiter::default(),
        }
    }

    pub fn is_raised(&self, alarm: Alarm) -> bool {
        self.raised.load(Ordering::Acquire) & alarm as u8 != 0
    }

    pub fn raised(&self) -> impl Iterator<Item = Alarm> {
        Alarm::ALL
            .into_iter()
            .filter(|alarm| self.is_raised(*alarm))
    }

    /// Whether the disk lacks room.
    pub fn is_disk_raised(&self) -> bool {
        self.is_raised(Alarm::DiskLow) || self.is_raised(Alarm::DiskFull)
    }

    /// Whether this node's own disk can take more messages.
    pub(crate) fn has_disk_room(&self) -> bool {
        !self.is_disk_raised()
    }

    /// Whether a watermark is passed.
    pub fn is_past_watermark(&self) -> bool {
        let watermarks = Alarm::Memory as u8 | Alarm::DiskLow as u8 | MAJORITY_DISK_LOW;
        self.raised.load(Ordering::Acquire) & watermarks != 0
    }

    /// Whether one stands that may last until queues are drained; a stall ends by itself.
    pub fn needs_consumers(&self) -> bool {
        self.raised.load(Ordering::Acquire) & !(Alarm::DiskStalled as u8) != 0
    }

    /// Whether a watermark is near.
    pub fn is_tight(&self) -> bool {
        self.is_tight.load(Ordering::Relaxed)
    }

    /// As of the last look.
    pub fn reading(&self) -> Reading {
        *self.reading.lock()
    }

    /// Why publishers are not read, as `connection.blocked` says it.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        // One load, lest an alarm that takes another's place go unseen.
        let raised = self.raised.load(Ordering::Acquire);
        let has = |alarm: Alarm| raised & alarm as u8 != 0;
        match (
            has(Alarm::DiskLow) || has(Alarm::DiskFull) || raised & MAJORITY_DISK_LOW != 0,
            has(Alarm::Memory),
        ) {
            (true, true) => Some("low on disk & memory"),
            (true, false) => Some("low on disk"),
            (false, true) => Some("low on memory"),
            (false, false) => has(Alarm::DiskStalled).then_some("the disk does not answer"),
        }
    }

    /// The connection publishes: past a watermark it is blocked for that.
    pub fn catch(&self, flow: &Flow) {
        flow.publisher.store(true, Ordering::Relaxed);
        if self.is_past_watermark() {
            flow.is_blocked.store(true, Ordering::Relaxed);
        }
    }

    /// The connection published that much to queues that grow.
    pub(crate) fn charge(&self, flow: &Flow, bytes: u64) {
        if bytes > 0 {
            flow.owed_bytes
                .fetch_add(bytes.min(OWED_BYTES_MAX), Ordering::AcqRel);
            self.has_debtors.store(true, Ordering::Release);
        }
    }

    /// Why the connection is blocked, if it is. For its own task.
    ///
    /// A watermark waits for the next publish, so that who published once and only consumes now
    /// goes on. The journal cannot wait: what is read, it would have to refuse.
    pub fn blocks(&self, flow: &Flow) -> Option<&'static str> {
        let is_urgent = || self.is_raised(Alarm::DiskFull) || self.is_raised(Alarm::DiskStalled);
        let reason = self.reason().filter(|_| {
            flow.is_blocked.load(Ordering::Relaxed)
                || is_urgent() && flow.publisher.load(Ordering::Relaxed)
        });
        flow.is_blocked.store(reason.is_some(), Ordering::Relaxed);
        reason
    }

    /// The state of a connection in RabbitMQ's words.
    pub fn state_of(&self, flow: &Flow) -> &'static str {
        match self.reason() {
            Some(_) if flow.is_blocked.load(Ordering::Relaxed) => "blocked",
            Some(_) => "blocking",
            None if flow.is_slowed() || flow.held_back.load(Ordering::Relaxed) => "flow",
            None => "running",
        }
    }
}

/// The flow control state of one connection.
#[derive(Default)]
pub struct Flow {
    /// The connection has published, so alarms apply to it.
    pub publisher: AtomicBool,
    /// It is in the list of publishers that wait for the journal to catch up.
    pub(crate) held_back: AtomicBool,
    pub is_blocked: AtomicBool,
    /// What it published to growing queues and has not waited for yet.
    owed_bytes: AtomicU64,
}

impl Flow {
    pub fn is_slowed(&self) -> bool {
        self.owed_bytes.load(Ordering::Acquire) > BYTES_PER_LOOK
    }

    /// Time has passed. True where the connection may have waited for that.
    pub(crate) fn forgive(&self, bytes: u64) -> bool {
        let less = |owed: u64| (owed > 0).then(|| owed.saturating_sub(bytes));
        let before = self
            .owed_bytes
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, less);
        before.is_ok_and(|owed| owed > BYTES_PER_LOOK)
    }
}

/// With ten looks a second, what a slowed connection may add is 1 MB a second.
pub(crate) const BYTES_PER_LOOK: u64 = 100_000;

/// Five seconds, however large a message was.
const OWED_BYTES_MAX: u64 = 50 * BYTES_PER_LOOK;

/// What there is and where the watermarks lie, in bytes. 0 where the system does not tell.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    pub memory_used: u64,
    pub memory_limit: u64,
    pub memory_total: u64,
    pub disk_free: u64,
    pub disk_free_limit: u64,
}

pub(crate) struct Watermarks {
    pub(crate) memory: Watermark,
    pub(crate) disk: Watermark,
    pub(crate) memory_total: u64,
    /// When that is read again: a container may be resized.
    pub(crate) total_due: Instant,
    pub(crate) trimmer: Trimmer,
}

impl Watermarks {
    fn new(settings: &Settings) -> Self {
        Self {
            memory: settings.memory_high_watermark,
            disk: settings.disk_free_limit,
            memory_total: 0,
            total_due: Instant::now(),
            trimmer: Trimmer::new(),
        }
    }
}
