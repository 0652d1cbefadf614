//! A log file, and its rotation by size and date.
//!
//! Invariant: the file is opened for each line, so another program may rename or remove it.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::{Date, format_timestamp};
use crate::config::Settings;
use crate::config::options::logging::RotationSchedule;

const HOUR_SECONDS: u64 = 3600;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

pub(super) struct LogFile {
    pub(super) path: PathBuf,
    /// The size at which the file is rotated, or 0 for no limit.
    bytes_max: u64,
    schedule: Option<RotationSchedule>,
    files_kept: u16,
    /// When the last line was written, in seconds since 1970. Locked while a line is written.
    last_write: Mutex<u64>,
}

impl LogFile {
    /// Creates the file and its directory. `None` if the path is empty.
    pub(super) fn open(path: &Path, settings: &Settings) -> io::Result<Option<Self>> {
        let Some(directory) = path.parent() else {
            return Ok(None);
        };
        let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
        let file = Self {
            path: path.to_owned(),
            bytes_max: settings.log_file_bytes_max.0,
            schedule: RotationSchedule::parse(&settings.log_rotation_date),
            files_kept: settings.log_files_kept,
            last_write: Mutex::new(modified.map_or(0, unix_seconds)),
        };
        // Appending nothing creates the file, and shows at startup whether it is writable.
        match fs::create_dir_all(directory).and_then(|()| file.append("")) {
            Ok(()) => Ok(Some(file)),
            Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
        }
    }

    /// Appends a line, after rotating the file if it is full or the schedule is due.
    pub(super) fn append(&self, line: &str) -> io::Result<()> {
        let mut last_write = self.last_write.lock();
        let previous_write = *last_write;
        let now = unix_seconds(SystemTime::now());
        *last_write = now;

        let is_due = self
            .schedule
            .is_some_and(|schedule| is_rotation_due(schedule, previous_write, now));
        let must_rotate = |metadata: fs::Metadata| {
            let is_full = self.bytes_max > 0 && metadata.len() + line.len() as u64 > self.bytes_max;
            metadata.is_file() && metadata.len() > 0 && (is_due || is_full)
        };
        // Only regular files are rotated, not symbolic links or devices.
        if fs::symlink_metadata(&self.path).is_ok_and(must_rotate) {
            self.rotate()?;
        }

        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o640)
            .open(&self.path)?;
        file.write_all(line.as_bytes())
    }

    /// Shifts the numbered files by one. As in RabbitMQ, the newest one ends in `.0`.
    fn rotate(&self) -> io::Result<()> {
        if self.files_kept == 0 {
            return fs::remove_file(&self.path);
        }
        for number in (1..self.files_kept).rev() {
            // The older files do not exist until the log has been rotated often enough.
            let _ = fs::rename(
                rotated_path(&self.path, number - 1),
                rotated_path(&self.path, number),
            );
        }
        fs::rename(&self.path, rotated_path(&self.path, 0))
    }
}

fn rotated_path(path: &Path, number: u16) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Whether a scheduled rotation lies after `previous_write`, up to and including `now`. Both are in
/// seconds since 1970.
fn is_rotation_due(schedule: RotationSchedule, previous_write: u64, now: u64) -> bool {
    let period = match schedule.hour {
        Some(_) => DAY_SECONDS,
        None => HOUR_SECONDS,
    };
    let offset = schedule.hour.unwrap_or(0) * HOUR_SECONDS + schedule.minute * 60;
    // Take the scheduled time in each hour or day of the interval, and check its date.
    (previous_write / period..=now / period)
        .map(|number| number * period + offset)
        .filter(|time| previous_write < *time && *time <= now)
        .any(|time| {
            schedule.weekday.is_none_or(|day| day == weekday(time))
                && schedule.day.is_none_or(|day| is_on_day(time, day))
        })
}

/// Whether `time` is on that day of the month, or on the last day of a shorter month.
fn is_on_day(time: u64, day: u64) -> bool {
    let actual = day_of_month(time);
    actual == day || (actual < day && day_of_month(time + DAY_SECONDS) == 1)
}

fn day_of_month(time: u64) -> u64 {
    Date::from_timestamp(&format_timestamp(time * 1000)).day
}

/// The day of the week, where 0 is Sunday.
fn weekday(time: u64) -> u64 {
    // 1970 began on a Thursday.
    (time / DAY_SECONDS + 4) % 7
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_due_first_at_its_next_time() {
        let at = |text| unix_seconds(humantime::parse_rfc3339(text).unwrap());
        let tuesday = at("2026-02-10T12:45:00Z");
        for (text, next) in [
            ("$H30", "2026-02-10T13:30:00Z"),
            ("$D0", "2026-02-11T00:00:00Z"),
            ("$D23H5", "2026-02-10T23:05:00Z"),
            ("$W0D23", "2026-02-15T23:00:00Z"),
            ("$W2", "2026-02-17T00:00:00Z"),
            ("$M5D6", "2026-03-05T06:00:00Z"),
            ("$ML", "2026-02-28T00:00:00Z"),
        ] {
            let schedule = RotationSchedule::parse(text).unwrap();
            let next = at(next);
            assert!(!is_rotation_due(schedule, tuesday, next - 1), "{text}");
            assert!(is_rotation_due(schedule, tuesday, next), "{text}");
            assert!(!is_rotation_due(schedule, next, next + 60), "{text}");
        }
        for text in ["", "$", "D0", "$D", "$D24", "$W7", "$M0", "$W1M1", "$D0x"] {
            assert!(RotationSchedule::parse(text).is_none(), "{text}");
        }
    }
}
