//! Reads paged messages. It reads only their records, and adjacent records in one call.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use menzil_model::Message;
use menzil_model::fact::Origin;

use super::file::{Address, Handle};
use super::{Pager, SHARED_BYTES_MIN, State, record};

/// A message, or why it cannot be read.
pub(super) type PagerReadResult = Result<Arc<Message>, String>;

/// Reads one record from disk.
pub(crate) type ReadRecord<'a> = dyn Fn() -> io::Result<Bytes> + 'a;

/// Returns the size of a record if it is large enough for its readers to share one copy.
pub(crate) fn shared_bytes(origin: Origin) -> Option<u64> {
    (origin.part >= SHARED_BYTES_MIN).then_some(origin.part.into())
}

/// A record to read, and its index in the results.
struct UnreadRecord {
    position: usize,
    address: Address,
    handle: Handle,
}

impl Pager {
    /// Reads the messages at `origins`, and returns one result for each. The buffers of the `spare`
    /// messages are reused where they fit. Blocks the thread.
    ///
    /// A large record is read with `read_cached`, which gets the record's cache key and a function
    /// that reads it from disk.
    pub(crate) fn read(
        &self,
        origins: &[Origin],
        spare: &mut Vec<Arc<Message>>,
        read_cached: impl Fn(u64, &ReadRecord<'_>) -> io::Result<Bytes>,
    ) -> Vec<PagerReadResult> {
        let mut unread = Vec::new();
        let mut messages = Vec::with_capacity(origins.len());
        let state = self.state.lock();
        for (position, origin) in origins.iter().enumerate() {
            let address = Address::from_origin(*origin);
            let message = state.find_in_memory(*origin);
            if message.is_none()
                && let Some(file) = state.files.get(&address.file)
            {
                let handle = Arc::clone(&file.handle);
                unread.push(UnreadRecord {
                    position,
                    address,
                    handle,
                });
            }
            // The empty error is a placeholder for the result of the read.
            messages.push(message.ok_or_else(String::new));
        }
        drop(state);

        unread.sort_unstable_by_key(|item| item.address);
        for group in unread.chunk_by(|item, next| can_read_together(item.address, next.address)) {
            let mut records = match group {
                [item] if is_large(item.address) => {
                    read_cached(item.address.to_origin().index, &|| self.read_group(group))
                }
                _ => self.read_group(group),
            };
            for item in group {
                if let Some(result) = messages.get_mut(item.position) {
                    *result = match &mut records {
                        Ok(records) => decode(item.address, records, spare.pop()),
                        Err(error) => Err(format!("a paging file cannot be read: {error}")),
                    };
                }
            }
        }
        messages
    }

    /// Reads adjacent records of one file with a single call.
    fn read_group(&self, group: &[UnreadRecord]) -> io::Result<Bytes> {
        let first = group.first().ok_or(io::ErrorKind::NotFound)?;
        let file = first.handle.get().ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = vec![0; group.iter().map(|item| item.address.bytes as usize).sum()];
        file.read_exact_at(&mut bytes, first.address.offset)?;
        self.read_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes.into())
    }
}

/// Decodes the first of some records and removes it from them.
fn decode(address: Address, records: &mut Bytes, spare: Option<Arc<Message>>) -> PagerReadResult {
    let record = records.split_to(address.bytes as usize);
    record::decode(&record, spare).ok_or_else(|| "a paging file is damaged".to_owned())
}

impl State {
    /// A message that is not written yet, or a large one that another queue still holds.
    fn find_in_memory(&self, origin: Origin) -> Option<Arc<Message>> {
        let address = Address::from_origin(origin);
        if let Some(message) = self.files.get(&address.file)?.pending_message(address) {
            return Some(Arc::clone(message));
        }
        if !is_large(address) {
            return None;
        }
        self.recent_large
            .iter()
            .rev()
            .filter(|stored| stored.origin == origin)
            .find_map(|stored| stored.message.upgrade())
    }
}

fn is_large(address: Address) -> bool {
    address.bytes >= SHARED_BYTES_MIN
}

/// Whether two records are read together. A large one is read alone.
fn can_read_together(previous: Address, next: Address) -> bool {
    previous.file == next.file
        && previous.end() == next.offset
        && !is_large(previous)
        && !is_large(next)
}
