//! Writes a connection's output to its socket, from any thread.
//!
//! Output starts in the *outbound*, the protocol's encoder. It is *released* once the journal has
//! committed what it depends on, and then moves to the `sending` buffer, from which it is written.
//! The bytes of sent deliveries are counted as *credit*, which lets the shard deliver more.
//!
//! `sending` is always locked before the outbound.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::trunk::CorkGuard;
use menzil_core::SendBuffer;
use parking_lot::{Mutex, MutexGuard};

use super::{ConnectionHandle, SocketOutput};
use crate::driver::Node;
use crate::driver::outbound::Outbound;
use crate::driver::shard_driver::ShardDriver;
use crate::driver::websocket::FrameBuffer;

/// Whether a flush waits for a lock that another thread holds.
#[derive(Clone, Copy)]
enum LockMode {
    Wait,
    Try,
}

/// The state of a connection after it has written all that it can.
struct WriteOutcome {
    unsent_bytes: u64,
    should_wake_task: bool,
}

impl ConnectionHandle {
    /// Writes pending output. On return it is written, another thread is writing it, or the
    /// connection's task has been told to wait for room in the socket.
    pub fn flush(self: &Arc<Self>, node: &Node) {
        self.needs_flush.store(false, Ordering::Release);
        self.combiner.run_or_delegate(
            || {
                self.write_pending(node, LockMode::Wait);
            },
            || self.defer_to_connection_task(),
        );
    }

    /// As [`ConnectionHandle::flush`], but returns false instead of waiting for a batch that holds
    /// the outbound. The caller must then have the connection flushed.
    pub(crate) fn try_flush(self: &Arc<Self>, node: &Node) -> bool {
        let mut is_flushed = true;
        self.combiner.run_or_delegate(
            || is_flushed &= self.write_pending(node, LockMode::Try),
            || self.defer_to_connection_task(),
        );
        is_flushed
    }

    /// Writes until nothing is left or the socket is full. The outbound is locked only to take its
    /// bytes, so a thread with output for the connection never waits for a write.
    /// Returns false if it stopped at a lock because it may not wait.
    fn write_pending(self: &Arc<Self>, node: &Node, lock_mode: LockMode) -> bool {
        let Some(mut sending) = lock(&self.sending, lock_mode) else {
            return false;
        };
        let mut has_sent = false;
        let mut oversized_count = 0;
        let outcome = loop {
            let Some(mut outbound) = lock(&self.outbound, lock_mode) else {
                break None;
            };
            let _corked = self.release_for_write(node, &mut outbound);

            if has_sent {
                outbound.record_write(node.clock.now_ms());
            }
            self.credit_to_return
                .fetch_add(outbound.take_credit(), Ordering::AcqRel);
            if outbound.pending_bytes() > 0 {
                outbound.move_output_to(sending.bytes.get_or_insert_default());
            }

            if let Some(mqtt) = outbound.mqtt_if_expanded() {
                oversized_count += self.record_mqtt_traffic(node, mqtt);
            }

            let unsent_bytes = outbound.pending_bytes() + sending.pending_bytes();
            let should_wake_task = outbound.should_wake_task();
            if outbound.has_requests() {
                self.has_requests.store(true, Ordering::Release);
            }
            let is_idle = unsent_bytes == 0 && outbound.compact_if_low_traffic();
            drop(outbound);

            if is_idle {
                sending.shrink();
                break Some(WriteOutcome {
                    unsent_bytes: 0,
                    should_wake_task,
                });
            }
            has_sent = !self.has_write_failed.load(Ordering::Acquire) && self.write(&mut sending);
            if !has_sent {
                break Some(WriteOutcome {
                    unsent_bytes: unsent_bytes as u64,
                    should_wake_task,
                });
            }
        };
        drop(sending);

        // This report locks the shard, so it must wait until `sending` is unlocked.
        if oversized_count > 0
            && let Some(shard) = self.shard()
        {
            shard.report_oversized(node, self.id, oversized_count);
        }
        let Some(WriteOutcome {
            unsent_bytes,
            should_wake_task,
        }) = outcome
        else {
            return false;
        };
        let previous_bytes = self.pending_bytes.swap(unsent_bytes, Ordering::AcqRel);
        let bytes_max = node.outbox_bytes_max();
        // The task does not read while its output exceeds the limit, so wake it when that ends.
        let can_read_again = previous_bytes > bytes_max && unsent_bytes <= bytes_max;
        if should_wake_task || can_read_again {
            self.wake.notify_one();
        }
        true
    }

