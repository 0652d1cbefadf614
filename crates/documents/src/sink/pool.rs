//! A bounded pool of the connections that read.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::Error;

/// The reads of one virtual host that run at once.
const READERS_MAX: usize = 4;

/// The time limit of a read that has no deadline of its own.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Pool<T> {
    /// The slots that are not in use, each with its connection if it has one.
    free: Mutex<Vec<Option<T>>>,
    returned: Condvar,
}

/// One slot of a pool. Its holder opens the connection if there is none.
pub(super) struct Lease<'a, T> {
    pool: &'a Pool<T>,
    pub(super) connection: Option<T>,
}

impl<T> Pool<T> {
    pub(super) fn new() -> Self {
        Self {
            free: Mutex::new((0..READERS_MAX).map(|_| None).collect()),
            returned: Condvar::new(),
        }
    }

    pub(super) fn lease(&self, deadline: Instant) -> Result<Lease<'_, T>, Error> {
        let mut free = self.free.lock();
        (self.returned).wait_while_until(&mut free, |free| free.is_empty(), deadline);
        let connection = free.pop().ok_or_else(|| {
            Error::Unavailable(format!(
                "{READERS_MAX} other queries are running in this virtual host: try again later"
            ))
        })?;
        let pool = self;
        Ok(Lease { pool, connection })
    }

    /// Closes the connections that are not in use.
    pub(super) fn close_idle(&self) {
        self.free.lock().fill_with(|| None);
    }
}

impl<T> Drop for Lease<'_, T> {
    fn drop(&mut self) {
        let connection = self.connection.take().filter(|_| !std::thread::panicking());
        self.pool.free.lock().push(connection);
        self.pool.returned.notify_one();
    }
}
