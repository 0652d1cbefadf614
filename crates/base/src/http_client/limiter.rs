//! Limits the number and duration of the requests to one authentication backend.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::RequestError;
use crate::config::Settings;
use crate::log;
use crate::login::LoginRefused;
use crate::rate_limit::RateLimiter;

pub(super) const CONCURRENT_REQUESTS_MAX: usize = 32;
pub(super) const TIMED_OUT: &str = "no response within auth_timeout_seconds";
/// The longest wait for a permit, in multiples of the timeout.
const WAIT_TIMEOUTS_MAX: usize = 6;

/// Runs the requests to an HTTP or LDAP server, and logs their failures.
pub struct RequestLimiter {
    backend: &'static str,
    /// The time limit of one request.
    pub timeout: Duration,
    permits: Semaphore,
    /// The number of successful requests so far.
    successes: AtomicUsize,
    warnings: RateLimiter,
    created_at: Instant,
}

impl RequestLimiter {
    /// Creates a limiter. `backend` is the backend's name in the log.
    pub fn new(backend: &'static str, settings: &Settings) -> Self {
        Self {
            backend,
            timeout: Duration::from_secs(settings.auth_timeout_seconds),
            permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            successes: AtomicUsize::new(0),
            warnings: RateLimiter::default(),
            created_at: Instant::now(),
        }
    }

    /// Runs a request once a permit is free. After a failure or timeout, the backend is reported as
    /// unreachable.
    pub async fn run<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, LoginRefused> {
        let outcome = Box::pin(self.run_with_permit(request)).await;
        outcome.map_err(|failure| {
            self.log_failure(&failure);
            LoginRefused::Unreachable
        })
    }

    async fn run_with_permit<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let (_permit, time_left) = self.acquire_permit().await.ok_or(TIMED_OUT)?;
        let response = timeout(time_left, request).await.map_err(|_| TIMED_OUT)??;
        self.successes.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }

    /// Waits for a permit, and returns it with the time left for the request. Returns `None` after
    /// a timeout.
    ///
    /// While other requests succeed, the server is only busy, so the wait is extended and the
    /// request gets its full timeout. Otherwise the wait counts against the timeout.
    async fn acquire_permit(&self) -> Option<(SemaphorePermit<'_>, Duration)> {
        // One future serves all rounds, so that the request keeps its place in the queue.
        let mut acquire = pin!(self.permits.acquire());
        for _ in 0..WAIT_TIMEOUTS_MAX {
            let start = Instant::now();
            let successes_before = self.successes.load(Ordering::Relaxed);
            let outcome = timeout(self.timeout, acquire.as_mut()).await;
            let has_progressed = self.successes.load(Ordering::Relaxed) != successes_before;
            match outcome {
                Ok(Ok(permit)) if has_progressed => return Some((permit, self.timeout)),
                Ok(Ok(permit)) => {
                    let time_left = self.timeout.checked_sub(start.elapsed())?;
                    return Some((permit, time_left));
                }
                Err(_) if has_progressed => {}
                Ok(Err(_)) | Err(_) => return None,
            }
        }
        None
    }

    fn log_failure(&self, failure: &RequestError) {
        let uptime_ms = self.created_at.elapsed().as_secs() * 1000;
        if self.warnings.try_acquire(uptime_ms) {
            log::warn(
                "authentication backend unavailable",
                &[("backend", &self.backend), ("why", &failure.to_string())],
            );
        }
    }
}
