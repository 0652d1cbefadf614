//! Detects a restore time that is ambiguous because a server's clock was behind its predecessor's.
//!
//! Both histories then have that time, and the backups do not show which clock was wrong.

use menzil_base::clock::system_ms;

use super::Restore;
use crate::error::Error;
use crate::format::format_time;
use crate::history::Summary;
use crate::survey::{CLOCK_JUMP_MS, Writer, restore_point_ms};

impl Restore<'_> {
    /// Warns if `chosen` has a base that is dated before the end of an ancestor. Fails instead if
    /// that ancestor also has the restore time, unless the user has named `chosen`.
    pub(super) fn check_clocks(
        &self,
        chosen: &Summary,
        all: &[Summary],
        writers: &[Writer],
        is_named: bool,
        command: &str,
    ) -> Result<(), Error> {
        let Some(time_ms) = restore_point_ms(self.until) else {
            return Ok(());
        };
        let start_ms = earliest_base_ms(chosen, writers);
        let mut warning = None;
        let mut history = chosen;
        while start_ms < time_ms
            && let Some((fork, earlier)) = history.find_predecessor(all)
        {
            history = earlier;
            if fork.time_ms <= start_ms.next_multiple_of(1000) {
                continue;
            }
            let problem = format!(
                "a server's clock was wrong: backup {} has a base dated {}, but continues backup {} \
                 from {}",
                chosen.id,
                format_time(start_ms),
                earlier.id,
                format_time(fork.time_ms)
            );
            let has_time = earliest_base_ms(earlier, writers) < time_ms
                && time_ms <= fork.time_ms.next_multiple_of(1000);
            let was_ahead = fork.time_ms > system_ms() + CLOCK_JUMP_MS;
            if has_time && !was_ahead && !is_named {
                return Err(Error::Ambiguous(format!(
                    "{}: {problem}. Choose the backup to whose clock the time refers:\n  \
                     before the server was replaced\n    {command} --from {}\n  \
                     after the server was replaced\n    {command} --from {}",
                    self.archive, earlier.id, chosen.id
                )));
            }
            warning.get_or_insert_with(|| format!(
                "{problem}. The clock of backup {} is used; `--from {}` selects the earlier backup",
                chosen.id, earlier.id
            ));
        }
        if let Some(warning) = warning {
            self.warn(warning);
        }
        Ok(())
    }
}

/// Returns the earliest date of a history's bases, or `u64::MAX` if it has none.
fn earliest_base_ms(history: &Summary, writers: &[Writer]) -> u64 {
    writers
        .iter()
        .filter(|writer| writer.source_id() == history.id)
        .flat_map(|writer| &writer.bases)
        .map(|base| base.time_ms)
        .min()
        .unwrap_or(u64::MAX)
}
