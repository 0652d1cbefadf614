//! Decides which reader gets the next permit, and which slow response must end to free memory.
//!
//! A *reader* is a request that reads messages for an operator. A *permit* allows it to load
//! messages once, after which it *keeps* some bytes until they are sent. A *share* is the memory
//! allowed to one user. To *evict* a response is to end it early.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_model::Name;
use tokio::sync::Notify;

/// How long a client may read nothing while a request waits for its memory.
const STALL_DURATION_MAX: Duration = Duration::from_secs(5);

/// How long a response may keep the same messages while another user waits for their memory.
const KEEP_DURATION_MAX: Duration = Duration::from_secs(10);

/// A user. All readers of one user have one share of the budget together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct User {
    pub(super) name: Name,
    /// Whether this is the operating system user who owns the data directory. That user does not
    /// share a budget with a broker user of the same name.
    pub(super) is_data_dir_owner: bool,
}

type Evict = Box<dyn FnOnce() + Send>;

/// The memory accounts of all readers, by ID.
pub(super) struct Ledger {
    accounts: BTreeMap<u64, Account>,
    /// The readers that wait, in the order in which they are considered.
    waiting: Vec<u64>,
    share_bytes: u64,
    last_account_id: u64,
}

/// What a reader that has asked for a permit does next.
pub(super) enum ReadDecision {
    Read,
    Wait,
    /// The reader must call this function without the ledger's lock, and then ask again.
    Evict(Evict),
}

/// The memory that one reader keeps.
struct Account {
    user: User,
    has_permit: bool,
    bytes: u64,
    /// The chunks that wait to be sent, in addition to `bytes`.
    chunk_bytes: u64,
    /// Whether the response has the only copy of its messages, and so cannot be evicted.
    is_sole_copy: bool,
    kept_since: Instant,
    /// When the client last read a part of the response.
    client_read_at: Instant,
    permit_granted: Arc<Notify>,
    evict: Option<Evict>,
}

/// The sums of the accounts.
#[derive(Default)]
struct Usage<'a> {
    bytes: BTreeMap<&'a User, u64>,
    /// The bytes of responses that cannot be evicted. They are not in `bytes`, and make only their
    /// own user wait.
    sole_copy_bytes: BTreeMap<&'a User, u64>,
    /// The users whose readers have a permit now.
    permit_holders: Vec<&'a User>,
}

impl Ledger {
    pub(super) const fn new() -> Self {
        Self {
            accounts: BTreeMap::new(),
            waiting: Vec::new(),
            share_bytes: 0,
            last_account_id: 0,
        }
    }

    /// Opens an account, and returns its ID. `permit_granted` is notified of each permit.
    pub(super) fn open(&mut self, user: User, permit_granted: Arc<Notify>) -> u64 {
        let account = Account {
            user,
            has_permit: false,
            bytes: 0,
            chunk_bytes: 0,
            is_sole_copy: false,
            kept_since: Instant::now(),
            client_read_at: Instant::now(),
            permit_granted,
            evict: None,
        };
        self.last_account_id += 1;
        self.accounts.insert(self.last_account_id, account);
        self.last_account_id
    }

    pub(super) fn close(&mut self, account_id: u64) {
        // This returns the reader's permit, and passes its memory on to waiting readers.
        self.finish_read(account_id, 0);
        self.accounts.remove(&account_id);
    }

    /// Queues a reader for a permit, and releases the bytes that it kept.
    pub(super) fn enqueue(&mut self, account_id: u64, share_bytes: u64) {
        self.share_bytes = share_bytes;
        if let Some(account) = self.accounts.get_mut(&account_id)
            && !account.has_permit
        {
            account.bytes = 0;
            self.waiting.push(account_id);
            self.grant_permits();
        }
    }

    pub(super) fn has_permit(&self, account_id: u64) -> bool {
        self.accounts
            .get(&account_id)
            .is_some_and(|account| account.has_permit)
    }

