//! Draws a time series as lines of text.
//!
//! A *bucket* summarizes the readings of one time interval, whose length is the *step*. A single
//! series is drawn as a plot with a value axis. A series that is grouped, for example by topic, is
//! drawn as one row of bars for each group. A *column* is one character wide.
//!
//! Invariant: no line is wider than the chart, or has a character that controls a terminal.

use std::collections::BTreeMap;
use std::ops::Range;

use super::clock::DisplayZone;
use crate::output::{escape_for_terminal, join};
use crate::top::cell::{display_width, truncate_to_width};

pub(super) const WIDTH_MIN: usize = 30;
pub(super) const WIDTH_MAX: usize = 500;

/// The value axis has at most about this many rows.
const ROWS: f64 = 14.0;
/// The minimum number of columns between two ticks of the time axis.
const TICK_COLUMNS: i64 = 10;
/// The minimum width of a group's bars. The statistics beside them are omitted if they would leave
/// less.
const BAR_COLUMNS_MIN: usize = 12;

const MEAN: char = '━';
const BAND: char = '░';
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

pub(super) struct Bucket {
    /// The start of the interval, in milliseconds since 1970.
    pub(super) time: i64,
    pub(super) group: String,
    pub(super) count: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) avg: f64,
    pub(super) last: f64,
}

pub(super) struct Chart<'a> {
    pub(super) field: &'a str,
    /// The name by which the readings are grouped, from `--by`.
    pub(super) group_by: Option<&'a str>,
    pub(super) step: &'a str,
    pub(super) zone: &'a DisplayZone,
    /// The buckets in order of time. There is at least one.
    pub(super) buckets: &'a [Bucket],
    pub(super) width: usize,
}

/// The combined statistics of several buckets.
#[derive(Clone, Copy)]
struct Summary {
    count: f64,
    min: f64,
    max: f64,
    sum: f64,
    last: f64,
}

/// The value axis. Row `n`, counted from the bottom, is centred on `(first + n) * unit`.
struct Scale {
    unit: f64,
    first: f64,
    rows: usize,
}

/// How many buckets to ask for. More than the chart has columns would be merged.
pub(super) fn buckets_max(width: usize, has_groups: bool) -> usize {
    if has_groups { width * 2 / 3 } else { width }
}

