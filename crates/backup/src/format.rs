//! The formats of a backup's objects. A *base* is a full copy of a node's data, which is stored as
//! blocks and a manifest that lists them. *Log objects* hold what the journal has added since.
//!
//! Besides the journal, a backup has the *collections*, which are the database tables in which
//! messages are stored as documents. A *shard* is the state of one virtual host. A *piece* is a
//! byte range of a file that is backed up.
//!
//! ```text
//! block     := the bytes of its pieces
//! manifest  := JSON
//! log       := the bytes of its pieces │ JSON │ length of the JSON (4 bytes)
//! ```

pub(crate) mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use menzil_journal::backup::TailPosition;
use serde::{Deserialize, Serialize};

use crate::names::BaseName;
use history::History;

/// The maximum size of the file data in one object.
pub(crate) const DATA_BYTES_MAX: usize = 8 << 20;
/// The version of the JSON. It is raised when its meaning changes, but not for new fields.
pub(crate) const VERSION: u32 = 1;

/// The description of a base, which is a full copy of a node's data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    pub(crate) state: State,
    pub(crate) blocks: Vec<Block>,
    /// The change records of the document collections. See
    /// [`menzil_ingest::backup::parts::FrameKind::Change`].
    pub(crate) changes: Vec<String>,
    /// Descriptions of the collections' files that were missing or damaged on the server.
    pub(crate) damage: Vec<String>,
    /// The names of the virtual hosts, by shard.
    pub(crate) vhosts: BTreeMap<u32, String>,
}

/// An object that holds data of a base.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) name: String,
    /// The size of the object. Release 0.3.0 does not record it.
    #[serde(default)]
    pub(crate) stored_bytes: Option<u64>,
    pub(crate) pieces: Vec<Piece>,
}

/// The description at the end of a log object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LogEntry {
    pub(crate) version: u32,
    /// The last state that can be restored. An object that ends within a journal batch repeats the
    /// state of the previous object.
    pub(crate) state: State,
    pub(crate) pieces: Vec<Piece>,
    /// The changes of the document collections since the previous log object.
    pub(crate) changes: Vec<String>,
    /// Whether the server has uploaded a manifest for this backup. This distinguishes a lost
    /// manifest from an unfinished upload.
    pub(crate) has_base: bool,
}

/// A byte range of a file of a backup directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) file: String,
    /// A number that distinguishes this file from other files with the same name, or 0 if the file
    /// has no such number.
    pub(crate) salt: u64,
    /// The size to which a restore preallocates the file, which can exceed the data in it.
    pub(crate) length: u64,
    pub(crate) offset: u64,
    /// The size of the range.
    pub(crate) bytes: u64,
}

/// A point to which a backup can be restored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// The state has everything that the node committed before this time, in milliseconds since
    /// 1970.
    pub(crate) time_ms: u64,
    /// The position in the journal at which the state ends.
    #[serde(with = "TailPositionFields")]
    pub(crate) mark: TailPosition,
    pub(crate) node: String,
    /// Whether `menzil backup` took the backup, which then has no log.
    pub(crate) is_single: bool,
    /// If `is_single` is true, the ID of the continuous backup that the server had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) taken_of: Option<String>,
    /// Whether the node is a member of a cluster.
    pub(crate) is_member: bool,
    pub(crate) has_collections: bool,
    /// The node's view of its cluster. It is absent if `is_single` is true, because such a backup
    /// is never combined with the backups of other members.
    pub(crate) cluster: Option<ClusterState>,
    /// The point of another backup at which the log begins. It is omitted once there is a base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) continues: Option<Continuation>,
    /// The descent of the backup. Release 0.3.0 and `menzil backup` record none.
    #[serde(default)]
    pub(crate) history: Option<History>,
}

/// The point of another writer's backup at which a log begins.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Continuation {
    pub(crate) id: String,
    /// The base that was restored, or `None` if that writer also continues another. No other base
    /// can replace it, because its files may have numbers that the successor has used again.
    pub(crate) base: Option<BaseName>,
    /// The number of the first log object that was not restored.
    pub(crate) next_log: u64,
    #[serde(with = "TailPositionFields")]
    pub(crate) mark: TailPosition,
}

/// The members and Raft groups of a cluster, as one member knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterState {
    pub(crate) id: String,
    /// This node's member ID.
    pub(crate) member: u64,
    /// The members of the cluster, according to this node's replica of the *catalog*, the Raft
    /// group that lists members and virtual hosts.
    pub(crate) members: BTreeSet<u64>,
    /// The names of the virtual hosts in the catalog, by Raft group ID.
    pub(crate) groups: BTreeMap<u64, String>,
    /// The term and index of the last entry of each of this node's replicas, by group.
    pub(crate) replicas: BTreeMap<u64, (u64, u64)>,
}

/// Repeats the fields of the journal's [`TailPosition`], so that serde can serialize that type.
#[derive(Serialize, Deserialize)]
#[serde(remote = "TailPosition")]
pub(crate) struct TailPositionFields {
    segment: u64,
    #[serde(rename = "floor")]
    first_batch: u64,
    offset: u64,
    #[serde(rename = "batch")]
    last_batch: u64,
    checksum: u32,
    #[serde(rename = "ends")]
    last_indexes: BTreeMap<u32, u64>,
    #[serde(rename = "open")]
    shards_in_segment: BTreeSet<u32>,
}

impl Manifest {
    pub(crate) fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.blocks.iter().flat_map(|block| &block.pieces)
    }
}

impl State {
    /// Whether the state is that of a base with batches that its log has not reached. Its replicas
    /// may then be beyond the ends in `cluster`.
    pub(crate) fn is_ahead_of_log(&self) -> bool {
        self.history
            .as_ref()
            .is_some_and(|history| history.counted_batch < self.mark.last_batch)
    }

    /// Whether the state ends before the journal record of `shard` with this index.
    pub(crate) fn ends_before(&self, shard: u32, index: u64) -> bool {
        self.mark
            .last_indexes
            .get(&shard)
            .is_none_or(|last| *last < index)
    }
}

impl ClusterState {
    /// Adds the members, groups and replicas of a later state, whose values take precedence.
    pub(crate) fn merge(&mut self, later: Self) {
        self.members.extend(later.members);
        self.groups.extend(later.groups);
        self.replicas.extend(later.replicas);
    }
}

impl Block {
    pub(crate) fn bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.bytes).sum()
    }
}

impl Piece {
    pub(crate) fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

/// Returns the name of the journal file that has this position.
pub(crate) fn segment_name(mark: &TailPosition) -> String {
    format!("segment-{:010}", mark.segment)
}

/// Formats milliseconds since 1970 as `--to-time` accepts them, rounded down to a second.
pub fn format_time(time_ms: u64) -> String {
    let seconds = (time_ms / 1000).min(u32::MAX.into());
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}
