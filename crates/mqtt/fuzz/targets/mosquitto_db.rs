//! The input is a persistence file of mosquitto.
#![no_main]

use libfuzzer_sys::fuzz_target;
use menzil_mqtt::mosquitto_db::Database;

fuzz_target!(|input: &[u8]| {
    match Database::parse(input) {
        Ok(database) => {
            let entries = database
                .sessions
                .values()
                .flat_map(|session| &session.queue);
            let mut positions = entries
                .map(|entry| &entry.message)
                .chain(database.retained.values());
            assert!(positions.all(|at| *at < database.messages.len()));
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
});
