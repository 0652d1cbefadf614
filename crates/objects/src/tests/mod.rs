//! Tests with an injected environment, temporary directories and a mock on loopback.

mod bucket;
mod credentials;
mod directory;
mod location;
mod mock;
mod requests;
mod retry;

use crate::environment::Environment;
use crate::{Error, ErrorKind, Store};

/// Builds an environment, in which later variables replace earlier ones.
fn environment(variables: &[(&str, &str)]) -> Environment {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()));
    Environment(variables.collect())
}

/// Opens a store that makes one attempt, unless the variables say otherwise.
fn open(location: &str, variables: &[(&str, &str)]) -> Result<Store, Error> {
    let variables = [&[("AWS_MAX_ATTEMPTS", "1")], variables].concat();
    Store::open_in(location, environment(&variables))
}

fn keys(store: &Store, prefix: &str, after: &str) -> Result<Vec<String>, Error> {
    let mut keys = Vec::new();
    store.list(prefix, after, &mut |key, size| {
        keys.push(format!("{key} {size}"));
        true
    })?;
    Ok(keys)
}

fn get(store: &Store, key: &str, bytes_max: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = b"old contents".to_vec();
    store.get(key, bytes_max, &mut bytes).map(|()| bytes)
}

/// Asserts an error's kind, that its text contains `part`, and that it reveals no secret. Every
/// secret in these tests contains the word `hidden`.
#[track_caller]
fn assert_fails<T>(result: Result<T, Error>, kind: ErrorKind, part: &str) {
    let error = result.err().expect("the call succeeded");
    let text = format!("{error} {error:?}");
    assert!(error.kind == kind && text.contains(part), "{text}");
    assert!(
        !text.contains("hidden") && !text.contains("X-Amz"),
        "{text}"
    );
    assert!(!text.contains(char::is_control), "{text:?}");
}
