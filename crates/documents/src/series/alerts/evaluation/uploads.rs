//! Reports each [`Upload`] that no other excursion covers. It has no effect on the other runs.
//!
//! The last upload of a series is stored as a run that is no excursion, if it may be continued.

use std::collections::HashMap;

use super::{Candidate, Check};
use crate::Error;
use crate::series::alerts::definition::Definition;
use crate::series::alerts::run::Run;
use crate::series::alerts::span::Span;
use crate::series::alerts::state::AlertState;
use crate::series::alerts::table::{NO_END, sql_list};
use crate::series::alerts::upload::{Mixing, PAUSE_MS_MAX, Report, Upload};
use crate::series::summary::{CLOCK_AHEAD_MS_MAX, Reading};
use crate::series::tables::Tables;

/// The evaluation of one series' uploads.
pub(super) struct Uploads<'a> {
    series: &'a Candidate<'a>,
    number: u64,
    definition: &'a Definition,
    /// The row of the stored upload.
    row: Option<Run>,
    finished: Vec<Upload>,
    last: Option<Upload>,
    /// Whether the last upload must be stored.
    is_kept: bool,
}

impl<'a> Check<'a> {
    /// Takes the last upload and its report out of the stored runs, and returns its row.
    pub(super) fn take_upload(&mut self) -> Option<Run> {
        let row = self
            .runs
            .extract_if(.., |run| run.upload.is_some())
            .max_by_key(|run| run.revision)?;
        self.runs.retain(|run| Some(run.id) != report_id(&row));
        Some(row)
    }

    /// Call it after the clock has been checked. `doubtful_times` has stated times by document.
    pub(super) fn uploads(
        &self,
        row: Option<Run>,
        doubtful_times: &HashMap<i64, i64>,
    ) -> Option<Uploads<'a>> {
        let for_seconds = self.definition.for_seconds;
        let mut readings = self.series.readings.clone();
        readings.sort_by_key(|reading| reading.id);
        let mut finished = Vec::new();
        let mut last = row.as_ref().and_then(|row| row.upload.as_deref().copied());
        for mut reading in readings {
            let sorted_time = reading.capped_time();
            reading.time = *doubtful_times.get(&reading.id).unwrap_or(&reading.time);
            if !self.is_out_of_range(reading) {
                let is_replaced = reading.time < sorted_time;
                if is_replaced && last.is_none() {
                    let open = self.runs.iter().find(|run| run.span.end.is_none());
                    last = open.map(|run| Upload::of_run(run.span));
                }
                if let Some(upload) = &mut last {
                    upload.interrupt(reading, is_replaced);
                }
                continue;
            }
            let is_doubtful = self.clock.is_wrong
                || reading.time != sorted_time
                || doubtful_times.contains_key(&reading.id);
            finished.extend(
                last.take_if(|upload| !upload.try_extend(reading, is_doubtful, self.definition)),
            );
            last.get_or_insert_with(|| Upload::new(reading, is_doubtful));
        }
        let matters =
            |upload: &Upload| upload.report != Report::None || upload.is_excursion(for_seconds);
        finished.retain(matters);
        let is_kept = row.is_some()
            || self.clock.is_irregular()
            || last?.is_doubtful
            || last?.mixing != Mixing::None;
        (is_kept || finished.iter().chain(&last).any(matters)).then_some(Uploads {
            series: self.series,
            number: self.number,
            definition: self.definition,
            row,
            finished,
            last,
            is_kept,
        })
    }
}

/// Adds the changed uploads and their reports to the other runs of their series.
pub(super) fn apply_all(
    tables: &mut Tables<'_>,
    all: Vec<Uploads<'_>>,
    runs: &mut Vec<Run>,
    alerts: &mut AlertState,
) -> Result<(), Error> {
    if all.is_empty() {
        return Ok(());
    }
    // A report has stated times, so the search by the series' times can miss it.
    let ids = sql_list(
        all.iter()
            .filter_map(|uploads| report_id(uploads.row.as_ref()?))
            .map(u64::cast_signed),
    );
    let mut reports = HashMap::new();
    if !ids.is_empty() {
        let stored = tables.read_runs(&format!("id IN ({ids})"), None)?;
        reports.extend(stored.into_iter().map(|run| (run.id, run)));
    }
    let mut excursions = HashMap::<_, Vec<Span>>::new();
    for run in runs.iter().filter(|run| run.is_excursion) {
        excursions
            .entry((run.definition, run.topic.as_str()))
            .or_default()
            .push(run.span);
    }
    let mut changed = Vec::new();
    for uploads in all {
        let others = excursions
            .remove(&(uploads.number, uploads.series.topic))
            .unwrap_or_default();
        changed.extend(uploads.apply(&others, &mut reports, alerts));
    }
    runs.extend(changed);
    Ok(())
}

