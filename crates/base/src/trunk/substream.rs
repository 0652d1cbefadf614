//! A substream is one of the byte streams on a trunk, which is a connection between two nodes.
//!
//! It also carries *control messages*, which are read separately from the bytes. Flow control
//! limits the bytes in flight to a *window*, and does not apply to control messages.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

use super::Trunk;
pub use super::mux::InputEnd;
use super::mux::SubstreamMut;

/// A handle to a substream, which any thread may use. Dropping the last clone resets the substream.
///
/// Bytes, control messages and the [`InputEnd`] arrive in the order in which they were sent, and
/// can be read even after a reset. Bytes and control messages are buffered separately, so reading
/// all of one kind may leave the other kind unread. At most one task may wait for bytes, one for
/// control messages, and one to write.
#[derive(Clone)]
pub struct Substream(pub(super) Arc<Handle>);

pub(super) struct Handle {
    pub(super) trunk: Trunk,
    pub(super) id: u64,
}

/// Holds back the small writes to a trunk until it is dropped, so that they leave together.
#[must_use]
pub struct CorkGuard<'a> {
    trunk: &'a Trunk,
    /// Makes the guard `!Send`, because it must not be held across an await.
    not_send: PhantomData<*const ()>,
}

#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "a method's path would fix the lifetime of `SubstreamMut`"
)]
impl Substream {
    pub(super) fn new(trunk: Trunk, id: u64) -> Self {
        Self(Arc::new(Handle { trunk, id }))
    }

    /// The trunk that carries the substream.
    pub fn trunk(&self) -> &Trunk {
        &self.0.trunk
    }

    /// Queues as many bytes as the window allows, or fails with [`ErrorKind::WouldBlock`].
    pub fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.update(|substream| substream.try_write(slices))
    }

    /// Ready when [`Substream::try_write`] can accept bytes. Fails if the substream is reset, or if
    /// this end has closed it.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.update(|substream| substream.poll_write_ready(cx.waker()))
    }

    /// Queues all of `bytes`, regardless of the window. The caller must limit their size.
    pub fn write_ignoring_window(&self, bytes: &[u8]) -> io::Result<()> {
        self.update(|substream| substream.write_ignoring_window(bytes))
    }

    /// Disables flow control, so that [`Substream::try_write`] always accepts bytes. The caller
    /// must limit what it writes.
    pub fn disable_flow_control(&self) {
        self.update(|substream| substream.disable_flow_control());
    }

    /// Sends a control message of up to 16 MiB. A larger message resets the substream. Nothing is
    /// sent if the substream is reset, or if this end has closed it.
    pub fn send_control(&self, message: &[u8]) {
        self.update(|substream| substream.send_control(message));
    }

    /// Polls for the next control message. All bytes that were sent before it have already arrived.
    /// Returns `None` when the substream has ended and no control message is left.
    pub fn poll_control(&self, cx: &mut Context<'_>) -> Poll<Option<Vec<u8>>> {
        self.update(|substream| substream.poll_control(cx.waker()))
    }

    /// See [`Substream::poll_control`]. It is cancel safe.
    pub async fn recv_control(&self) -> Option<Vec<u8>> {
        poll_fn(|cx| self.poll_control(cx)).await
    }

    /// Reads into a buffer that is not empty. After the last byte, it returns 0 for
    /// [`InputEnd::Closed`], and fails for [`InputEnd::Reset`].
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        // Use Tokio's cooperative budget as a socket does, so that a busy reader cannot starve
        // other tasks.
        let budget = ready!(coop::poll_proceed(cx));
        let read = ready!(self.update(|substream| {
            substream
                .poll_buffered(cx.waker(), 1)
                .map(|()| substream.read(buffer))
        }));
        budget.made_progress();
        Poll::Ready(read)
    }

    /// Ready when at least `bytes_min` bytes are buffered, or the substream has an [`InputEnd`].
    pub fn poll_buffered(&self, cx: &mut Context<'_>, bytes_min: usize) -> Poll<()> {
        self.update(|substream| substream.poll_buffered(cx.waker(), bytes_min))
    }

    /// The number of bytes that have arrived and are not yet read.
    pub fn buffered_bytes(&self) -> usize {
        self.update(|substream| substream.state.input.len())
    }

    /// Reads all bytes that have arrived.
    pub fn take_buffered(&self) -> Vec<u8> {
        self.update(|substream| substream.take_buffered())
    }

    /// Closes the sending direction after the queued bytes and control messages. This end can still
    /// read.
    pub fn close(&self) {
        self.update(|substream| substream.close());
    }

    /// Stops both sending and receiving. If [`Substream::close`] was called earlier, the peer still
    /// sees [`InputEnd::Closed`].
    pub fn reset(&self) {
        self.update(|substream| substream.reset());
    }

    /// Returns how the input ended, or `None` if more can arrive. Received input may still be
    /// unread.
    pub fn input_end(&self) -> Option<InputEnd> {
        self.update(|substream| substream.state.input_end)
    }

    /// Whether either end has reset or dropped the substream, or the trunk has failed.
    pub fn is_reset(&self) -> bool {
        self.update(|substream| substream.state.is_reset)
    }

    /// Holds back small writes until the guard is dropped. Use it around related writes, such as a
    /// reply and its control message.
    pub fn cork(&self) -> CorkGuard<'_> {
        let trunk = &self.0.trunk;
        trunk.0.state.lock().corks += 1;
        CorkGuard {
            trunk,
            not_send: PhantomData,
        }
    }

    fn update<T>(&self, work: impl FnOnce(&mut SubstreamMut<'_>) -> T) -> T {
        self.0
            .trunk
            .update(|mux| work(&mut mux.substream_mut(self.0.id)))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.trunk.update(|mux| mux.remove(self.id));
    }
}

impl Drop for CorkGuard<'_> {
    fn drop(&mut self) {
        let shared = &self.trunk.0;
        let mut state = shared.state.lock();
        // `corks` counts the guards. Decide whether to write as if no other guard existed, and then
        // restore the count. Otherwise, guards that keep overlapping could hold the output back
        // indefinitely.
        let other_corks = state.corks - 1;
        state.corks = 0;
        let should_write =
            state.mux.output.pending_bytes() > 0 && state.should_write_now(&shared.deferred);
        state.corks = other_corks;
        drop(state);
        if should_write {
            self.trunk.write();
        }
    }
}

impl AsyncRead for Substream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Self::poll_read(&self, cx, buffer.initialize_unfilled());
        read.map_ok(|count| buffer.advance(count))
    }
}

impl AsyncWrite for Substream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.try_write(&[IoSlice::new(bytes)]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
            ready!(self.poll_write_ready(cx))?;
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}
