//! Memory and disk alarms, and the flow control of publishers (ADR 0022).
//!
//! ```text
//! normal ──▶ growing backlogs are throttled ──▶ the causes are blocked ──▶ alarm: all are blocked
//! ```
//! The node throttles or blocks a publisher by not reading its socket. Invariant: a blocked
//! connection stays blocked until every alarm has cleared.
//!
//! To throttle a connection, the bytes that it publishes are *charged* to it. Each periodic check,
//! or *tick*, deducts a fixed amount, and the connection is not read while its charge exceeds that
//! amount.

mod held;
mod trim;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

use menzil_base::config::Settings;
use menzil_base::config::Watermark;
use menzil_base::rate_limit::RateLimiter;
use menzil_cluster::NodeId;
use menzil_core::{Pressure, Stage, Weights};
use menzil_model::Name;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::handoff_memory::HandoffMemory;
use crate::storage::commit_log::CommitQuota;
use trim::HeapTrimmer;

/// Why publishers are blocked. Each value is the alarm's bit in the set of raised alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// Over `memory_high_watermark`.
    Memory = 1,
    /// Under `disk_free_limit`.
    DiskLow = 2,
    /// The journal has no space for more messages.
    DiskFull = 4,
    /// A disk write has not completed for a second.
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

    /// The name of the alarm's resource in RabbitMQ.
    pub fn resource(self) -> &'static str {
        if self == Self::Memory {
            "memory"
        } else {
            "disk"
        }
    }

    /// The log messages for raising and for clearing the alarm.
    pub(crate) fn log_messages(self) -> (&'static str, &'static str) {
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

/// An alarm that does not block a publisher in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredAlarm {
    None = 0,
    Memory = Alarm::Memory as isize,
}

/// The bit in [`Alarms::raised`] that is set when too few replicas of a virtual host that this node
/// leads have disk space for a majority. It blocks publishers like [`Alarm::DiskLow`], but says
/// nothing about this node's disk.
pub(crate) const MAJORITY_DISK_LOW: u8 = 16;
/// The bits that mean a lack of disk space.
const LOW_ON_DISK_MASK: u8 = Alarm::DiskLow as u8 | Alarm::DiskFull as u8 | MAJORITY_DISK_LOW;

/// The alarms of a node.
pub struct Alarms {
    /// One bit for each raised alarm.
    pub(crate) raised: AtomicU8,
    pub(crate) is_near_limit: AtomicBool,
    pub(crate) is_memory_near_limit: AtomicBool,
    /// The unacknowledged deliveries that all clients may hold together; 0 means unlimited.
    pub(crate) unacked_max: AtomicU64,
    /// Whether some queues may be limited because of their waiting retries.
    pub(crate) limits_retries: AtomicBool,
    /// How many retries may wait on this node, or `u64::MAX` if its memory is not short.
    pub(crate) retry_budget: AtomicU64,
    /// Whether any connection may have bytes charged for throttling; see [`FlowControl`].
    pub(crate) has_throttled: AtomicBool,
    /// The input of all connections that a backlog blocks.
    pub(super) held_bytes: AtomicU64,
    /// The estimated memory that writing the checkpoints takes.
    pub(crate) checkpoint_bytes: AtomicU64,
    pub(crate) is_checkpointing: AtomicBool,
    /// Whether the doctor and the history are copying the figures of all queues, which takes less
    /// memory than a checkpoint.
    #[doc(hidden)]
    pub is_sampling: AtomicBool,
    /// The configured limits. The lock is held for a whole check, so that an older reading never
    /// overwrites a newer one.
    pub(crate) watermarks: Mutex<Watermarks>,
    /// Whether any shard throttles publishers, which a quota or another node can cause too.
    pub(crate) is_throttling: AtomicBool,
    /// How close this node is to its alarms.
    pub(crate) pressure: Mutex<Pressure>,
    /// The blocked backlogs of the last review.
    pub(crate) known_weights: Mutex<Weights>,
    /// The last report of each other node that is near its limit.
    pub(crate) replica_pressure: Mutex<BTreeMap<NodeId, ReplicaPressure>>,
    /// The stage that the disk of each member that is down or behind will have once it has caught up.
    pub(crate) estimated_disks: Mutex<BTreeMap<NodeId, Stage>>,
    /// Returns the size of a virtual host's SQLite file in a data directory. The crate that owns those
    /// files sets it.
    #[doc(hidden)]
    pub measure_collections: OnceLock<MeasureCollections>,
    /// These are dropped when the other nodes have applied this node's next report.
    pub(crate) report_waiters: Mutex<Vec<oneshot::Sender<()>>>,
    /// The number of snapshots that this node is sending.
    pub(crate) snapshot_count: AtomicU32,
    /// How many times publishers are charged for their journal records, to leave space for a snapshot
    /// that this node sends.
    pub(crate) own_charge_factor: AtomicU64,
    /// The highest such factor that another node has reported.
    pub(crate) reported_charge_factor: AtomicU64,
    /// About what the journal has written in the last tenth of a second.
    pub(crate) recently_written_bytes: AtomicU64,
    pub(crate) usage: Mutex<ResourceUsage>,
    /// Limits repeated log lines, such as those about connections that ended while blocked.
    pub log_limiter: RateLimiter,
}

