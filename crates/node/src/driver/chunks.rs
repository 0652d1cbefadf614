//! The chunks of large bodies that were read from disk and are still in memory.
//!
//! Every queue reads its own messages. Without this table, a message that was routed to ten queues
//! would be in memory ten times. Invariant: the table keeps no chunk alive; an entry is removed
//! when the last queue or socket drops the chunk.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use memmap2::MmapMut;
use menzil_model::Map;
use parking_lot::Mutex;

use super::shard_driver::InstanceId;

/// The virtual host of a chunk, and the index of the chunk's record.
pub(super) type ChunkKey = (InstanceId, u64);

/// The body chunks in memory, shared by all queues.
#[derive(Default)]
pub(super) struct SharedChunks(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    chunks: Map<ChunkKey, Weak<Chunk>>,
    bytes: u64,
}

struct Chunk {
    key: ChunkKey,
    bytes: Bytes,
    table: Arc<Mutex<Table>>,
}

/// Keeps a chunk alive for a [`Bytes`].
struct Owner(Arc<Chunk>);

impl SharedChunks {
    /// Bytes of all chunks in memory.
    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().bytes
    }

    pub(super) fn contains(&self, key: ChunkKey) -> bool {
        self.0.lock().chunks.contains_key(&key)
    }

    /// Returns the chunk from memory, or else loads it with `read`.
    pub(super) fn get_or_read<E>(
        &self,
        key: ChunkKey,
        read: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        let found = self.0.lock().find(key);
        let chunk = match found {
            Some(chunk) => chunk,
            None => self.insert(key, read()?),
        };
        Ok(Bytes::from_owner(Owner(chunk)))
    }

    fn insert(&self, key: ChunkKey, bytes: Bytes) -> Arc<Chunk> {
        let mut table = self.0.lock();
        // Another thread may have read it meanwhile.
        table.find(key).unwrap_or_else(|| {
            table.bytes += bytes.len() as u64;
            let chunk = Arc::new(Chunk {
                key,
                bytes,
                table: Arc::clone(&self.0),
            });
            table.chunks.insert(key, Arc::downgrade(&chunk));
            chunk
        })
    }
}

impl Table {
    fn find(&self, key: ChunkKey) -> Option<Arc<Chunk>> {
        self.chunks.get(&key)?.upgrade()
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.bytes -= self.bytes.len() as u64;
        // The entry may belong to a newer copy already.
        let is_dead = |entry: &Weak<Self>| entry.strong_count() == 0;
        if table.chunks.get(&self.key).is_some_and(is_dead) {
            table.chunks.remove(&self.key);
        }
    }
}

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// Moves a chunk into pages of its own, which return to the system as soon as it is dropped.
///
/// glibc keeps freed chunks in the arena of the thread that allocated them. Although the reader
/// threads share one memory budget, each could therefore retain as much as the whole budget.
pub(super) fn move_out_of_heap(chunk: Bytes) -> Bytes {
    if chunk.len() < MAPPED_BYTES_MIN {
        return chunk;
    }
    let Ok(mut pages) = MmapMut::map_anon(chunk.len()) else {
        return chunk;
    };
    pages.copy_from_slice(&chunk);
    Bytes::from_owner(pages)
}

/// Smaller chunks stay in the heap, because a process may have only about 65,000 mappings.
const MAPPED_BYTES_MIN: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_read_once_and_forgotten_with_its_last_slice() {
        let chunks = SharedChunks::default();
        let instance = InstanceId {
            shard: menzil_model::ShardId(1),
            serial: 0,
        };
        let key = (instance, 7);
        let read = || Ok::<_, ()>(Bytes::from(vec![1; 100]));
        let slice = chunks.get_or_read(key, read).unwrap().slice(90..);
        let again = chunks.get_or_read(key, || Err(())).unwrap();
        assert_eq!((again.len(), chunks.bytes()), (100, 100));
        drop(again);
        assert!(chunks.contains(key));
        drop(slice);
        assert_eq!((chunks.contains(key), chunks.bytes()), (false, 0));
    }
}
