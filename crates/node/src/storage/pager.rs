//! Disk space for queued messages that are not in the journal (ADR 0005).
//!
//! Each shard appends its messages to unnamed files in the data directory, so they disappear with
//! the process. A shard only reserves an address; one thread does the writing, and nothing is
//! synced. Invariant: a message that an entry needs is in memory until it has been written.
//!
//! A queue finds a stored message by its `Origin`. For a paged message, that holds the number of
//! the file, and the offset and size of the record. An *owner* is the number that identifies the
//! shard to which a file belongs.

mod file;
mod holdings;
mod inflow;
mod layout;
mod reader;
mod recent;
mod record;
pub(crate) mod scratch;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use menzil_model::fact::Origin;
use menzil_model::{Message, QueueId};
use parking_lot::{Condvar, Mutex};

use file::{Address, PagingFile, pending_cost};
use holdings::Holdings;
use layout::RecordNumber;
pub(crate) use reader::{ReadRecord, shared_bytes};
use recent::RecentMessages;

/// Memory of unwritten messages at which publishers wait for the writer.
const PENDING_BYTES_MAX: u64 = 4 << 20;

/// Memory of unwritten messages at which the writer starts without delay.
const WRITE_AT_BYTES: u64 = 512 << 10;

/// A message of this size is stored and read once for all queues that hold it at the same time.
const SHARED_BYTES_MIN: u32 = 64 << 10;

/// The number of recent large messages that are remembered for sharing.
const RECENT_LARGE_MAX: usize = 256;

/// The paging files of all shards.
#[derive(Debug)]
pub struct Pager {
    data_dir: PathBuf,
    bytes_max: u64,
    state: Mutex<State>,
    /// Wakes the writer thread.
    wake_writer: Condvar,
    /// Memory of the messages that are not written yet. Changed only under the lock.
    pending_bytes: AtomicU64,
    /// Whether writing is suspended, because the last write failed or a disk alarm is raised.
    is_stalled: AtomicBool,
    /// Whether publishers continue although the writer is behind; see [`inflow`].
    is_pause_waived: AtomicBool,
    /// The memory of all messages that were ever queued for writing.
    stored_bytes: AtomicU64,
    next_owner: AtomicU64,
    written_bytes: AtomicU64,
    read_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<u64, PagingFile>,
    /// For each owner, the number of the file that it appends to.
    current_files: BTreeMap<u64, u64>,
    next_file: u64,
    /// Bytes of the blocks in use.
    used_bytes: u64,
    holdings: Holdings,
    /// Files that nothing refers to. The writer closes them, which may take long.
    files_to_close: Vec<PagingFile>,
    /// Whether some files have free blocks to return to the file system.
    has_holes: bool,
    recent: RecentMessages,
    /// Large messages that were stored recently.
    recent_large: VecDeque<StoredMessage>,
    is_stopping: bool,
}

/// A message and where it is stored.
#[derive(Debug)]
struct StoredMessage {
    message: Weak<Message>,
    record: RecordNumber,
    origin: Origin,
    /// A second record, for the queues that do not share the first.
    copy: Option<Origin>,
}

/// The state of the pager, for metrics.
pub struct Usage {
    pub used_bytes: u64,
    pub written_bytes: u64,
    pub read_bytes: u64,
}

