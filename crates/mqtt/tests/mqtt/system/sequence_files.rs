//! The JSON files of Eclipse Mosquitto's packet sequences, and the one known difference.

use std::path::PathBuf;

/// The files in name order. Fails the test if there are none.
pub(crate) fn all() -> Vec<PathBuf> {
    let directory = std::env::var("MENZIL_TEST_SEQUENCES")
        .unwrap_or_else(|_| "../../target/interop/mqtt-sequences".to_owned());
    let mut files: Vec<_> = std::fs::read_dir(&directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.retain(|path| path.extension().is_some_and(|ending| ending == "json"));
    files.sort();
    assert!(
        !files.is_empty(),
        "no packet sequences in {directory}: run `python3 tests/interop/install.py mqtt-sequences`, \
         or set MENZIL_TEST_SEQUENCES"
    );
    files
}

/// The byte to add to what the sequence of that name sends.
///
/// Two sequences stop within the Remaining Length (5.0 §2.1.4). mosquitto refuses the reserved
/// packet type at once, Menzil when the fixed header is complete; §4.13.1 allows both.
pub(crate) fn missing_byte(name: &str) -> Option<u8> {
    name.ends_with("FORBIDDEN 0A with illegal length C0")
        .then_some(1)
}
