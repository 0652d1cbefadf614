//! The server as a library, and in-process nodes whose timers the tests control (ADR 0049).
#![cfg(test)]

mod cluster;
mod doctor;
mod fixture;
mod link_retries;
mod release_0_1_0;
mod revoked_rights;
mod session_expiry;
