//! HTTP connections that are kept open between requests.

use std::time::{Duration, Instant};

use hyper::Uri;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

use super::{QUESTIONS_MAX, is_same_origin};

/// Firewalls drop idle connections without notice, so an older one is not used again.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// At most [`QUESTIONS_MAX`] idle connections, the most recently used last.
#[derive(Default)]
pub(super) struct Pool(Mutex<Vec<Idle>>);

struct Idle {
    url: Uri,
    sender: SendRequest<String>,
    since: Instant,
}

impl Pool {
    pub(super) fn take(&self, url: &Uri) -> Option<SendRequest<String>> {
        let mut all = self.0.lock();
        all.retain(|one| !one.sender.is_closed() && one.since.elapsed() < IDLE_MAX);
        let at = all.iter().rposition(|one| is_same_origin(&one.url, url))?;
        Some(all.remove(at).sender)
    }

    pub(super) fn put(&self, url: &Uri, sender: SendRequest<String>) {
        let mut all = self.0.lock();
        if all.len() == QUESTIONS_MAX {
            all.remove(0);
        }
        all.push(Idle {
            url: url.clone(),
            sender,
            since: Instant::now(),
        });
    }
}
