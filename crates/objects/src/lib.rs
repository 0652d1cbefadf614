//! Stores objects in an S3-compatible bucket or in a directory. This crate is internal.
//!
//! Invariants: an empty list and [`ErrorKind::NotFound`] mean that the store answered and has no
//! such object, and no error contains a secret. All calls block.

mod bucket;
mod credentials;
mod deletion;
mod directory;
mod environment;
mod error;
mod http;
mod location;
mod message;
mod options;
mod retry;
#[cfg(test)]
mod tests;
mod xml;

use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bucket::Bucket;
use directory::Directory;
use environment::Environment;
pub use error::{Error, ErrorKind};
use location::Location;
use retry::Policy;
pub use retry::{Backoff, Retries};

/// The default time limit of a request. It is long enough for eight concurrent transfers of 8 MiB
/// on a link of 1 Mbit/s. The HTTP client has a much shorter limit for a store that sends nothing.
const TIMEOUT: Duration = Duration::from_mins(10);

/// A bucket with a prefix, or a directory. Clones share their connections and credentials.
///
/// Keys are relative to the prefix, and consist of names of `[0-9a-z-]` separated by slashes.
/// Objects with other keys are never listed, read or deleted.
#[derive(Clone)]
pub struct Store {
    name: Arc<str>,
    backend: Backend,
    policy: Policy,
    timeout: Duration,
}

/// What a listing says about an object.
#[derive(Clone, Copy)]
pub struct Metadata {
    /// The size of the object.
    pub bytes: u64,
    /// The time of the last change by the store's clock, if the store reports it.
    pub modified: Option<SystemTime>,
}

#[derive(Clone)]
enum Backend {
    Bucket(Arc<Bucket>),
    Directory(Arc<Directory>),
}

impl Store {
    /// Opens `s3://BUCKET[/PREFIX]`, `file:///PATH` or a path, without using the network or
    /// creating anything. Missing credentials are not reported here, but by each later request.
    pub fn open(location: &str) -> Result<Self, Error> {
        Self::open_in(location, Environment::from_process())
    }

    fn open_in(location: &str, environment: Environment) -> Result<Self, Error> {
        let location = Location::parse(location)?;
        let name = location.to_string();
        let policy = Policy::new(&environment)?;
        let backend = match location {
            Location::Directory(root) => Backend::Directory(Arc::new(Directory::new(root))),
            Location::Bucket { bucket, prefix } => {
                let bucket = Bucket::new(&bucket, prefix, environment);
                Backend::Bucket(Arc::new(bucket.map_err(|error| error.with_context(&name))?))
            }
        };
        Ok(Self {
            name: name.into(),
            backend,
            policy,
            timeout: TIMEOUT,
        })
    }

    /// The root directory, unless the store is a bucket.
    pub fn directory(&self) -> Option<&Path> {
        match &self.backend {
            Backend::Bucket(_) => None,
            Backend::Directory(directory) => Some(&directory.root),
        }
    }

    /// Sets how long a request is retried after [`ErrorKind::Unavailable`].
    #[must_use]
    pub fn with_patience(mut self, patience: Duration) -> Self {
        self.policy.patience = patience;
        self
    }

    /// Adds a condition that ends the retries. The request then returns its last error.
    #[must_use]
    pub fn with_cancel(mut self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.policy.cancellations.push(Arc::new(is_cancelled));
        self
    }

    /// Sets the function that is told from time to time why a request is being retried.
    #[must_use]
    pub fn with_observer(mut self, observer: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.policy.observer = Some(Arc::new(observer));
        self
    }

    /// Counts the retries apart from those of earlier clones.
    #[must_use]
    pub fn with_separate_retries(mut self) -> Self {
        self.policy.retries = Arc::default();
        self
    }

    /// The retries of this store and its clones.
    pub fn retries(&self) -> &Arc<Retries> {
        &self.policy.retries
    }

    /// Limits the time of each request to a bucket.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Creates or replaces an object, atomically and durably.
    pub fn put(&self, key: &str, bytes: &[u8]) -> Result<(), Error> {
        self.run_for_key("write", key, || match &self.backend {
            Backend::Bucket(bucket) => bucket.put(key, bytes, self.timeout),
            Backend::Directory(directory) => directory.put(key, bytes),
        })
    }

    /// Replaces the contents of `into` with an object. After an error, `into` is empty.
    pub fn get(&self, key: &str, bytes_max: u64, into: &mut Vec<u8>) -> Result<(), Error> {
        let result = self.run_for_key("read", key, || match &self.backend {
            Backend::Bucket(bucket) => bucket.get(key, bytes_max, into, self.timeout),
            Backend::Directory(directory) => directory.get(key, bytes_max, into),
        });
        result.inspect_err(|_| into.clear())
    }