impl Chart<'_> {
    pub(super) fn render(&self) -> Vec<String> {
        let Range { start, end } = self.period();
        let clock = self.zone;
        let mut lines = self.wrapped(&[
            format!(
                "{} per {},",
                escape_for_terminal(self.field),
                escape_for_terminal(self.step)
            ),
            clock.format_short(start),
            format!("to {}", clock.format_short(end)),
            format!("({})", clock.name()),
        ]);
        lines.extend(
            self.group_by
                .map_or_else(|| self.plot(), |by| self.groups(by)),
        );
        let fitted = |line: &String| truncate_to_width(line.trim_end(), self.width);
        lines.iter().map(fitted).collect()
    }

    /// Draws a single series: a line for the mean, inside a band from the minimum to the maximum.
    fn plot(&self) -> Vec<String> {
        let total = Summary::of(self.buckets.iter());
        let scale = Scale::new(total.min, total.max);
        let labels: Vec<_> = (0..scale.rows).map(|row| scale.label(row)).collect();
        let margin = labels.iter().flatten().map(String::len).max().unwrap_or(0);
        let count = self.width.saturating_sub(margin + 2).max(1);
        let columns = self.columns(self.buckets.iter(), count);

        let draw = |(row, label): (usize, &Option<String>)| {
            let mark = |column: &Option<Summary>| match column {
                Some(summary) if scale.row(summary.mean()) == row => MEAN,
                Some(summary)
                    if (scale.row(summary.min)..=scale.row(summary.max)).contains(&row) =>
                {
                    BAND
                }
                Some(_) | None => ' ',
            };
            let marks: String = columns.iter().map(mark).collect();
            let (label, axis) = label.as_deref().map_or(("", '│'), |label| (label, '┤'));
            format!("{label:>margin$} {axis}{marks}")
        };
        let mut lines: Vec<_> = labels.iter().enumerate().rev().map(draw).collect();
        lines.extend(self.time_axis(margin + 1, '└', count));
        lines.extend(self.wrapped(&[
            format!("{MEAN} mean {} ", format_rounded(total.mean())),
            format!(
                "{BAND} min {}, max {} ",
                format_rounded(total.min),
                format_rounded(total.max)
            ),
            format!("last {} ", format_rounded(total.last)),
            format!("count {}", total.count),
        ]));
        lines
    }

    /// A row of bars for each group, all on one scale.
    fn groups(&self, by: &str) -> Vec<String> {
        let mut groups = BTreeMap::<&str, Vec<&Bucket>>::new();
        for bucket in self.buckets {
            groups.entry(&bucket.group).or_default().push(bucket);
        }
        let names: Vec<_> = std::iter::once(by)
            .chain(groups.keys().copied())
            .map(|name| end_of(name, self.width / 3))
            .collect();
        let margin = names
            .iter()
            .map(|name| display_width(name))
            .max()
            .unwrap_or(0)
            + 1;

        let mut numbers = numbers(groups.values());
        let mut count =
            (self.width - margin).saturating_sub(numbers.first().map_or(0, String::len));
        if count < BAR_COLUMNS_MIN {
            numbers.fill(String::new());
            count = self.width - margin;
        }

        let rows: Vec<_> = groups
            .values()
            .map(|group| self.columns(group.iter().copied(), count))
            .collect();
        let means = || rows.iter().flatten().flatten().map(Summary::mean);
        let low = means().fold(f64::INFINITY, f64::min);
        let high = means().fold(f64::NEG_INFINITY, f64::max);
        let low_label = format_rounded(low);
        let high_label = format_rounded(high);
        // Rounding errors alone must not fill the scale.
        let range = (high - low).max(high.abs() * 1e-9);
        let bar = |column: &Option<Summary>| {
            column.map_or(' ', |summary| {
                let height = index((summary.mean() - low) / range * 8.0);
                BARS.get(height).copied().unwrap_or('█')
            })
        };

        let bars = rows
            .iter()
            .map(|row| row.iter().map(bar).collect::<String>());
        let bars = std::iter::once(" ".repeat(count)).chain(bars);
        let draw = |((name, bars), numbers): ((&String, String), &String)| {
            format!(
                "{name}{}{bars}{numbers}",
                " ".repeat(margin - display_width(name))
            )
        };
        let mut lines: Vec<_> = names.iter().zip(bars).zip(&numbers).map(draw).collect();
        lines.extend(self.time_axis(margin - 1, ' ', count));
        lines.extend(self.wrapped(&[
            format!("mean from ▁ {low_label}"),
            format!("to █ {high_label}"),
        ]));
        lines
    }

    /// Distributes buckets over `count` columns. A bucket covers the columns of its interval, and
    /// at least one. A column without readings is `None`.
    fn columns<'b>(
        &self,
        buckets: impl Iterator<Item = &'b Bucket>,
        count: usize,
    ) -> Vec<Option<Summary>> {
        let mut columns = vec![None::<Summary>; count];
        let period = self.period();
        for bucket in buckets {
            let first = column(bucket.time, &period, count);
            let end = column(self.zone.bucket_end(bucket.time, self.step), &period, count);
            for summary in columns.iter_mut().take(end.max(first + 1)).skip(first) {
                summary.get_or_insert(Summary::EMPTY).add(bucket);
            }
        }
        columns
    }

    /// Draws a time axis of `count` columns, and the line of labels below it. A tick is omitted if
    /// its label would touch the previous label or exceed the chart's width.
    fn time_axis(&self, indent: usize, corner: char, count: usize) -> [String; 2] {
        let Range { start, end } = self.period();
        let distance = (end - start) * TICK_COLUMNS / i64::try_from(count).unwrap_or(1);
        let mut axis = vec!['─'; count];
        let mut labels = String::new();
        for (time, label) in self.zone.axis_ticks(start, end, distance) {
            let at = column(time, &(start..end), count);
            let is_free = labels.is_empty() || labels.len() < at;
            if let Some(mark) = axis.get_mut(at)
                && is_free
                && indent + 1 + at + label.len() <= self.width
            {
                *mark = '┬';
                labels = format!("{labels:at$}{label}");
            }
        }
        [
            format!("{:indent$}{corner}{}", "", String::from_iter(axis)),
            format!("{:indent$} {labels}", ""),
        ]
    }

    fn period(&self) -> Range<i64> {
        let time = |bucket: Option<&Bucket>| bucket.map_or(0, |bucket| bucket.time);
        let end = self.zone.bucket_end(time(self.buckets.last()), self.step);
        time(self.buckets.first())..end
    }

    /// Joins the parts with spaces, and starts a new line where the next part would not fit.
    fn wrapped(&self, parts: &[String]) -> Vec<String> {
        let mut lines = Vec::<String>::new();
        for part in parts {
            match lines.last_mut() {
                Some(line) if display_width(line) + display_width(part) < self.width => {
                    line.push(' ');
                    line.push_str(part);
                }
                Some(_) | None => lines.push(part.clone()),
            }
        }
        lines
    }
}

