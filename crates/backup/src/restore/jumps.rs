//! Reports that a server's clock went back, which makes a restore time uncertain.
//!
//! A backup does not show whether the clock was wrong before or after the jump, or for how long.
//! Any jump in the retained backup is therefore reported. A jump ahead looks like an idle period.

use menzil_journal::backup::Until;

use super::{Restore, Selection};
use crate::error::Error;
use crate::format::format_time;
use crate::mirror::Mirror;
use crate::names::{LOG_START, LogPosition};
use crate::survey::{
    Logs, Writer, list_log_from, reached_before_jump, restore_point_ms, without_forks,
};

/// Restore times are whole seconds, so a smaller step is not reported.
const JUMP_MS_MIN: u64 = 1000;

/// The restore point, and the jump of a clock that is closest to it.
pub(super) struct RestorePoint {
    pub(super) until: Until,
    pub(super) jump: Option<Jump>,
}

/// Two consecutive log objects or bases, of which the second has the earlier date.
pub(super) struct Jump {
    writer_id: String,
    from_ms: u64,
    to_ms: u64,
    /// The position of the second object, if it is a log object.
    position: Option<LogPosition>,
}

impl Jump {
    /// Describes the state that was restored from `mirrors`, and whose last write is at `end_ms`.
    pub(super) fn describe_result(&self, mirrors: &[Mirror], end_ms: u64) -> String {
        let ends_before = |mirror: &Mirror| {
            let end = LogPosition {
                generation: mirror.base.generation,
                number: mirror.next_log,
            };
            mirror.id == self.writer_id
                && !mirror.state.is_ahead_of_log()
                && Some(end) <= self.position
        };
        let effect = if mirrors.iter().all(ends_before) {
            "It has nothing from after the jump. If the clock was ahead until then, it may lack \
             writes from before the requested time"
        } else {
            "It may include writes and deletions from after the requested time, or lack earlier ones"
        };
        format!(
            "the restored state ends at {} by the server's clock. {effect}. Check the result; \
             --before selects a record regardless of the clock",
            format_time(end_ms)
        )
    }

    fn distance_ms(&self, time_ms: u64) -> u64 {
        time_ms.abs_diff(time_ms.clamp(self.to_ms, self.from_ms))
    }
}

impl Restore<'_> {
    /// Warns of the jump that is closest to the restore time, and returns it.
    pub(super) fn report_jump(&self, selection: &Selection) -> Result<Option<Jump>, Error> {
        let Some(time_ms) = restore_point_ms(self.until) else {
            return Ok(None);
        };
        let mut jumps = Vec::new();
        for writer in &selection.writers {
            jumps.extend(find_jumps(writer, &self.list_whole_log(writer)?));
        }
        let others = match jumps.len() {
            0 | 1 => String::new(),
            count => format!(" (the closest of {count} jumps)"),
        };
        let closest = jumps
            .into_iter()
            .min_by_key(|jump| jump.distance_ms(time_ms));
        if let Some(jump) = &closest {
            self.warn(format!(
                "the server's clock jumped back from {} to {} in backup {}{others}, so the dates \
                 before or after that jump are wrong",
                format_time(jump.from_ms),
                format_time(jump.to_ms),
                jump.writer_id
            ));
        }
        Ok(closest)
    }

    /// Whether every writer passed `time_ms` before its clock went back, and can be restored to it.
    pub(super) fn is_before_jump(
        &self,
        selection: &Selection,
        time_ms: u64,
    ) -> Result<bool, Error> {
        for writer in &selection.writers {
            let Some(base) = writer.candidate_bases(self.archive, self.until)?.last() else {
                return Ok(false);
            };
            let list = |until| list_log_from(self.archive, &writer.id, base.log_start(), until);
            if reached_before_jump(&list(Until::End)?, base.time_ms, time_ms).is_none()
                || !writer.covers_time(base, &list(self.until)?, self.until)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn list_whole_log(&self, writer: &Writer) -> Result<Logs, Error> {
        let mut logs = Logs::new();
        self.archive
            .for_each_log(&writer.id, LOG_START, &mut |log, bytes| {
                logs.push((log, bytes));
                true
            })?;
        Ok(without_forks(logs))
    }
}

/// Returns the jumps in a writer's log, or else those between its bases. The two are not compared
/// with each other, because a log that lags has earlier dates than its base.
fn find_jumps(writer: &Writer, logs: &Logs) -> Vec<Jump> {
    let jump = |from_ms: u64, to_ms: u64, position| {
        (to_ms > 0 && from_ms.saturating_sub(to_ms) >= JUMP_MS_MIN).then(|| Jump {
            writer_id: writer.id.clone(),
            from_ms,
            to_ms,
            position,
        })
    };
    let in_log: Vec<_> = logs
        .iter()
        .zip(logs.iter().skip(1))
        .filter_map(|((from, _), (to, _))| jump(from.time_ms, to.time_ms, Some(to.position())))
        .collect();
    if !in_log.is_empty() {
        return in_log;
    }
    let bases = writer.bases.iter();
    bases
        .clone()
        .zip(bases.skip(1))
        .filter_map(|(from, to)| jump(from.time_ms, to.time_ms, None))
        .collect()
}
