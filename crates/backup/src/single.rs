//! Uploads the stream of `menzil backup` to an object store. The backup gets a new ID, and consists
//! of one base (a full copy). It has no log of later changes.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::Ordering;

use menzil_base::clock::system_ms;
use menzil_ingest::backup::parts;
use menzil_journal::backup::{BackupError, Chunk, TailPosition};

use crate::archive::Archive;
use crate::builder::BaseBuilder;
use crate::error::Error;
use crate::format::{Piece, State};
use crate::mirror::Progress;
use crate::names::{BaseName, new_run_id, new_writer_id};

const BASE_NUMBER: u64 = 1;

/// The result of [`upload_stream`].
pub struct UploadedBackup {
    pub id: String,
    /// Descriptions of the files that are missing or damaged on the server. These files hold
    /// *collections*, the database tables in which messages are stored as documents.
    pub damaged_files: Vec<String>,
}

/// Uploads a server's backup stream.
pub fn upload_stream(
    archive: &Archive,
    stream: &mut impl Read,
    node: &str,
    is_member: bool,
    progress: &Progress,
) -> Result<UploadedBackup, Error> {
    let id = new_writer_id();
    archive.choose_format(0, &id)?;
    let time_ms = system_ms();
    let report = |bytes| {
        progress
            .transferred_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    };
    let mut builder = BaseBuilder::new(archive, &id, BASE_NUMBER, &report);
    // The stream has the frames of the document collections first, and then the journal.
    let mut add = |frame: &[u8]| builder.add_frame(frame).map_err(io::Error::other);
    let mut journal =
        parts::read_frames(stream, &mut add).map_err(|error| stream_error(error.into()))?;
    let journal_end = add_journal(&mut builder, &mut journal)?;

    let name = BaseName {
        number: BASE_NUMBER,
        generation: 1,
        first_log: 0,
        time_ms,
        run: new_run_id(),
    };
    let state = State {
        time_ms,
        mark: journal_end,
        node: node.to_owned(),
        is_single: true,
        is_member,
        has_collections: true,
        continues: None,
        cluster: None,
        history: None,
    };
    let damage = builder.finish(&name, state, BTreeMap::new())?.damage;
    Ok(UploadedBackup {
        id,
        damaged_files: damage,
    })
}

/// Adds the journal's files to the base, and returns the position at which the journal ends.
fn add_journal(
    builder: &mut BaseBuilder<'_>,
    mut journal: &mut dyn Read,
) -> Result<TailPosition, Error> {
    let mut position = TailPosition::default();
    loop {
        let chunk = Chunk::read(&mut journal).map_err(stream_error)?;
        position.advance(&chunk);
        // A chunk without a name ends the stream.
        if chunk.name.is_empty() {
            return Ok(position);
        }
        let start = Piece {
            file: chunk.name,
            length: chunk.length,
            offset: chunk.offset,
            ..Piece::default()
        };
        builder.add(start, &chunk.data)?;
    }
}

/// Converts an error from reading the stream, and explains an early end.
fn stream_error(error: BackupError) -> Error {
    if matches!(&error, BackupError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof) {
        let reason =
            "the server stopped or aborted the backup (see its log); the backup is incomplete";
        return Error::Other(reason.to_owned());
    }
    error.into()
}
