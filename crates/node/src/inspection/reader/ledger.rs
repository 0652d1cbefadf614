//! Decides which reader gets the next turn, and which slow response must end to free memory.
//!
//! A *reader* is a request that reads messages for an operator. A *turn* is its permission to load
//! messages once, after which it *keeps* some bytes until they are sent. A *share* is the memory
//! allowed to one user. To *evict* a response is to end it early.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_model::Name;
use tokio::sync::Notify;

/// How long a client may read nothing while a request waits for its memory.
const STALL_MAX: Duration = Duration::from_secs(5);

/// How long a response may keep the same messages while another user waits for their memory.
const KEEP_MAX: Duration = Duration::from_secs(10);

/// A user. All readers of one user have one share of the budget together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct User {
    pub(super) name: Name,
    /// The owner of the data directory differs from a user with the same name.
    pub(super) is_data_dir_owner: bool,
}

type Evict = Box<dyn FnOnce() + Send>;

/// The memory accounts of all readers, by reader number.
pub(super) struct Ledger {
    accounts: BTreeMap<u64, Account>,
    /// The readers that wait, in the order in which they are considered.
    waiting: Vec<u64>,
    share_bytes: u64,
    last_number: u64,
}

/// What a reader that has asked for a turn does next.
pub(super) enum ReadDecision {
    Read,
    Wait,
    /// The reader must call this function without the ledger's lock, and then ask again.
    Evict(Evict),
}

/// The memory that one reader keeps.
struct Account {
    user: User,
    has_turn: bool,
    bytes: u64,
    /// The chunks that wait to be sent, in addition to `bytes`.
    chunk_bytes: u64,
    /// Whether the response has the only copy of its messages, and so cannot be evicted.
    has_only_copy: bool,
    kept_since: Instant,
    /// When the client last read a part of the response.
    read_at: Instant,
    granted: Arc<Notify>,
    evict: Option<Evict>,
}

/// The sums of the accounts.
#[derive(Default)]
struct Usage<'a> {
    bytes: BTreeMap<&'a User, u64>,
    /// Responses that cannot be ended. They are not in `bytes`, and make only their own user wait.
    only_copy_bytes: BTreeMap<&'a User, u64>,
    /// The users whose readers have a turn now.
    turns: Vec<&'a User>,
}

impl Ledger {
    pub(super) const fn new() -> Self {
        Self {
            accounts: BTreeMap::new(),
            waiting: Vec::new(),
            share_bytes: 0,
            last_number: 0,
        }
    }

    /// Opens an account, and returns its reader number. `granted` is notified of each turn.
    pub(super) fn open(&mut self, user: User, granted: Arc<Notify>) -> u64 {
        let account = Account {
            user,
            has_turn: false,
            bytes: 0,
            chunk_bytes: 0,
            has_only_copy: false,
            kept_since: Instant::now(),
            read_at: Instant::now(),
            granted,
            evict: None,
        };
        self.last_number += 1;
        self.accounts.insert(self.last_number, account);
        self.last_number
    }

    pub(super) fn close(&mut self, number: u64) {
        // This ends the reader's turn, and passes its memory on to waiting readers.
        self.finish_read(number, 0);
        self.accounts.remove(&number);
    }

    /// Queues a reader for a turn, and releases the bytes that it kept.
    pub(super) fn enqueue(&mut self, number: u64, share_bytes: u64) {
        self.share_bytes = share_bytes;
        if let Some(account) = self.accounts.get_mut(&number)
            && !account.has_turn
        {
            account.bytes = 0;
            self.waiting.push(number);
            self.grant_turns();
        }
    }

    pub(super) fn has_permit(&self, number: u64) -> bool {
        self.accounts
            .get(&number)
            .is_some_and(|account| account.has_turn)
    }

