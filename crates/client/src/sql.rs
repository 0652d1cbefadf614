//! SQL identifiers for outboxes and inboxes.

use crate::Error;

/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;

/// Quotes an identifier for PostgreSQL or SQLite.
pub(crate) fn quote(name: &str) -> Result<String, Error> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('\0') {
        return Err(Error::invalid(format!(
            "{name:?} cannot name a table or a schema: use 1 to {NAME_BYTES_MAX} bytes, and no NUL"
        )));
    }
    Ok(format!("\"{}\"", name.replace('"', "\"\"")))
}
