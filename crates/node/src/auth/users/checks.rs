//! The queue of password checks, of which a bounded number run at once.
//!
//! Checks are served round robin by protocol, then by peer address, and then by user. Any number of
//! reconnecting MQTT clients therefore delay an AMQP or HTTP login by one check. Identical logins
//! share one check.
//!
//! Every waiting login belongs to a connection, so the connection limits bound their number. A
//! check that nobody waits for is *abandoned*. It is skipped, or removed by a *sweep*, which runs
//! whenever the queue has doubled.
//!
//! A worker is a blocking task with one block of working memory for the hash function. Blocks are
//! reused, so there are never more of them than checks that may run at once.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use menzil_base::Secret;
use menzil_base::config::Protocol;
use menzil_base::login::Attempt;
use menzil_base::password::HashMemory;
use menzil_model::Name;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::LoginDigest;
use super::fair_queue::FairQueue;

/// A shorter queue is not searched for abandoned checks.
const SWEEP_LENGTH_MIN: usize = 128;

/// Selects the /64 network of an IPv6 address.
const IPV6_NETWORK_MASK: u128 = u128::MAX << 64;

/// The function that verifies a password, given the user, the password and working memory.
type Verify = dyn Fn(&[u8], &Secret, &mut HashMemory) -> bool + Send + Sync;

/// The running and waiting password checks.
pub(super) struct PasswordCheckQueue {
    verify: Box<Verify>,
    running_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    workers: usize,
    /// The working memory of finished workers, kept for reuse.
    memories: Vec<HashMemory>,
    running: HashMap<LoginDigest, Waiters>,
    waiting: HashMap<LoginDigest, Check>,
    order: FairQueue<QueueKey>,
    /// The number of waiting checks after the last sweep.
    waiting_after_sweep: usize,
}

/// The channels on which waiting logins receive the result of a check.
type Waiters = Vec<oneshot::Sender<bool>>;

/// One level of a check's path in [`FairQueue`].
#[derive(Clone, PartialEq, Eq, Hash)]
enum QueueKey {
    Protocol(Protocol),
    Peer(IpAddr),
    User(Name),
    Login(LoginDigest),
}

/// A login that is to be checked.
struct Check {
    user: Vec<u8>,
    password: Secret,
    waiters: Waiters,
}

/// A login that a worker has taken from the queue.
struct RunningCheck {
    digest: LoginDigest,
    user: Vec<u8>,
    password: Secret,
}

impl Check {
    fn is_wanted(&self) -> bool {
        self.waiters.iter().any(|waiter| !waiter.is_closed())
    }
}

impl PasswordCheckQueue {
    pub(super) fn new(running_max: usize, verify: Box<Verify>) -> Self {
        Self {
            verify,
            running_max,
            state: Mutex::default(),
        }
    }

    /// Queues a check and returns whether the password is correct; `None` if the check could not
    /// run. Dropping the future cancels the wait.
    pub(super) async fn verify(
        self: &Arc<Self>,
        digest: LoginDigest,
        attempt: Attempt<'_>,
    ) -> Option<bool> {
        let (waiter, answer) = oneshot::channel();
        let needs_worker = self.enqueue(digest, attempt, waiter);
        if needs_worker {
            let checks = Arc::clone(self);
            // The worker is detached: other logins may need its results if this one is abandoned.
            drop(tokio::task::spawn_blocking(move || checks.run_worker()));
        }
        answer.await.ok()
    }

    /// Adds a login to the queue. Returns true if the caller must start a worker.
    fn enqueue(
        &self,
        digest: LoginDigest,
        attempt: Attempt<'_>,
        waiter: oneshot::Sender<bool>,
    ) -> bool {
        let mut state = self.state.lock();
        if let Some(waiters) = state.waiters(&digest) {
            // Remove abandoned logins before the list has to grow.
            if waiters.len() == waiters.capacity() {
                waiters.retain(|other| !other.is_closed());
            }
            waiters.push(waiter);
            return false;
        }

        state.sweep();
        state.order.push(&[
            QueueKey::Protocol(attempt.protocol),
            QueueKey::Peer(address_group(attempt.from)),
            QueueKey::User(Name::truncated_from(attempt.user)),
            QueueKey::Login(digest),
        ]);
        let check = Check {
            user: attempt.user.to_vec(),
            password: attempt.password,
            waiters: vec![waiter],
        };
        state.waiting.insert(digest, check);
        let needs_worker = state.workers < self.running_max;
        if needs_worker {
            state.workers += 1;
        }
        needs_worker
    }

