//! Formats the results of a run as a table or as JSON.

mod json;

use crate::BenchError;
use crate::engine::Counts;
use crate::histogram::Histogram;
use crate::numbers::{ratio, to_f64};
use crate::process::{CpuShare, Usage};

/// The settings and the results of one phase of a run.
#[derive(Debug, Default)]
pub(crate) struct Row {
    pub(crate) scenario: String,
    /// A description of the load.
    pub(crate) load_description: String,
    pub(crate) seconds: f64,
    /// The unit of `completed`, such as messages, connections or queues.
    pub(crate) unit: &'static str,
    /// The number of completed operations, on which the rate and the costs are based.
    pub(crate) completed: u64,
    pub(crate) counts: Counts,
    pub(crate) latency: Option<Latency>,
    /// The broker's resource use, if its process ID was given.
    pub(crate) broker: Option<BrokerUsage>,
    /// The load generator's own use of the CPU.
    pub(crate) generator: Option<CpuShare>,
    /// The total body size of the messages in `completed`.
    pub(crate) body_bytes: Option<u64>,
    /// The missing or refused operations of the whole run, or `None` if they cannot be detected.
    pub(crate) lost: Option<u64>,
    /// The number of items that remain in the broker, by which its memory growth is divided.
    pub(crate) items_kept: Option<u64>,
    pub(crate) data_dir_size: Option<DataDirSize>,
    /// The bytes that all processes wrote to the disk of the data directory.
    pub(crate) device_written_bytes: Option<u64>,
}

/// Latency quantiles in nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Latency {
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) p999: u64,
    pub(crate) max: u64,
}

impl Latency {
    pub(crate) fn from_histogram(histogram: &Histogram) -> Option<Self> {
        Some(Self {
            p50: histogram.quantile(500)?,
            p99: histogram.quantile(990)?,
            p999: histogram.quantile(999)?,
            max: histogram.max()?,
        })
    }
}

/// What the broker used in the measured time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BrokerUsage {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_before: u64,
    pub(crate) resident_after: u64,
    /// The peak resident memory since the broker started.
    pub(crate) resident_peak: Option<u64>,
    /// The bytes of page cache that the broker modified.
    pub(crate) dirtied_bytes: Option<u64>,
    /// The bytes that the broker passed to `write` and similar calls.
    pub(crate) write_call_bytes: Option<u64>,
}

impl BrokerUsage {
    pub(crate) fn between(before: &Usage, after: &Usage) -> Self {
        Self {
            cpu_seconds: after.cpu_seconds_since(before),
            resident_before: before.resident_bytes,
            resident_after: after.resident_bytes,
            resident_peak: after.resident_bytes_peak,
            dirtied_bytes: difference(after.dirtied_bytes, before.dirtied_bytes),
            write_call_bytes: difference(after.write_call_bytes, before.write_call_bytes),
        }
    }

    /// Returns the change of resident memory in bytes, which can be negative.
    fn growth(&self) -> f64 {
        to_f64(self.resident_after) - to_f64(self.resident_before)
    }
}

fn difference(after: Option<u64>, before: Option<u64>) -> Option<u64> {
    Some(after?.saturating_sub(before?))
}

/// Sizes of the broker's data directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DataDirSize {
    pub(crate) end_bytes: u64,
    pub(crate) peak_bytes: u64,
}

impl Row {
    fn per_second(&self) -> f64 {
        ratio(to_f64(self.completed), self.seconds)
    }

    /// Divides `whole` by the number of completed operations. Returns `None` if there were none.
    fn per_operation(&self, whole: f64) -> Option<f64> {
        (self.completed > 0).then(|| whole / to_f64(self.completed))
    }

    fn cpu_per_million(&self) -> Option<f64> {
        self.per_operation(self.broker?.cpu_seconds * 1e6)
    }

    fn written_per_operation(&self) -> Option<f64> {
        self.per_operation(to_f64(self.device_written_bytes?))
    }

    fn written_per_body_byte(&self) -> Option<f64> {
        let bodies = self.body_bytes.filter(|bytes| *bytes > 0)?;
        Some(to_f64(self.device_written_bytes?) / to_f64(bodies))
    }

    fn growth_per_item(&self) -> Option<f64> {
        let items_kept = self.items_kept.filter(|count| *count > 0)?;
        Some(self.broker?.growth() / to_f64(items_kept))
    }

    fn generator_micros_per_operation(&self) -> Option<f64> {
        self.per_operation(self.generator?.cpu_seconds * 1e6)
    }

