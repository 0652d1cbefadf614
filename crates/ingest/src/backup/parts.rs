//! Classifies the collections' frames for a backup in an object store.
//!
//! Such a backup consists of a full copy, called the base backup, and a log of later changes.
//! Documents are stored in the base backup. Changes of indexes and ingest rules are also stored in
//! the log, and a restore merges the changes from both places.

use std::fs;
use std::io::{self, Read};
use std::path::Path;

use super::frame::{Frame, HEADER_BYTES, ROWS_TAG, damage_error};
use super::{INDEXES, RULES};
use crate::sqlite_directory;

/// The path of the documents in a backup directory.
pub const DOCUMENTS_PATH: &str = "collections/documents";

/// The kind of an encoded frame, which determines where it is stored.
pub enum FrameKind {
    /// A frame of rows in [`DOCUMENTS_PATH`]. Its bytes change only if the documents do.
    Rows,
    /// A frame in [`DOCUMENTS_PATH`] that has time series or ends the copy of one collection.
    Other,
    /// The last frame of [`DOCUMENTS_PATH`], with the server's files that are missing or damaged.
    End(Vec<String>),
    /// A change of indexes or rules, as the JSON that [`write_changes`] takes.
    Change(String),
}

impl FrameKind {
    /// Classifies an encoded frame. Frames of rows are recognized without decoding them.
    pub fn classify(mut frame: &[u8]) -> io::Result<Self> {
        if frame.get(HEADER_BYTES) == Some(&ROWS_TAG) {
            return Ok(Self::Rows);
        }
        Ok(match Frame::read(&mut frame)? {
            Frame::End { damage, .. } => Self::End(damage),
            change @ (Frame::Indexes(_) | Frame::Rules(_)) => {
                Self::Change(serde_json::to_string(&change)?)
            }
            Frame::Rows(_) | Frame::Series(_) | Frame::Snapshot(_) => Self::Other,
        })
    }
}

/// Calls `visit` with each verified frame at the start of a backup stream, and returns the rest of
/// the stream.
pub fn read_frames<'a, R: Read>(
    stream: &'a mut R,
    visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<impl Read + use<'a, R>> {
    Frame::read_leading(stream, &mut |frame| visit(&frame.encode()?))
}

/// Writes the indexes and rules of a backup directory, from changes in any order.
pub fn write_changes(backup: &Path, changes: &[String]) -> io::Result<()> {
    let mut indexes = Vec::new();
    let mut rules = Vec::new();
    for change in changes {
        match serde_json::from_str(change)? {
            Frame::Indexes(more) => indexes.extend(more),
            Frame::Rules(more) => rules.extend(more),
            Frame::Rows(_) | Frame::Series(_) | Frame::Snapshot(_) | Frame::End { .. } => {
                return Err(damage_error("a change of indexes or rules is invalid"));
            }
        }
    }
    indexes.sort_by_key(|change| change.seen);
    rules.sort_by_key(|change| change.since_ms);
    let directory = sqlite_directory(backup);
    fs::write(directory.join(INDEXES), Frame::Indexes(indexes).encode()?)?;
    fs::write(directory.join(RULES), Frame::Rules(rules).encode()?)
}
