//! Corrections, which delete documents or series, or rebuild series (ADR 0053).
//!
//! A correction applies to a collection at one *position*, which says what the collection has
//! stored, counted and deleted. It runs in steps. Each step is one bounded transaction, which also
//! stores the next step in the table `_corrections`.
//!
//! Invariant: nothing else changes a collection while its correction runs. Copies at the same
//! position therefore get the same result.

mod documents;
mod rollups;
mod selection;

use std::fmt;
use std::time::Instant;

use serde::{Deserialize, Serialize};

pub use self::selection::{Preview, Selection};
use super::tables::Tables;
use super::{Progress, Resolution, Series, Settings, State, readings};
use crate::Error;
use crate::document::Row;
use crate::sink::names::CORRECTIONS;
use crate::sink::pool::READ_TIMEOUT;
use crate::sink::transaction::Column;

/// The most documents or rollups that one step examines.
const STEP_ROWS_MAX: u64 = 2000;

/// A correction of one collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Correction {
    /// Its identifier.
    pub id: CorrectionId,
    /// The collection's previous correction.
    pub previous: CorrectionId,
    /// The position at which it applies.
    pub position: Progress,
    /// What it does.
    pub action: Action,
}

/// Identifies and orders the corrections of a collection. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CorrectionId {
    /// Counts the collection's corrections.
    pub number: u64,
    /// The term of the leader that began it, or 0 on a single node.
    pub term: u64,
}

/// What a correction does.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Deletes documents, and removes their readings from the series.
    DeleteDocuments(Selection),
    /// Deletes rollups, and the series that have none left.
    DeleteSeries(Selection),
    /// Deletes the rollups whose documents all remain, so that a backfill counts those documents
    /// again under these settings.
    Rebuild(Settings),
}

/// A collection's last correction, and how far one copy has applied it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The correction.
    pub correction: Correction,
    /// What it has done so far.
    pub outcome: Outcome,
    /// Whether a majority of a cluster is known to have had the result.
    #[serde(default)]
    pub is_confirmed: bool,
    step: Step,
    /// The times and the series numbers of the rollups to examine.
    times: Bounds,
    numbers: Bounds,
    /// The documents from which rollups must be computed again.
    recount_ids: Bounds,
    /// Whether the latest reading of any series must be found again.
    has_stale_series: bool,
}

/// What a correction has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The documents that were deleted.
    pub documents: u64,
    /// The series that were selected for deletion.
    pub series: u64,
    /// The rollups that are unchanged, because they also have readings that must stay and cannot
    /// be counted again.
    pub kept_rollups: u64,
}

/// The steps in their order. An action skips those that it does not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    Start,
    DeleteDocuments { after: u64 },
    Recount { after: u64 },
    CorrectRollups { resolution: Resolution, from: Key },
    FindLatest { from: Key },
    DeleteEmptySeries,
    Finished,
}

/// The primary key of a rollup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Key {
    time: i64,
    series: i64,
}

/// An inclusive range.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Bounds {
    first: i64,
    last: i64,
}

/// The transaction of one step.
struct Corrector<'a, 'b> {
    tables: &'a mut Tables<'b>,
    run: &'a mut Run,
    /// The state of the series, or the default if the collection has none.
    state: State,
    rows_max: u64,
}

impl fmt::Display for CorrectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.number, self.term)
    }
}

impl Correction {
    /// Fails if the action cannot be applied at its position.
    pub fn check(&self) -> Result<(), Error> {
        let position = &self.position;
        let is_replaying = position
            .series
            .as_ref()
            .is_some_and(|state| state.counted_id < state.replay_id.min(position.last_id));
        if is_replaying && matches!(self.action, Action::DeleteDocuments(_)) {
            return Err(Error::Unavailable(
                "the series are being filled from the documents: try again later".to_owned(),
            ));
        }
        Ok(())
    }

    /// The id up to which readings are only in rollups, because their documents have expired.
    pub fn expired_counted_id(&self) -> u64 {
        let counted_id = self.position.counted_id().unwrap_or(0);
        counted_id.min(self.position.deleted_id)
    }

