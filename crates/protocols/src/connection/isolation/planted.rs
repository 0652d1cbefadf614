//! Panics that tests plant for single connections.

use std::net::SocketAddr;

use menzil_node::driver::connection::ConnectionHandle;
use parking_lot::Mutex;

pub(crate) type PlantedPanics = Mutex<Vec<SocketAddr>>;

/// Peers whose protocol session panics, with the shard held.
pub(crate) static IN_SESSION: PlantedPanics = Mutex::new(Vec::new());

/// Peers whose task panics while it reads the socket, as the decryption of TLS might.
pub(crate) static IN_READ: PlantedPanics = Mutex::new(Vec::new());

pub(crate) fn panic_if_planted(planted: &PlantedPanics, connection: &ConnectionHandle) {
    let is_planted = planted.lock().contains(&connection.peer);
    assert!(!is_planted, "planted panic");
}
