//! Measures the time, CPU, memory and disk use of one phase of a run.

use crate::BenchError;
use crate::numbers::{to_f64, to_nanos};
use crate::options::Options;
use crate::process::{GeneratorUsage, Usage};
use crate::report::{BrokerUsage, DataDirSize, Row};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DIRECTORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// A measurement in progress, with the readings from its start.
pub(crate) struct Meter {
    pid: Option<u32>,
    /// The broker's resource use at the start, if its process is known.
    before: Option<Usage>,
    /// The load generator's own resource use at the start.
    generator: GeneratorUsage,
    start: Instant,
    directory: Option<DirectorySampler>,
    device: Option<Device>,
}

/// A completed measurement.
pub(crate) struct Measurement {
    seconds: f64,
    generator: crate::process::CpuShare,
    pid: Option<u32>,
    before: Option<Usage>,
    after: Option<Usage>,
    directory: Option<DataDirSize>,
    device_written_bytes: Option<u64>,
}

impl Meter {
    pub(crate) fn start(options: &Options) -> Result<Self, BenchError> {
        Self::start_for_broker(options.common.pid, options.common.data_dir.as_deref())
    }

    /// Starts a measurement, which includes the broker's process and data directory if they are
    /// given.
    pub(crate) fn start_for_broker(
        pid: Option<u32>,
        data_dir: Option<&Path>,
    ) -> Result<Self, BenchError> {
        let before = pid.map(Usage::for_process).transpose()?;
        let directory = data_dir.map(DirectorySampler::start);
        let device = data_dir.and_then(Device::for_directory);
        Ok(Self {
            pid,
            before,
            directory,
            device,
            generator: GeneratorUsage::now(),
            start: Instant::now(),
        })
    }

    pub(crate) fn stop(self) -> Result<Measurement, BenchError> {
        let seconds = to_f64(to_nanos(self.start.elapsed())) / 1e9;
        let generator = GeneratorUsage::now().since(&self.generator);
        Ok(Measurement {
            seconds,
            generator,
            pid: self.pid,
            before: self.before,
            after: self.pid.map(Usage::for_process).transpose()?,
            directory: self.directory.map(DirectorySampler::stop),
            device_written_bytes: self
                .device
                .and_then(|device| device.bytes_written_since_start()),
        })
    }
}

impl Measurement {
    /// Waits for the broker to finish its pending work, and then reads its memory use again.
    pub(crate) fn with_idle_memory(mut self, delay: Duration) -> Result<Self, BenchError> {
        if let Some(pid) = self.pid {
            std::thread::sleep(delay);
            let idle_usage = Usage::for_process(pid)?;
            if let Some(after) = &mut self.after {
                after.resident_bytes = idle_usage.resident_bytes;
            }
        }
        Ok(self)
    }

    /// Converts the measurement into a row of the report. The caller adds the counts and the
    /// description of the load.
    pub(crate) fn row(self, scenario: String) -> Row {
        Row {
            scenario,
            seconds: self.seconds,
            generator: Some(self.generator),
            broker: match (&self.before, &self.after) {
                (Some(before), Some(after)) => Some(BrokerUsage::between(before, after)),
                _ => None,
            },
            data_dir_size: self.directory,
            device_written_bytes: self.device_written_bytes,
            ..Row::default()
        }
    }
}

/// The block device of a directory, and the bytes that all processes had written to it at the
/// start.
struct Device {
    stat_path: PathBuf,
    before: u64,
}

impl Device {
    #[cfg(not(target_os = "linux"))]
    fn for_directory(_dir: &Path) -> Option<Self> {
        None
    }

    /// Returns `None` if the directory is not on a local block device.
    #[cfg(target_os = "linux")]
    fn for_directory(dir: &Path) -> Option<Self> {
        let id = std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(dir).ok()?);
        let major = rustix::fs::major(id);
        let minor = rustix::fs::minor(id);
        let stat_path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/stat"));
        let before = read_bytes_written(&stat_path)?;
        Some(Self { stat_path, before })
    }

    fn bytes_written_since_start(&self) -> Option<u64> {
        Some(read_bytes_written(&self.stat_path)?.saturating_sub(self.before))
    }
}

/// Syncs all file systems, and returns the bytes written to a device according to its `stat` file.
fn read_bytes_written(stat_path: &Path) -> Option<u64> {
    const SECTOR_BYTES: u64 = 512;
    const SECTORS_WRITTEN_FIELD: usize = 6;
    rustix::fs::sync();
    let text = std::fs::read_to_string(stat_path).ok()?;
    let sectors: u64 = text
        .split_ascii_whitespace()
        .nth(SECTORS_WRITTEN_FIELD)?
        .parse()
        .ok()?;
    Some(sectors * SECTOR_BYTES)
}

/// A thread that samples a directory's size to find its peak.
struct DirectorySampler {
    stop: Sender<()>,
    thread: JoinHandle<u64>,
    dir: PathBuf,
}

impl DirectorySampler {
    fn start(dir: &Path) -> Self {
        let (stop, stopped) = channel();
        let watched = dir.to_owned();
        let thread = std::thread::spawn(move || {
            let mut peak = 0;
            loop {
                peak = peak.max(directory_bytes(&watched));
                match stopped.recv_timeout(DIRECTORY_SAMPLE_INTERVAL) {
                    Err(RecvTimeoutError::Timeout) => {}
                    Ok(()) | Err(RecvTimeoutError::Disconnected) => return peak,
                }
            }
        });
        Self {
            stop,
            thread,
            dir: dir.to_owned(),
        }
    }

    fn stop(self) -> DataDirSize {
        // Dropping the sender ends the sampling thread.
        drop(self.stop);
        let peak = self.thread.join().unwrap_or(0);
        let end = directory_bytes(&self.dir);
        DataDirSize {
            end_bytes: end,
            peak_bytes: peak.max(end),
        }
    }
}

/// Returns the size of all files below a directory. A file that is deleted meanwhile counts as 0.
fn directory_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => directory_bytes(&entry.path()),
            Ok(meta) => meta.len(),
            Err(_) => 0,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folders_size_is_that_of_all_files_below_it() {
        let dir = std::env::temp_dir().join(format!("menzil-bench-meter-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("below")).unwrap();
        std::fs::write(dir.join("one"), [0; 10]).unwrap();
        std::fs::write(dir.join("below/two"), [0; 20]).unwrap();
        let sampler = DirectorySampler::start(&dir);
        let directory = sampler.stop();
        assert_eq!((directory.end_bytes, directory.peak_bytes), (30, 30));
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(directory_bytes(&dir), 0);
    }
}
