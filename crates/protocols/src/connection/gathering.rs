//! Reads a rapid stream of small writes about once a millisecond instead of once per write.
//!
//! Each write to a sleeping reader costs both ends a wake-up, and each read causes its own replies.
//! Invariant: input waits only directly after a read, and for at most [`wait`]'s time. A client that
//! waits for replies would slow down, so gathering ends as soon as the input rate falls.

use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;

/// Decides after each read of a connection whether the next one waits.
pub(super) struct Gathering {
    /// When the current run of reads began.
    since: Instant,
    reads: u32,
    bytes: u32,
    /// `Some` while gathering: the run before it.
    before: Option<Run>,
    /// Reads to ignore after an attempt that failed.
    ignored: u16,
    /// Grows fourfold with each failed attempt.
    backoff: u16,
}

/// [`RUN_READS`] reads that did not wait.
#[derive(Clone, Copy)]
struct Run {
    bytes: u32,
    micros: u32,
}

impl Gathering {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            reads: 0,
            bytes: 0,
            before: None,
            ignored: 0,
            backoff: 0,
        }
    }

    /// Records a read. Returns whether to [`wait`] before the next.
    pub(super) fn after_read(&mut self, bytes: usize, now: impl FnOnce() -> Instant) -> bool {
        if self.ignored > 0 {
            self.ignored -= 1;
            if self.ignored == 0 {
                self.since = now();
            }
            return false;
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.reads += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        if self.before.is_none() && self.reads < RUN_READS {
            return false;
        }
        let now = now();
        let run = Run {
            bytes: self.bytes,
            micros: u32::try_from((now - self.since).as_micros()).unwrap_or(u32::MAX),
        };
        self.before = match self.before {
            None => run.is_rapid_and_small().then_some(run),
            Some(before) if self.reads < GATHERED_READS_MAX && before.gains(run, bytes) => {
                return true;
            }
            Some(_) if self.reads < GATHERED_READS_LEAST => {
                self.backoff = self.backoff.saturating_mul(4).max(BACKOFF_LEAST);
                self.ignored = self.backoff;
                None
            }
            Some(_) => {
                self.backoff = 0;
                None
            }
        };
        (self.since, self.reads, self.bytes) = (now, 0, 0);
        self.before.is_some()
    }
}

impl Run {
    fn is_rapid_and_small(self) -> bool {
        self.micros <= RUN_READS * INTERVAL_MICROS_MAX && self.bytes <= RUN_READS * READ_BYTES_MAX
    }

    /// Whether the last read was twice as long as before, at nine tenths of the rate or more.
    fn gains(self, gathered: Self, last_bytes: u32) -> bool {
        let product = |bytes: u32, micros: u32| u128::from(bytes) * u128::from(micros);
        last_bytes > 2 * self.bytes / RUN_READS
            && 10 * product(gathered.bytes, self.micros) >= 9 * product(self.bytes, gathered.micros)
    }
}

/// Returns when [`GATHERED_BYTES`] have arrived, or after the timer's next tick: 1 to 2 ms.
pub(super) async fn wait(socket: &TcpStream) {
    // Below this mark, arriving data wakes nobody. Lowering it reports what has arrived meanwhile.
    if menzil_heap::set_receive_low_water(socket.as_fd(), GATHERED_BYTES) {
        let _ = tokio::time::timeout(Duration::from_micros(50), socket.readable()).await;
        menzil_heap::set_receive_low_water(socket.as_fd(), 1);
    }
}

const RUN_READS: u32 = 32;
/// Of the reads of a run, on average.
const INTERVAL_MICROS_MAX: u32 = 250;
const READ_BYTES_MAX: u32 = 2048;
const GATHERED_BYTES: u16 = 16 << 10;
/// An attempt that ends sooner has failed.
const GATHERED_READS_LEAST: u32 = 4;
/// Then the rate without gathering is measured again.
const GATHERED_READS_MAX: u32 = 256;
const BACKOFF_LEAST: u16 = 32;

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// How many of 100,000 reads wait, if a client writes that many bytes at that interval and
    /// then waits for a reply after `window` writes.
    fn waits(bytes: usize, interval_micros: u64, window: u64) -> usize {
        let mut now = Instant::now();
        let (mut gathering, mut has_waited) = (Gathering::new(now), false);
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
            assert_eq!(waits(150, 50, window), 7, "window {window}");
        }
    }

    #[tokio::test]
    async fn a_single_byte_is_read_whether_it_arrives_during_a_wait_or_after_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 8];
        let ((), written) = tokio::join!(wait(&server), client.write_all(b"a"));
        written.unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 1);
        wait(&server).await;
        client.write_all(b"b").await.unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 1);
    }
}
