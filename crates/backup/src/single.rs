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
use crate::survey::read_writers;

const BASE_NUMBER: u64 = 1;

/// The result of [`upload_stream`].
pub struct UploadedBackup {
    pub id: String,
    /// Descriptions of the files that are missing or damaged on the server. These files hold
    /// *collections*, the database tables in which messages are stored as documents.
    pub damaged_files: Vec<String>,
}

/// The server of which a backup is taken.
pub struct SourceServer {
    pub node: String,
    pub is_member: bool,
    /// The ID of its continuous backup, in any store.
    pub backup_id: Option<String>,
}

/// Fails if a new backup would be in plain text after an encrypted one, or would have another key
/// than the server's continuous backup in `archive`. Returns whether `archive` has that backup.
pub fn check_destination(archive: &Archive, server: &SourceServer) -> Result<bool, Error> {
    if archive.directory().is_some_and(|path| !path.exists()) {
        return Ok(false);
    }
    let writers = read_writers(archive, &archive.list_writer_ids()?)?;
    let own = writers
        .iter()
        .find(|writer| Some(&writer.id) == server.backup_id.as_ref());
    if let Some(writer) = own
        && let Err(error @ Error::Store(_)) = &writer.state
    {
        return Err(error.clone());
    }
    if let Some(writer) = own.or_else(|| writers.first())
        && !archive.envelope.is_encrypted()
        && writer.needs_key(archive)?
    {
        return Err(Error::Unreadable(format!(
            "{archive}: backup {} is encrypted, and the new one would be in plain text: add \
             `--backup-key-file FILE`, or choose another destination",
            writer.id
        )));
    }
    if let Some(writer) = own
        && !writer.bases.is_empty()
        && let Err(Error::Unreadable(_)) = &writer.state
    {
        return Err(Error::Unreadable(format!(
            "{archive}: the server's continuous backup {} cannot be read with this key, so a \
             restore could not compare the two: use the same key as the server (none if it has \
             none), or choose another destination",
            writer.id
        )));
    }
    Ok(own.is_some())
}

/// Uploads a server's backup stream.
pub fn upload_stream(
    archive: &Archive,
    stream: &mut impl Read,
    server: &SourceServer,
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
        node: server.node.clone(),
        taken_of: server.backup_id.clone(),
        is_single: true,
        is_member: server.is_member,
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