impl Pager {
    pub(crate) fn new(data_dir: PathBuf, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            data_dir,
            bytes_max,
            state: Mutex::default(),
            wake_writer: Condvar::new(),
            pending_bytes: AtomicU64::new(0),
            is_stalled: AtomicBool::new(false),
            is_pause_waived: AtomicBool::new(false),
            stored_bytes: AtomicU64::new(0),
            next_owner: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
        })
    }

    /// The pager as one shard uses it; `None` if paging is turned off.
    pub(crate) fn for_shard(self: &Arc<Self>) -> Option<Box<dyn menzil_core::Pager>> {
        if self.bytes_max == 0 {
            return None;
        }
        Some(Box::new(ShardPager {
            pager: Arc::clone(self),
            owner: self.next_owner.fetch_add(1, Ordering::Relaxed),
        }))
    }

    /// Whether publishers should wait for the writer. They do not wait for a full disk: messages
    /// then stay in memory, and the alarms apply.
    pub(crate) fn is_behind(&self) -> bool {
        self.has_long_queue() && !self.is_pause_waived.load(Ordering::Acquire)
    }

    fn has_long_queue(&self) -> bool {
        self.pending_bytes.load(Ordering::Acquire) >= PENDING_BYTES_MAX && !self.is_stalled()
    }

    fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    /// Whether `paging_bytes_max` allows `bytes` more.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.state.lock().used_bytes + bytes <= self.bytes_max
    }

    /// The messages that wait for the writer.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    pub fn usage(&self) -> Usage {
        Usage {
            used_bytes: self.state.lock().used_bytes,
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
        }
    }

    /// Queues a message for writing, and returns its address. Returns `None` if the message must
    /// stay in memory, because it does not fit or writing is suspended.
    fn store(&self, owner: u64, queue: QueueId, message: &Arc<Message>) -> Option<Origin> {
        if self.is_stalled() {
            return None;
        }
        let mut state = self.state.lock();
        if let Some(origin) = state.retain_stored(owner, queue, message) {
            return Some(origin);
        }

        let bytes = record::encoded_size(message)?;
        if state.used_bytes + u64::from(bytes) > self.bytes_max {
            return None;
        }

        let origin = state.append(owner, queue, message, bytes)?;
        let cost = pending_cost(bytes);
        let pending_before = self.pending_bytes.fetch_add(cost, Ordering::AcqRel);
        self.stored_bytes.fetch_add(cost, Ordering::Relaxed);
        let is_first_pending = pending_before == 0;
        let reaches_threshold =
            pending_before < WRITE_AT_BYTES && pending_before + cost >= WRITE_AT_BYTES;
        if is_first_pending || reaches_threshold {
            self.wake_writer.notify_one();
        }
        Some(origin)
    }

    /// Removes one reference to each message, and closes the files that become unused.
    fn release(&self, origins: &[Origin]) {
        let state = &mut *self.state.lock();
        let had_work = state.has_space_to_free();
        for origin in origins {
            let address = Address::from_origin(*origin);
            let Some(file) = state.files.get_mut(&address.file) else {
                continue;
            };
            let freed = file.release(address);
            let is_unused = file.used_bytes() == 0;
            state.holdings.remove(file, address, freed);
            state.used_bytes -= freed;
            state.has_holes |= freed > 0;
            if is_unused {
                self.close(state, address.file);
            }
        }
        if !had_work && state.has_space_to_free() {
            self.wake_writer.notify_one();
        }
    }

    fn close(&self, state: &mut State, number: u64) {
        if let Some(file) = state.files.remove(&number) {
            state.used_bytes -= file.used_bytes();
            let pending = file.pending_bytes();
            self.pending_bytes.fetch_sub(pending, Ordering::AcqRel);
            state.files_to_close.push(file);
        }
    }
}

impl State {
    fn has_space_to_free(&self) -> bool {
        self.has_holes || !self.files_to_close.is_empty()
    }

    /// Adds a reference to the message if the shard has stored it already.
    fn retain_stored(
        &mut self,
        owner: u64,
        queue: QueueId,
        message: &Arc<Message>,
    ) -> Option<Origin> {
        let is_large = message.body_bytes() >= u64::from(SHARED_BYTES_MIN);
        let is_same = |stored: &StoredMessage| stored.message.as_ptr() == Arc::as_ptr(message);
        let stored = match self.recent.get_mut(message) {
            Some(stored) => &*stored,
            None if is_large => self.recent_large.iter().rfind(|stored| is_same(stored))?,
            None => return None,
        };
        let address = Address::from_origin(stored.origin);
        let may_share = !is_small(address.bytes)
            || self
                .files
                .get_mut(&address.file)
                .is_some_and(|file| file.layout.decide_to_share(queue, stored.record));
        let candidates = [may_share.then_some(stored.origin), stored.copy];
        candidates.into_iter().flatten().find(|origin| {
            let file = self.files.get(&Address::from_origin(*origin).file);
            file.is_some_and(|file| file.owner == owner) && self.retain(*origin)
        })
    }

