//! Finds the writers in a store, and the objects that lead to a restore point.
//!
//! A *writer* is the backup of one data directory. It has *bases*, which are full copies described
//! by a *manifest*, and a *log* of later changes. A *generation* is a part of the log without a
//! gap. A *run* is one server process, and a *fork* is a position at which two runs have both
//! written a log object.

mod bases;
mod logs;
mod state;
mod writer;

use std::ops::ControlFlow;
use std::sync::OnceLock;

use crate::archive::Archive;
use crate::error::Error;
use crate::parallel;
pub(crate) use logs::{
    CLOCK_JUMP_MS, Logs, end_position, list_log_from, reached_before_jump, restore_point_ms,
    without_forks,
};
pub(crate) use state::last_state;
pub(crate) use writer::Writer;

const SURVEY_THREADS: usize = 8;

/// Reads the writers with these IDs from the store, and returns them newest first.
pub(crate) fn read_writers(archive: &Archive, ids: &[String]) -> Result<Vec<Writer>, Error> {
    read_writers_with(archive, ids, &Err)
}

/// Returns the writers whose requests succeed, and the error of one of the others.
pub(crate) fn read_available_writers(
    archive: &Archive,
    ids: &[String],
) -> Result<(Vec<Writer>, Option<Error>), Error> {
    let failure = OnceLock::new();
    let writers = read_writers_with(archive, ids, &|error| {
        failure.get_or_init(|| error);
        Ok(())
    })?;
    Ok((writers, failure.into_inner()))
}

/// As [`read_writers`], but omits a writer if `on_error` accepts the error of its requests.
fn read_writers_with(
    archive: &Archive,
    ids: &[String],
    on_error: &(dyn Fn(Error) -> Result<(), Error> + Sync),
) -> Result<Vec<Writer>, Error> {
    let mut writers: Vec<Writer> = Vec::new();
    let read = |id: &String, _: &mut Vec<u8>| match Writer::read(archive, id) {
        Ok(writer) => Ok(Some(writer)),
        Err(error) => on_error(error).map(|()| None),
    };
    parallel::map_ordered(ids, SURVEY_THREADS, read, |_, writer| {
        writers.extend(writer);
        Ok(ControlFlow::Continue(()))
    })?;
    // Some stores list a directory whose objects have been deleted.
    writers.retain(|writer| writer.time_ms.max(writer.written_ms) > 0);
    writers.sort_by_key(|writer| std::cmp::Reverse(writer.time_ms));
    Ok(writers)
}
