//! Lists a writer's log up to a restore point, despite forks and jumps of the clock.

use menzil_base::clock::system_ms;
use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::names::{BaseName, LogName, LogPosition};

/// A time that is further ahead than this comes from a wrong clock.
pub(crate) const CLOCK_JUMP_MS: u64 = 60_000;
/// The number of log objects in which a restore to a time looks for the correction of a clock.
const CORRECTION_OBJECTS_MAX: u64 = 20_000;

/// Log objects with their sizes.
pub(crate) type Logs = Vec<(LogName, u64)>;

/// Lists a generation's log from position `from` up to the object that reaches `until`.
pub(crate) fn list_log_from(
    archive: &Archive,
    id: &str,
    from: LogPosition,
    until: Until,
) -> Result<Logs, Error> {
    let time_ms = restore_point_ms(until).unwrap_or(u64::MAX);
    let mut logs = Logs::new();
    let mut reached_by = None::<LogName>;
    archive.for_each_log(id, from, &mut |log, bytes| {
        // An object long after the time may come from a wrong clock, so the listing looks for a
        // correction. It always includes both objects of a fork.
        let is_past = |last: LogName| {
            let look_ahead = if last.time_ms - time_ms > CLOCK_JUMP_MS {
                CORRECTION_OBJECTS_MAX
            } else {
                1
            };
            log.number > last.number + look_ahead
        };
        if log.generation != from.generation || reached_by.is_some_and(is_past) {
            return false;
        }
        reached_by = if log.time_ms < time_ms {
            None
        } else {
            reached_by.or(Some(log))
        };
        logs.push((log, bytes));
        true
    })?;
    let mut logs = without_forks(logs);
    let latest_start_ms = time_ms.saturating_sub(1);
    let reached_by = reached_by.or_else(|| reached_before_jump(&logs, latest_start_ms, time_ms));
    logs.retain(|(log, _)| reached_by.is_none_or(|last| log.number <= last.number));
    Ok(logs)
}

/// Returns the object that reached a time, if the clock then went back and the log ends long before
/// that time. An object that follows an equally long pause does not count, because that pause may
/// be a jump ahead which was corrected. The pause before the first object begins at `start_ms`.
pub(crate) fn reached_before_jump(logs: &Logs, start_ms: u64, time_ms: u64) -> Option<LogName> {
    let (last, _) = logs.last()?;
    let pause_ms_max = time_ms.checked_sub(last.time_ms + CLOCK_JUMP_MS)?;
    let mut previous_ms = start_ms;
    for (log, _) in logs {
        if (previous_ms + 1..=log.time_ms).contains(&time_ms)
            && log.time_ms - previous_ms < pause_ms_max
        {
            return Some(*log);
        }
        previous_ms = log.time_ms;
    }
    None
}

/// Where two runs have continued one log, keeps the objects of the run that got further, and
/// removes the other run's objects from the fork on.
pub(crate) fn without_forks(mut logs: Logs) -> Logs {
    while let Some((first, second)) = first_fork(&logs) {
        let abandoned = if end_of_run(&logs, first.run) > end_of_run(&logs, second.run) {
            second
        } else {
            first
        };
        let is_abandoned =
            |log: &LogName| log.run == abandoned.run && log.position() >= abandoned.position();
        logs.retain(|(log, _)| !is_abandoned(log));
    }
    logs
}

/// Finds the first two objects that have the same position.
fn first_fork(logs: &Logs) -> Option<(LogName, LogName)> {
    logs.windows(2).find_map(|pair| match pair {
        [(first, _), (second, _)] if first.position() == second.position() => {
            Some((*first, *second))
        }
        _ => None,
    })
}

/// Returns the position and size of the last object that a run wrote. If a restarted server repeats
/// a position, its object has at least the batches of the earlier one.
fn end_of_run(logs: &Logs, run: u64) -> Option<(LogPosition, u64)> {
    logs.iter()
        .filter(|(log, _)| log.run == run)
        .map(|(log, bytes)| (log.position(), *bytes))
        .max()
}

/// Returns the restore point in milliseconds since 1970, if it is a time.
pub(crate) fn restore_point_ms(until: Until) -> Option<u64> {
    if let Until::Time(seconds) = until {
        return Some(u64::from(seconds) * 1000);
    }
    None
}

/// The time of the last state of a base with its log.
pub(super) fn end_time_ms(base: &BaseName, logs: &Logs) -> u64 {
    match logs.last() {
        Some((log, _)) if is_set_back(logs, base) => log.time_ms,
        Some((log, _)) => log.time_ms.max(base.time_ms),
        None => base.time_ms,
    }
}

/// Whether the clock went back during a base's log. A log that only lags also has early times.
pub(super) fn is_set_back(logs: &Logs, base: &BaseName) -> bool {
    let goes_back = |pair: &[(LogName, u64)]| matches!(pair, [(first, _), (second, _)] if second.time_ms + CLOCK_JUMP_MS < first.time_ms);
    logs.windows(2).any(goes_back) || base.time_ms > system_ms() + CLOCK_JUMP_MS
}

/// Returns the position after a base and its log.
pub(crate) fn end_position(base: &BaseName, logs: &Logs) -> LogPosition {
    logs.last()
        .map_or_else(|| base.log_start(), |(log, _)| log.position().next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_fork_only_the_run_that_got_further_counts() {
        let log = |(number, time_ms, run)| {
            let name = LogName {
                generation: 1,
                number,
                time_ms,
                run,
            };
            (name, 1)
        };
        let all = [
            (0, 1, 7),
            (1, 2, 7),
            (1, 3, 8),
            (2, 4, 7),
            (2, 9, 8),
            (3, 5, 7),
        ];
        let kept = [(0, 1, 7), (1, 2, 7), (2, 4, 7), (3, 5, 7)];
        assert_eq!(without_forks(all.map(log).to_vec()), kept.map(log));
    }
}