    /// Adds a reference to a record. Returns false if the record is freed.
    fn retain(&mut self, origin: Origin) -> bool {
        let address = Address::from_origin(origin);
        let Some(file) = self.files.get_mut(&address.file) else {
            return false;
        };
        let is_retained = file.retain(address);
        if is_retained {
            self.holdings.add(file, address, 0);
        }
        is_retained
    }

    /// Returns the number of the file that a shard appends to, and starts a new file if necessary.
    fn file_to_append_to(&mut self, owner: u64) -> u64 {
        if let Some(number) = self.current_files.get(&owner)
            && self.files.get(number).is_some_and(PagingFile::has_space)
        {
            return *number;
        }
        self.next_file = Address::next_free_file_number(self.next_file, |number| {
            self.files.contains_key(&number)
        });
        self.files.insert(self.next_file, PagingFile::new(owner));
        self.current_files.insert(owner, self.next_file);
        self.next_file
    }

    fn append(
        &mut self,
        owner: u64,
        queue: QueueId,
        message: &Arc<Message>,
        bytes: u32,
    ) -> Option<Origin> {
        let number = self.file_to_append_to(owner);
        let file = self.files.get_mut(&number)?;
        let before = file.used_bytes();
        let (address, record) = file.append(number, queue, message, bytes);
        let origin = address.to_origin();
        let added_bytes = file.used_bytes() - before;
        self.used_bytes += added_bytes;
        self.holdings.add(file, address, added_bytes);
        match self.recent.get_mut(message) {
            Some(stored) if is_small(bytes) => stored.copy = Some(origin),
            Some(_) | None => self
                .recent
                .insert(StoredMessage::new(message, record, origin)),
        }
        if bytes >= SHARED_BYTES_MIN {
            if self.recent_large.len() >= RECENT_LARGE_MAX {
                self.recent_large.pop_front();
            }
            self.recent_large
                .push_back(StoredMessage::new(message, record, origin));
        }
        Some(origin)
    }
}

/// Whether a record is smaller than a block, and so may keep many times its size on disk.
fn is_small(bytes: u32) -> bool {
    u64::from(bytes) < layout::BLOCK_BYTES
}

impl StoredMessage {
    fn new(message: &Arc<Message>, record: RecordNumber, origin: Origin) -> Self {
        let message = Arc::downgrade(message);
        Self {
            message,
            record,
            origin,
            copy: None,
        }
    }
}

/// The files of one shard.
#[derive(Debug)]
struct ShardPager {
    pager: Arc<Pager>,
    owner: u64,
}

impl menzil_core::Pager for ShardPager {
    fn has_room(&self) -> bool {
        !self.pager.is_stalled() && self.pager.state.lock().used_bytes < self.pager.bytes_max
    }

    fn store(&self, message: &Arc<Message>) -> Option<Origin> {
        self.store_for_queue(QueueId(0), message)
    }

    fn store_for_queue(&self, queue: QueueId, message: &Arc<Message>) -> Option<Origin> {
        self.pager.store(self.owner, queue, message)
    }

    fn retain(&self, origin: Origin) {
        self.pager.state.lock().retain(origin);
    }

    fn unused_bytes(&self, queue: QueueId) -> u64 {
        let state = self.pager.state.lock();
        state.holdings.unused_bytes(self.owner, queue)
    }

    fn release(&self, origins: &[Origin]) {
        self.pager.release(origins);
    }
}

impl Drop for ShardPager {
    fn drop(&mut self) {
        let mut state = self.pager.state.lock();
        state.current_files.remove(&self.owner);
        state.holdings.remove_shard(self.owner);
        let numbers: Vec<u64> = state
            .files
            .iter()
            .filter(|(_, file)| file.owner == self.owner)
            .map(|(number, _)| *number)
            .collect();
        for number in numbers {
            self.pager.close(&mut state, number);
        }
        self.pager.wake_writer.notify_one();
    }
}
