//! The input is a configuration file of RabbitMQ, with keys or Erlang terms, or of mosquitto. A
//! listener's host name is resolved, so `scripts/fuzz` runs this without a network.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use menzil_base::config::{Sources, load_with_notices};
use menzil_base::dynamic_security::DynamicSecurity;
use tempfile::TempDir;

static DIRECTORY: LazyLock<TempDir> = LazyLock::new(|| tempfile::tempdir().unwrap());

fuzz_target!(|input: &[u8]| {
    let _ = DynamicSecurity::parse(input);
    // It would read whatever directory the input names.
    if input.windows(11).any(|word| word == b"include_dir") {
        return;
    }
    for name in ["rabbitmq.conf", "mosquitto.conf"] {
        let path = DIRECTORY.path().join(name);
        std::fs::write(&path, input).unwrap();
        let sources = Sources {
            file: Some(path),
            environment: Vec::new(),
            flags: Vec::new(),
        };
        match load_with_notices(&sources) {
            Ok((settings, _)) => assert!(!settings.to_toml().is_empty()),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
});
