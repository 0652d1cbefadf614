//! Adjusts how an archive retries its requests. The policy itself is in `menzil_objects`.

use std::time::Duration;

use menzil_objects::Store;

use crate::archive::Archive;

impl Archive {
    /// Returns a clone that retries each request for this long.
    #[must_use]
    pub fn with_patience(&self, patience: Duration) -> Self {
        self.with_store(self.store.clone().with_patience(patience))
    }

    /// Returns a clone that also stops retrying when `is_cancelled` returns true.
    #[must_use]
    pub fn with_cancel(&self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.with_store(self.store.clone().with_cancel(is_cancelled))
    }

    /// Returns a clone that tells `observer` from time to time why it is waiting.
    #[must_use]
    pub fn with_observer(&self, observer: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.with_store(self.store.clone().with_observer(observer))
    }

    /// Returns a clone that writes to the server's log why it is waiting.
    #[must_use]
    pub fn with_logged_retries(&self) -> Self {
        self.with_observer(|reason| {
            menzil_base::log::warn("waiting for the backup's store", &[("why", &reason)]);
        })
    }

    /// Returns a clone whose retries do not appear in the status of the backup.
    pub(crate) fn with_separate_retries(&self) -> Self {
        self.with_store(self.store.clone().with_separate_retries())
    }

    /// Returns the error of a request that this archive or a clone is retrying now.
    pub fn retried_error(&self) -> Option<String> {
        self.store.retries().error()
    }

    fn with_store(&self, store: Store) -> Self {
        let mut archive = self.clone();
        archive.store = store;
        archive
    }
}
