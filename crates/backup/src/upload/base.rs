//! Uploads one base, in the order of every backup: the pin, the collections, then the journal.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use menzil_base::clock::system_ms;
use menzil_ingest::backup::Sender;
use menzil_journal::backup::{Base, Extent};
use menzil_journal::{OsDisk, OsFile};

use super::{Uploader, observe};
use crate::builder::Builder;
use crate::error::Error;
use crate::format::{Block, DATA_BYTES_MAX, Manifest, Piece, State};
use crate::names::BaseName;

pub(super) struct BaseUpload<'a> {
    pub(super) uploader: &'a Uploader<'a>,
    pub(super) id: String,
    /// Without its time.
    pub(super) name: BaseName,
    /// The log's state when the base began.
    pub(super) state: State,
    pub(super) previous: Option<BaseName>,
    /// Whether to check that the store still has the previous base's blocks.
    pub(super) checks: bool,
    /// Whether the log already has a base, which is better than one that lacks documents.
    pub(super) is_optional: bool,
    pub(super) is_cancelled: &'a AtomicBool,
}

impl BaseUpload<'_> {
    pub(super) fn run(self, mut base: Base<'_, OsDisk>) -> Result<(BaseName, Manifest), Error> {
        let uploader = self.uploader;
        let archive = self.uploader.archive;
        let report = |bytes| {
            uploader
                .monitor
                .update(|status| status.uploaded_bytes += bytes);
            let is_cancelled = self.is_cancelled.load(Ordering::Relaxed);
            (!is_cancelled).then_some(()).ok_or(Error::Overtaken)
        };
        base.tail.limit(uploader.room());
        let mut builder = Builder::new(archive, &self.id, self.name.number, &report);
        builder.reuse(&self.previous_blocks()?, self.checks)?;
        while let Some(checkpoint) = base.next_checkpoint()? {
            builder.add_file(checkpoint)?;
        }
        let builder = RefCell::new(builder);
        let post = |frame: Vec<u8>| {
            builder
                .borrow_mut()
                .add_frame(&frame)
                .map_err(io::Error::other)
        };
        let collections = Sender::start(uploader.ingest, &post)?;
        let mut builder = builder.into_inner();
        if self.is_optional && !builder.damage.is_empty() {
            return Err(Error::Other(format!(
                "no new base is taken, because {}; the earlier base and the log have the documents",
                builder.damage.join(", and ")
            )));
        }
        let time_ms = system_ms();
        let extents = base.close()?;
        let state = State {
            time_ms,
            mark: base.tail.mark().clone(),
            has_collections: collections.has_collections(),
            ..self.state.clone()
        };
        for extent in extents {
            base.tail.limit(uploader.room());
            // First, because the segment may be freed once it has been read.
            if let Some(sidecar) = base.sidecar(&extent) {
                builder.add_file(sidecar)?;
            }
            for start in extent.range.clone().step_by(DATA_BYTES_MAX) {
                let range = start..extent.range.end.min(start + DATA_BYTES_MAX as u64);
                let piece = piece_of(&extent, &range);
                builder.add_lazily(piece, |out| Ok(base.tail.read(&extent, range, out)?))?;
            }
        }
        let name = BaseName {
            time_ms,
            ..self.name
        };
        Ok((
            name,
            builder.finish(&name, state, observe::vhosts(uploader.node))?,
        ))
    }

    fn previous_blocks(&self) -> Result<Vec<Block>, Error> {
        let previous = self.previous.as_ref();
        match previous.map(|base| self.uploader.archive.manifest(&self.id, base)) {
            None | Some(Err(Error::Damaged { .. })) => Ok(Vec::new()),
            Some(manifest) => Ok(manifest?.blocks),
        }
    }
}

pub(super) fn piece_of(extent: &Extent<OsFile>, range: &Range<u64>) -> Piece {
    Piece {
        file: extent.name.clone(),
        salt: extent.salt,
        length: extent.length,
        offset: range.start,
        bytes: range.end - range.start,
    }
}
