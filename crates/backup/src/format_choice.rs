//! Chooses the format of new objects.
//!
//! Invariant: only the setting `backup_format` moves a store from format 1 to format 2, because a
//! standby of release 0.3.0 may be following it.

use std::cmp::Reverse;

use crate::archive::Archive;
use crate::error::Error;
use crate::names::BaseName;
use crate::packing::Format;
use crate::verify::is_damage;

impl Archive {
    /// Returns the format of new objects, which is 1 until one has been chosen.
    pub(crate) fn format(&self) -> Format {
        self.format.get().copied().unwrap_or(Format::Plain)
    }

    /// Chooses the format for this archive and its clones, unless it has one. `setting` is the
    /// value of `backup_format`, and `own_id` is the ID of the writer.
    pub(crate) fn choose_format(&self, setting: u8, own_id: &str) -> Result<(), Error> {
        self.choose_format_skipping(setting, own_id, &is_damage)
    }

    /// As [`Self::choose_format`], but `is_skipped` decides after which errors an object is skipped.
    pub(crate) fn choose_format_skipping(
        &self,
        setting: u8,
        own_id: &str,
        is_skipped: &dyn Fn(&Error) -> bool,
    ) -> Result<(), Error> {
        if self.format.get().is_none() {
            let format = match setting {
                1 => Format::Plain,
                2 => Format::Packed,
                _ => self.stored_format(own_id, is_skipped)?,
            };
            self.format.get_or_init(|| format);
        }
        Ok(())
    }

    /// Returns the format of the writer's own backup, or else of the backup with the newest base.
    fn stored_format(
        &self,
        own_id: &str,
        is_skipped: &dyn Fn(&Error) -> bool,
    ) -> Result<Format, Error> {
        let mut ids = self.list_writer_ids()?;
        ids.sort_by_key(|id| id != own_id);
        let mut others = Vec::new();
        for id in ids {
            let base = self.list_bases(&id, None)?.pop();
            if id != own_id {
                others.push((id, base));
            } else if let Some(format) = self.writer_format(&id, base, is_skipped)? {
                return Ok(format);
            }
        }
        others.sort_by_key(|(_, base)| Reverse(base.map(|base| base.time_ms)));
        for (id, base) in others {
            if let Some(format) = self.writer_format(&id, base, is_skipped)? {
                return Ok(format);
            }
        }
        Ok(Format::Packed)
    }

    /// Returns the format of a writer's last log object, or else of its newest `base`. It is 1 if
    /// neither can be read, and `None` if neither exists.
    fn writer_format(
        &self,
        id: &str,
        base: Option<BaseName>,
        is_skipped: &dyn Fn(&Error) -> bool,
    ) -> Result<Option<Format>, Error> {
        let mut last = None;
        let from = base.as_ref().map_or_default(BaseName::log_start);
        self.for_each_log(id, from, &mut |log, _| {
            last = Some(log);
            true
        })?;
        let mut format = None;
        for key in [last.map(|log| log.key(id)), base.map(|base| base.key(id))]
            .iter()
            .flatten()
        {
            match self.get_format(key) {
                Err(error) if is_skipped(&error) => format = Some(Format::Plain),
                result => return result.map(Some),
            }
        }
        Ok(format)
    }
}
