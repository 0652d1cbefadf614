//! Restores what is whole of a single server's backup in which every base has a damaged block.
//!
//! The damaged blocks are replaced by zeros, and the journal's repair then finds and reports the
//! lost records. Invariant: nothing is installed unless the repair has succeeded.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use menzil_ingest::backup::parts::DOCUMENTS_PATH;
use menzil_ingest::backup::{self as collections, Saved};
use menzil_journal::OsDisk;
use menzil_journal::backup::{Until, is_file_name};

use super::Restore;
use crate::assembly::StagedRestore;
use crate::error::Error;
use crate::format::{Manifest, Piece, format_time};
use crate::mirror::{LostBlock, Mirror};
use crate::names::BaseName;
use crate::survey::Writer;
use crate::target::{TargetDirectory, create_directory};

pub(super) const NOTHING_WHOLE: &str =
    "nothing can be salvaged, because no block of the base is whole, and the log needs its base";

/// Repairs the journal in a directory, and tells the user which records are lost.
pub(super) type RepairFn<'a> = &'a dyn Fn(&Path) -> io::Result<()>;

impl Restore<'_> {
    /// Whether a salvage is supported. A repair never drops the records of a cluster member.
    pub(super) fn can_salvage(&self, writer: &Writer) -> bool {
        self.until == Until::End
            && !writer.bases.is_empty()
            && writer.state.as_ref().is_ok_and(|state| !state.is_member)
    }

    /// Whether any manifest can be read. A salvage needs one.
    pub(super) fn has_manifest(&self, writer: &Writer) -> bool {
        writer
            .bases
            .iter()
            .any(|base| self.archive.get_manifest(&writer.id, base).is_ok())
    }

    /// Whether the newest base has only one block, whose loss leaves nothing to salvage.
    pub(super) fn has_one_block(&self, writer: &Writer) -> bool {
        writer.bases.last().is_some_and(|base| {
            let manifest = self.archive.get_manifest(&writer.id, base);
            manifest.is_ok_and(|manifest| manifest.blocks.len() == 1)
        })
    }

    /// Stages the newest base and its log without the damaged blocks. Returns `None` if no part of
    /// a base is whole.
    pub(super) fn salvage<'t>(
        &self,
        writer: &Writer,
        target: &'t TargetDirectory,
        repair: RepairFn<'_>,
    ) -> Result<Option<(StagedRestore<'t>, Mirror)>, Error> {
        let Some((base, manifest)) = self.newest_manifest(writer)? else {
            self.warn("nothing can be salvaged, because every manifest is damaged".to_owned());
            return Ok(None);
        };
        let root = &target.download_dir;
        let download = self.download_into(Some(root));
        let mut lost = Vec::new();
        let mut mirror =
            download.fetch_base_with(&writer.id, base, &manifest, None, Some(&mut lost))?;
        if lost.len() == manifest.blocks.len() {
            self.warn(NOTHING_WHOLE.to_owned());
            return Ok(None);
        }
        for block in &lost {
            self.warn(describe(block));
        }
        if let Some(loss) = self.add_log(&download, &mut mirror, base, Until::End)? {
            let time = format_time(mirror.state.time_ms);
            self.warn(format!("{loss}; what came after {time} is not restored"));
        }

        let mut staged = StagedRestore::empty(target, &mirror)?;
        let directory = &staged.directory;
        let lost: Vec<Piece> = lost.into_iter().flat_map(|block| block.pieces).collect();
        remove_lost_files(&mirror, root, &lost).map_err(Error::with_path(root))?;
        let source = mirror.seal(root)?;
        link_journal(source.path(), directory).map_err(Error::with_path(directory))?;
        repair(directory)?;
        if mirror.state.has_collections {
            staged.outcome.warnings =
                restore_collections(source.path(), directory, &manifest, &lost)
                    .map_err(Error::with_path(directory))?;
        }
        let summary = "the backup was damaged, and only the records that were whole are restored";
        staged.outcome.warnings.push(summary.to_owned());
        Ok(Some((staged, mirror)))
    }

    fn newest_manifest<'w>(
        &self,
        writer: &'w Writer,
    ) -> Result<Option<(&'w BaseName, Manifest)>, Error> {
        for base in writer.bases.iter().rev() {
            match self.archive.get_manifest(&writer.id, base) {
                Err(error) if error.is_object_unusable() => self.warn(error.to_string()),
                manifest => return Ok(Some((base, manifest?))),
            }
        }
        Ok(None)
    }
}

fn describe(block: &LostBlock) -> String {
    let range = |piece: &Piece| {
        format!(
            "bytes {} to {} of {}",
            piece.offset,
            piece.end(),
            piece.file
        )
    };
    let ranges: Vec<_> = block.pieces.iter().map(range).collect();
    format!("{}; it held {}", block.error, ranges.join(", "))
}

/// Deletes the segments of which nothing is left. A lost checkpoint stays, because its name tells
/// the repair which state is lost.
fn remove_lost_files(mirror: &Mirror, root: &Path, lost: &[Piece]) -> io::Result<()> {
    mirror.remove_later_files(root)?;
    mirror.erase_after_state(root)?;
    let mut lost_bytes: BTreeMap<&str, u64> = BTreeMap::new();
    for piece in lost.iter().filter(|piece| piece.salt != 0) {
        *lost_bytes.entry(&piece.file).or_default() += piece.bytes;
    }
    for (file, bytes) in lost_bytes {
        if mirror.file_end(file) == Some(bytes) {
            fs::remove_file(mirror.directory(root).join(file))?;
        }
    }
    Ok(())
}

/// Links the journal's files into the new directory `to`.
fn link_journal(from: &Path, to: &Path) -> io::Result<()> {
    create_directory(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !is_file_name(&name) {
            continue;
        }
        // The mirror keeps its link, so that the download is not lost if the repair fails.
        fs::hard_link(from.join(&name), to.join(&name))
            .or_else(|_| fs::rename(from.join(&name), to.join(&name)))?;
    }
    Ok(())
}

/// Rebuilds the collections in the repaired `directory`, and returns the warnings.
fn restore_collections(
    source: &Path,
    directory: &Path,
    manifest: &Manifest,
    lost: &[Piece],
) -> io::Result<Vec<String>> {
    let mut warnings = Vec::new();
    if lost.iter().any(|piece| piece.file == DOCUMENTS_PATH) {
        let pieces = manifest
            .pieces()
            .filter(|piece| piece.file == DOCUMENTS_PATH);
        warnings = collections::salvage(source, &pieces.map(|piece| piece.offset).collect())?;
    }
    let saved = Saved::open(source).map_err(io::Error::other)?;
    let disk = OsDisk::new(directory)?;
    warnings.extend(collections::restore(&disk, saved.as_ref(), &disk)?);
    Ok(warnings)
}
