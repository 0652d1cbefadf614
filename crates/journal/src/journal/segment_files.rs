//! Creates the file of an empty segment, by allocating a new file or reusing an existing one.
//!
//! The header is synced before the file gets its segment name. The name is then synced and added to
//! the inventory, which is the list of required files.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::format::names::{FileName, LOG_RESERVE, temporary_name};
use crate::format::segment::{Segment, SegmentHeader};
use crate::journal::Journal;
use crate::layout::PAGE;

impl<D: Disk> Journal<D> {
    /// Turns the `log-reserve` file into a small emergency segment for a full disk. Returns `None`
    /// if the file is missing or too small.
    pub(super) fn make_segment_from_reserve_file(
        &self,
        length: u64,
    ) -> io::Result<Option<Segment<D::File>>> {
        let reserve_length = match self.disk.open(LOG_RESERVE).and_then(|file| file.len()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            reserve_length => reserve_length?,
        };
        if reserve_length < length {
            return Ok(None);
        }

        let header = SegmentHeader {
            id: self.next_file_id(),
            salt: self.disk.entropy(),
            length: reserve_length,
            is_newly_allocated: false,
            is_cold: false,
        };
        let file = Arc::new(self.reuse_segment_file(LOG_RESERVE, header)?);
        self.segment_space.set_log_reserve_file_missing(true);
        self.counters.count_prepared_segment();
        self.schedule_reserve_file_check();
        Ok(Some(Segment {
            id: header.id,
            salt: header.salt,
            length: reserve_length,
            file,
        }))
    }

    pub(super) fn allocate_segment_file(&self, header: SegmentHeader) -> io::Result<D::File> {
        let temporary = temporary_name(&FileName::Segment(header.id).to_string());
        let created = self.disk.create(&temporary).and_then(|file| {
            self.counters
                .count_zeroed_bytes(file.allocate(header.length)?);
            self.install_segment_file(file, &temporary, header)
        });
        if created.is_err() {
            // Free the space again. If that fails, the next open removes the file.
            drop(self.disk.remove(&temporary));
        }
        created
    }

    pub(super) fn reuse_segment_file(
        &self,
        spare: &str,
        header: SegmentHeader,
    ) -> io::Result<D::File> {
        let file = self.disk.open(spare)?;
        self.install_segment_file(file, spare, header)
    }

    fn install_segment_file(
        &self,
        file: D::File,
        source: &str,
        header: SegmentHeader,
    ) -> io::Result<D::File> {
        // A reused file still contains old batches. A second copy of the header, in place of the
        // first batch, tells recovery without a scan that the segment is empty.
        let copies = if header.is_newly_allocated { 1 } else { 2 };
        file.write_at(&header.encode().repeat(copies), 0)?;
        file.sync_data()?;
        // Evict the file from the page cache, except for the header's page, which the first batch
        // also uses.
        file.forget(PAGE);
        self.disk
            .rename(source, &FileName::Segment(header.id).to_string())?;
        self.disk.sync_folder()?;
        self.add_to_file_inventory(FileName::Segment(header.id))?;
        Ok(file)
    }
}
