//! Reads a rapid stream of small writes about once a millisecond instead of once per write.
//!
//! Each write to a sleeping reader costs both ends a wake-up, and each read causes its own replies.
//!
//! To *gather* is to wait before a read. A *run* is a series of consecutive reads that are measured
//! together. A *pause* is an interval between two reads that exceeds [`INTERVAL_MICROS_MAX`], and a
//! *burst* is the reads between two pauses.
//!
//! Gathering would slow down a client that waits for replies, so it ends as soon as the input rate
//! falls below the *baseline*, the rate of a run without gathering. After each failed attempt, the
//! baseline is measured for longer. If a client writes in bursts, the baseline covers whole bursts
//! with their pauses, so that the next pause is not mistaken for a falling rate.
//!
//! Invariant: input is delayed only directly after a read, by one call of [`wait_for_more_input`].

use std::future::poll_fn;
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use menzil_base::transport::Writer;
use tokio::net::TcpStream;

/// Decides after each read of a connection whether the next one waits.
pub(super) struct ReadCoalescer {
    last_read: Instant,
    run: Run,
    /// The run without waits that gathering is compared with. It is empty unless reads are
    /// gathered.
    baseline: Run,
    /// How many reads are measured without gathering before the next attempt to gather.
    baseline_reads_min: u16,
    /// Whether this run began after a pause, and should therefore end after one.
    follows_pause: bool,
    /// The number of consecutive gathered reads that were at most twice the baseline's mean size.
    small_reads: u8,
}

/// Consecutive reads, of which all or none waited.
#[derive(Clone, Copy, Default)]
struct Run {
    reads: u16,
    /// The number of pauses in the run.
    pauses: u16,
    /// The total duration of the pauses.
    pause_micros: u32,
    bytes: u32,
    /// The duration of the whole run, including its pauses.
    micros: u32,
}

impl ReadCoalescer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_read: now,
            run: Run::default(),
            baseline: Run::default(),
            baseline_reads_min: RUN_READS_MIN,
            follows_pause: false,
            small_reads: 0,
        }
    }

    /// Records a read. Returns whether to [`wait_for_more_input`] before the next.
    pub(super) fn after_read(&mut self, bytes: usize, clock: impl FnOnce() -> Instant) -> bool {
        let now = clock();
        let interval = now - self.last_read;
        self.last_read = now;
        let micros = u32::try_from(interval.as_micros()).unwrap_or(u32::MAX);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let is_pause = micros > INTERVAL_MICROS_MAX;
        self.run.add(bytes, micros);

        if self.is_gathering() {
            if self.run.reads < GATHERED_READS_MAX && self.is_effective(bytes) {
                return true;
            }
            self.stop_gathering();
        } else if micros > PAUSE_MICROS_MAX {
            // The client was idle, so the run starts again.
            self.follows_pause = false;
        } else if is_pause && !self.follows_pause {
            // A burst begins, and the run starts again with it.
            self.follows_pause = true;
        } else {
            if !self.is_run_complete(is_pause) {
                return false;
            }
            // Setting the baseline starts gathering.
            if self.run.is_rapid_and_small() {
                self.baseline = self.run;
            }
            self.follows_pause = is_pause;
        }

        self.run = Run::default();
        self.small_reads = 0;
        self.is_gathering()
    }

    /// Discards the baseline, so that the next run measures a new one.
    fn stop_gathering(&mut self) {
        self.baseline_reads_min = self.next_baseline_reads_min();
        self.baseline = Run::default();
        self.follows_pause = false;
    }

    /// Whether the run is long enough for a baseline. A run that began with a burst is extended to
    /// the end of a burst.
    fn is_run_complete(&self, ends_with_pause: bool) -> bool {
        let reads_max = self.baseline_reads_min.saturating_add(BURST_READS_MAX);
        let is_in_burst = self.follows_pause && !ends_with_pause;
        let reads_needed = if is_in_burst {
            reads_max
        } else {
            self.baseline_reads_min
        };
        self.run.reads >= reads_needed
    }

    fn is_gathering(&self) -> bool {
        self.baseline.reads > 0
    }

    /// Records the size of a gathered read, and returns whether gathering still helps. It helps
    /// if reads are more than twice as large as in the baseline, and the input rate has not fallen.
    fn is_effective(&mut self, last_bytes: u32) -> bool {
        let baseline = self.baseline;
        let pause_micros = self.baseline.usual_pause_micros();
        let is_small = last_bytes <= 2 * baseline.bytes / u32::from(baseline.reads);
        self.small_reads = if is_small { self.small_reads + 1 } else { 0 };
        let has_bursts = pause_micros > 0;
        let small_reads_max = if has_bursts {
            SMALL_READS_MAX_IN_BURSTS
        } else {
            0
        };
        if self.small_reads > small_reads_max {
            return false;
        }

        let rate_percent_min = if has_bursts {
            RATE_PERCENT_MIN_IN_BURSTS
        } else {
            RATE_PERCENT_MIN
        };
        let micros = self
            .run
            .micros
            .saturating_sub(IGNORED_PAUSES * pause_micros);
        // Both rates are multiplied by both durations, which avoids a division.
        let rate = u128::from(self.run.bytes) * u128::from(baseline.micros);
        let baseline_rate = u128::from(baseline.bytes) * u128::from(micros);
        100 * rate >= rate_percent_min * baseline_rate
    }

    /// Returns how many reads to measure before the next attempt to gather. The number grows
    /// fourfold after a failed attempt, and shrinks after a successful one. With bursts, a failure
    /// takes longer to detect, so an attempt must last longer to count as a success.
    fn next_baseline_reads_min(&self) -> u16 {
        let (gathered_min, run_min) = match self.baseline.usual_pause_micros() {
            0 => (GATHERED_READS_MIN, RUN_READS_MIN),
            _ => (GATHERED_READS_MIN_IN_BURSTS, BURST_READS_MAX),
        };
        if self.run.reads < gathered_min {
            self.baseline_reads_min.saturating_mul(4)
        } else {
            (self.baseline_reads_min / 4).max(run_min)
        }
    }
}

