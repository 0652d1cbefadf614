//! Deletes many objects, in batches if the store supports them.

use crate::{Backend, Error, ErrorKind, Store, is_key};

/// The limit of S3's `DeleteObjects`.
const BATCH_KEYS_MAX: usize = 1000;
/// After this many refusals in a row, the rest of a batch is not tried one by one.
const REFUSALS_MAX: usize = 100;

impl Store {
    /// Deletes objects in any order. It continues after a refusal and returns the first one, but
    /// ends when it is cancelled or the store stays unavailable.
    pub fn delete_all(&self, keys: &[String]) -> Result<(), Error> {
        if let Some(key) = keys.iter().find(|key| !is_key(key)) {
            return Err(self.invalid_key_error(key));
        }
        let mut first_refusal = None;
        for batch in keys.chunks(BATCH_KEYS_MAX) {
            self.check_cancellation()?;
            let mut refusals = 0;
            for key in self.delete_batch(batch) {
                self.check_cancellation()?;
                match self.delete(&key) {
                    Ok(()) => refusals = 0,
                    Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
                    Err(error) => {
                        first_refusal.get_or_insert(error);
                        refusals += 1;
                    }
                }
                if refusals == REFUSALS_MAX {
                    break;
                }
            }
        }
        first_refusal.map_or(Ok(()), Err)
    }

    /// Returns the keys that remain. Stores without batches refuse them in many different ways, so
    /// every error is left to the single deletions, which also report the reason for each key.
    fn delete_batch(&self, keys: &[String]) -> Vec<String> {
        match &self.backend {
            Backend::Bucket(bucket) if keys.len() > 1 => self
                .run_with_retries("delete objects in", "", || {
                    bucket.delete_batch(keys, self.timeout)
                })
                .unwrap_or_else(|_| keys.to_vec()),
            Backend::Bucket(_) | Backend::Directory(_) => keys.to_vec(),
        }
    }

    fn check_cancellation(&self) -> Result<(), Error> {
        if self.policy.is_cancelled() {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "the deletion was cancelled",
            ));
        }
        Ok(())
    }
}
