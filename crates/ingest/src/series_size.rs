//! Caches the disk space of each collection's series, because SQLite must read them to measure it.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use menzil_documents::series::Series;
use menzil_documents::sink::Sink;
use menzil_model::CollectionName;
use parking_lot::Mutex;

/// A size is kept for this many times as long as its measurement took.
const KEEP_FACTOR: u32 = 30;

/// How long a caller waits for new sizes.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The size of one collection's series. Clones share it.
#[derive(Clone, Default)]
pub struct SeriesSize(Arc<Mutex<Measurement>>);

#[derive(Default)]
struct Measurement {
    bytes: Option<u64>,
    expires_at: Option<Instant>,
    is_running: bool,
}

impl SeriesSize {
    /// Returns the result of the last measurement, or `None` if there was none or it failed.
    pub fn bytes(&self) -> Option<u64> {
        self.0.lock().bytes
    }

    /// Measures the outdated sizes in the background, and blocks the thread briefly for the results.
    pub fn refresh(sink: Arc<dyn Sink>, mut sizes: Vec<(CollectionName, Self)>) {
        sizes.retain(|(_, size)| size.begin_if_outdated());
        if sizes.is_empty() {
            return;
        }
        let (running, finished) = mpsc::channel::<()>();
        crate::feeder::spawn("series-size", move || {
            for (name, size) in sizes {
                size.measure(&*sink, &name);
            }
            drop(running);
        });
        // After a timeout, the caller gets the earlier sizes.
        let _ = finished.recv_timeout(WAIT_MAX);
    }

    fn begin_if_outdated(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = !last.is_running && last.expires_at.is_none_or(|at| at <= Instant::now());
        last.is_running |= is_due;
        is_due
    }

    fn measure(&self, sink: &dyn Sink, name: &CollectionName) {
        let began = Instant::now();
        let bytes = sink
            .database()
            .and_then(|database| Series::new(database, name).measure_bytes());
        *self.0.lock() = Measurement {
            bytes: bytes.ok(),
            expires_at: Some(began + began.elapsed() * KEEP_FACTOR),
            is_running: false,
        };
    }
}