impl Run {
    fn add(&mut self, bytes: u32, micros: u32) {
        self.reads += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.micros = self.micros.saturating_add(micros);
        if micros > INTERVAL_MICROS_MAX {
            self.pauses += 1;
            self.pause_micros = self.pause_micros.saturating_add(micros);
        }
    }

    fn is_rapid_and_small(self) -> bool {
        let reads = u32::from(self.reads);
        self.micros <= reads * INTERVAL_MICROS_MAX && self.bytes <= reads * READ_BYTES_MAX
    }

    /// The mean pause if the client writes in bursts, and otherwise 0. Pauses must take at least a
    /// quarter of the time. They must also be rare, because a client that pauses after every few
    /// writes is probably waiting for replies.
    fn usual_pause_micros(self) -> u32 {
        let has_long_pauses = self.pause_micros >= self.micros / 4;
        let has_long_bursts = self.pauses <= self.reads / BURST_READS_MIN;
        if !has_long_pauses || !has_long_bursts {
            return 0;
        }
        self.pause_micros
            .checked_div(self.pauses.into())
            .unwrap_or(0)
    }
}

/// Returns when [`GATHERED_BYTES`] have arrived, or after the timer's next tick: 1 to 2 ms.
pub(super) async fn wait_for_more_input(stream: &Writer) {
    match stream {
        Writer::Socket { socket, .. } => wait_for_socket(socket.as_ref()).await,
        Writer::Tunnel(substream) => {
            let arrived = poll_fn(|cx| substream.poll_buffered(cx, GATHERED_BYTES.into()));
            let _ = tokio::time::timeout(WAIT, arrived).await;
        }
    }
}

async fn wait_for_socket(socket: &TcpStream) {
    // The kernel does not wake the reader until the socket's low-water mark (`SO_RCVLOWAT`) is
    // reached. Restoring the default of 1 byte reports the data that has arrived meanwhile.
    if menzil_heap::set_receive_low_water(socket.as_fd(), GATHERED_BYTES) {
        let _ = tokio::time::timeout(WAIT, socket.readable()).await;
        menzil_heap::set_receive_low_water(socket.as_fd(), 1);
    }
}