    /// Removes the rows that the collection no longer had after this correction, and those whose
    /// series an alert may then have lacked.
    pub(super) fn remove_deleted(&self, rows: &mut Vec<Row>) -> Result<(), Error> {
        rows.retain(|row| row.id > self.position.deleted_id);
        if let Action::DeleteDocuments(selection) = &self.action {
            let selector = selection.parse()?;
            let state = self.position.series.clone().unwrap_or_default();
            rows.retain(|row| {
                !(selection.first_id..=selection.last_id).contains(&row.id)
                    || !selector.has_document(row, &state, None).unwrap_or(false)
            });
        }
        if let Action::DeleteSeries(selection) = &self.action
            && let Some(state) = &self.position.series
            && let Some(alerts) = state.alerts()
            && (selection.field.is_none()
                || alerts.definitions().any(|own| own.field == selection.field))
        {
            let selector = selection.parse()?;
            let field = selection.field.as_deref().unwrap_or_default();
            let Bounds { first, last } = selection.times();
            rows.retain(|row| {
                let time = || readings::visit(row, state, &mut String::new(), &mut |_, _| {});
                row.id > state.counted_id
                    || !selector.has_series(&readings::topic(row, state), field)
                    || !(first..=last).contains(&time())
            });
        }
        Ok(())
    }

    /// Whether a copy at `progress` can apply the correction. It may have older documents too.
    pub fn applies_at(&self, progress: &Progress) -> bool {
        progress.last_id == self.position.last_id
            && progress.deleted_id <= self.position.deleted_id
            && progress.counted_id() == self.position.counted_id()
    }
}

impl Bounds {
    const EMPTY: Self = Self {
        first: i64::MAX,
        last: 0,
    };
    const ALL: Self = Self {
        first: 0,
        last: i64::MAX,
    };

    fn include(&mut self, value: i64) {
        self.first = self.first.min(value);
        self.last = self.last.max(value);
    }

    fn is_empty(self) -> bool {
        self.first > self.last
    }
}

impl Run {
    /// Returns a correction that is still to be applied.
    pub fn new(correction: Correction) -> Self {
        Self {
            correction,
            outcome: Outcome::default(),
            is_confirmed: false,
            step: Step::Start,
            times: Bounds::EMPTY,
            numbers: Bounds::EMPTY,
            recount_ids: Bounds::EMPTY,
            has_stale_series: false,
        }
    }

    /// Returns the correction for a copy that receives its result from elsewhere.
    #[must_use]
    pub fn to_finished(&self) -> Self {
        Self {
            step: Step::Finished,
            ..self.clone()
        }
    }

    /// Whether both are at the same step of the same correction.
    pub fn is_at_step_of(&self, other: &Self) -> bool {
        self.correction.id == other.correction.id && self.step == other.step
    }

    /// Whether steps remain.
    pub fn is_running(&self) -> bool {
        self.step != Step::Finished
    }
}

impl Series<'_> {
    /// Reads the collection's last correction.
    pub fn correction(self) -> Result<Option<Run>, Error> {
        self.read(Instant::now() + READ_TIMEOUT, load)
    }

    /// Like [`Series::correction`], but does not compete with queries for a connection.
    pub fn open_correction(self) -> Result<Option<Run>, Error> {
        self.write_even_if_full(|tables, _| load(tables))
    }

    /// Stores the collection's last correction, and changes nothing else.
    pub fn store_correction(self, run: &Run) -> Result<(), Error> {
        self.write_even_if_full(|tables, _| {
            let table = tables.db.table(CORRECTIONS);
            tables.db.execute(&format!(
                "CREATE TABLE IF NOT EXISTS {table} (collection text PRIMARY KEY, run text NOT NULL)"
            ))?;
            save(tables, run)
        })
    }

    /// Marks the stored correction as confirmed, if it has this identifier.
    pub fn confirm_correction(self, id: CorrectionId) -> Result<(), Error> {
        self.write_even_if_full(|tables, _| match load(tables)? {
            Some(mut run) if run.correction.id == id => {
                run.is_confirmed = true;
                save(tables, &run)
            }
            Some(_) | None => Ok(()),
        })
    }

    /// Takes the next step of the stored correction, if it has one.
    pub fn continue_correction(self) -> Result<Option<Run>, Error> {
        self.write_even_if_full(|tables, rows_max| {
            let mut run = match load(tables)? {
                Some(run) if run.is_running() => run,
                finished => return Ok(finished),
            };
            let before = tables.state()?;
            let mut corrector = Corrector {
                tables,
                run: &mut run,
                state: before.clone().unwrap_or_default(),
                rows_max: rows_max.min(STEP_ROWS_MAX),
            };
            let next = corrector.take_step()?;
            let state = corrector.state;
            if let Some(before) = before {
                tables.save_if_changed(&before, state)?;
            }
            run.step = next;
            save(tables, &run)?;
            Ok(Some(run))
        })
    }

    /// Brings a restored collection to the position of a correction, and applies all of it.
    pub fn repeat_correction(self, correction: &Correction) -> Result<(), Error> {
        self.repeat_counting(&correction.position)?;
        self.store_correction(&Run::new(correction.clone()))?;
        while self
            .continue_correction()?
            .is_some_and(|run| run.is_running())
        {}
        Ok(())
    }
}

