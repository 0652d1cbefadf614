//! Cuts the files of a base into blocks, and uploads those that the store lacks.
//!
//! A *base* is a full copy of a node's data. A *piece* is a byte range of one of its files, and a
//! *block* is an object that holds one or more pieces. The *manifest* lists the blocks of a base.
//!
//! A base also has the *collections*, which are the database tables in which messages are stored as
//! documents. They arrive as a stream of *frames*, which is stored as one file.
//!
//! Invariant: a base reuses only the blocks of the previous base, and blocks that an interrupted
//! upload of the same base has left. A block that one base has stopped using is therefore never
//! needed by a later base, and can be deleted when the earlier bases expire.

use std::collections::BTreeMap;

use menzil_ingest::backup::parts::{DOCUMENTS_PATH, FrameKind};

use crate::archive::Archive;
use crate::block_uploads::BlockUploads;
use crate::error::Error;
use crate::format::{Block, DATA_BYTES_MAX, Manifest, Piece, State, VERSION};
use crate::names::{BaseName, block_key, block_name, parse_block_name};

/// A piece of at least this size gets its own block. Smaller pieces share a block of about 1 MiB.
const DEDICATED_BLOCK_BYTES_MIN: usize = 32 << 10;
const SHARED_BLOCK_BYTES: usize = 1 << 20;
/// The space reserved for the checksum or encryption data at the end of an object, so that its
/// buffer does not have to grow.
pub(crate) const TRAILER_RESERVE_BYTES: usize = 4096;

/// Returns the stored size of the block with this name, if an interrupted upload has left it intact.
type FindLeftover<'a> = &'a dyn Fn(&str) -> Result<Option<u64>, Error>;

/// A base that is being uploaded.
pub(crate) struct BaseBuilder<'a> {
    archive: &'a Archive,
    /// The ID of the backup, which is the prefix of its keys.
    backup_id: &'a str,
    /// The sequence number of the base.
    base_number: u64,
    /// The progress callback. After each block, it receives the size of the uploads that have
    /// ended, and can cancel the upload by returning an error.
    report_progress: &'a dyn Fn(u64) -> Result<(), Error>,
    find_leftover: FindLeftover<'a>,
    /// The names and sizes of the blocks in the store, by the hash of their contents.
    by_hash: BTreeMap<String, (String, u64)>,
    /// The stored blocks that consist of one piece with a salt. A salt is a nonzero
    /// number that identifies a file's contents, so such a piece is recognised without being read.
    by_piece: BTreeMap<Piece, (String, u64)>,
    blocks: Vec<Block>,
    uploads: BlockUploads,
    /// The piece that is being collected, and its bytes.
    current_piece: Piece,
    current_bytes: Vec<u8>,
    /// The small pieces that wait for a shared block, and their bytes.
    shared_pieces: Vec<Piece>,
    shared_bytes: Vec<u8>,
    /// The offset of the next frame in the file of the collections.
    collections_file_end: u64,
    /// The change records of the document collections, which are stored in the manifest.
    changes: Vec<String>,
    /// Descriptions of the collections' files that were missing or damaged on the server.
    pub(crate) damaged_files: Vec<String>,
}

impl<'a> BaseBuilder<'a> {
    pub(crate) fn new(
        archive: &'a Archive,
        backup_id: &'a str,
        base_number: u64,
        report_progress: &'a dyn Fn(u64) -> Result<(), Error>,
    ) -> Self {
        Self {
            archive,
            backup_id,
            base_number,
            report_progress,
            find_leftover: &|_| Ok(None),
            by_hash: BTreeMap::new(),
            by_piece: BTreeMap::new(),
            blocks: Vec::new(),
            uploads: BlockUploads::default(),
            current_piece: Piece::default(),
            current_bytes: Vec::with_capacity(DATA_BYTES_MAX + TRAILER_RESERVE_BYTES),
            shared_pieces: Vec::new(),
            shared_bytes: Vec::new(),
            collections_file_end: 0,
            changes: Vec::new(),
            damaged_files: Vec::new(),
        }
    }

    /// Records the blocks that need no upload. The caller has checked those in `previous`.
    pub(crate) fn reuse_blocks(&mut self, previous: &[Block], find_leftover: FindLeftover<'a>) {
        self.find_leftover = find_leftover;
        for block in previous {
            let stored = (block.name.clone(), self.archive.stored_bytes(block));
            if let Some((_, hash)) = parse_block_name(&block.name) {
                self.by_hash.insert(hash.to_owned(), stored.clone());
            }
            if let [piece] = block.pieces.as_slice()
                && piece.salt != 0
            {
                self.by_piece.insert(piece.clone(), stored);
            }
        }
    }

