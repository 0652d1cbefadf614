//! Finds the bases of a writer from which a restore point may be reached.

use menzil_journal::backup::Until;

use super::Writer;
use super::logs::{
    CLOCK_JUMP_MS, Logs, end_position, end_time_ms, is_set_back, list_log_from, restore_point_ms,
};
use crate::archive::Archive;
use crate::error::Error;
use crate::names::BaseName;

impl Writer {
    /// The bases from which `until` may be reached, of which the last is the best.
    pub(crate) fn candidate_bases(
        &self,
        archive: &Archive,
        until: Until,
    ) -> Result<&[BaseName], Error> {
        let count = match until {
            Until::End => self.bases.len(),
            Until::Time(seconds) => self.count_bases_until(archive, u64::from(seconds) * 1000)?,
            Until::Position(position) | Until::Before(position) => {
                let count = self.count_bases_before(archive, position.shard.0, position.index)?;
                // The first base is always a candidate, because it may contain the record itself.
                count.max(1)
            }
        };
        Ok(self.bases.get(..count).unwrap_or_default())
    }

    /// Whether a base with its log reaches a time. Times are given in seconds, so a log also covers
    /// the rest of its last second, unless the objects that followed it are missing.
    pub(crate) fn covers_time(&self, base: &BaseName, logs: &Logs, until: Until) -> bool {
        let Some(time_ms) = restore_point_ms(until) else {
            return true;
        };
        let end = end_position(base, logs);
        let end_ms = end_time_ms(base, logs);
        let lacks_objects = self
            .bases
            .iter()
            .any(|later| later.generation == end.generation && later.log_start() > end);
        if lacks_objects {
            return time_ms <= end_ms;
        }
        time_ms <= end_ms.next_multiple_of(1000)
    }

    /// Counts the bases up to the one that is closest before a time. After a clock has jumped, the
    /// times of the bases are not in order.
    fn count_bases_until(&self, archive: &Archive, time_ms: u64) -> Result<usize, Error> {
        let earlier = self
            .bases
            .iter()
            .zip(1..)
            .filter(|(base, _)| base.time_ms < time_ms);
        let (mut closest_ms, mut count) = earlier
            .map(|(base, count)| (base.time_ms, count))
            .max()
            .unwrap_or_default();
        let following_times = self
            .bases
            .iter()
            .skip(1)
            .map(|base| base.time_ms)
            .chain([self.written_ms]);
        for (index, (base, following_ms)) in self
            .bases
            .iter()
            .zip(following_times)
            .enumerate()
            .skip(count)
        {
            // The clock went back after this base, so its log may have earlier times.
            if following_ms + CLOCK_JUMP_MS < base.time_ms {
                let logs = list_log_from(archive, &self.id, base.log_start(), Until::End)?;
                if let Some((log, _)) = logs
                    .iter()
                    .find(|(log, _)| (closest_ms..time_ms).contains(&log.time_ms))
                    && is_set_back(&logs, base)
                {
                    closest_ms = log.time_ms;
                    count = index + 1;
                }
            }
        }
        Ok(count)
    }

    /// Counts the bases that end before the journal record with this shard number and index.
    fn count_bases_before(
        &self,
        archive: &Archive,
        shard: u32,
        index: u64,
    ) -> Result<usize, Error> {
        let mut failure = None;
        let ends_before = |base: &BaseName| match archive.get_manifest(&self.id, base) {
            Ok(manifest) => manifest.state.ends_before(shard, index),
            // The search continues among the earlier bases, which can replace a damaged one.
            Err(error) if error.is_object_unusable() => false,
            Err(error) => {
                failure.get_or_insert(error);
                false
            }
        };
        let count = self.bases.partition_point(ends_before);

        failure.map_or(Ok(count), Err)
    }
}