type MeasureCollections = fn(&Path, &Name) -> u64;

/// What another node has reported about its disk and memory.
pub(crate) struct ReplicaPressure {
    pub(crate) pressure: Pressure,
    pub(crate) write_charge_factor: u64,
    pub(crate) retry_budget: Option<u64>,
    pub(crate) received_at: Instant,
}

impl Alarms {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            raised: AtomicU8::new(0),
            is_near_limit: AtomicBool::new(false),
            is_memory_near_limit: AtomicBool::new(false),
            unacked_max: AtomicU64::new(0),
            limits_retries: AtomicBool::new(false),
            retry_budget: AtomicU64::new(u64::MAX),
            has_throttled: AtomicBool::new(false),
            held_bytes: AtomicU64::new(0),
            checkpoint_bytes: AtomicU64::new(0),
            is_checkpointing: AtomicBool::new(false),
            is_sampling: AtomicBool::new(false),
            watermarks: Mutex::new(Watermarks::new(settings)),
            is_throttling: AtomicBool::new(false),
            pressure: Mutex::default(),
            known_weights: Mutex::default(),
            replica_pressure: Mutex::default(),
            estimated_disks: Mutex::default(),
            measure_collections: OnceLock::new(),
            report_waiters: Mutex::default(),
            snapshot_count: AtomicU32::new(0),
            own_charge_factor: AtomicU64::new(0),
            reported_charge_factor: AtomicU64::new(0),
            recently_written_bytes: AtomicU64::new(0),
            usage: Mutex::default(),
            log_limiter: RateLimiter::default(),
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

    /// Whether the disk lacks space.
    pub fn has_disk_alarm(&self) -> bool {
        self.is_raised(Alarm::DiskLow) || self.is_raised(Alarm::DiskFull)
    }

    /// Whether this node's own disk can take more messages.
    pub(crate) fn has_disk_space(&self) -> bool {
        !self.has_disk_alarm()
    }

    /// Whether a memory or disk watermark is exceeded.
    pub fn is_past_watermark(&self) -> bool {
        let watermarks = Alarm::Memory as u8 | Alarm::DiskLow as u8 | MAJORITY_DISK_LOW;
        self.raised.load(Ordering::Acquire) & watermarks != 0
    }

    /// Whether an alarm is raised that may last until queues are drained. A stall ends by itself.
    pub fn has_capacity_alarm(&self) -> bool {
        self.raised.load(Ordering::Acquire) & !(Alarm::DiskStalled as u8) != 0
    }

    /// Whether memory use or free disk space is near its watermark.
    pub fn is_near_limit(&self) -> bool {
        self.is_near_limit.load(Ordering::Relaxed)
    }

