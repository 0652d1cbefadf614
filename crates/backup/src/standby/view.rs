//! What a standby knows about the writers in the store.
//!
//! A *survey* reads all writers. Between surveys, a *probe* lists either the store's writers or the
//! new objects of one writer, in turn. Invariant: the rate of requests does not depend on the
//! number of writers that are idle.

use std::collections::BTreeSet;

use super::stored::Mirrors;
use crate::archive::Archive;
use crate::error::Error;
use crate::survey::{Writer, read_writers};

#[derive(Default)]
pub(super) struct View {
    pub(super) writers: Vec<Writer>,
    /// The listed IDs, including those that have no base or log yet.
    ids: Vec<String>,
    /// The number of probes so far.
    turn: usize,
}

impl View {
    pub(super) fn survey(&mut self, archive: &Archive) -> Result<(), Error> {
        let ids = archive.list_writer_ids()?;
        self.read(archive, &ids)?;
        self.writers.retain(|writer| ids.contains(&writer.id));
        self.ids = ids;
        Ok(())
    }

    /// Looks for one kind of change, and reads the writers that have changed.
    pub(super) fn probe(&mut self, archive: &Archive, mirrors: &Mirrors) -> Result<(), Error> {
        self.turn += 1;
        let index = (self.turn / 2).checked_rem(self.ids.len());
        if self.turn.is_multiple_of(2)
            && let Some(id) = index.and_then(|index| self.ids.get(index)).cloned()
        {
            if self.has_changed(archive, &id, mirrors.contains_key(&id))? {
                self.read(archive, &[id])?;
            }
            return Ok(());
        }
        let ids = archive.list_writer_ids()?;
        let listed: BTreeSet<_> = ids.iter().cloned().collect();
        let known = self.ids.iter().cloned().collect();
        self.read(archive, &Vec::from_iter(&listed - &known))?;
        self.writers.retain(|writer| listed.contains(&writer.id));
        self.ids = ids;
        Ok(())
    }

    /// Reads these writers again.
    pub(super) fn read(&mut self, archive: &Archive, ids: &[String]) -> Result<(), Error> {
        let mut writers = read_writers(archive, ids)?;
        for writer in &mut writers {
            writer.identify_member(archive)?;
        }
        self.writers.retain(|writer| !ids.contains(&writer.id));
        self.writers.extend(writers);
        Ok(())
    }

    pub(super) fn writer(&self, id: &str) -> Option<&Writer> {
        self.writers.iter().find(|writer| writer.id == id)
    }

    fn has_changed(&self, archive: &Archive, id: &str, is_mirrored: bool) -> Result<bool, Error> {
        let Some(writer) = self.writer(id) else {
            return Ok(true);
        };
        if writer.is_refused() || archive.list_bases(id, None)?.last() != writer.bases.last() {
            return Ok(true);
        }
        // Each round lists the log of a mirrored writer anyway.
        Ok(!is_mirrored && archive.has_log_from(id, writer.log_end())?)
    }
}
