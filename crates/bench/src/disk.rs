//! Measures the disk's raw sync rate, which limits the speed of durable confirms.

use crate::BenchError;
use crate::cli;
use crate::histogram::Histogram;
use crate::numbers::{ratio, to_f64, to_nanos, to_u64};
use crate::progress::Progress;
use crate::report::{Latency, Row, render};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = 16 * 1024;
const CHUNK_BYTES: usize = 1 << 20;
const APPEND_BYTES_MAX: u64 = 4 << 30;

const HELP: &str = "\
Overwrites 4 KiB blocks of a 64 MiB file, then appends 1 MiB blocks, with an
fdatasync after each write. No durable confirm can be faster than a sync.";

/// Measure the disk's sync rate and bandwidth
#[derive(Debug, clap::Parser)]
#[command(name = "disk", after_help = HELP)]
pub(crate) struct Options {
    /// A directory on the disk, with 4 GiB of free space
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Time to measure each test, in seconds
    #[arg(long = "seconds", value_name = "S", default_value = "3", value_parser = cli::parse_seconds)]
    measured: Duration,
    /// Run only the overwrite test
    #[arg(long = "overwrite")]
    overwrite_alone: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Do not print progress
    #[arg(long)]
    quiet: bool,
}

/// Runs the benchmark and returns the table or the JSON.
pub(crate) fn report(args: &[String]) -> Result<String, BenchError> {
    let (options, _) = cli::parse::<Options>(args)?;
    render(&measure(&options)?, options.json)
}

/// Overwrites 4 KiB blocks of a 64 MiB file, and then appends 1 MiB blocks unless `--overwrite` is
/// set. Each test runs for `--seconds`, with an `fdatasync` after every write.
fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let temporary = TemporaryFile::create(options)?;
    let block = vec![b'm'; BLOCK_BYTES];
    // Allocate the whole file first, so that the test measures only overwrites.
    for index in 0..BLOCKS {
        temporary
            .file
            .write_all_at(&block, index * to_u64(BLOCK_BYTES))?;
    }

    temporary.file.sync_all()?;
    let overwrite = measure_writes(options, "disk overwrite", BLOCK_BYTES, |index| {
        temporary
            .file
            .write_all_at(&block, index % BLOCKS * to_u64(BLOCK_BYTES))?;
        temporary.file.sync_data()
    })?;
    if options.overwrite_alone {
        return Ok(vec![overwrite]);
    }

    let chunk = vec![b'm'; CHUNK_BYTES];
    temporary.file.set_len(0)?;
    let append = measure_writes(options, "disk append", CHUNK_BYTES, |index| {
        // Starting over at a bound keeps a long run from filling the disk.
        let offset = index * to_u64(CHUNK_BYTES) % APPEND_BYTES_MAX;
        if offset == 0 {
            temporary.file.set_len(0)?;
        }
        temporary.file.write_all_at(&chunk, offset)?;
        temporary.file.sync_data()
    })?;
    Ok(vec![overwrite, append])
}

/// Repeats `step`, which writes `bytes` bytes, and measures its rate and latency.
fn measure_writes(
    options: &Options,
    name: &str,
    bytes: usize,
    mut step: impl FnMut(u64) -> std::io::Result<()>,
) -> Result<Row, BenchError> {
    let mut histogram = Histogram::new();
    let mut progress = Progress::new(name, options.quiet);
    let start = Instant::now();
    let mut steps = 0;
    while start.elapsed() < options.measured {
        let before = Instant::now();
        step(steps)?;
        histogram.record(to_nanos(before.elapsed()), 1);
        steps += 1;
        progress.show_count(steps, None, "syncs");
    }

    progress.end();
    let seconds = to_f64(to_nanos(start.elapsed())) / 1e9;
    let rate = ratio(to_f64(steps * to_u64(bytes)), seconds) / 1e6;
    Ok(Row {
        scenario: name.to_owned(),
        load_description: format!("{} KiB + fdatasync, {rate:.0} MB/s", bytes / 1024),
        unit: "syncs",
        seconds,
        completed: steps,
        latency: Latency::from_histogram(&histogram),
        ..Row::default()
    })
}

/// A temporary file, which is deleted when it is dropped.
struct TemporaryFile {
    file: File,
    path: PathBuf,
}

impl TemporaryFile {
    fn create(options: &Options) -> Result<Self, BenchError> {
        let path = options
            .dir
            .join(format!("menzil-bench.{}.tmp", std::process::id()));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(|error| {
                BenchError::Usage(format!(
                    "{}: {error}; --dir must be a writable directory",
                    options.dir.display()
                ))
            })?;
        Ok(Self { file, path })
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            eprintln!("{}: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_rates_are_measured_and_nothing_is_left_behind() {
        let dir = std::env::temp_dir().join(format!("menzil-bench-test-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let line = format!("--seconds 0.05 --dir {}", dir.display());
        let options = cli::parse::<Options>(&cli::split_arguments(&line))
            .unwrap()
            .0;
        let rows = measure(&options).unwrap();
        assert_eq!(rows.len(), 2);
        assert!(
            rows.iter()
                .all(|row| row.completed > 0 && row.latency.is_some())
        );
        let alone = Options {
            overwrite_alone: true,
            ..options
        };
        assert_eq!(measure(&alone).unwrap().len(), 1);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        std::fs::remove_dir(&dir).unwrap();
    }

    #[test]
    fn invalid_options_are_refused_with_a_hint() {
        for (line, hint) in [
            ("--folder x", "--help"),
            ("--seconds soon", "0.5"),
            ("--dir", "--dir <DIR>"),
            ("--seconds=0.1 --dir /dev/null/x", "--dir must be"),
        ] {
            let text = report(&cli::split_arguments(line)).unwrap_err().to_string();
            assert!(text.contains(hint), "{line}: {text}");
        }
    }
}
