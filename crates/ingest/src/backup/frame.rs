//! The format of collections in a backup, both in the stream and on disk.
//!
//! A *snapshot* is the backup's copy of one collection. It is written as frames of rows, then
//! frames of the collection's time series, and finally a frame that describes it. In the layout of
//! a frame, the numbers after names are sizes in bytes.
//!
//! ```text
//! "mDc1" │ body bytes 4 │ CRC-32C of the body 4 │ body
//! body:  0 │ (id 8 │ received_at 8 │ topic │ doc)*     or JSON for all other frames
//! ```
//!
//! A stream that fails can end with the body `1 │ reason`, which is never stored.

use std::io::{self, ErrorKind, Read};

use menzil_base::config::IngestRule;
use menzil_documents::document::Row;
use menzil_documents::series::Page;
use menzil_documents::series::correction::Run;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{CollectionName, Name, ShardId, text_of};
use serde::{Deserialize, Serialize};

const MAGIC: [u8; 4] = *b"mDc1";
pub(super) const HEADER_BYTES: usize = 12;

/// The first byte of the body of [`Frame::Rows`].
pub(super) const ROWS_TAG: u8 = 0;

/// The first byte of a body that says why the server has aborted the backup.
const ABORT_TAG: u8 = 1;

/// The size of an encoded row without its topic and document.
pub(super) const ROW_OVERHEAD_BYTES: usize = 24;

/// The limit on a body. It leaves room for the largest row that SQLite can store.
const BODY_BYTES_MAX: u32 = 1 << 30;

#[derive(Serialize, Deserialize)]
pub(super) enum Frame {
    /// Rows that belong to the following [`Frame::Snapshot`], in the order of their ids.
    #[serde(skip)]
    Rows(Vec<Row>),
    /// A page of the next snapshot's series, which are read after its rows.
    Series(Box<Page>),
    /// Ends the copy of one collection, and describes the rows since the previous snapshot.
    Snapshot(Snapshot),
    /// Follows the last snapshot. The number of snapshots lets a reader detect a missing one.
    End {
        is_sqlite: bool,
        snapshots: usize,
        /// The number of further snapshots, which a later one of the same collection replaces.
        #[serde(default)]
        replaced: usize,
        /// The server's files that are missing or damaged, so that the backup may lack documents.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        damage: Vec<String>,
    },
    /// All changes of indexes since the backup began, oldest first.
    Indexes(Vec<Indexes>),
    /// All changes of the ingest rules, which determine how messages become documents, oldest
    /// first.
    Rules(Vec<RuleChange>),
}

/// Identifies a collection. A collection that is deleted and created again keeps its key, so the
/// old and the new collection are told apart by journal indexes, such as [`Snapshot::began`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Key {
    /// The ID of the shard, under which the journal stores the virtual host's records.
    pub(super) shard: u32,
    pub(super) vhost: String,
    pub(super) collection: String,
}

/// Describes the backup's copy of one collection, whose rows are in the preceding frames.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) key: Key,
    /// The index of the shard's last journal record before the first row was read.
    pub(super) began: u64,
    /// The index of the shard's last journal record after the last row was read, or `u64::MAX` if
    /// the table was deleted meanwhile.
    pub(super) ended: u64,
    /// The sequence of the last message that was stored when the first row was read.
    pub(super) sequence: u64,
    /// The last document id that was assigned at that time.
    pub(super) last_id: u64,
    pub(super) rows: u64,
    /// The number of rows that come from the same message as the preceding row, because an array
    /// was split into one row for each element.
    #[serde(default)]
    pub(super) continuations: u64,
    /// Whether the collection has a limit on its count or size, so that new documents displace old
    /// ones.
    pub(super) is_capped: bool,
    /// The ingest rules that the writer applied when the first row was read. It is `None` if this
    /// node did not know them, or if the journal does not record their later changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rules: Option<Vec<IngestRule>>,
    /// The last correction, which the rows and series include.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) correction: Option<Box<Run>>,
}

/// The indexed paths of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Indexes {
    pub(super) key: Key,
    /// The index of the shard's last journal record after the paths were read.
    pub(super) seen: u64,
    pub(super) paths: Vec<String>,
}

