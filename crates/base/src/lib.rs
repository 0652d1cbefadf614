//! The server's foundations: settings, logging, TLS, transports, password hashes and the clock.
//!
//! Invariant: nothing here depends on a running node. This crate is internal; the stable paths are
//! those that `menzil-server` re-exports.
#![expect(missing_docs, reason = "internal crate")]

mod ciphers;
pub mod clock;
pub mod combiner;
pub mod config;
pub mod dynamic_security;
pub mod entropy;
pub mod fatal;
pub mod host;
pub mod http_client;
pub mod json_table;
pub mod lines;
pub mod log;
pub mod login;
pub mod message_line;
#[cfg(feature = "otlp")]
pub mod otlp;
pub mod password;
pub mod rate_limit;
mod secret;
pub mod spans;
pub mod systemd;
pub mod text_file;
pub mod tls;
pub mod topic_pattern;
pub mod transport;
pub mod trial;
pub mod trunk;
pub mod websocket;

pub use secret::{Secret, is_http_url, mask_http_url, mask_uri_passwords};