impl Uploads<'_> {
    fn apply(
        mut self,
        others: &[Span],
        reports: &mut HashMap<u64, Run>,
        alerts: &mut AlertState,
    ) -> Vec<Run> {
        let mut runs = Vec::new();
        for mut upload in std::mem::take(&mut self.finished) {
            if let Some(mut run) = self.report(&mut upload, others, reports, alerts) {
                run.update(upload.span(true), true, alerts);
                runs.push(run);
            }
        }
        let Some(mut upload) = self.last else {
            return runs;
        };
        if let Some(mut run) = self.report(&mut upload, others, reports, alerts) {
            let must_end = run.span.end.is_some() || others.iter().any(|span| span.end.is_none());
            // Each change of an ended report would interrupt the alert of the series' own run.
            let has_taken_over =
                |span: &Span| span.end.is_none() && span.last.id == upload.newest.id;
            if !(run.is_excursion && run.span.end.is_some() && others.iter().any(has_taken_over)) {
                run.update(upload.span(must_end), true, alerts);
            }
            runs.push(run);
            self.is_kept = true;
        }
        if upload.mixing == Mixing::Certain && others.iter().any(|span| span.end.is_none()) {
            // The series' own run has taken over, until a backlog splits it again.
            upload.mixing = Mixing::None;
            upload.report = Report::Covered;
        }
        if self.is_kept {
            let is_firing = runs.iter().any(Run::is_firing);
            runs.push(self.into_row(&upload, is_firing, alerts));
        }
        runs
    }

    /// Returns the run that reports an upload, if it needs one.
    fn report(
        &self,
        upload: &mut Upload,
        others: &[Span],
        reports: &mut HashMap<u64, Run>,
        alerts: &mut AlertState,
    ) -> Option<Run> {
        if let Report::Run(id) = upload.report {
            return reports
                .remove(&id)
                .filter(|run| run.definition == self.number);
        }
        if others
            .iter()
            .any(|span| upload.is_covered_by(span, self.definition.condition))
        {
            upload.report = Report::Covered;
        }
        if upload.report == Report::Covered || !upload.is_excursion(self.definition.for_seconds) {
            return None;
        }
        let mut run = self.new_run(upload.span(false), alerts);
        upload.report = Report::Run(run.id);
        run.is_approximate = true;
        Some(run)
    }

    /// The row's end decides which readings find it.
    fn into_row(mut self, upload: &Upload, is_firing: bool, alerts: &mut AlertState) -> Run {
        let newest = upload.newest;
        let time = if is_firing {
            NO_END - 1
        } else {
            newest.id / 1000 + PAUSE_MS_MAX + CLOCK_AHEAD_MS_MAX
        };
        let span = Span {
            end: Some(Reading { time, ..newest }),
            ..Span::new(newest)
        };
        let mut row = self
            .row
            .take()
            .unwrap_or_else(|| self.new_run(span, alerts));
        row.update(span, false, alerts);
        if row.upload.as_deref() != Some(upload) {
            row.upload = Some(Box::new(*upload));
            row.revision = alerts.next_revision();
        }
        row
    }

    fn new_run(&self, span: Span, alerts: &mut AlertState) -> Run {
        let mut run = Run::new(
            self.number,
            self.definition,
            self.series.topic,
            span,
            alerts,
        );
        run.is_streak = true;
        run
    }
}

fn report_id(row: &Run) -> Option<u64> {
    match row.upload.as_ref()?.report {
        Report::Run(id) => Some(id),
        Report::None | Report::Covered => None,
    }
}