impl Summary {
    const EMPTY: Self = Self {
        count: 0.0,
        min: f64::INFINITY,
        max: f64::NEG_INFINITY,
        sum: 0.0,
        last: 0.0,
    };

    fn of<'b>(buckets: impl Iterator<Item = &'b Bucket>) -> Self {
        let mut total = Self::EMPTY;
        buckets.for_each(|bucket| total.add(bucket));
        total
    }

    fn add(&mut self, bucket: &Bucket) {
        self.count += bucket.count;
        self.min = self.min.min(bucket.min);
        self.max = self.max.max(bucket.max);
        self.sum += bucket.avg * bucket.count;
        self.last = bucket.last;
    }

    /// Returns the mean, clamped so that rounding errors cannot move it outside the readings.
    fn mean(&self) -> f64 {
        (self.sum / self.count).max(self.min).min(self.max)
    }
}

impl Scale {
    fn new(min: f64, max: f64) -> Self {
        let size = min.abs().max(max.abs());
        // If the values differ only by rounding errors, derive the range from their magnitude.
        let range = if max - min > size * 1e-12 + 1e-290 {
            max - min
        } else {
            size.max(1.0)
        };
        let power = 10_f64.powf((range / ROWS).log10().floor());
        // Every second row has a label, so labels are 1, 2 or 5 times a power of ten apart.
        let mut units = [1.0, 2.5, 5.0].into_iter().map(|factor| factor * power);
        let unit = units
            .find(|unit| range / unit <= ROWS)
            .unwrap_or(10.0 * power);
        let first = (min / unit / 2.0).floor() * 2.0;
        let last = ((max / unit / 2.0).ceil() * 2.0).max(first + 2.0);
        let rows = index(last - first) + 1;
        Self { unit, first, rows }
    }

    fn row(&self, value: f64) -> usize {
        index((value / self.unit).round() - self.first)
    }

    /// Returns the label of an even row. Odd rows have no label.
    fn label(&self, row: usize) -> Option<String> {
        // Adding zero removes the sign of a negative zero.
        let value = (self.first + f64::from(u8::try_from(row).ok()?)) * self.unit + 0.0;
        // This is the decimal place in which neighbouring labels differ. The small addend keeps a
        // rounding error from lowering it.
        let place = ((self.unit * 2.0).log10() + 1e-9).floor();
        row.is_multiple_of(2).then(|| {
            if (-6.0..9.0).contains(&place) {
                format!("{value:.*}", index(-place))
            } else {
                format!("{value:.*e}", index(value.abs().log10().floor() - place))
            }
        })
    }
}

/// The titles and each group's minimum, maximum and last value, as lines of equal length.
fn numbers<'a>(groups: impl Iterator<Item = &'a Vec<&'a Bucket>>) -> Vec<String> {
    let mut rows = vec![["min", "max", "last"].map(str::to_owned)];
    rows.extend(groups.map(|group| {
        let total = Summary::of(group.iter().copied());
        [total.min, total.max, total.last].map(format_rounded)
    }));
    let size = rows.iter().flatten().map(String::len).max().unwrap_or(0) + 1;
    let line = |row: &[String; 3]| join(row.iter().map(|cell| format!("{cell:>size$}")), "");
    rows.iter().map(line).collect()
}

/// Shortens a name to the width `cells`. It keeps the end, where topic names differ most.
fn end_of(name: &str, cells: usize) -> String {
    let name = escape_for_terminal(name);
    if display_width(&name) <= cells {
        return name;
    }
    let reversed: String = name.chars().rev().collect();
    truncate_to_width(&reversed, cells).chars().rev().collect()
}

/// Returns the column of a time, if `period` is drawn in `count` columns.
fn column(time: i64, period: &Range<i64>, count: usize) -> usize {
    let Range { start, end } = *period;
    let count = i64::try_from(count).unwrap_or(0);
    usize::try_from((time - start) * count / (end - start).max(1)).unwrap_or(0)
}

/// Rounds down. A negative number or NaN gives 0.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the conversion saturates"
)]
fn index(number: f64) -> usize {
    number as usize
}

/// Formats a number with all its digits, and with an exponent if it is very large or small.
pub(super) fn format_exact(number: f64) -> String {
    if number == 0.0 || (1e-6..1e16).contains(&number.abs()) {
        number.to_string()
    } else {
        format!("{number:e}")
    }
}

/// Formats a number with up to three decimals. A number below 0.1 keeps three significant digits,
/// and a very large number keeps six.
pub(super) fn format_rounded(number: f64) -> String {
    let text = match number.abs() {
        ..0.1 => format!("{number:.2e}"),
        0.1..1e16 => format!("{number:.3}"),
        _ => format!("{number:.5e}"),
    };
    format_exact(text.parse().unwrap_or(number))
}
