//! SQL identifiers and database errors, for outboxes and inboxes.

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

/// The driver's own text is only a class, such as `db error`, so this adds the cause.
#[cfg(feature = "postgres")]
pub(crate) fn from_postgres(error: &tokio_postgres::Error) -> Error {
    let text = match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(reply), _) => reply.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    };
    Error::new(crate::ErrorKind::Database, text)
}