    /// Whether memory use is near its watermark, or above it.
    pub fn is_memory_near_limit(&self) -> bool {
        self.is_memory_near_limit.load(Ordering::Relaxed)
    }

    /// The most recent reading of memory and disk space.
    pub fn usage(&self) -> ResourceUsage {
        *self.usage.lock()
    }

    /// The reason that `connection.blocked` reports, if publishers are blocked.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        self.reason_except(IgnoredAlarm::None)
    }

    pub(crate) fn reason_except(&self, ignored: IgnoredAlarm) -> Option<&'static str> {
        // Load once, so that an alarm that replaces another is not missed.
        let raised = self.raised.load(Ordering::Acquire) & !(ignored as u8);
        let has = |alarm: Alarm| raised & alarm as u8 != 0;
        match (raised & LOW_ON_DISK_MASK != 0, has(Alarm::Memory)) {
            (true, true) => Some("low on disk & memory"),
            (true, false) => Some("low on disk"),
            (false, true) => Some("low on memory"),
            (false, false) => has(Alarm::DiskStalled).then_some("the disk does not answer"),
        }
    }

    /// Whether publishers are blocked for lack of disk space.
    pub(crate) fn is_low_on_disk(&self) -> bool {
        self.raised.load(Ordering::Acquire) & LOW_ON_DISK_MASK != 0
    }

    /// Marks the connection as a publisher, and blocks it if a watermark is exceeded.
    pub fn on_publish(&self, flow: &FlowControl) {
        flow.is_publisher.store(true, Ordering::Relaxed);
        if self.is_past_watermark() {
            flow.is_blocked.store(true, Ordering::Relaxed);
        }
    }

    /// How many times publishers are charged for their journal records.
    pub(crate) fn write_charge_factor(&self) -> u64 {
        let own = self.own_charge_factor.load(Ordering::Relaxed);
        own.max(self.reported_charge_factor.load(Ordering::Relaxed))
    }

    /// Charges the connection for bytes published to growing queues, which throttles it.
    pub(crate) fn charge_for_throttling(&self, flow: &FlowControl, bytes: u64) {
        if bytes > 0 {
            flow.charged_bytes
                .fetch_add(bytes.min(CHARGED_BYTES_MAX), Ordering::AcqRel);
            self.has_throttled.store(true, Ordering::Release);
        }
    }

    /// The reason why the connection is blocked, if it is. Only the connection's task may call
    /// this.
    ///
    /// A watermark alarm blocks only at the next publish, so a client that published earlier and
    /// now only consumes keeps running. A full or stalled disk blocks publishers at once, because
    /// the journal would have to refuse their messages.
    pub fn blocked_reason(&self, flow: &FlowControl) -> Option<&'static str> {
        let reason = match self.reason() {
            Some(reason) if self.blocks(flow) => Some(reason),
            _ => None,
        };
        flow.is_blocked.store(reason.is_some(), Ordering::Relaxed);
        reason
    }

    /// Whether the raised alarms apply to this connection now.
    fn blocks(&self, flow: &FlowControl) -> bool {
        if flow.is_blocked.load(Ordering::Relaxed) {
            return true;
        }
        let has_journal_alarm =
            self.is_raised(Alarm::DiskFull) || self.is_raised(Alarm::DiskStalled);
        has_journal_alarm && flow.is_publisher.load(Ordering::Relaxed)
    }

    /// The state of a connection in RabbitMQ's words.
    pub fn connection_state(&self, flow: &FlowControl) -> &'static str {
        if flow.is_held() {
            return "blocked";
        }
        match self.reason() {
            Some(_) if flow.is_blocked.load(Ordering::Relaxed) => "blocked",
            Some(_) => "blocking",
            None if flow.is_throttled() || flow.is_paused.load(Ordering::Relaxed) => "flow",
            None => "running",
        }
    }
}

