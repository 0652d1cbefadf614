//! Shard operations for STOMP connections.