    /// Takes back a reader's permit or ends its wait, and records how many bytes it keeps.
    pub(super) fn finish_read(&mut self, account_id: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&account_id) {
            account.has_permit = false;
            account.bytes = bytes;
            account.kept_since = Instant::now();
            account.client_read_at = account.kept_since;
        }
        self.waiting.retain(|other| *other != account_id);
        self.grant_permits();
    }

    pub(super) fn add_chunk(&mut self, account_id: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&account_id) {
            // The client had nothing to read until now, so that time does not count as a stall.
            if account.total_bytes() == 0 {
                account.kept_since = Instant::now();
                account.client_read_at = account.kept_since;
            }
            account.chunk_bytes += bytes;
        }
    }

    pub(super) fn remove_chunk(&mut self, account_id: u64, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(&account_id) {
            account.chunk_bytes -= bytes;
            account.kept_since = Instant::now();
        }
        self.grant_permits();
    }

    /// Marks a response as having the only copy of its messages. Returns false if the limit for
    /// such responses is reached, which never applies to the owner of the data directory.
    pub(super) fn admit_as_sole_copy(&mut self, account_id: u64) -> bool {
        let is_within_budget =
            sum_without_largest(&self.usage().sole_copy_bytes) < self.share_bytes;
        let Some(account) = self.accounts.get_mut(&account_id) else {
            return false;
        };
        account.is_sole_copy = is_within_budget || account.user.is_data_dir_owner;
        account.is_sole_copy
    }

    pub(super) fn record_progress(&mut self, account_id: u64) {
        if let Some(account) = self.accounts.get_mut(&account_id) {
            account.client_read_at = Instant::now();
        }
    }

    pub(super) fn allow_eviction(&mut self, account_id: u64, evict: Evict) {
        if let Some(account) = self.accounts.get_mut(&account_id) {
            account.evict = Some(evict);
        }
    }

    pub(super) fn decide(&mut self, account_id: u64, now: Instant) -> ReadDecision {
        let account = match self.accounts.get(&account_id) {
            Some(account) if !account.has_permit => account,
            _ => return ReadDecision::Read,
        };
        let Some(overdue) = self.find_account_to_evict(&account.user, now) else {
            return ReadDecision::Wait;
        };
        let evict = self
            .accounts
            .get_mut(&overdue)
            .and_then(|account| account.evict.take());
        evict.map_or(ReadDecision::Wait, ReadDecision::Evict)
    }

    /// The largest response that is too slow and whose memory this user waits for.
    fn find_account_to_evict(&self, user: &User, now: Instant) -> Option<u64> {
        let usage = self.usage();
        let has_used_share = usage.bytes_of(user) >= self.share_bytes;
        if !has_used_share && usage.bytes_without_largest() < self.share_bytes {
            return None;
        }

        // A user can evict their own stalled response. Only a user who is within their share can
        // evict the response of another user.
        let is_overdue = |account: &Account| {
            let has_stalled = now >= account.client_read_at + STALL_DURATION_MAX;
            if account.user == *user {
                has_stalled
            } else {
                !has_used_share && (has_stalled || now >= account.kept_since + KEEP_DURATION_MAX)
            }
        };
        self.accounts
            .iter()
            .filter(|(_, account)| account.is_evictable() && is_overdue(account))
            .max_by_key(|(_, account)| account.total_bytes())
            .map(|(account_id, _)| *account_id)
    }

    fn grant_permits(&mut self) {
        while let Some(position) = self.next_to_read() {
            let account_id = self.waiting.remove(position);
            let Some(account) = self.accounts.get_mut(&account_id) else {
                continue;
            };
            account.has_permit = true;
            account.permit_granted.notify_one();
            // The user's other requests go to the back, so that users alternate.
            let user = account.user.clone();
            self.waiting.sort_by_key(|other| {
                self.accounts
                    .get(other)
                    .is_some_and(|account| account.user == user)
            });
        }
    }

    /// Returns the position in `waiting` of the first reader that can have a permit now.
    fn next_to_read(&self) -> Option<usize> {
        let usage = self.usage();
        if !usage.allows_another_permit(self.share_bytes) {
            return None;
        }

        let may_read = |account: &Account| {
            !usage.permit_holders.contains(&&account.user)
                && usage.bytes_of(&account.user) < self.share_bytes
        };
        self.waiting
            .iter()
            .position(|account_id| self.accounts.get(account_id).is_some_and(may_read))
    }

    fn usage(&self) -> Usage<'_> {
        let mut usage = Usage::default();
        for account in self.accounts.values() {
            if account.has_permit {
                usage.permit_holders.push(&account.user);
            } else if account.is_sole_copy {
                *usage.sole_copy_bytes.entry(&account.user).or_default() += account.total_bytes();
            } else if account.total_bytes() > 0 {
                *usage.bytes.entry(&account.user).or_default() += account.total_bytes();
            }
        }
        usage
    }
}

impl Account {
    fn is_evictable(&self) -> bool {
        self.total_bytes() > 0 && self.evict.is_some()
    }

    fn total_bytes(&self) -> u64 {
        self.bytes + self.chunk_bytes
    }
}

impl Usage<'_> {
    /// At most two readers have a permit at once. The second gets one only while all users together
    /// keep less than two shares.
    fn allows_another_permit(&self, share_bytes: u64) -> bool {
        match self.permit_holders.len() {
            0 => self.bytes_without_largest() < share_bytes,
            1 => self.bytes_without_largest() < share_bytes && self.total_bytes() < 2 * share_bytes,
            _ => false,
        }
    }

    fn bytes_of(&self, user: &User) -> u64 {
        self.bytes.get(user).unwrap_or(&0) + self.sole_copy_bytes.get(user).unwrap_or(&0)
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
