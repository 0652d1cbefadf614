//! Listeners, connection tasks and the shard driver.
//!
//! What is decided is decided in the crates below; here are sockets, threads, clocks and files.
//! Invariant: no lock is held across an await, and nothing is awaited per message.

mod access;
mod alarms;
mod backends;
mod backup;
mod catalog;
mod clock;
pub mod config;
mod connection;
mod control;
mod definitions;
mod delays;
mod discards;
mod driver;
mod entropy;
mod errand;
mod events;
mod executor;
pub mod explain;
mod history;
mod host;
mod http;
mod listener;
mod listeners;
pub mod log;
mod maintenance;
mod metrics;
mod mqtt;
mod pager;
mod policies;
mod ration;
mod reload;
mod salvage;
mod sasl;
mod scratch;
mod secret;
mod server;
mod stats;
mod systemd;
mod tls;
mod transport;
mod turnstile;
mod users;
mod views;
mod websocket;
mod wire;

pub use driver::EXIT_STORAGE;
pub use driver::census::Census;
pub use salvage::{Salvaged, salvage};
pub use secret::Secret;
pub use server::{Ready, Server, StartError, format_advice, stats_socket};
pub use users::{Hashing, LoginRefused, PasswordHash, ScramKeys, Users};