    /// Releases committed output. For a client that another leader can resume, the returned guard
    /// delays the control messages of its tunnel, so that they share a write with that output.
    #[inline]
    fn release_for_write<'a>(
        self: &'a Arc<Self>,
        node: &Node,
        outbound: &mut Outbound,
    ) -> Option<CorkGuard<'a>> {
        match (self.shard(), self.resumption()) {
            (Some(shard), Some(resumption)) => {
                self.release_resumable(node, shard, resumption, outbound)
            }
            (Some(shard), None) => {
                self.release(shard, outbound);
                None
            }
            (None, _) => {
                outbound.flush();
                None
            }
        }
    }

    /// Releases committed output. If more output waits, the connection joins the shard's list of
    /// waiters and reads the commit index again. A concurrent commit is therefore either seen here,
    /// or finds the connection in the list. The outbound is flushed before `awaited_index` is
    /// called, because that method considers only the oldest confirm.
    pub(super) fn release(self: &Arc<Self>, shard: &ShardDriver, outbound: &mut Outbound) {
        outbound.release_committed(shard.commit_progress.committed());
        outbound.flush();
        if outbound.awaited_index().is_some() && !self.awaits_commit.swap(true, Ordering::AcqRel) {
            shard.commit_waiters.lock().push(Arc::clone(self));
            outbound.release_committed(shard.commit_progress.committed());
            outbound.flush();
        }
    }

    /// Updates the MQTT metrics. Returns the number of messages that were too large for the client.
    #[inline]
    fn record_mqtt_traffic(&self, node: &Node, outbound: &mut menzil_mqtt::Outbound) -> u64 {
        let mut oversized_count = 0;
        if let Some(shard) = self.shard() {
            let traffic = outbound.take_traffic();
            oversized_count = traffic.oversized;
            *shard.mqtt_sent.lock() += traffic;
        }
        node.metrics.count_mqtt_reasons(outbound.reasons());
        oversized_count
    }

    /// Leaves the remaining output to the connection's task, which waits until the socket is
    /// writable.
    fn defer_to_connection_task(&self) {
        if !self.is_write_blocked.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Writes as much as the socket accepts. Returns false if nothing was written.
    fn write(&self, sending: &mut SocketOutput) -> bool {
        match (&mut sending.bytes, &mut sending.frames) {
            (None, None) => false,
            (Some(bytes), None) => self.write_plain(bytes),
            (bytes, Some(frames)) => self.write_framed(bytes.get_or_insert_default(), frames),
        }
    }

    fn write_plain(&self, sending: &mut SendBuffer) -> bool {
        let mut has_sent = false;
        while sending.pending_bytes() > 0 {
            let written = if let Some(bytes) = sending.contiguous() {
                self.writer.try_write(&[IoSlice::new(bytes)])
            } else {
                let mut slices = Vec::new();
                sending.transmit(&mut slices);
                self.writer.try_write(&slices)
            };
            let Some(count) = self.handle_write_result(written) else {
                break;
            };
            has_sent |= count > 0;
            let credit_to_return = sending.advance(count);
            self.credit_to_return
                .fetch_add(credit_to_return, Ordering::AcqRel);
        }
        has_sent
    }

    fn write_framed(&self, sending: &mut SendBuffer, frames: &mut FrameBuffer) -> bool {
        let mut has_sent = false;
        loop {
            let credit_to_return = frames.fill(sending);
            self.credit_to_return
                .fetch_add(credit_to_return, Ordering::AcqRel);
            let unsent = frames.unsent();
            if unsent.is_empty() {
                return has_sent;
            }
            let Some(count) =
                self.handle_write_result(self.writer.try_write(&[IoSlice::new(unsent)]))
            else {
                return has_sent;
            };
            has_sent |= count > 0;
            frames.advance(count);
        }
    }

    /// Handles the result of a write. Returns the byte count, or `None` if the socket is full or
    /// broken.
    fn handle_write_result(&self, written: std::io::Result<usize>) -> Option<usize> {
        match written {
            Ok(count) => {
                self.bytes_out.fetch_add(count as u64, Ordering::Relaxed);
                self.writes.fetch_add(1, Ordering::Relaxed);
                Some(count)
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                self.defer_to_connection_task();
                None
            }
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => Some(0),
            Err(_) => {
                self.has_write_failed.store(true, Ordering::Release);
                self.wake.notify_one();
                None
            }
        }
    }
}

#[inline]
fn lock<T>(mutex: &Mutex<T>, mode: LockMode) -> Option<MutexGuard<'_, T>> {
    match mode {
        LockMode::Wait => Some(mutex.lock()),
        LockMode::Try => mutex.try_lock(),
    }
}