    /// Returns why the result is invalid, if the load generator limited the rate.
    fn invalid_reason(&self) -> Option<&'static str> {
        self.generator.and_then(CpuShare::invalid_reason)
    }

    /// Returns each column's title, and its text if the value was measured. The end of `menzil
    /// bench amqp --help` explains the abbreviated titles.
    fn cells(&self) -> [(&'static str, Option<String>); 22] {
        let mib = |bytes: f64| format!("{:.1}", bytes / 1_048_576.0);
        let micros = |nanos: u64| format!("{:.1}", to_f64(nanos) / 1e3);
        let two_decimals = |value: f64| format!("{value:.2}");
        [
            ("scenario", Some(self.scenario.clone())),
            (
                "load",
                Some(self.load_description.clone()).filter(|text| !text.is_empty()),
            ),
            (
                "done",
                Some(format!("{} {}", group_digits(self.completed), self.unit)),
            ),
            ("seconds", Some(format!("{:.2}", self.seconds))),
            ("/s", Some(grouped_rate(self.per_second()))),
            (
                "s/M",
                self.cpu_per_million().map(|value| format!("{value:.3}")),
            ),
            ("p50 µs", self.latency.map(|latency| micros(latency.p50))),
            ("p99 µs", self.latency.map(|latency| micros(latency.p99))),
            ("p99.9 µs", self.latency.map(|latency| micros(latency.p999))),
            ("max µs", self.latency.map(|latency| micros(latency.max))),
            (
                "RSS MiB",
                self.broker.map(|usage| mib(to_f64(usage.resident_after))),
            ),
            ("grew MiB", self.broker.map(|usage| mib(usage.growth()))),
            (
                "KiB each",
                self.growth_per_item()
                    .map(|bytes| two_decimals(bytes / 1024.0)),
            ),
            ("B/B", self.written_per_body_byte().map(two_decimals)),
            (
                "B each",
                self.written_per_operation()
                    .map(|bytes| format!("{bytes:.0}")),
            ),
            (
                "folder MiB",
                self.data_dir_size.map(|size| mib(to_f64(size.end_bytes))),
            ),
            (
                "peak MiB",
                self.data_dir_size.map(|size| mib(to_f64(size.peak_bytes))),
            ),
            ("lost", self.lost.map(group_digits)),
            (
                "own CPU %",
                self.generator
                    .map(|generator| format!("{:.0}", generator.running_fraction * 100.0)),
            ),
            (
                "own µs",
                self.generator_micros_per_operation().map(two_decimals),
            ),
            (
                "no core %",
                self.generator
                    .map(|generator| format!("{:.0}", generator.waiting_fraction * 100.0)),
            ),
            ("void", self.invalid_reason().map(str::to_owned)),
        ]
    }
}

/// The rows as JSON, or as a table that fits the terminal.
pub(crate) fn render(rows: &[Row], as_json: bool) -> Result<String, BenchError> {
    Ok(if as_json {
        json::json(rows)?
    } else {
        table(rows, terminal_columns())
    })
}

/// Formats the rows as a table without empty columns. A table that is wider than `terminal_width`
/// characters is transposed.
fn table(rows: &[Row], terminal_width: Option<usize>) -> String {
    let lines = table_lines(rows);
    // The first two columns describe the scenario and are aligned left.
    let text = align_columns(&lines, 2);
    let width = text.lines().map(|line| line.chars().count()).max();
    if terminal_width.is_none_or(|terminal_width| width.unwrap_or(0) <= terminal_width) {
        return text;
    }
    let titles = lines.first().map_or(0, Vec::len);
    let transposed: Vec<Vec<String>> = (0..titles)
        .map(|title| {
            lines
                .iter()
                .filter_map(|line| line.get(title).cloned())
                .collect()
        })
        .collect();
    let all_columns = usize::MAX;
    align_columns(&transposed, all_columns)
}

/// How wide the terminal on standard output is, if there is one.
fn terminal_columns() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(rustix::stdio::stdout()).ok()?;
    (size.ws_col > 0).then(|| usize::from(size.ws_col))
}

/// Returns a line of titles and a line for each row, without the columns that are empty in all
/// rows.
fn table_lines(rows: &[Row]) -> Vec<Vec<String>> {
    let mut lines: Vec<Vec<String>> = Vec::new();
    let cells_by_row: Vec<_> = rows.iter().map(Row::cells).collect();
    let is_used = |column: usize| {
        cells_by_row
            .iter()
            .any(|cells| cells.get(column).is_some_and(|(_, cell)| cell.is_some()))
    };
    let titles = cells_by_row.first().into_iter().flatten().enumerate();
    lines.push(
        titles
            .filter(|(column, _)| is_used(*column))
            .map(|(_, (title, _))| (*title).to_owned())
            .collect(),
    );
    for cells in &cells_by_row {
        let cells = cells.iter().enumerate();
        lines.push(
            cells
                .filter(|(column, _)| is_used(*column))
                .map(|(_, (_, cell))| cell.clone().unwrap_or_else(|| "-".to_owned()))
                .collect(),
        );
    }
    lines
}

