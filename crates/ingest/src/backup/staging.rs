//! Sorts the messages of collections' backlogs in a temporary database during a restore.
//!
//! The journal's files can hold messages out of order or twice, and they keep large bodies in
//! separate records, called chunks.
//!
//! A backlog is the internal queue in which messages wait to be stored in a collection, and an
//! entry is one message in it. The content of a journal record is a fact, which can consist of
//! several parts.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use menzil_core::Receipt;
use menzil_documents::Error;
use menzil_journal::{OsDisk, dump_unlocked};
use menzil_model::fact::{Content, read_chunk, read_message};
use menzil_model::{Fact, Message, Position};
use rusqlite::{Connection, OptionalExtension, params};

use super::backlogs::{BacklogId, Backlogs, intact_record};

/// The one transaction is never committed: the file is deleted after use.
const SCHEMA: &str = "
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    BEGIN;
    CREATE TABLE messages (
        shard, queue, sequence, receipt, first_chunk, chunks, fact,
        PRIMARY KEY (shard, queue, sequence)
    );
    CREATE TABLE chunks (shard, position, record, PRIMARY KEY (shard, position));";

/// The temporary database.
pub(super) struct StagingDatabase {
    connection: Connection,
}

/// An entry of a backlog.
pub(super) struct StagedEntry {
    pub(super) sequence: u64,
    /// When the message arrived, and whether an ingest rule matched it by its MQTT topic name.
    pub(super) receipt: Receipt,
    /// Whether a payload that is an array becomes one document for each element.
    pub(super) splits_arrays: bool,
    /// The message, or `None` if a part of its body is damaged.
    pub(super) message: Option<Arc<Message>>,
}

impl StagingDatabase {
    /// Copies the messages of the backlogs from the journal, including those that have already left
    /// their backlog.
    pub(super) fn load_from_journal(
        path: &Path,
        journal: &OsDisk,
        backlogs: &Backlogs,
    ) -> Result<Self, Error> {
        let staging = Self {
            connection: Connection::open(path)?,
        };
        staging.connection.execute_batch(SCHEMA)?;
        let mut chunks = BTreeSet::new();
        for_each_record(journal, |position, payload| {
            staging.stage_record(position, payload, backlogs, &mut chunks)
        })?;
        // The first pass has found out which chunks are needed, and a second pass copies them.
        if !chunks.is_empty() {
            let mut insert = staging
                .connection
                .prepare("INSERT INTO chunks VALUES (?, ?, ?)")?;
            for_each_record(journal, |position, payload| {
                if chunks.remove(&position) {
                    insert.execute(params![position.shard.0, position.index, payload])?;
                }
                Ok(())
            })?;
        }
        Ok(staging)
    }

    /// Stores the backlog entries of one record, and adds the positions of their bodies to
    /// `chunks`.
    fn stage_record(
        &self,
        Position { shard, index }: Position,
        payload: &[u8],
        backlogs: &Backlogs,
        chunks: &mut BTreeSet<Position>,
    ) -> Result<(), Error> {
        let logs = &backlogs.logs;
        // Skip the records of Raft entries that are incomplete or were superseded.
        if logs.fact_index(Position { shard, index }).is_none() {
            return Ok(());
        }
        let Ok(fact) = Fact::decode(payload, Content::Keep) else {
            return Ok(());
        };

        for part in fact.parts() {
            let Fact::Published(published) = part else {
                continue;
            };
            for entry in &published.entries {
                let backlog = backlogs.by_id.get(&BacklogId::new(shard, entry.queue));
                if !backlog.is_some_and(|backlog| backlog.owns(index, entry)) {
                    continue;
                }

                let body_chunks = published.extent.chunks;
                let mut bytes = Vec::new();
                part.encode(&mut bytes);
                // A message refers to its chunks by fact index. In a cluster, that can differ from
                // the index of the record in this journal.
                let indexes = body_chunks
                    .indexes()
                    .map(|fact| logs.record_index(shard, fact));
                chunks.extend(indexes.map(|index| Position { shard, index }));
                let insert = "INSERT OR IGNORE INTO messages VALUES (?, ?, ?, ?, ?, ?, ?)";
                self.connection.prepare_cached(insert)?.execute(params![
                    shard.0,
                    entry.queue.number(),
                    entry.sequence.0,
                    // A backlog entry keeps its encoded `Receipt`, which has the arrival time, in
                    // the field for the expiry time.
                    entry.expires_at.unwrap_or_default(),
                    logs.record_index(shard, body_chunks.first),
                    body_chunks.count,
                    bytes
                ])?;
            }
        }
        Ok(())
    }

    /// Reads the entries of a backlog that follow the sequence `after`, in order.
    pub(super) fn read(
        &self,
        backlog: BacklogId,
        after: u64,
        visit: &mut dyn FnMut(StagedEntry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let BacklogId { shard, queue } = backlog;
        let mut select = self.connection.prepare(
            "SELECT sequence, receipt, first_chunk, chunks, fact FROM messages \
             WHERE shard = ? AND queue = ? AND sequence > ? ORDER BY sequence",
        )?;
        let mut select_chunk = self
            .connection
            .prepare("SELECT record FROM chunks WHERE shard = ? AND position = ?")?;

        let mut rows = select.query(params![shard.0, queue.number(), after])?;
        while let Some(row) = rows.next()? {
            let sequence = row.get(0)?;
            let receipt: u64 = row.get(1)?;
            let first_chunk: u64 = row.get(2)?;
            let chunk_count: u64 = row.get(3)?;
            let fact: Vec<u8> = row.get(4)?;

            let mut chunks = Vec::new();
            for index in first_chunk..first_chunk + chunk_count {
                let found = select_chunk.query_one(params![shard.0, index], |row| row.get(0));
                let record: Option<Vec<u8>> = found.optional()?;
                chunks.extend(record.and_then(|record| read_chunk(&record).ok()));
            }
            visit(StagedEntry {
                sequence,
                receipt: Receipt::decode(receipt),
                splits_arrays: Receipt::is_split(receipt),
                // `stage_record` stored each part of a fact separately, so the message is part 0.
                message: read_message(&fact, 0, chunks).ok(),
            })?;
        }
        Ok(())
    }
}

fn for_each_record(
    journal: &OsDisk,
    mut visit: impl FnMut(Position, &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut result = Ok(());
    let read = dump_unlocked(journal, &mut |dumped| {
        if result.is_ok()
            && let Some(record) = intact_record(dumped)
        {
            result = visit(record.position, record.payload);
        }
    });
    read.map_err(|error| Error::Unavailable(error.to_string()))?;
    result
}
