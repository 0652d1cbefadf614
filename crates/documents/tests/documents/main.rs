//! Documents, sinks and queries, on SQLite and on a real PostgreSQL server.

#[cfg(test)]
mod sinks;
#[cfg(test)]
mod stores;
