//! Chooses the backup that a restore uses.

use crate::error::Error;
use crate::restore::{Restore, RestoreMessage};
use crate::survey::{Writer, read_writers};

/// The maximum number of unused backups that are mentioned to the user.
const UNUSED_BACKUPS_REPORTED_MAX: usize = 3;

/// The writers of one server, or of one cluster.
pub struct Selection {
    /// The writers, newest first.
    pub(crate) writers: Vec<Writer>,
    /// The index in `writers` of the member that the user has named.
    pub(crate) named_index: Option<usize>,
}

impl Selection {
    pub(crate) fn named_or_newest(&self) -> Result<&Writer, Error> {
        let writer = match self.named_index {
            Some(index) => self.writers.get(index),
            None => self.writers.first(),
        };
        writer.ok_or(Error::PointNotCovered)
    }

    /// Whether the backup was taken of a cluster.
    pub fn is_cluster(&self) -> bool {
        let is_member = |writer: &Writer| writer.state.as_ref().is_ok_and(|state| state.is_member);
        self.writers.iter().any(is_member)
    }
}

impl Restore<'_> {
    /// Selects the backup of the writer or cluster with the ID `from`, or else the newest. Returns
    /// `None` if the store has no complete backup.
    pub fn select(&self, from: Option<&str>) -> Result<Option<Selection>, Error> {
        let writers = read_writers(self.archive, &self.archive.list_writer_ids()?)?;
        let (writers, unfinished): (Vec<_>, Vec<_>) =
            writers.into_iter().partition(Writer::has_uploaded_base);
        let is_named =
            |writer: &&Writer| from.is_none_or(|id| id == writer.id || id == writer.source_id());
        let chosen = writers.iter().find(is_named);
        let time_ms = chosen.map_or(0, |chosen| chosen.time_ms);
        self.report_unfinished_backups(&unfinished, time_ms);

        let Some(chosen) = chosen else {
            let Some(id) = from else {
                return Ok(None);
            };
            return Err(Error::Other(format!(
                "{} has no complete backup {id:?}: see `menzil restore {0} --list`",
                self.archive
            )));
        };
        if let Err(error) = &chosen.state {
            return Err(Error::Other(format!(
                "{}: cannot read {}: {error}. `--list` shows all backups, and `--from ID` selects one",
                self.archive,
                chosen.description()
            )));
        }

        let source = chosen.source_id().to_owned();
        let (writers, others): (Vec<_>, Vec<_>) = writers
            .into_iter()
            .partition(|writer| writer.source_id() == source);
        if from.is_none() {
            self.report_older_backups(&others);
        }
        let named_index = writers.iter().position(|writer| Some(&*writer.id) == from);
        Ok(Some(Selection {
            writers,
            named_index,
        }))
    }

    /// Warns of the backups without a base that were written to at or after `since_ms`.
    fn report_unfinished_backups(&self, unfinished: &[Writer], since_ms: u64) {
        for writer in unfinished
            .iter()
            .filter(|writer| writer.written_ms >= since_ms)
        {
            (self.on_message)(RestoreMessage::Warning(format!(
                "backup {id} cannot be restored: {id}/base/ has no manifest, because its \
                 first upload was not finished or the object is missing",
                id = writer.id
            )));
        }
    }

    fn report_older_backups(&self, others: &[Writer]) {
        for writer in others.iter().take(UNUSED_BACKUPS_REPORTED_MAX) {
            let title = writer.description();
            let reason = match &writer.state {
                Ok(_) => String::new(),
                Err(error) => format!(" ({error})"),
            };
            (self.on_message)(RestoreMessage::Progress(format!(
                "not using the older {title}{reason}; `--from ID` selects a backup"
            )));
        }
    }
}
