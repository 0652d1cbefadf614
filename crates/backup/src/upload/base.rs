//! Uploads one *base*, which is a full copy of the node's data. A restore starts from a base, and
//! then replays the *log*, which consists of the changes that were uploaded later.
//!
//! The caller first *pins* the journal, so that it keeps the segment files that the base needs.
//! This module then uploads the journal's checkpoints, the document collections (the database
//! tables in which messages are stored), and those segments. The data is stored in objects called
//! *blocks*, and a *manifest* lists the blocks of the base.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use menzil_base::clock::system_ms;
use menzil_ingest::backup::Sender;
use menzil_journal::backup::{BaseBackup, Extent};
use menzil_journal::{OsDisk, OsFile};

use super::{Uploader, observe};
use crate::builder::BaseBuilder;
use crate::error::Error;
use crate::format::{Block, DATA_BYTES_MAX, Manifest, Piece, State};
use crate::names::{BaseName, block_key};
use crate::verify::is_damage;

pub(super) struct BaseUpload<'a> {
    pub(super) uploader: &'a Uploader<'a>,
    /// The ID of the backup in the object store.
    pub(super) id: String,
    /// The name of the base. Its time is a placeholder, which `run` replaces.
    pub(super) name: BaseName,
    /// The log's state when the base began.
    pub(super) state: State,
    /// The base whose blocks may be reused.
    pub(super) previous: Option<BaseName>,
    /// Whether an earlier base already makes the log restorable. If so, this base is abandoned when
    /// a collection's file is damaged, because the earlier base still has those documents.
    pub(super) is_optional: bool,
    pub(super) is_cancelled: &'a AtomicBool,
}

impl BaseUpload<'_> {
    /// Uploads the blocks and then the manifest. Returns the final name and the manifest.
    pub(super) fn run(
        self,
        mut base: BaseBackup<'_, OsDisk>,
    ) -> Result<(BaseName, Manifest), Error> {
        let uploader = self.uploader;
        let archive = self.uploader.archive;
        let report_progress = |bytes| {
            uploader
                .monitor
                .update(|status| status.uploaded_bytes += bytes);
            if self.is_cancelled.load(Ordering::Relaxed) {
                // The uploader uses this error for a cancelled job.
                return Err(Error::CannotResume);
            }
            Ok(())
        };
        base.tail.set_retained_bytes_max(uploader.pin_bytes_max());
        let listed = archive.list_blocks(&self.id, 0..=self.name.number)?;
        let find_leftover = |name: &str| match listed.get(name) {
            Some(&bytes) => Ok(self.is_leftover_intact(name, bytes)?.then_some(bytes)),
            None => Ok(None),
        };
        let mut builder = BaseBuilder::new(archive, &self.id, self.name.number, &report_progress);
        builder.reuse_blocks(&self.reusable_blocks(&listed)?, &find_leftover);
        while let Some((file, data)) = base.next_checkpoint()? {
            builder.add_file(file, &data)?;
        }

        let collections = self.add_collections(&mut builder)?;

        let time_ms = system_ms();
        // Closing fixes the end of the base, and returns the ranges of journal files to upload.
        let extents = base.close()?;
        let state = State {
            time_ms,
            mark: base.tail.position().clone(),
            has_collections: collections.has_collections(),
            ..self.state.clone()
        };
        for extent in extents {
            // How much the pinned journal may retain depends on the free disk space, which changes
            // during the upload.
            base.tail.set_retained_bytes_max(uploader.pin_bytes_max());
            add_extent(&mut builder, &mut base, &extent)?;
        }

        let name = BaseName {
            time_ms,
            ..self.name
        };
        let manifest = builder.finish(&name, state, observe::vhost_names(uploader.node))?;
        Ok((name, manifest))
    }

    /// Adds the document collections to the base, and returns the sender that read them.
    fn add_collections(&self, builder: &mut BaseBuilder<'_>) -> Result<Sender<'_>, Error> {
        // `Sender::start` takes a `Fn`, which can change the builder only through a cell.
        let builder = RefCell::new(builder);
        let add_frame = |frame: Vec<u8>| {
            builder
                .borrow_mut()
                .add_frame(&frame)
                .map_err(io::Error::other)
        };
        let collections = Sender::start(self.uploader.ingest, &add_frame)?;

        let builder = builder.into_inner();
        if self.is_optional && !builder.damaged_files.is_empty() {
            return Err(Error::Other(format!(
                "no new base is taken, because {}; the earlier base and the log have the documents",
                builder.damaged_files.join(", and ")
            )));
        }
        Ok(collections)
    }

    /// Returns the blocks of the previous base that have the right size and no known damage.
    fn reusable_blocks(&self, listed: &BTreeMap<String, u64>) -> Result<Vec<Block>, Error> {
        let archive = self.uploader.archive;
        let Some(previous) = &self.previous else {
            return Ok(Vec::new());
        };
        let mut blocks = match archive.get_manifest(&self.id, previous) {
            Err(error) if is_damage(&error) => Vec::new(),
            manifest => manifest?.blocks,
        };
        let damaged = self.uploader.monitor.inventory.lock().damaged_blocks();
        blocks.retain(|block| {
            !damaged.contains(&block.name)
                && listed.get(&block.name) == Some(&archive.stored_bytes(block))
        });
        Ok(blocks)
    }

    /// Reads a block of an interrupted upload, unless an earlier attempt has read it. No manifest
    /// records the size that it should have.
    fn is_leftover_intact(&self, name: &str, bytes: u64) -> Result<bool, Error> {
        let inventory = &self.uploader.monitor.inventory;
        let leftover = (name.to_owned(), bytes);
        if inventory.lock().intact_leftovers.contains(&leftover) {
            return Ok(true);
        }
        match self
            .uploader
            .archive
            .get(&block_key(&self.id, name), &mut Vec::new())
        {
            Err(error) if is_damage(&error) || error.is_object_refused() => return Ok(false),
            result => result?,
        }
        inventory.lock().intact_leftovers.insert(leftover);
        Ok(true)
    }
}

/// Adds a file of the journal and its sidecar (index file) to a base.
fn add_extent(
    builder: &mut BaseBuilder<'_>,
    base: &mut BaseBackup<'_, OsDisk>,
    extent: &Extent<OsFile>,
) -> Result<(), Error> {
    // The sidecar comes first, because the segment may be freed once it has been read.
    if let Some((file, data)) = base.sidecar(extent) {
        builder.add_file(file, &data)?;
    }
    for start in extent.range.clone().step_by(DATA_BYTES_MAX) {
        let range = start..extent.range.end.min(start + DATA_BYTES_MAX as u64);
        let piece = piece_from_extent(extent, &range);
        builder.add_lazily(piece, |out| Ok(base.tail.read(extent, range, out)?))?;
    }
    Ok(())
}

/// Describes a byte range of a journal file for a manifest or a log object.
pub(super) fn piece_from_extent(extent: &Extent<OsFile>, range: &Range<u64>) -> Piece {
    Piece {
        file: extent.name.clone(),
        salt: extent.salt,
        length: extent.length,
        offset: range.start,
        bytes: range.end - range.start,
    }
}