    /// Ends a reader's turn or wait, and records how many bytes it keeps.
    pub(super) fn finish_read(&mut self, number: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&number) {
            account.has_turn = false;
            account.bytes = bytes;
            account.kept_since = Instant::now();
            account.read_at = account.kept_since;
        }
        self.waiting.retain(|other| *other != number);
        self.grant_turns();
    }

    pub(super) fn add_chunk(&mut self, number: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&number) {
            // The client had nothing to read until now, so that time does not count as a stall.
            if account.total_bytes() == 0 {
                account.kept_since = Instant::now();
                account.read_at = account.kept_since;
            }
            account.chunk_bytes += bytes;
        }
    }

    pub(super) fn remove_chunk(&mut self, number: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&number) {
            account.chunk_bytes -= bytes;
            account.kept_since = Instant::now();
        }
        self.grant_turns();
    }

    /// Marks a response as having the only copy of its messages. Returns false if the limit for
    /// such responses is reached, which never applies to the owner of the data directory.
    pub(super) fn admit_as_sole_copy(&mut self, number: u64) -> bool {
        let has_room = sum_without_largest(&self.usage().only_copy_bytes) < self.share_bytes;
        let Some(account) = self.accounts.get_mut(&number) else {
            return false;
        };
        account.has_only_copy = has_room || account.user.is_data_dir_owner;
        account.has_only_copy
    }

    pub(super) fn record_progress(&mut self, number: u64) {
        if let Some(account) = self.accounts.get_mut(&number) {
            account.read_at = Instant::now();
        }
    }

    pub(super) fn allow_eviction(&mut self, number: u64, evict: Evict) {
        if let Some(account) = self.accounts.get_mut(&number) {
            account.evict = Some(evict);
        }
    }

    pub(super) fn decide(&mut self, number: u64, now: Instant) -> ReadDecision {
        let Some(account) = self
            .accounts
            .get(&number)
            .filter(|account| !account.has_turn)
        else {
            return ReadDecision::Read;
        };
        let Some(overdue) = self.overdue_for(&account.user, now) else {
            return ReadDecision::Wait;
        };
        let evict = self
            .accounts
            .get_mut(&overdue)
            .and_then(|account| account.evict.take());
        evict.map_or(ReadDecision::Wait, ReadDecision::Evict)
    }

    /// The largest response that is too slow and whose memory this user waits for.
    fn overdue_for(&self, user: &User, now: Instant) -> Option<u64> {
        let usage = self.usage();
        let has_used_share = usage.bytes_of(user) >= self.share_bytes;
        if !has_used_share && usage.bytes_without_largest() < self.share_bytes {
            return None;
        }

        // A user can evict their own stalled response. Only a user who is within their share can
        // evict the response of another user.
        let is_overdue = |account: &Account| {
            let has_stalled = now >= account.read_at + STALL_MAX;
            if account.user == *user {
                has_stalled
            } else {
                !has_used_share && (has_stalled || now >= account.kept_since + KEEP_MAX)
            }
        };
        self.accounts
            .iter()
            .filter(|(_, account)| {
                account.total_bytes() > 0 && account.evict.is_some() && is_overdue(account)
            })
            .max_by_key(|(_, account)| account.total_bytes())
            .map(|(number, _)| *number)
    }

    fn grant_turns(&mut self) {
        while let Some(position) = self.next_to_read() {
            let number = self.waiting.remove(position);
            let Some(account) = self.accounts.get_mut(&number) else {
                continue;
            };
            account.has_turn = true;
            account.granted.notify_one();
            // The user's other requests go to the back, so that users alternate.
            let user = account.user.clone();
            self.waiting.sort_by_key(|other| {
                self.accounts
                    .get(other)
                    .is_some_and(|account| account.user == user)
            });
        }
    }

    /// Returns the position in `waiting` of the first reader that can have a turn now.
    fn next_to_read(&self) -> Option<usize> {
        let usage = self.usage();
        // There are at most two turns at once, and the second also needs the total to be low.
        let has_room = match usage.turns.len() {
            0 => usage.bytes_without_largest() < self.share_bytes,
            1 => {
                usage.bytes_without_largest() < self.share_bytes
                    && usage.total_bytes() < 2 * self.share_bytes
            }
            _ => false,
        };
        if !has_room {
            return None;
        }

        let may_read = |account: &Account| {
            !usage.turns.contains(&&account.user)
                && usage.bytes_of(&account.user) < self.share_bytes
        };
        self.waiting
            .iter()
            .position(|number| self.accounts.get(number).is_some_and(may_read))
    }

    fn usage(&self) -> Usage<'_> {
        let mut usage = Usage::default();
        for account in self.accounts.values() {
            if account.has_turn {
                usage.turns.push(&account.user);
            } else if account.has_only_copy {
                *usage.only_copy_bytes.entry(&account.user).or_default() += account.total_bytes();
            } else if account.total_bytes() > 0 {
                *usage.bytes.entry(&account.user).or_default() += account.total_bytes();
            }
        }
        usage
    }
}

impl Account {
    fn total_bytes(&self) -> u64 {
        self.bytes + self.chunk_bytes
    }
}

impl Usage<'_> {
    fn bytes_of(&self, user: &User) -> u64 {
        self.bytes.get(user).unwrap_or(&0) + self.only_copy_bytes.get(user).unwrap_or(&0)
    }

    fn total_bytes(&self) -> u64 {
        self.bytes.values().sum()
    }

    fn bytes_without_largest(&self) -> u64 {
        sum_without_largest(&self.bytes)
    }
}

/// Sums the bytes of all users but the one with the most, so that no single user makes others wait.
fn sum_without_largest(bytes: &BTreeMap<&User, u64>) -> u64 {
    bytes.values().sum::<u64>() - bytes.values().max().unwrap_or(&0)
}
