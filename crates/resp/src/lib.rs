//! The publish/subscribe subset of the Redis protocol, in RESP2 and RESP3, without I/O.
//!
//! [`Framer`] splits input into requests, [`Command`] parses them, and [`Outbound`] encodes replies
//! and the messages of the connection's session. `menzil-protocols` executes the commands.

mod command;
mod inline;
mod outbound;
mod reply;
mod request;
mod subscriptions;
mod transaction;

pub use command::{Command, Credentials, escape_for_display};
pub use outbound::Outbound;
pub use reply::{Reply, Version};
pub use request::{Argument, FrameError, Framer, Request};
pub use subscriptions::{Kind, Subscription, Subscriptions};
pub use transaction::{Queued, Transaction};

// The former name of a released item.
#[doc(hidden)]
pub use escape_for_display as shown;