    /// Adds a piece of at most [`DATA_BYTES_MAX`]. `read` appends its bytes, if they are needed.
    pub(crate) fn add_lazily(
        &mut self,
        piece: Piece,
        read: impl FnOnce(&mut Vec<u8>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.end_piece()?;
        if let Some((name, stored_bytes)) = self.by_piece.get(&piece).cloned() {
            self.blocks.push(Block {
                name,
                stored_bytes: Some(stored_bytes),
                pieces: vec![piece],
            });
            return Ok(());
        }
        self.current_piece = piece;
        read(&mut self.current_bytes)?;
        self.end_piece()
    }

    /// Adds `data` at the file and offset that `start` names; `start.bytes` is ignored. Consecutive
    /// data is joined into pieces of up to [`DATA_BYTES_MAX`].
    pub(crate) fn add(&mut self, start: Piece, mut data: &[u8]) -> Result<(), Error> {
        let end = self.current_piece.offset + self.current_bytes.len() as u64;
        if start.file != self.current_piece.file || start.offset != end {
            self.end_piece()?;
            self.current_piece = start;
        }
        while let Some((part, rest)) =
            data.split_at_checked(DATA_BYTES_MAX - self.current_bytes.len())
        {
            self.current_bytes.extend_from_slice(part);
            self.end_piece()?;
            data = rest;
        }
        self.current_bytes.extend_from_slice(data);
        Ok(())
    }

    /// Adds a whole file.
    pub(crate) fn add_file(&mut self, file: String, data: &[u8]) -> Result<(), Error> {
        let start = Piece {
            file,
            ..Piece::default()
        };
        self.add(start, data)
    }

    /// Adds one frame of the backup stream of the document collections. Each frame begins a new
    /// piece, so its block stays the same when other frames change.
    pub(crate) fn add_frame(&mut self, frame: &[u8]) -> Result<(), Error> {
        match FrameKind::classify(frame)? {
            FrameKind::Change(change) => {
                self.changes.push(change);
                return Ok(());
            }
            FrameKind::End(damage) => self.damaged_files = damage,
            FrameKind::Rows | FrameKind::Other => {}
        }
        self.end_piece()?;

        let start = Piece {
            file: DOCUMENTS_PATH.to_owned(),
            offset: self.collections_file_end,
            ..Piece::default()
        };
        self.collections_file_end += frame.len() as u64;
        self.add(start, frame)
    }

    /// Uploads the data that is still buffered, and then the manifest.
    pub(crate) fn finish(
        mut self,
        name: &BaseName,
        state: State,
        vhosts: BTreeMap<u32, String>,
    ) -> Result<Manifest, Error> {
        self.end_piece()?;
        self.end_shared_block()?;
        (self.report_progress)(self.uploads.finish()?)?;
        let manifest = Manifest {
            version: VERSION,
            state,
            blocks: self.blocks,
            changes: self.changes,
            damage: self.damaged_files,
            vhosts,
        };

        let mut body = serde_json::to_vec(&manifest)?;
        self.archive.put(&name.key(self.backup_id), &mut body)?;
        // A cancellation is ignored here, because the base is already complete.
        let _ = (self.report_progress)(body.len() as u64);
        Ok(manifest)
    }

    /// Completes the current piece. A large piece is stored as its own block, and a small one is
    /// added to the shared block.
    fn end_piece(&mut self) -> Result<(), Error> {
        let piece = Piece {
            bytes: self.current_bytes.len() as u64,
            ..self.current_piece.clone()
        };
        self.current_piece.offset = piece.end();
        let mut bytes = std::mem::take(&mut self.current_bytes);
        if bytes.len() >= DEDICATED_BLOCK_BYTES_MIN {
            self.store_block(vec![piece], &mut bytes)?;
        } else if !bytes.is_empty() {
            self.shared_pieces.push(piece);
            self.shared_bytes.extend_from_slice(&bytes);
        }
        // The buffer's allocation is reused for the next piece.
        bytes.clear();
        self.current_bytes = bytes;
        if self.shared_bytes.len() >= SHARED_BLOCK_BYTES {
            self.end_shared_block()?;
        }
        Ok(())
    }

    fn end_shared_block(&mut self) -> Result<(), Error> {
        if self.shared_pieces.is_empty() {
            return Ok(());
        }
        let pieces = std::mem::take(&mut self.shared_pieces);
        let mut bytes = std::mem::take(&mut self.shared_bytes);
        self.store_block(pieces, &mut bytes)
    }

    /// Adds a block to the manifest, and uploads it unless the store has the same contents.
    fn store_block(&mut self, pieces: Vec<Piece>, bytes: &mut Vec<u8>) -> Result<(), Error> {
        let hash = self.archive.envelope.content_hash(bytes);
        let new_name = block_name(self.base_number, &hash);
        let mut uploaded = 0;
        let (name, stored_bytes) = if let Some(stored) = self.by_hash.get(&hash) {
            stored.clone()
        } else if let Some(stored_bytes) = (self.find_leftover)(&new_name)? {
            (new_name, stored_bytes)
        } else {
            let key = block_key(self.backup_id, &new_name);
            uploaded = self.uploads.start(self.archive, key, bytes)?;
            (new_name, self.uploads.last_stored_bytes)
        };
        self.by_hash.insert(hash, (name.clone(), stored_bytes));
        self.blocks.push(Block {
            name,
            stored_bytes: Some(stored_bytes),
            pieces,
        });
        (self.report_progress)(uploaded)
    }
}
