//! The *receipt* of a restore or a promotion: a file that holds its audit record until the restored
//! server has committed that record.
//!
//! Invariant: the receipt is durable before a server can start on the directory.

use std::path::Path;
use std::{fs, io};

use menzil_journal::backup::Until;
use menzil_model::Position;
use menzil_node::metadata::catalog::audit::{Actor, Record, Revision, Stage};

use crate::assembly::RestoreOutcome;
use crate::error::Error;
use crate::format::format_time;
use crate::notice::RestoreNotice;
use crate::target::{sync_directory, write_json};

const FILE: &str = "restore-receipt";

/// Who has restored what.
pub struct Receipt<'a> {
    pub actor: Actor,
    pub cause: RestoreCause,
    /// The backup's URL or path.
    pub source: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RestoreCause {
    Command(Until),
    Trial(Until),
    EmptyDirectory,
    Promotion,
}

impl Receipt<'_> {
    /// Writes the receipt and the [`RestoreNotice`].
    pub fn write(&self, directory: &Path, outcome: &RestoreOutcome) -> Result<(), Error> {
        let until_ms = (outcome.time_ms > 0).then_some(outcome.time_ms);
        RestoreNotice { until_ms }.write(directory)?;
        let (action, flag) = match self.cause {
            RestoreCause::Command(_) => ("backup.restored", None),
            RestoreCause::Trial(_) => ("backup.restored", Some("trial")),
            RestoreCause::EmptyDirectory => ("backup.restored", Some("restore_if_empty")),
            RestoreCause::Promotion => ("standby.promoted", None),
        };
        let Some(mut record) = self.actor.new_record(action, None, b"") else {
            return Ok(());
        };
        record.add_detail("source", self.source);
        if let Some(flag) = flag {
            record.add_detail(flag, true);
        }
        if let RestoreCause::Command(until) | RestoreCause::Trial(until) = self.cause {
            add_restore_point(&mut record, until);
        }
        if !outcome.backup.is_empty() {
            record.add_detail("backup", outcome.backup.as_str());
        }
        if outcome.time_ms > 0 {
            record.add_detail("restored_until", format_time(outcome.time_ms));
        }
        if !outcome.warnings.is_empty() {
            record.add_detail("warnings", outcome.warnings.join("; "));
        }
        // The audit trail keeps one record for each revision, however often it is added.
        let mut revision = Revision::first();
        revision.stage = Stage::Finished;
        record.revision = Some(revision);
        write_json(&directory.join(FILE), &record)
    }

    /// Returns the audit record that waits in the directory, if there is one.
    pub fn read(data_dir: &Path) -> io::Result<Option<Record>> {
        match fs::read(data_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }

    pub fn remove(data_dir: &Path) -> io::Result<()> {
        fs::remove_file(data_dir.join(FILE))?;
        sync_directory(data_dir)
    }
}

fn add_restore_point(record: &mut Record, until: Until) {
    let text = |Position { shard, index }| format!("{}:{index}", shard.0);
    match until {
        Until::End => {}
        Until::Time(seconds) => {
            record.add_detail("to_time", format_time(u64::from(seconds) * 1000));
        }
        Until::Position(position) => record.add_detail("to_position", text(position)),
        Until::Before(position) => record.add_detail("before", text(position)),
    }
}
