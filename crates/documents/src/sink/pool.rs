//! A bounded pool of database connections for reading.
//!
//! Each running query occupies one slot of the pool. Slots are shared fairly: no user holds all
//! slots, and a free slot goes to the waiting user who holds the fewest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::Error;
use crate::control::{CHECK_INTERVAL, QueryControl};

/// The most reads of one virtual host that run at once.
const READERS_MAX: usize = 4;
const READERS_PER_USER_MAX: usize = READERS_MAX - 1;

/// The time limit of a read that has no deadline of its own.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The user of a slot, or `None` for the broker itself.
type User = Option<Arc<str>>;

pub(super) struct Pool<T> {
    slots: Mutex<Slots<T>>,
    changed: Condvar,
}

struct Slots<T> {
    /// The slots that are not in use, each with its connection if it has one.
    free: Vec<Option<T>>,
    /// The user of each slot that is in use.
    holders: Vec<User>,
    /// The waiting users, each with a ticket number that records the order of arrival.
    waiting: Vec<(u64, User)>,
    last_ticket: u64,
}

/// One slot of a pool. Its holder opens the connection if there is none.
pub(super) struct Lease<'a, T> {
    pool: &'a Pool<T>,
    user: User,
    pub(super) connection: Option<T>,
}

impl<T> Pool<T> {
    pub(super) fn new() -> Self {
        Self {
            slots: Mutex::new(Slots {
                free: (0..READERS_MAX).map(|_| None).collect(),
                holders: Vec::new(),
                waiting: Vec::new(),
                last_ticket: 0,
            }),
            changed: Condvar::new(),
        }
    }

    /// Waits for a slot for the query on this thread. Fails at the deadline, or if the query is
    /// stopped.
    pub(super) fn acquire(&self, deadline: Instant) -> Result<Lease<'_, T>, Error> {
        let control = QueryControl::current();
        let user = control.user();
        let mut slots = self.slots.lock();
        slots.last_ticket += 1;
        let ticket = slots.last_ticket;
        slots.waiting.push((ticket, user.clone()));
        while slots.next_ticket() != Some(ticket)
            && !control.is_stopped()
            && Instant::now() < deadline
        {
            let until = deadline.min(Instant::now() + CHECK_INTERVAL);
            self.changed.wait_until(&mut slots, until);
        }

        let is_next = slots.next_ticket() == Some(ticket);
        slots.waiting.retain(|(other, _)| *other != ticket);
        // With this ticket gone, another waiter may be next.
        self.changed.notify_all();
        control.check_not_stopped()?;

        let slot = if is_next { slots.free.pop() } else { None };
        let connection = slot.ok_or_else(|| {
            Error::Unavailable(format!(
                "a virtual host runs {READERS_MAX} queries at once, and at most \
                 {READERS_PER_USER_MAX} of one user: try again later"
            ))
        })?;
        slots.holders.push(user.clone());
        Ok(Lease {
            pool: self,
            user,
            connection,
        })
    }

    /// Closes the connections that are not in use.
    pub(super) fn close_idle(&self) {
        self.slots.lock().free.fill_with(|| None);
    }
}

impl<T> Slots<T> {
    /// The ticket that may take a slot now.
    fn next_ticket(&self) -> Option<u64> {
        if self.free.is_empty() {
            return None;
        }
        let eligible = self.waiting.iter().filter_map(|(ticket, user)| {
            let slots_held = self.holders.iter().filter(|other| *other == user).count();
            let is_broker = user.is_none();
            let may_take_slot = is_broker || slots_held < READERS_PER_USER_MAX;
            may_take_slot.then_some((slots_held, *ticket))
        });
        let (_, ticket) = eligible.min()?;
        Some(ticket)
    }
}

impl<T> Drop for Lease<'_, T> {
    fn drop(&mut self) {
        let mut connection = self.connection.take();
        // A panic may have left the connection in the middle of a statement.
        if std::thread::panicking() {
            connection = None;
        }
        let mut slots = self.pool.slots.lock();
        slots.free.push(connection);
        if let Some(index) = slots.holders.iter().position(|user| *user == self.user) {
            slots.holders.swap_remove(index);
        }
        self.pool.changed.notify_all();
    }
}