    /// Runs checks until the queue is empty.
    fn run_worker(&self) {
        let mut memory = self.state.lock().memories.pop().unwrap_or_default();
        while let Some(check) = self.take_next_check(&mut memory) {
            let is_correct = (self.verify)(&check.user, &check.password, &mut memory);
            let waiters = self.state.lock().running.remove(&check.digest);
            for waiter in waiters.into_iter().flatten() {
                // The client may have disconnected.
                let _ = waiter.send(is_correct);
            }
        }
    }

    /// Takes the next check. If there is none, unregisters the worker and pools its memory.
    fn take_next_check(&self, memory: &mut HashMemory) -> Option<RunningCheck> {
        let mut state = self.state.lock();
        while let Some(QueueKey::Login(digest)) = state.order.pop() {
            if let Some(check) = state.waiting.remove(&digest).filter(Check::is_wanted) {
                state.running.insert(digest, check.waiters);
                return Some(RunningCheck {
                    digest,
                    user: check.user,
                    password: check.password,
                });
            }
        }

        state.waiting.shrink_to(SWEEP_LENGTH_MIN);
        state.waiting_after_sweep = 0;
        state.workers -= 1;
        state.memories.push(std::mem::take(memory));
        None
    }
}

impl State {
    /// The logins that wait for the check with this key, if one is queued or running.
    fn waiters(&mut self, digest: &LoginDigest) -> Option<&mut Waiters> {
        let waiting = self.waiting.get_mut(digest).map(|check| &mut check.waiters);
        self.running.get_mut(digest).or(waiting)
    }

    /// Removes abandoned checks if the queue has doubled since the last time.
    fn sweep(&mut self) {
        if self.waiting.len() < SWEEP_LENGTH_MIN.max(2 * self.waiting_after_sweep) {
            return;
        }
        self.waiting.retain(|_, check| check.is_wanted());
        self.order.retain(
            &|key| matches!(key, QueueKey::Login(digest) if self.waiting.contains_key(digest)),
        );
        self.waiting_after_sweep = self.waiting.len();
    }
}