    /// Requests the first byte of an object, to see whether the store can return the object.
    pub fn probe(&self, key: &str) -> Result<(), Error> {
        let result = self.run_for_key("read", key, || match &self.backend {
            Backend::Bucket(bucket) => bucket.probe(key, self.timeout),
            Backend::Directory(directory) => directory.get(key, 0, &mut Vec::new()),
        });
        match result {
            Err(error) if error.kind == ErrorKind::TooLarge => Ok(()),
            result => result,
        }
    }

    /// Deletes an object. A missing key is not an error.
    pub fn delete(&self, key: &str) -> Result<(), Error> {
        self.run_for_key("delete", key, || match &self.backend {
            Backend::Bucket(bucket) => bucket.delete(key, self.timeout),
            Backend::Directory(directory) => directory.delete(key),
        })
    }

    /// Lists the objects below the directory `prefix` whose keys sort after `after`, in byte order.
    ///
    /// `each` receives the key and the size of an object, and returns false to end the listing.
    /// Both `after` and the reported keys include `prefix`.
    pub fn list(
        &self,
        prefix: &str,
        after: &str,
        each: &mut dyn FnMut(&str, u64) -> bool,
    ) -> Result<(), Error> {
        self.list_metadata(prefix, after, &mut |key, metadata| {
            each(key, metadata.bytes)
        })
    }

    /// As [`Self::list`], but also reports when each object was modified.
    pub fn list_metadata(
        &self,
        prefix: &str,
        after: &str,
        each: &mut dyn FnMut(&str, Metadata) -> bool,
    ) -> Result<(), Error> {
        let prefix = match prefix.trim_end_matches('/') {
            "" => String::new(),
            name if is_key(name) => format!("{name}/"),
            _ => return Err(self.invalid_key_error(prefix)),
        };
        let bucket = match &self.backend {
            Backend::Bucket(bucket) => bucket,
            Backend::Directory(directory) => {
                // A repeated attempt continues after the last key that was reported.
                let mut after = after.to_owned();
                return self.run_with_retries("list", &prefix, || {
                    directory.list(&prefix, &mut after, each)
                });
            }
        };

        let mut token = None;
        loop {
            let page = self.run_with_retries("list", &prefix, || {
                bucket.list_objects(&prefix, after, token.as_deref(), self.timeout)
            })?;
            for (key, metadata) in &page.entries {
                if is_key(key) && !each(key, *metadata) {
                    return Ok(());
                }
            }
            if page.continuation_token.is_none() {
                return Ok(());
            }
            token = page.continuation_token;
        }
    }

    /// Returns the names of the store's top-level directories, sorted and without a slash.
    /// Some stores also report a directory whose last object was deleted.
    pub fn list_directories(&self) -> Result<Vec<String>, Error> {
        let mut names = self.run_with_retries("list", "", || match &self.backend {
            Backend::Bucket(bucket) => bucket.list_directories(self.timeout),
            Backend::Directory(directory) => directory.list_directories(),
        })?;
        names.retain(|name| is_key(name));
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Validates `key`, and runs `attempt` with retries.
    fn run_for_key(
        &self,
        verb: &str,
        key: &str,
        attempt: impl FnMut() -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !is_key(key) {
            return Err(self.invalid_key_error(key));
        }
        self.run_with_retries(verb, key, attempt)
    }

    fn invalid_key_error(&self, key: &str) -> Error {
        Error::refused(format!("{self}: {key:?} is not a valid key"))
    }

    /// Repeats `attempt` as configured, and adds the operation to its error.
    fn run_with_retries<T>(
        &self,
        verb: &str,
        key: &str,
        mut attempt: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let root = self.name.trim_end_matches('/');
        self.policy.run(|| {
            attempt().map_err(|error| error.with_context(&format!("cannot {verb} {root}/{key}")))
        })
    }
}

impl fmt::Display for Store {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

fn is_key(key: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z' | b'-');
    key.split('/')
        .all(|name| !name.is_empty() && name.bytes().all(is_allowed))
}

/// Replaces the contents of `into` with an object that is expected to have `length` bytes.
fn read_limited(
    reader: impl Read,
    length: u64,
    bytes_max: u64,
    into: &mut Vec<u8>,
) -> io::Result<()> {
    into.clear();
    if length > bytes_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    into.try_reserve_exact(usize::try_from(length).unwrap_or(usize::MAX))?;
    // Reading one byte beyond the limit detects an object that is longer than announced.
    reader.take(bytes_max.saturating_add(1)).read_to_end(into)?;
    if into.len() as u64 > bytes_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(())
}
