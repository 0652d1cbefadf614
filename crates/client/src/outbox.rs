//! Outboxes, which store messages in a database until a broker has confirmed them.
//!
//! The application adds messages, and a [`Relay`] publishes them. A message gets its `message_id`
//! when it is added, so a copy that is sent after a crash has the same ID.
//!
//! | Outcome of the publish | The row |
//! |---|---|
//! | Confirmed | is deleted |
//! | Returned or refused | is marked as failed, and blocks nothing. It stays until the application retries or discards it |
//! | Nacked, timed out, or the publisher stopped | is sent again after [`RelayOptions::retry_delay`] |

#[cfg(feature = "postgres")]
mod postgres;
mod relay;
mod row;
#[cfg(feature = "sqlite")]
mod sqlite;
mod worker;

#[cfg(feature = "postgres")]
pub use self::postgres::PostgresOutbox;
pub use self::relay::{Relay, RelayCounts, RelayEvent, RelayOptions};
pub use self::row::{FailedRow, OutboxCounts};
#[cfg(feature = "sqlite")]
pub use self::sqlite::{NewRow, SqliteOutbox, WaitingRow};

/// The version of the tables' layout.
const FORMAT: i32 = 1;
/// The maximum number of rows that one call lists.
const PAGE_ROWS_MAX: u32 = 10_000;