/// The address under which a peer is queued. IPv6 addresses are grouped by /64, because one host
/// controls the whole network.
pub fn address_group(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = u128::from(address) & IPV6_NETWORK_MASK;
            IpAddr::V6(Ipv6Addr::from(network))
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    /// A fixture whose checks block until `release` is called. The correct password is `right`.
    struct Fixture {
        checks: Arc<PasswordCheckQueue>,
        gate: mpsc::Sender<()>,
        done: Arc<Mutex<Vec<String>>>,
        memories: Arc<AtomicUsize>,
    }

    impl Fixture {
        fn new(running_max: usize) -> Self {
            let (gate, opened) = mpsc::channel();
            let opened = Mutex::new(opened);
            let done = Arc::new(Mutex::new(Vec::new()));
            let memories = Arc::new(AtomicUsize::new(0));
            let log = Arc::clone(&done);
            let fresh = Arc::clone(&memories);
            let verify = move |user: &[u8], password: &Secret, memory: &mut HashMemory| {
                let _ = opened.lock().recv();
                if memory.is_empty() {
                    fresh.fetch_add(1, Ordering::Relaxed);
                }
                memory.blocks(1);
                log.lock().push(String::from_utf8_lossy(user).into_owned());
                password.reveal() == b"right"
            };
            Self {
                checks: Arc::new(PasswordCheckQueue::new(running_max, Box::new(verify))),
                gate,
                done,
                memories,
            }
        }

        fn ask(
            &self,
            number: u8,
            user: &str,
            password: &str,
            from: IpAddr,
        ) -> tokio::task::JoinHandle<Option<bool>> {
            let checks = Arc::clone(&self.checks);
            let user = user.to_owned();
            let password = Secret::new(password);
            tokio::spawn(async move {
                let digest = [number; 64];
                let attempt = Attempt {
                    user: user.as_bytes(),
                    password,
                    from,
                    protocol: Protocol::Mqtt,
                };
                checks.verify(digest, attempt).await
            })
        }

        fn release(&self, count: usize) {
            for _ in 0..count {
                self.gate.send(()).unwrap();
            }
        }

        /// Waits until the given numbers of checks are running and waiting.
        async fn settle(&self, running: usize, waiting: usize) {
            self.until(|state| (state.running.len(), state.waiting.len()) == (running, waiting))
                .await;
        }

        async fn until(&self, condition: impl Fn(&mut State) -> bool) {
            for _ in 0..3000 {
                if condition(&mut self.checks.state.lock()) {
                    return;
                }
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            panic!("it never came to that");
        }
    }

    #[tokio::test]
    async fn memory_is_bounded_by_the_number_of_concurrent_checks() {
        let fixture = Fixture::new(2);
        for round in 0..3 {
            let pending: Vec<_> = (0..40)
                .map(|number| fixture.ask(number, "ada", "wrong", A))
                .collect();
            fixture.settle(2, 38).await;
            fixture.release(40);
            for answer in pending {
                assert_eq!(answer.await.unwrap(), Some(false));
            }
            fixture.settle(0, 0).await;
            assert_eq!(fixture.done.lock().len(), 40 * (round + 1));
        }
        assert!((1..=2).contains(&fixture.memories.load(Ordering::Relaxed)));
        assert!(fixture.checks.state.lock().memories.len() <= 2);
    }

    #[tokio::test]
    async fn a_login_flood_does_not_delay_other_clients() {
        let fixture = Fixture::new(1);
        let running = fixture.ask(255, "ada", "wrong", A);
        fixture.settle(1, 0).await;
        let flood: Vec<_> = (0..200)
            .map(|number| fixture.ask(number, "ada", "wrong", A))
            .collect();
        let bob = fixture.ask(201, "bob", "right", A);
        let eve = fixture.ask(202, "ada", "right", B);
        fixture.settle(1, 202).await;
        fixture.release(4);
        assert_eq!(bob.await.unwrap(), Some(true));
        assert_eq!(eve.await.unwrap(), Some(true));
        assert_eq!(running.await.unwrap(), Some(false));
        fixture.release(199);
        for answer in flood {
            assert_eq!(answer.await.unwrap(), Some(false));
        }
    }

    #[tokio::test]
    async fn identical_logins_share_one_check() {
        let fixture = Fixture::new(2);
        let pending: Vec<_> = (0..1000)
            .map(|_| fixture.ask(1, "ada", "right", A))
            .collect();
        fixture.settle(1, 0).await;
        while fixture.checks.state.lock().running[&[1; 64]].len() < 1000 {
            tokio::task::yield_now().await;
        }
        fixture.release(1);
        for answer in pending {
            assert_eq!(answer.await.unwrap(), Some(true));
        }
        assert_eq!(*fixture.done.lock(), ["ada"]);
    }

    #[tokio::test]
    async fn abandoned_logins_are_skipped_and_removed() {
        let fixture = Fixture::new(1);
        let running = fixture.ask(255, "ada", "wrong", A);
        fixture.settle(1, 0).await;
        for number in 0..100 {
            let pending = fixture.ask(number, "gone", "wrong", A);
            fixture.settle(1, usize::from(number) + 1).await;
            pending.abort();
            let _ = pending.await;
        }
        for number in 100..128 {
            drop(fixture.ask(number, "ada", "wrong", A));
        }
        fixture.settle(1, SWEEP_LENGTH_MIN).await;
        let last = fixture.ask(128, "gone", "right", A);
        fixture.settle(1, 29).await;
        fixture.release(3);
        assert_eq!(last.await.unwrap(), Some(true));
        assert_eq!(running.await.unwrap(), Some(false));
        assert_eq!(
            fixture
                .done
                .lock()
                .iter()
                .filter(|user| *user == "gone")
                .count(),
            1
        );
        fixture.release(SWEEP_LENGTH_MIN);
        fixture.settle(0, 0).await;
    }

    #[test]
    fn peers_are_grouped_by_address_or_ipv6_network() {
        let of = |text: &str| address_group(text.parse().unwrap()).to_string();
        assert_eq!(of("::ffff:192.0.2.1"), "192.0.2.1");
        assert_eq!(of("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
    }
}
