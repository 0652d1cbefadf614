//! Reads the resource use of the broker and of the generator from `/proc` and the thread's clock.

use crate::BenchError;
use crate::numbers::{ratio, to_f64, to_nanos};
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::time::{Duration, Instant};

/// A generator that needs this fraction of a core limits the measured rate.
const BUSY_FRACTION: f64 = 0.9;

/// The counters of a process at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    /// The user and system time of all threads, including those that have ended. Its resolution is
    /// one clock tick.
    pub(crate) cpu_seconds: f64,
    /// The CPU time according to the scheduler. It has nanosecond resolution, but excludes threads
    /// that have ended.
    pub(crate) scheduled_seconds: f64,
    pub(crate) resident_bytes: u64,
    /// The peak resident memory, if the kernel reports it.
    pub(crate) resident_bytes_peak: Option<u64>,
    /// The bytes of page cache that the process has dirtied, if the kernel reports them. This is
    /// imprecise on file systems with large folios, where one byte dirties up to a MiB.
    pub(crate) dirtied_bytes: Option<u64>,
    /// The bytes passed to `write` and similar calls, including some writes to sockets.
    pub(crate) write_call_bytes: Option<u64>,
}

impl Usage {
    pub(crate) fn for_process(pid: u32) -> Result<Self, BenchError> {
        let process_error = |error| BenchError::Process { pid, error };
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).map_err(process_error)?;
        let ticks = cpu_ticks(&stat).ok_or(BenchError::Malformed("no times in /proc/PID/stat"))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).map_err(process_error)?;
        let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        Ok(Self {
            cpu_seconds: to_f64(ticks) / to_f64(rustix::param::clock_ticks_per_second()),
            scheduled_seconds: to_f64(scheduled_nanos(pid)) / 1e9,
            resident_bytes: number_after_label(&status, "VmRSS:").unwrap_or(0) * 1024,
            resident_bytes_peak: number_after_label(&status, "VmHWM:").map(|kib| kib * 1024),
            dirtied_bytes: number_after_label(&io, "write_bytes:"),
            write_call_bytes: number_after_label(&io, "wchar:"),
        })
    }

    /// The CPU time used since `before`. It comes from the scheduler's count unless that disagrees
    /// with the clock ticks, as it does after a busy thread has ended.
    pub(crate) fn cpu_seconds_since(&self, before: &Self) -> f64 {
        let from_ticks = self.cpu_seconds - before.cpu_seconds;
        let from_scheduler = self.scheduled_seconds - before.scheduled_seconds;
        // User and system time are each rounded down to a tick.
        let error_max = 2.0 / to_f64(rustix::param::clock_ticks_per_second());
        if from_scheduler > 0.0 && (from_scheduler - from_ticks).abs() <= error_max {
            from_scheduler
        } else {
            from_ticks
        }
    }
}

/// Sums the CPU time of a process's threads, which is the first number in each `schedstat` file.
fn scheduled_nanos(pid: u32) -> u64 {
    fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("schedstat")).ok())
        .filter_map(|text| number_after_label(&text, ""))
        .sum()
}

/// Returns the sum of the user and system ticks in `/proc/PID/stat`. The command name before them
/// may contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    // `utime` and `stime` are the 12th and 13th fields after the name.
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Parses the number after `label` in the first line that starts with it.
fn number_after_label(text: &str, label: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

/// The counters of the generator's thread at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GeneratorUsage {
    measured_at: Instant,
    cpu: Duration,
    /// The time for which the thread was runnable but had no core.
    waited: Duration,
}

/// The fractions of the elapsed time in which the generator ran, and in which it waited for a core.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct CpuShare {
    pub(crate) cpu_seconds: f64,
    pub(crate) running_fraction: f64,
    pub(crate) waiting_fraction: f64,
}

impl GeneratorUsage {
    pub(crate) fn now() -> Self {
        // The file begins with the time spent running and the time spent waiting for a core.
        let schedule = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let mut fields = schedule.split_ascii_whitespace();
        let mut next_duration = || Some(Duration::from_nanos(fields.next()?.parse().ok()?));
        // A kernel that keeps no such statistics still has the thread's clock.
        let cpu = next_duration().unwrap_or_else(|| {
            Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
        });
        Self {
            measured_at: Instant::now(),
            cpu,
            waited: next_duration().unwrap_or_default(),
        }
    }

    pub(crate) fn since(&self, before: &Self) -> CpuShare {
        let elapsed_nanos = to_f64(to_nanos(self.measured_at - before.measured_at));
        let fraction = |now: Duration, earlier| {
            ratio(to_f64(to_nanos(now.saturating_sub(earlier))), elapsed_nanos)
        };
        CpuShare {
            cpu_seconds: to_f64(to_nanos(self.cpu.saturating_sub(before.cpu))) / 1e9,
            running_fraction: fraction(self.cpu, before.cpu),
            waiting_fraction: fraction(self.waited, before.waited),
        }
    }
}

impl CpuShare {
    /// Returns why the result is invalid, if the generator rather than the broker limited the rate.
    /// The generator is "saturated" if it used nearly a whole core, and "starved" if it reaches
    /// that share only when its time waiting for a core is added.
    pub(crate) fn invalid_reason(self) -> Option<&'static str> {
        if self.running_fraction >= BUSY_FRACTION {
            Some("saturated")
        } else if self.running_fraction + self.waiting_fraction >= BUSY_FRACTION {
            Some("starved")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_found_behind_any_name() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 70 30 5 6 20 0 3";
        assert_eq!(cpu_ticks(stat), Some(100));
        assert_eq!(cpu_ticks("42 (a"), None);
        assert_eq!(
            number_after_label("a: 1\nwrite_bytes: 4096\n", "write_bytes:"),
            Some(4096)
        );
    }

    #[test]
    fn a_generator_without_a_core_to_spare_voids_the_row() {
        let invalid_reason = |cpu, waited| {
            CpuShare {
                cpu_seconds: 0.0,
                running_fraction: cpu,
                waiting_fraction: waited,
            }
            .invalid_reason()
        };
        assert_eq!(invalid_reason(0.5, 0.1), None);
        assert_eq!(invalid_reason(0.95, 0.0), Some("saturated"));
        assert_eq!(invalid_reason(0.5, 0.45), Some("starved"));
    }

    #[test]
    fn cpu_time_is_finer_than_a_tick_unless_a_thread_has_ended() {
        let usage = |cpu_seconds, scheduled_seconds| Usage {
            cpu_seconds,
            scheduled_seconds,
            ..Usage::for_process(std::process::id()).unwrap()
        };
        let since = |after: Usage| after.cpu_seconds_since(&usage(1.0, 1.0));
        assert!((since(usage(1.0, 1.004)) - 0.004).abs() < 1e-9);
        assert!((since(usage(1.5, 1.1)) - 0.5).abs() < 1e-9);
    }

    #[test]
    fn a_running_process_is_measured() {
        let usage = Usage::for_process(std::process::id()).unwrap();
        assert!(usage.resident_bytes > 0);
        let before = GeneratorUsage::now();
        let share = GeneratorUsage::now().since(&before);
        assert!(share.running_fraction >= 0.0);
    }
}
