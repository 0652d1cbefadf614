//! Requests to reload the settings, which the server's main task answers.

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// The result of a reload, or why it has failed.
pub type ReloadOutcome = Result<Reloaded, String>;

/// The state after a reload.
#[derive(Clone)]
pub struct Reloaded {
    /// The names of the listeners that are open.
    pub listeners: Vec<String>,
    /// The changed settings that apply only after a restart.
    pub after_restart: Vec<String>,
}

/// The requests that wait for a reload. One reload answers all of them.
#[derive(Default)]
pub struct Reloads {
    requested: Notify,
    waiting: Mutex<Vec<oneshot::Sender<ReloadOutcome>>>,
}

impl Reloads {
    /// Asks for a reload, as SIGHUP does.
    pub fn request(&self) -> oneshot::Receiver<ReloadOutcome> {
        let (sender, outcome) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.requested.notify_one();
        outcome
    }

    /// Waits for requests, and returns where to send the outcome. Cancelling it loses none.
    pub async fn next(&self) -> Vec<oneshot::Sender<ReloadOutcome>> {
        loop {
            self.requested.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if !waiting.is_empty() {
                return waiting;
            }
        }
    }
}