/// The flow control state of one connection.
#[derive(Default)]
pub struct FlowControl {
    /// Whether the connection has published, so that alarms apply to it.
    pub is_publisher: AtomicBool,
    /// Whether the connection is in the list of publishers that wait for the journal to catch up.
    pub(crate) is_paused: AtomicBool,
    /// Whether an alarm blocks the connection.
    pub is_blocked: AtomicBool,
    /// Whether a backlog blocks the connection; see the module `held`.
    hold_state: AtomicU8,
    /// The connection's part of `Alarms::held_bytes`.
    held_bytes: AtomicU32,
    /// The bytes that were charged to the connection and have not been deducted yet.
    charged_bytes: AtomicU64,
    /// The connection's uncommitted bytes, which the commit log limits for fairness.
    pub commit_quota: CommitQuota,
}

impl FlowControl {
    pub fn is_throttled(&self) -> bool {
        self.charged_bytes.load(Ordering::Acquire) > THROTTLE_BYTES_PER_TICK
    }

    /// Whether the connection has kept publishing although it is throttled.
    pub fn is_far_beyond_rate(&self) -> bool {
        self.charged_bytes.load(Ordering::Acquire) > 4 * CHARGED_BYTES_MAX
    }

    /// Deducts `bytes` from the connection's charge. Returns true if it was throttled, and so must
    /// be woken.
    pub(crate) fn reduce_charge(&self, bytes: u64) -> bool {
        let deduct = |charged: u64| (charged > 0).then(|| charged.saturating_sub(bytes));
        let before = self
            .charged_bytes
            .try_update(Ordering::AcqRel, Ordering::Acquire, deduct);
        before.is_ok_and(|charged| charged > THROTTLE_BYTES_PER_TICK)
    }
}

/// At ten checks a second, a throttled connection may publish 1 MB a second.
pub(crate) const THROTTLE_BYTES_PER_TICK: u64 = 100_000;

/// Limits the throttling delay to five seconds, however large a message was.
const CHARGED_BYTES_MAX: u64 = 50 * THROTTLE_BYTES_PER_TICK;

/// Memory use, free disk space and their watermarks, in bytes. 0 if the system does not report a
/// value.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceUsage {
    pub memory_used: u64,
    pub memory_limit: u64,
    pub memory_total: u64,
    pub disk_free: u64,
    pub disk_free_limit: u64,
}

pub(crate) struct Watermarks {
    pub(crate) memory: Watermark,
    pub(crate) disk: Watermark,
    /// The limit to restore when disk monitoring is turned on again.
    suspended_disk_limit: Option<Watermark>,
    pub(crate) memory_total: u64,
    /// When to read the total memory again, because a container may be resized.
    pub(crate) memory_total_refresh_at: Instant,
    pub(crate) trimmer: HeapTrimmer,
    pub(crate) handoffs: HandoffMemory,
    /// Whether a backlog has been blocked since memory use came near the watermark.
    pub(crate) has_blocked_near_limit: bool,
    /// Whether a reading has been taken since the start.
    pub(crate) has_reading: bool,
}

impl Alarms {
    /// Turns disk monitoring on or off. Turning it off sets the limit to zero. Turning it on
    /// restores the limit, unless another was set meanwhile. Blocks the thread.
    pub fn set_disk_monitoring(&self, is_on: bool) {
        let off = Watermark::Absolute(0);
        let mut watermarks = self.watermarks.lock();
        if is_on {
            let suspended = watermarks.suspended_disk_limit.take();
            if let Some(limit) = suspended
                && watermarks.disk == off
            {
                watermarks.disk = limit;
            }
        } else if watermarks.disk != off {
            watermarks.suspended_disk_limit = Some(watermarks.disk);
            watermarks.disk = off;
        }
    }
}

impl Watermarks {
    fn new(settings: &Settings) -> Self {
        Self {
            memory: settings.memory_high_watermark,
            disk: settings.disk_free_limit,
            suspended_disk_limit: None,
            memory_total: 0,
            memory_total_refresh_at: Instant::now(),
            trimmer: HeapTrimmer::new(),
            handoffs: HandoffMemory::default(),
            has_blocked_near_limit: false,
            has_reading: false,
        }
    }
}
