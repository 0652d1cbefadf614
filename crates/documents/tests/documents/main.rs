//! Documents, sinks and queries, on SQLite and on a real PostgreSQL server.

#[cfg(test)]
mod alerts;
#[cfg(test)]
mod cutting;
#[cfg(test)]
mod lagging;
#[cfg(test)]
mod payloads;
#[cfg(test)]
mod postgres;
#[cfg(test)]
mod query;
#[cfg(test)]
mod series;
#[cfg(test)]
mod sinks;
#[cfg(test)]
mod sql;
#[cfg(test)]
mod sqlite;
#[cfg(test)]
mod stores;
