//! The binary as a process, over real sockets and a real disk, and the released Rust items.
#![cfg(test)]

mod bench;
mod common;
mod damage;
mod definitions;
mod delays;
mod kill;
mod lifecycle;
mod released;
mod space;
mod terminal;
mod traffic;
