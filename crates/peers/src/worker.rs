//! A thread with a runtime of its own.

use std::io;
use std::thread::{self, JoinHandle};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread that runs a Tokio runtime. Dropping the worker ends its tasks and closes their sockets.
pub(crate) struct Worker {
    pub(crate) handle: Handle,
    running: Option<Running>,
}

struct Running {
    /// Dropping this sender stops the runtime.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Worker {
    pub(crate) fn start(name: &str) -> Result<Self, String> {
        Self::spawn(name).map_err(|error| format!("cannot start the thread {name}: {error}"))
    }

    fn spawn(name: &str) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let _ = runtime.block_on(stopped);
                // Dropping the runtime instead would wait for a slow name lookup.
                runtime.shutdown_background();
            })?;
        Ok(Self {
            handle,
            running: Some(Running { stop, thread }),
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(Running { stop, thread }) = self.running.take() {
            drop(stop);
            // Wait until the sockets are closed, unless the worker is dropped by its own thread.
            if thread.thread().id() != thread::current().id() {
                let _ = thread.join();
            }
        }
    }
}
