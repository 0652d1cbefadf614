//! Rewrites a backup's file of documents without its damaged frames.
//!
//! Rows do not name their collection; the snapshot that follows them does. Invariant: rows from
//! before a damaged range are kept only if no snapshot is lost, so that no row changes its
//! collection.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use super::DOCUMENTS;
use super::frame::{Frame, Snapshot};
use crate::sqlite_directory;

/// Salvages the documents of the directory `backup`, and describes what is lost. After damage,
/// reading continues at the next of the offsets in `starts` at which a frame begins.
pub fn salvage(backup: &Path, starts: &BTreeSet<u64>) -> io::Result<Vec<String>> {
    let path = sqlite_directory(backup).join(DOCUMENTS);
    let mut frames = 0;
    let mut keys = BTreeSet::new();
    let mut end = None;
    read_frames(&path, starts, &mut |frame| {
        if let Some(Frame::Snapshot(snapshot)) = &frame {
            frames += 1;
            keys.insert(snapshot.key.clone());
        }
        if matches!(frame, Some(Frame::End { snapshots, replaced, .. }) if snapshots.saturating_add(replaced) == frames)
        {
            end = frame;
        }
        Ok(())
    })?;
    let snapshots = keys.len();

    let temporary = path.with_extension("tmp");
    let mut output = Output {
        file: File::create(&temporary)?,
        has_all_snapshots: end.is_some(),
        collection_start: 0,
        rows: 0,
        has_gap: false,
        losses: Vec::new(),
    };
    read_frames(&path, starts, &mut |frame| output.add(frame))?;
    output.discard_rows()?;
    if end.is_none() {
        output.losses.push(format!(
            "the descriptions of only {snapshots} collections are whole; any other collection has \
             only the documents that the journal still holds"
        ));
    }
    let end = end.unwrap_or(Frame::End {
        is_sqlite: true,
        snapshots,
        replaced: frames - snapshots,
        damage: Vec::new(),
    });
    output.file.write_all(&end.encode()?)?;
    fs::rename(temporary, path)?;
    Ok(output.losses)
}

struct Output {
    file: File,
    has_all_snapshots: bool,
    /// The offset in `file` of the current collection's first frame.
    collection_start: u64,
    rows: u64,
    has_gap: bool,
    losses: Vec<String>,
}

impl Output {
    fn add(&mut self, frame: Option<Frame>) -> io::Result<()> {
        let Some(frame) = frame else {
            self.has_gap = true;
            return if self.has_all_snapshots {
                Ok(())
            } else {
                self.discard_rows()
            };
        };
        match frame {
            Frame::Rows(ref rows) => self.rows += rows.len() as u64,
            Frame::Series(_) => {}
            Frame::Snapshot(snapshot) => return self.end_collection(snapshot),
            Frame::End { .. } | Frame::Indexes(_) | Frame::Rules(_) => return Ok(()),
        }
        self.file.write_all(&frame.encode()?)
    }

    fn end_collection(&mut self, mut snapshot: Snapshot) -> io::Result<()> {
        let rows = std::mem::take(&mut self.rows);
        if std::mem::take(&mut self.has_gap) {
            self.losses.push(format!(
                "the base's copy of collection {:?} in virtual host {:?} has lost {} of its {} \
                 documents, and may have lost rollups",
                snapshot.key.collection,
                snapshot.key.vhost,
                snapshot.rows.saturating_sub(rows),
                snapshot.rows
            ));
        }
        snapshot.rows = rows;
        self.file.write_all(&Frame::Snapshot(snapshot).encode()?)?;
        self.collection_start = self.file.stream_position()?;
        Ok(())
    }

    fn discard_rows(&mut self) -> io::Result<()> {
        self.rows = 0;
        self.file.seek(SeekFrom::Start(self.collection_start))?;
        self.file.set_len(self.collection_start)
    }
}

/// Calls `visit` with each whole frame, and with `None` for each damaged range.
fn read_frames(
    path: &Path,
    starts: &BTreeSet<u64>,
    visit: &mut dyn FnMut(Option<Frame>) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    while let offset = file.stream_position()?
        && offset < length
    {
        match Frame::read(&mut file) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::InvalidData | ErrorKind::UnexpectedEof
                ) =>
            {
                visit(None)?;
                let next = starts.range(offset + 1..).next().unwrap_or(&length);
                file.seek(SeekFrom::Start(*next))?;
            }
            frame => visit(Some(frame?))?,
        }
    }
    Ok(())
}
