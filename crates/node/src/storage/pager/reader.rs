//! Reads paged messages. It reads only their records, and adjacent records in one call.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use menzil_model::Message;
use menzil_model::fact::Origin;

use super::file::{Address, Handle};
use super::{Pager, SHARED_BYTES_LEAST, State, record};

/// A message, or why it cannot be read.
pub(super) type Read = Result<Arc<Message>, String>;

/// Reads one record from disk.
pub(crate) type ReadRecord<'a> = dyn Fn() -> io::Result<Bytes> + 'a;

/// The size of a record that is large enough for all its readers to share it.
pub(crate) fn shared_bytes(origin: Origin) -> Option<u64> {
    (origin.part >= SHARED_BYTES_LEAST).then_some(origin.part.into())
}

/// A record to read, and its index in the results.
struct Unread {
    at: usize,
    address: Address,
    handle: Handle,
}

impl Pager {
    /// Reads messages, reusing the buffers of `spare` where they fit. A large record is read
    /// through `share`, which gets the index of its origin and may have it cached. Blocks the
    /// thread.
    pub(crate) fn read(
        &self,
        origins: &[Origin],
        spare: &mut Vec<Arc<Message>>,
        share: impl Fn(u64, &ReadRecord<'_>) -> io::Result<Bytes>,
    ) -> Vec<Read> {
        let mut unread = Vec::new();
        let mut messages = Vec::with_capacity(origins.len());
        let state = self.state.lock();
        for (at, origin) in origins.iter().enumerate() {
            let address = Address::of(*origin);
            let message = state.in_memory(*origin);
            if let (None, Some(file)) = (&message, state.files.get(&address.file)) {
                let handle = Arc::clone(&file.handle);
                unread.push(Unread {
                    at,
                    address,
                    handle,
                });
            }
            messages.push(message.ok_or_else(String::new));
        }
        drop(state);
        unread.sort_unstable_by_key(|one| one.address);
        for group in unread.chunk_by(|one, next| is_adjacent(one.address, next.address)) {
            let mut records = match group {
                [one] if is_large(one.address) => {
                    share(one.address.origin().index, &|| self.read_group(group))
                }
                _ => self.read_group(group),
            };
            for one in group {
                if let Some(result) = messages.get_mut(one.at) {
                    *result = match &mut records {
                        Ok(records) => decode(one.address, records, spare.pop()),
                        Err(error) => Err(format!("a paging file cannot be read: {error}")),
                    };
                }
            }
        }
        messages
    }

    fn read_group(&self, group: &[Unread]) -> io::Result<Bytes> {
        let first = group.first();
        let (file, offset) = first
            .and_then(|first| Some((first.handle.get()?, first.address.offset)))
            .ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = vec![0; group.iter().map(|one| one.address.bytes as usize).sum()];
        file.read_exact_at(&mut bytes, offset)?;
        self.read_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes.into())
    }
}

/// Decodes the first of some records and removes it from them.
fn decode(address: Address, records: &mut Bytes, spare: Option<Arc<Message>>) -> Read {
    let record = records.split_to(address.bytes as usize);
    record::decode(&record, spare).ok_or_else(|| "a paging file is damaged".to_owned())
}

impl State {
    /// A message that is not written yet, or a large one that another queue still holds.
    fn in_memory(&self, origin: Origin) -> Option<Arc<Message>> {
        let address = Address::of(origin);
        if let Some(message) = self.files.get(&address.file)?.unwritten(address) {
            return Some(Arc::clone(message));
        }
        self.shared
            .iter()
            .rev()
            .take_while(|_| is_large(address))
            .filter(|known| known.origin == origin)
            .find_map(|known| known.message.upgrade())
    }
}

fn is_large(address: Address) -> bool {
    address.bytes >= SHARED_BYTES_LEAST
}

/// Whether two records are read together. A large one is read alone.
fn is_adjacent(one: Address, next: Address) -> bool {
    one.file == next.file && one.end() == next.offset && !is_large(one) && !is_large(next)
}
