//! The tag byte that starts each encoded fact (the content of a journal record).
//!
//! Most tags are named after a variant of [`Fact`](super::Fact), which describes their meaning.
//! Tags are stored on disk, so a number is never reused.

pub(super) const VIRTUAL_HOST_CREATED: u8 = 1;
pub(super) const EXCHANGE_DECLARED: u8 = 2;
pub(super) const EXCHANGE_DELETED: u8 = 3;
pub(super) const QUEUE_DECLARED: u8 = 4;
pub(super) const QUEUE_DELETED: u8 = 5;
pub(super) const BOUND: u8 = 6;
pub(super) const UNBOUND: u8 = 7;
pub(super) const POLICY_SET: u8 = 9;
pub(super) const POLICY_CLEARED: u8 = 10;
pub(super) const VIRTUAL_HOST_DELETED: u8 = 11;
pub(super) const CATALOGUED: u8 = 12;
pub(super) const CHUNK: u8 = 16;
pub(super) const PUBLISHED: u8 = 17;
pub(super) const SETTLED: u8 = 18;
pub(super) const DELIVERING: u8 = 19;
pub(super) const GROUP: u8 = 20;
pub(super) const COPIED: u8 = 22;
/// As [`PUBLISHED`], with deduplication keys.
pub(super) const PUBLISHED_KEYED: u8 = 23;
/// Requeued entries with their delivery counts.
pub(super) const RETURNED: u8 = 21;
/// A message's notes (broker metadata), followed by the fact that publishes the message.
pub(super) const NOTED: u8 = 24;
/// Entries that are waiting to be dead-lettered.
pub(super) const DYING: u8 = 25;
/// As [`RETURNED`], with message groups.
pub(super) const RETURNED_GROUPED: u8 = 26;
/// As [`RETURNED`], run-length encoded.
pub(super) const RETURNED_RUNS: u8 = 27;
pub(super) const ANNOTATED: u8 = 28;
pub(super) const FORWARDED: u8 = 29;
pub(super) const NUMBERING: u8 = 32;
pub(super) const QUEUE_STATE: u8 = 33;
// Tag 34 is reserved: format version 1 used it for a message that queues still hold.
pub(super) const PAGE: u8 = 35;
pub(super) const SEEN: u8 = 36;
pub(super) const IDENTITY: u8 = 37;
pub(super) const SESSION: u8 = 48;
pub(super) const RETAINED: u8 = 49;
pub(super) const STREAM: u8 = 50;
