//! Uploads several blocks of a base at once, with limited memory.
//!
//! Invariant: no upload outlives its base, so retention never runs beside one.

use std::collections::VecDeque;
use std::thread::JoinHandle;

use crate::archive::Archive;
use crate::archive::parts::upload_thread;
use crate::error::Error;
use crate::packing::Effort;

const UPLOADS_MAX: usize = 8;
/// The next block is read only while the uploads hold no more than this, which is two full blocks.
const PENDING_BYTES_MAX: usize = 17 << 20;

/// The running uploads, oldest first.
#[derive(Default)]
pub(crate) struct BlockUploads {
    running: VecDeque<Upload>,
    /// The size of the object whose upload was started last.
    pub(crate) last_stored_bytes: u64,
}

struct Upload {
    buffer_bytes: usize,
    /// The thread returns the buffer, which holds the stored object.
    thread: JoinHandle<Result<Vec<u8>, Error>>,
}

impl BlockUploads {
    /// Starts the upload of a block, and waits until there is room for another one. `body` is left
    /// empty, with at least its capacity. Returns the size of the uploads that have ended.
    pub(crate) fn start(
        &mut self,
        archive: &Archive,
        key: String,
        body: &mut Vec<u8>,
    ) -> Result<u64, Error> {
        // Blocks are compressed on this thread, so that a base uses only one core.
        archive.seal(&key, body, Effort::Compress)?;
        self.last_stored_bytes = body.len() as u64;
        let capacity = body.capacity();
        let sealed = if body.len() < capacity / 4 {
            body.clone()
        } else {
            std::mem::take(body)
        };
        let archive = archive.clone();
        self.running.push_back(Upload {
            buffer_bytes: sealed.capacity(),
            thread: upload_thread()
                .spawn(move || archive.put_sealed(&key, &sealed).map(|()| sealed))?,
        });

        let mut uploaded = 0;
        while self.is_full()
            || self
                .running
                .front()
                .is_some_and(|upload| upload.thread.is_finished())
        {
            let buffer = self.wait_for_oldest()?;
            uploaded += buffer.len() as u64;
            if body.capacity() == 0 && buffer.capacity() == capacity {
                *body = buffer;
            }
        }
        body.clear();
        body.reserve_exact(capacity);
        Ok(uploaded)
    }

    /// Waits until the store has every block. Returns the size of the uploads that have ended.
    pub(crate) fn finish(&mut self) -> Result<u64, Error> {
        let mut uploaded = 0;
        while !self.running.is_empty() {
            uploaded += self.wait_for_oldest()?.len() as u64;
        }
        Ok(uploaded)
    }

    fn is_full(&self) -> bool {
        let bytes: usize = self.running.iter().map(|upload| upload.buffer_bytes).sum();
        self.running.len() >= UPLOADS_MAX || bytes > PENDING_BYTES_MAX
    }

    fn wait_for_oldest(&mut self) -> Result<Vec<u8>, Error> {
        let Some(upload) = self.running.pop_front() else {
            return Ok(Vec::new());
        };
        upload
            .thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for BlockUploads {
    fn drop(&mut self) {
        for upload in self.running.drain(..) {
            // The base has already failed or been cancelled.
            let _ = upload.thread.join();
        }
    }
}
