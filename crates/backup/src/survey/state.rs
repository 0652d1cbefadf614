//! Finds the last state that a writer's undamaged objects record.

use super::logs::Logs;
use crate::archive::Archive;
use crate::error::Error;
use crate::format::State;
use crate::names::BaseName;
use crate::tail::Tail;

/// The maximum number of damaged objects that are tried in the search for a writer's last state.
const DAMAGED_OBJECTS_MAX: usize = 16;

/// Reads the state at the end of the last of `bases` and its `logs`. Sets `tail` if damaged objects
/// may have later records. `is_damage` decides which errors count as damage.
pub(crate) fn last_state(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
    logs: &Logs,
    tail: &mut Tail,
    is_damage: fn(&Error) -> bool,
) -> Result<State, Error> {
    let mut state = newest_readable_state(archive, id, bases, logs, tail, is_damage)?;
    // A base is uploaded beside the log, so it can end after the last log object.
    if let Some(base) = bases.last()
        && !logs.is_empty()
        && logs.iter().all(|(log, _)| log.time_ms < base.time_ms)
    {
        match archive.get_manifest(id, base) {
            Ok(manifest) if manifest.state.mark.last_batch > state.mark.last_batch => {
                state.mark = manifest.state.mark;
            }
            Ok(_) => {}
            Err(error) if error.is_object_unusable() => *tail = Tail::Damaged(error),
            Err(error) => return Err(error),
        }
    }
    Ok(state)
}

/// Reads the state of the newest undamaged log object, or else of the newest undamaged base.
fn newest_readable_state(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
    logs: &Logs,
    tail: &mut Tail,
    is_damage: fn(&Error) -> bool,
) -> Result<State, Error> {
    let log_states = logs
        .iter()
        .rev()
        .take(DAMAGED_OBJECTS_MAX)
        .map(|(log, _)| Ok(archive.get_log(id, log, &mut Vec::new())?.state));
    let base_states = bases
        .iter()
        .rev()
        .take(DAMAGED_OBJECTS_MAX)
        .map(|base| Ok(archive.get_manifest(id, base)?.state));
    let mut first_error = None;
    for state in log_states.chain(base_states) {
        match state {
            Err(error) if is_damage(&error) => first_error = first_error.or(Some(error)),
            state => {
                if let Some(error) = first_error {
                    *tail = Tail::Damaged(error);
                }
                return state;
            }
        }
    }
    Err(first_error.unwrap_or_else(|| Error::Unreadable(format!("{id}/base/ has no manifest"))))
}
