//! The retry policy that every request follows.
//!
//! Only [`ErrorKind::Unavailable`] is retried. Every request is safe to repeat, because it writes
//! or deletes whole objects.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::environment::Environment;
use crate::{Error, ErrorKind};

/// How long a request is retried after its first failure.
const PATIENCE: Duration = Duration::from_mins(5);
/// The patience with an endpoint that has never answered, whose address may be mistyped.
const FIRST_CONTACT_PATIENCE: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const RETRY_AFTER_MAX: Duration = Duration::from_mins(1);
const CHECK_CANCEL_EVERY: Duration = Duration::from_millis(50);
const NOTIFY_EVERY: Duration = Duration::from_secs(10);

type Observer = dyn Fn(&str) + Send + Sync;

#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) patience: Duration,
    attempts_max: u32,
    pub(crate) cancellations: Vec<Arc<dyn Fn() -> bool + Send + Sync>>,
    pub(crate) observer: Option<Arc<Observer>>,
    pub(crate) retries: Arc<Retries>,
}

/// The retries of a store and its clones.
#[derive(Default)]
pub struct Retries {
    /// The last error of each thread's request, until that request ends.
    errors: Mutex<HashMap<ThreadId, Error>>,
    count: AtomicU64,
    notified_at: Mutex<Option<Instant>>,
}

/// The pauses between attempts, which double up to a limit.
#[derive(Default)]
pub struct Backoff {
    pause: Duration,
}

impl Policy {
    pub(crate) fn new(environment: &Environment) -> Result<Self, Error> {
        let attempts_max = environment
            .get("AWS_MAX_ATTEMPTS")
            .map_or(Ok(u32::MAX), str::parse)
            .map_err(|_| Error::refused("AWS_MAX_ATTEMPTS is malformed; set it to a number"))?;
        Ok(Self {
            patience: PATIENCE,
            attempts_max,
            cancellations: Vec::new(),
            observer: None,
            retries: Arc::default(),
        })
    }

    /// Repeats `attempt` after temporary errors, and returns its last result.
    pub(crate) fn run<T>(&self, mut attempt: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        let mut result = attempt();
        let since = Instant::now();
        let thread = thread::current().id();
        let mut backoff = Backoff::default();
        for _ in 1..self.attempts_max {
            let Err(error) = &result else { break };
            let time_left = self.patience_with(error).saturating_sub(since.elapsed());
            let requested_pause = error.retry_after.min(RETRY_AFTER_MAX);
            if time_left <= requested_pause || self.is_cancelled() {
                break;
            }
            self.retries.errors.lock().insert(thread, error.clone());
            self.retries.count.fetch_add(1, Ordering::Relaxed);
            self.notify(error, time_left);
            if !backoff.wait(requested_pause, || self.is_cancelled()) {
                break;
            }
            result = attempt();
        }
        self.retries.errors.lock().remove(&thread);
        result
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancellations.iter().any(|is_cancelled| is_cancelled())
    }

    fn patience_with(&self, error: &Error) -> Duration {
        if error.kind != ErrorKind::Unavailable {
            Duration::ZERO
        } else if error.is_first_contact {
            self.patience.min(FIRST_CONTACT_PATIENCE)
        } else {
            self.patience
        }
    }

    fn notify(&self, error: &Error, time_left: Duration) {
        let Some(observer) = &self.observer else {
            return;
        };
        let mut notified_at = self.retries.notified_at.lock();
        if notified_at.is_none_or(|at| at.elapsed() >= NOTIFY_EVERY) {
            *notified_at = Some(Instant::now());
            drop(notified_at);
            let seconds = time_left.as_millis().div_ceil(1000);
            observer(&format!("{error}; retrying for up to {seconds} seconds"));
        }
    }
}

impl Retries {
    /// The error of a request that is being retried now.
    pub fn error(&self) -> Option<String> {
        self.errors.lock().values().next().map(Error::to_string)
    }

    /// The number of failed attempts that were retried.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

impl Backoff {
    /// Waits before the next attempt, at least for the store's `retry_after`. Returns false if the
    /// wait was cancelled.
    pub fn wait(&mut self, retry_after: Duration, is_cancelled: impl Fn() -> bool) -> bool {
        let until = Instant::now() + self.next_pause(retry_after);
        while !is_cancelled() {
            let Some(time_left) = until.checked_duration_since(Instant::now()) else {
                return true;
            };
            thread::sleep(time_left.min(CHECK_CANCEL_EVERY));
        }
        false
    }

    /// The random part keeps requests that failed together from being repeated together.
    pub(crate) fn next_pause(&mut self, retry_after: Duration) -> Duration {
        self.pause = (self.pause * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let half = self.pause / 2;
        half.max(retry_after.min(RETRY_AFTER_MAX)) + half.mul_f64(fastrand::f64())
    }
}
