//! Tests of a shard through its public interface: commands in, records and effects out.

#![expect(
    clippy::cast_possible_truncation,
    clippy::indexing_slicing,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "tests may panic"
)]

mod ages;
mod articles;
mod blocked_routes;
mod blocks;
mod consumers;
mod controls;
mod dead_letters;
mod deduplication;
mod delays;
mod due;
mod ending_queues;
mod fairness;
mod fast_path;
mod follower;
mod forwarding;
mod groups;
mod handoff;
mod hashes;
mod history;
mod outcomes;
mod over_limits;
mod pager;
mod policies;
mod priorities;
mod queues;
mod redelivery;
mod reference;
mod replays;
mod replication;
mod replies;
mod resume;
mod retention_policies;
mod retries;
mod returns;
mod runs;
mod session_reference;
mod session_revocation;
mod session_transactions;
mod session_wills;
mod session_windows;
mod sessions;
mod shared;
mod stores;
mod support;
mod unacked_memory;
mod waiting_letters;