/// The ingest rules of a collection, which have changed at some time after `since_ms`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RuleChange {
    pub(super) key: Key,
    pub(super) since_ms: u64,
    /// The index of the shard's last committed record before the rules were read, or `None` if the
    /// journal does not record when they are applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) seen: Option<u64>,
    pub(super) rules: Vec<IngestRule>,
}

impl Key {
    pub(super) fn new(shard: ShardId, vhost: &Name, collection: &CollectionName) -> Self {
        Self {
            shard: shard.0,
            vhost: text_of(vhost.as_bytes()),
            collection: collection.to_string(),
        }
    }
}

impl Frame {
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        if let Self::Rows(rows) = self {
            body.put_u8(ROWS_TAG);
            for row in rows {
                body.put_u64(row.id);
                body.put_u64(row.received_at);
                body.put_long_string(row.topic.as_bytes());
                body.put_long_string(row.doc.as_bytes());
            }
        } else {
            serde_json::to_writer(&mut body, self)?;
        }
        with_header(body)
    }

    /// Calls `visit` with each frame at the start of a stream, and returns the rest of the stream.
    pub(super) fn read_leading<'a, R: Read>(
        stream: &'a mut R,
        visit: &mut dyn FnMut(&Self) -> io::Result<()>,
    ) -> io::Result<impl Read + use<'a, R>> {
        loop {
            let mut magic = [0; 4];
            stream.read_exact(&mut magic)?;
            if magic != MAGIC {
                // These four bytes belong to the rest of the stream, so put them back.
                return Ok(io::Cursor::new(magic).chain(stream));
            }
            let frame = Self::read(&mut magic.as_slice().chain(&mut *stream))?;
            visit(&frame)?;
        }
    }

    pub(super) fn read(source: &mut dyn Read) -> io::Result<Self> {
        let magic = read_word(source)?;
        let length = u32::from_be_bytes(read_word(source)?);
        let checksum = u32::from_be_bytes(read_word(source)?);
        if magic != MAGIC || length > BODY_BYTES_MAX {
            return Err(damage_error("a header is invalid"));
        }

        let mut body = Vec::new();
        let bytes_read = source.take(length.into()).read_to_end(&mut body)?;
        if bytes_read < length as usize {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if crc_fast::crc32_iscsi(&body) != checksum {
            return Err(damage_error("a checksum does not match"));
        }

        let frame = match body.split_first() {
            Some((&ROWS_TAG, rows)) => decode_rows(Reader::new(rows)).map(Self::Rows),
            Some((&ABORT_TAG, reason)) => {
                return Err(io::Error::other(format!(
                    "the server aborted the backup: {}",
                    text_of(reason)
                )));
            }
            _ => serde_json::from_slice(&body).ok(),
        };
        frame.ok_or_else(|| damage_error("this release cannot read the collections' format"))
    }
}

/// Encodes the last frame of a failed stream. Reading it fails with the reason.
pub fn encode_abort(reason: &io::Error) -> io::Result<Vec<u8>> {
    with_header([&[ABORT_TAG], reason.to_string().as_bytes()].concat())
}

fn with_header(body: Vec<u8>) -> io::Result<Vec<u8>> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let checksum = crc_fast::crc32_iscsi(&body);
    let mut frame = Vec::with_capacity(HEADER_BYTES + body.len());
    frame.extend(MAGIC);
    frame.extend(length.to_be_bytes());
    frame.extend(checksum.to_be_bytes());
    frame.extend(body);
    Ok(frame)
}

pub(super) fn damage_error(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

fn read_word(source: &mut dyn Read) -> io::Result<[u8; 4]> {
    let mut bytes = [0; 4];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn decode_text(reader: &mut Reader<'_>) -> Option<String> {
    let bytes = reader.long_string().ok()?;
    String::from_utf8(bytes.into()).ok()
}

fn decode_rows(mut reader: Reader<'_>) -> Option<Vec<Row>> {
    let mut rows = Vec::new();
    while !reader.is_empty() {
        rows.push(Row {
            id: reader.u64().ok()?,
            received_at: reader.u64().ok()?,
            topic: decode_text(&mut reader)?,
            doc: decode_text(&mut reader)?,
        });
    }
    Some(rows)
}
