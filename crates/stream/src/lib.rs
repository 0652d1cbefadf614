//! The RabbitMQ stream protocol, without I/O.
//!
//! ```text
//! frame    := size:u32 key:u16 version:u16 content        the top bit of a key marks a response
//! request  := correlation:u32 fields
//! response := correlation:u32 code:u16 fields
//! ```
//! [`Command`] parses a frame, and [`Outbound`] encodes replies and chunks. `menzil-protocols` runs
//! the handshake and passes the other commands to the shard.

mod code;
mod command;
mod encode;
mod in_use;
mod key;
mod outbound;
#[cfg(test)]
mod tests;

pub use code::Code;
pub use command::{Command, FrameError, Publishes, Tag, split_frame};
pub use encode::Outgoing;
pub use outbound::Outbound;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use in_use::StreamsInUse;