impl Corrector<'_, '_> {
    /// Takes the current step, and returns the next one.
    fn take_step(&mut self) -> Result<Step, Error> {
        match self.run.step {
            Step::Start => self.start(),
            Step::DeleteDocuments { after } => self.delete_documents(after),
            Step::Recount { after } => self.recount(after),
            Step::CorrectRollups { resolution, from } => self.correct_rollups(resolution, from),
            Step::FindLatest { from } => self.find_latest(from),
            Step::DeleteEmptySeries => self.delete_empty_series(),
            Step::Finished => Ok(Step::Finished),
        }
    }

    fn start(&mut self) -> Result<Step, Error> {
        let run = &mut *self.run;
        let position = &run.correction.position;
        if let Some(source) = &position.series {
            self.state.copy_settings_from(source);
        }
        match &run.correction.action {
            Action::DeleteDocuments(selection) => {
                let after = position
                    .deleted_id
                    .max(selection.first_id.saturating_sub(1));
                return Ok(Step::DeleteDocuments { after });
            }
            Action::DeleteSeries(selection) => {
                selection.record_in(&mut self.state.details.deletions, position.deleted_id + 1);
                run.times = selection.times();
                selection.for_each_series(self.tables, &mut |number| {
                    run.numbers.include(number);
                    run.outcome.series += 1;
                })?;
            }
            Action::Rebuild(settings) => {
                run.times = Bounds::ALL;
                run.numbers = Bounds::ALL;
                self.state.reinterpret(settings, position.last_id);
                self.state.forget_marks(position.deleted_id);
                self.state.counted_id = self.state.counted_id.min(position.deleted_id);
                self.state.replay_id = 0;
            }
        }
        Ok(self.first_step_of(Resolution::QuarterHour))
    }
}

/// Whether a correction is changing the collection, so that its series must not be read.
pub(super) fn is_running(tables: &mut Tables<'_>) -> Result<bool, Error> {
    Ok(load(tables)?.is_some_and(|run| run.is_running()))
}

fn load(tables: &mut Tables<'_>) -> Result<Option<Run>, Error> {
    if !tables.db.has_table(CORRECTIONS)? {
        return Ok(None);
    }
    let table = tables.db.table(CORRECTIONS);
    let select = format!("SELECT run FROM {table} WHERE collection");
    let mut run = None;
    tables
        .db
        .select(&select, Some(&[tables.name.as_str()]), &mut |row| {
            run = serde_json::from_str(row.text(0)?)
                .map_err(|error| Error::Unavailable(format!("{table} is damaged: {error}")))?;
            Ok(())
        })?;
    Ok(run)
}

fn save(tables: &mut Tables<'_>, run: &Run) -> Result<(), Error> {
    let json = serde_json::to_string(run).unwrap_or_default();
    let columns = [
        Column::Texts(vec![tables.name.as_str()]),
        Column::Texts(vec![&json]),
    ];
    let table = tables.db.table(CORRECTIONS);
    tables.db.insert(
        &table,
        &columns,
        "ON CONFLICT (collection) DO UPDATE SET run = excluded.run",
    )
}

fn sql_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(", ")
}