/// The wait before a gathered read. The timer rounds it up to its next tick.
const WAIT: Duration = Duration::from_micros(50);
const RUN_READS_MIN: u16 = 32;
/// Gathering starts only if a run's mean interval and mean read size are within these limits.
const INTERVAL_MICROS_MAX: u32 = 250;
const READ_BYTES_MAX: u32 = 2048;
/// After a longer pause the client was idle, and the run starts again.
const PAUSE_MICROS_MAX: u32 = 100_000;
/// The fewest reads between two pauses, on average, that count as a burst.
const BURST_READS_MIN: u16 = 16;
/// A run is extended by at most this many reads to reach the end of a burst.
const BURST_READS_MAX: u16 = 512;
/// Gathering ends if the input rate falls below this share of the baseline's rate.
const RATE_PERCENT_MIN: u128 = 90;
/// With bursts, this many pauses are left out when the input rate is calculated.
const IGNORED_PAUSES: u32 = 2;
/// The required share is higher with bursts, to make up for [`IGNORED_PAUSES`].
const RATE_PERCENT_MIN_IN_BURSTS: u128 = 95;
/// With bursts, gathering tolerates this many small reads in a row.
const SMALL_READS_MAX_IN_BURSTS: u8 = 2;
/// A wait ends early when this much input has arrived.
const GATHERED_BYTES: u16 = 16 << 10;
/// An attempt to gather has failed if it ends after fewer reads.
const GATHERED_READS_MIN: u16 = 4;
const GATHERED_READS_MIN_IN_BURSTS: u16 = 128;
/// After this many gathered reads, the rate without gathering is measured again.
const GATHERED_READS_MAX: u16 = 256;

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// How many of 100,000 reads wait, if a client writes that many bytes at that interval and
    /// then waits for a reply after `window` writes.
    fn waits(bytes: usize, interval_micros: u64, window: u64) -> usize {
        let mut now = Instant::now();
        let mut gathering = ReadCoalescer::new(now);
        let mut has_waited = false;
        let read = |_: &u32| {
            let micros = if has_waited { 1100 } else { interval_micros };
            let writes = (micros / interval_micros).min(window);
            now += Duration::from_micros(micros);
            has_waited = gathering.after_read(bytes * usize::try_from(writes).unwrap(), || now);
            has_waited
        };
        (0..100_000).filter(read).count()
    }

    #[test]
    fn a_rapid_stream_of_small_writes_is_gathered() {
        assert!(waits(150, 50, 1000) > 88_000);
    }

    #[test]
    fn slow_or_large_writes_never_wait() {
        assert_eq!(waits(150, 1000, 1000), 0);
        assert_eq!(waits(150, 251, 1000), 0);
        assert_eq!(waits(4096, 50, 1000), 0);
    }

    #[test]
    fn a_client_that_waits_for_replies_is_rarely_delayed() {
        for window in [1, 2, 10, 19] {
            assert_eq!(waits(150, 50, window), 6, "window {window}");
        }
    }

    /// Runs a client that makes 300 writes of 50 bytes, 10 µs apart, and then pauses. If
    /// `awaits_reply`, the pause begins only when all of them are read. Returns the number of reads
    /// and the microseconds that 2,000 such bursts take.
    fn bursts(pause_micros: u64, awaits_reply: bool) -> (u64, u64) {
        let start = Instant::now();
        let mut gathering = ReadCoalescer::new(start);
        let mut now = 0;
        let mut next_write = 0;
        let mut written = 0;
        let mut reads = 0;
        while written < 300 * 2000 {
            now = next_write.max(now);
            let before = written;
            while next_write <= now {
                written += 1;
                next_write += 10;
                if written % 300 == 0 {
                    next_write = if awaits_reply { now } else { next_write } + pause_micros;
                }
            }
            reads += 1;
            let at = start + Duration::from_micros(now);
            if gathering.after_read(50 * (written - before), || at) {
                now += 1400;
            }
        }
        (reads, now)
    }

    #[test]
    fn bursts_of_small_writes_are_gathered() {
        for pause_micros in [1500, 3000, 6000, 30_000] {
            let (reads, _) = bursts(pause_micros, false);
            assert!(
                reads < 300 * 2000 / 8,
                "{reads} reads with pauses of {pause_micros}"
            );
        }
    }

    #[test]
    fn a_client_that_awaits_a_reply_after_each_burst_keeps_its_rate() {
        for pause_micros in [300, 500, 1500, 3000, 6000] {
            let (_, micros) = bursts(pause_micros, true);
            let ungathered = 2000 * (3000 + pause_micros);
            assert!(
                92 * micros <= 100 * ungathered,
                "{micros} with pauses of {pause_micros}"
            );
        }
    }

    #[tokio::test]
    async fn a_single_byte_is_read_whether_it_arrives_during_a_wait_or_after_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 8];
        let ((), written) = tokio::join!(wait_for_socket(&server), client.write_all(b"a"));
        written.unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 1);
        wait_for_socket(&server).await;
        client.write_all(b"b").await.unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 1);
    }
}