/// Pads the cells. The first `left_aligned` columns are aligned left, and the others right.
fn align_columns(lines: &[Vec<String>], left_aligned: usize) -> String {
    let mut widths = vec![0; lines.first().map_or(0, Vec::len)];
    for line in lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.chars().count().max(*width);
        }
    }

    let mut text = String::new();
    for line in lines {
        let padded: Vec<String> = line
            .iter()
            .zip(&widths)
            .enumerate()
            .map(|(column, (cell, &width))| {
                if column < left_aligned {
                    format!("{cell:<width$}")
                } else {
                    format!("{cell:>width$}")
                }
            })
            .collect();
        text.push_str(padded.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a number with commas between groups of three digits.
fn group_digits(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn grouped_rate(rate: f64) -> String {
    if rate < 100.0 {
        return format!("{rate:.1}");
    }
    let whole = format!("{rate:.0}");
    whole.parse().map_or(whole, group_digits)
}

/// Formats a rate with three significant digits, such as `950`, `34.5 k` or `1.20 M`.
pub(crate) fn format_rate(rate: f64) -> String {
    let (value, unit) = if rate >= 1e6 {
        (rate / 1e6, " M")
    } else if rate >= 1e3 {
        (rate / 1e3, " k")
    } else {
        return format!("{rate:.0}");
    };
    let digits = if value >= 100.0 {
        0
    } else if value >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.digits$}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn row() -> Row {
        Row {
            scenario: "transient".to_owned(),
            load_description: "100 B".to_owned(),
            seconds: 2.0,
            unit: "messages",
            completed: 1_000_000,
            body_bytes: Some(100_000_000),
            items_kept: Some(1024),
            broker: Some(BrokerUsage {
                cpu_seconds: 0.5,
                resident_before: 1 << 20,
                resident_after: 3 << 20,
                resident_peak: None,
                dirtied_bytes: None,
                write_call_bytes: None,
            }),
            device_written_bytes: Some(250_000_000),
            generator: Some(CpuShare {
                cpu_seconds: 1.9,
                running_fraction: 0.95,
                waiting_fraction: 0.0,
            }),
            ..Row::default()
        }
    }

    #[test]
    fn rates_and_costs_are_per_one_done() {
        let row = row();
        assert_eq!(grouped_rate(row.per_second()), "500,000");
        assert_eq!(row.cpu_per_million(), Some(0.5));
        assert_eq!(row.written_per_body_byte(), Some(2.5));
        assert_eq!(row.written_per_operation(), Some(250.0));
        assert_eq!(row.growth_per_item(), Some(2048.0));
        assert_eq!(row.generator_micros_per_operation(), Some(1.9));
        let nothing = Row::default();
        assert_eq!(
            (nothing.per_second(), nothing.cpu_per_million()),
            (0.0, None)
        );
    }

    #[test]
    fn columns_line_up_and_empty_ones_are_left_out() {
        let rows = [
            row(),
            Row {
                scenario: "confirm-one".to_owned(),
                latency: None,
                ..row()
            },
        ];
        let text = table(&rows, None);
        for expected in [
            "1,000,000 messages",
            "500,000",
            "0.500",
            "2.50",
            "saturated",
        ] {
            assert!(text.contains(expected), "{expected} in {text}");
        }
        assert!(!text.contains("p50") && !text.contains("folder"));
        let lengths: Vec<usize> = text.lines().skip(1).map(str::len).collect();
        assert_eq!(lengths[0], lengths[1]);
        let at = |line: &str| line.find("100 B").unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(at(lines[1]), at(lines[2]));
        assert_eq!(table(&rows, Some(500)), text);
        let transposed = table(&rows, Some(80));
        assert!(transposed.lines().all(|line| line.chars().count() <= 80));
        let first = transposed.lines().next().unwrap();
        let words: Vec<&str> = first.split_whitespace().collect();
        assert_eq!(words, ["scenario", "transient", "confirm-one"]);
    }

    #[test]
    fn numbers_are_short_enough_to_read() {
        for (rate, text) in [
            (950.4, "950"),
            (1200.0, "1.20 k"),
            (34_512.0, "34.5 k"),
            (1.2e6, "1.20 M"),
        ] {
            assert_eq!(format_rate(rate), text);
        }
        assert_eq!(
            (group_digits(0), group_digits(999), group_digits(1_000_000)),
            ("0".into(), "999".into(), "1,000,000".into())
        );
    }
}
