//! Inboxes, which let a handler apply the effect of a message exactly once.
//!
//! An inbox is a table of the message IDs that each consumer has handled. The handler:
//!
//! 1. Begins a transaction, and calls `record` in it.
//! 2. Applies its changes in the same transaction, only if `record` returned `true`.
//! 3. Commits in both cases, and then returns `Ok`, which acknowledges the message.
//!
//! `record` writes for a duplicate too. Its commit therefore waits until the database has made the
//! earlier transaction durable, and a crash cannot undo the effect of an acknowledged message.
//!
//! Effects outside the database, such as an email, are not covered. Add them to an outbox in the
//! same transaction.

#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;

#[cfg(feature = "postgres")]
pub use self::postgres::PostgresInbox;
#[cfg(feature = "sqlite")]
pub use self::sqlite::SqliteInbox;
use crate::{Error, Message};

const DEFAULT_TABLE: &str = "\"menzil_inbox\"";

fn message_id(message: &Message) -> Result<&[u8], Error> {
    match &message.properties.message_id {
        Some(id) if !id.as_bytes().is_empty() => id.validated_bytes("message_id"),
        _ => Err(Error::invalid(
            "the message has no message_id, which an inbox needs; set it in the publisher",
        )),
    }
}
