//! Draws a time series as lines of text.
//!
//! A *reading* is one value of a numeric field. A *bucket* summarizes the readings of one time
//! interval, whose length is the *step*. A single series is drawn as a plot with a value axis. A
//! series that is grouped, for example by topic, is drawn as one row of bars for each group. A
//! *column* is one character wide.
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
const VALUE_ROWS_TARGET: f64 = 14.0;
/// The minimum number of columns between two ticks of the time axis.
const TICK_COLUMNS: i64 = 10;
/// The minimum width of a group's bars. The statistics beside them are omitted if they would leave
/// fewer columns for the bars.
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

/// Returns how many buckets to request, which is about one for each column. The names of groups
/// take up to a third of the width.
pub(super) fn buckets_max(width: usize, has_groups: bool) -> usize {
    if has_groups { width * 2 / 3 } else { width }
}

impl Chart<'_> {
    pub(super) fn render(&self) -> Vec<String> {
        let Range { start, end } = self.period();
        let zone = self.zone;
        let mut lines = self.wrap_parts(&[
            format!(
                "{} per {},",
                escape_for_terminal(self.field),
                escape_for_terminal(self.step)
            ),
            zone.format_short(start),
            format!("to {}", zone.format_short(end)),
            format!("({})", zone.name()),
        ]);
        lines.extend(self.group_by.map_or_else(
            || self.draw_single_series(),
            |group_by| self.draw_groups(group_by),
        ));
        let fitted = |line: &String| truncate_to_width(line.trim_end(), self.width);
        lines.iter().map(fitted).collect()
    }

    /// Draws a single series: a line for the mean, inside a band from the minimum to the maximum.
    fn draw_single_series(&self) -> Vec<String> {
        let total = Summary::from_buckets(self.buckets.iter());
        let scale = Scale::new(total.min, total.max);
        let labels: Vec<_> = (0..scale.rows).map(|row| scale.label(row)).collect();
        let margin = labels.iter().flatten().map(String::len).max().unwrap_or(0);
        // A space and the axis separate the labels from the plot.
        let count = self.width.saturating_sub(margin + 2).max(1);
        let columns = self.summarize_columns(self.buckets.iter(), count);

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
        lines.extend(self.wrap_parts(&[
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
    fn draw_groups(&self, group_by: &str) -> Vec<String> {
        let mut groups = BTreeMap::<&str, Vec<&Bucket>>::new();
        for bucket in self.buckets {
            groups.entry(&bucket.group).or_default().push(bucket);
        }
        let names: Vec<_> = std::iter::once(group_by)
            .chain(groups.keys().copied())
            .map(|name| truncate_start(name, self.width / 3))
            .collect();
        let margin = names
            .iter()
            .map(|name| display_width(name))
            .max()
            .unwrap_or(0)
            + 1;

        let mut statistics = format_statistics(groups.values());
        let mut count =
            (self.width - margin).saturating_sub(statistics.first().map_or(0, String::len));
        if count < BAR_COLUMNS_MIN {
            statistics.fill(String::new());
            count = self.width - margin;
        }

        let rows: Vec<_> = groups
            .values()
            .map(|group| self.summarize_columns(group.iter().copied(), count))
            .collect();
        let means = || rows.iter().flatten().flatten().map(Summary::mean);
        let low = means().fold(f64::INFINITY, f64::min);
        let high = means().fold(f64::NEG_INFINITY, f64::max);
        let low_label = format_rounded(low);
        let high_label = format_rounded(high);

        let mut bar_rows = vec![" ".repeat(count)];
        bar_rows.extend(rows.iter().map(|row| draw_bars(row, low, high)));
        // The first line holds the titles, and has no bars.
        let mut lines = Vec::new();
        for ((name, bars), statistics) in names.iter().zip(bar_rows).zip(&statistics) {
            let padding = " ".repeat(margin - display_width(name));
            lines.push(format!("{name}{padding}{bars}{statistics}"));
        }
        lines.extend(self.time_axis(margin - 1, ' ', count));
        lines.extend(self.wrap_parts(&[
            format!("mean from ▁ {low_label}"),
            format!("to █ {high_label}"),
        ]));
        lines
    }

    /// Distributes buckets over `count` columns. A bucket covers the columns of its interval, and
    /// at least one. A column without readings is `None`.
    fn summarize_columns<'b>(
        &self,
        buckets: impl Iterator<Item = &'b Bucket>,
        count: usize,
    ) -> Vec<Option<Summary>> {
        let mut columns = vec![None::<Summary>; count];
        let period = self.period();
        for bucket in buckets {
            let first = column_at(bucket.time, &period, count);
            let end = column_at(self.zone.bucket_end(bucket.time, self.step), &period, count);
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
        let tick_spacing_ms = (end - start) * TICK_COLUMNS / i64::try_from(count).unwrap_or(1);
        let mut axis = vec!['─'; count];
        let mut labels = String::new();
        for (time, label) in self.zone.axis_ticks(start, end, tick_spacing_ms) {
            let tick_column = column_at(time, &(start..end), count);
            let is_free = labels.is_empty() || labels.len() < tick_column;
            if let Some(mark) = axis.get_mut(tick_column)
                && is_free
                && indent + 1 + tick_column + label.len() <= self.width
            {
                *mark = '┬';
                labels = format!("{labels:tick_column$}{label}");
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
    fn wrap_parts(&self, parts: &[String]) -> Vec<String> {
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

    fn from_buckets<'b>(buckets: impl Iterator<Item = &'b Bucket>) -> Self {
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
        let power = 10_f64.powf((range / VALUE_ROWS_TARGET).log10().floor());
        // Every second row has a label, so labels are 1, 2 or 5 times a power of ten apart.
        let mut units = [1.0, 2.5, 5.0].into_iter().map(|factor| factor * power);
        let unit = units
            .find(|unit| range / unit <= VALUE_ROWS_TARGET)
            .unwrap_or(10.0 * power);
        // Round outwards to even rows, so that both ends of the axis have labels.
        let first = (min / unit / 2.0).floor() * 2.0;
        let last = ((max / unit / 2.0).ceil() * 2.0).max(first + 2.0);
        let rows = floor_to_usize(last - first) + 1;
        Self { unit, first, rows }
    }

    fn row(&self, value: f64) -> usize {
        floor_to_usize((value / self.unit).round() - self.first)
    }

    /// Returns the label of an even row. Odd rows have no label.
    fn label(&self, row: usize) -> Option<String> {
        // Adding zero removes the sign of a negative zero.
        let value = (self.first + f64::from(u8::try_from(row).ok()?)) * self.unit + 0.0;
        // This is the decimal place in which neighbouring labels differ. The small addend keeps a
        // rounding error from lowering it.
        let place = ((self.unit * 2.0).log10() + 1e-9).floor();
        row.is_multiple_of(2).then(|| {
            // Very small and very large steps are written with an exponent.
            if (-6.0..9.0).contains(&place) {
                format!("{value:.*}", floor_to_usize(-place))
            } else {
                format!(
                    "{value:.*e}",
                    floor_to_usize(value.abs().log10().floor() - place)
                )
            }
        })
    }
}

/// Draws the mean of each column as a bar with one of eight heights, from `low` to `high`.
fn draw_bars(columns: &[Option<Summary>], low: f64, high: f64) -> String {
    // The lower limit keeps rounding errors from looking like large differences.
    let range = (high - low).max(high.abs() * 1e-9);
    let draw_bar = |column: &Option<Summary>| {
        let Some(summary) = column else {
            return ' ';
        };
        let height = floor_to_usize((summary.mean() - low) / range * 8.0);
        BARS.get(height).copied().unwrap_or('█')
    };
    columns.iter().map(draw_bar).collect()
}

/// Formats the titles and each group's minimum, maximum and last value, as lines of equal length.
fn format_statistics<'a>(groups: impl Iterator<Item = &'a Vec<&'a Bucket>>) -> Vec<String> {
    let mut rows = vec![["min", "max", "last"].map(str::to_owned)];
    rows.extend(groups.map(|group| {
        let total = Summary::from_buckets(group.iter().copied());
        [total.min, total.max, total.last].map(format_rounded)
    }));
    let size = rows.iter().flatten().map(String::len).max().unwrap_or(0) + 1;
    let line = |row: &[String; 3]| join(row.iter().map(|cell| format!("{cell:>size$}")), "");
    rows.iter().map(line).collect()
}

/// Shortens a name to `width` columns. It keeps the end, where topic names differ most.
fn truncate_start(name: &str, width: usize) -> String {
    let name = escape_for_terminal(name);
    if display_width(&name) <= width {
        return name;
    }
    let reversed: String = name.chars().rev().collect();
    truncate_to_width(&reversed, width).chars().rev().collect()
}

/// Returns the column of a time, if `period` is drawn in `count` columns.
fn column_at(time: i64, period: &Range<i64>, count: usize) -> usize {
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
fn floor_to_usize(number: f64) -> usize {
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
