//! Alerts on readings: their evaluation, their history and the feed of their changes (ADR 0050).
//!
//! A *run* is a maximal sequence of a series' readings, in the order of device time, that are all
//! out of range. A run that lasts long enough is an *excursion*, and so is a device's silence. Each
//! change of a run gets the next *revision* of its collection. The starts and ends of excursions,
//! in the order of their revisions, are the *feed*.
//!
//! Invariants:
//! - The runs include the readings of all documents up to `AlertState::checked_id`. Evaluating a
//!   reading again changes nothing.
//! - The last change in the feed for one alert name and topic is their present state.

mod clock;
mod copy;
mod correction;
mod definition;
mod evaluation;
mod missing;
mod neighbours;
mod query;
mod recorded;
mod renaming;
mod restore;
mod run;
mod silence;
mod span;
mod state;
mod stated;
mod succession;
mod table;
mod uncounted;
mod upload;
mod uptime;

pub use self::copy::{AlertPage, AlertPosition};
pub use self::definition::{Condition, Definition};
pub(super) use self::evaluation::{Evaluator, Source};
pub use self::query::{Change, Changes, Excursion, Selection};
pub use self::recorded::RecordedSilence;
pub use self::renaming::Reader;
pub use self::silence::Coverage;
pub use self::state::{AlertState, AlertVersion};
pub use self::uncounted::RecentArrivals;
pub use self::uptime::INTERRUPTION_DIVISOR;
use super::Series;
use super::tables::Tables;
use crate::Error;

impl Series<'_> {
    /// Replaces the definitions, and ends the excursions of those that were changed or removed. If
    /// there were none before, the documents up to `skipped_id` are not evaluated.
    ///
    /// Call it whenever the collection is opened. Returns `None` if it has never had alerts.
    pub fn define_alerts(
        self,
        definitions: &[Definition],
        skipped_id: u64,
        now: i64,
    ) -> Result<Option<AlertState>, Error> {
        let alerts = self.write_even_if_full(|tables, _| {
            let before = tables.existing_state()?;
            if before.alerts().is_none() && definitions.is_empty() {
                return Ok(None);
            }
            let mut state = before.clone();
            let mut alerts = tables.alerts_or_create(&before)?;
            alerts.take_over();
            if !alerts.definitions().eq(definitions) {
                if alerts.definitions.is_empty() {
                    alerts.checked_id = alerts.checked_id.max(skipped_id);
                }
                alerts.checked_id = alerts.checked_id.max(state.counted_id);
                let mut changed = alerts.definitions.clone();
                changed.retain(|(_, old)| !definitions.contains(old));
                alerts.define(definitions);

                let revision = alerts.revision;
                let mut runs = tables.open_runs()?;
                runs.retain(|run| {
                    let old = changed.iter().find(|(number, _)| *number == run.definition);
                    let is_outdated = old
                        .zip(alerts.definition(run.definition))
                        .is_some_and(|((_, old), new)| renaming::is_outdated(run, old, new));
                    is_outdated || !alerts.applies(run)
                });
                for run in &mut runs {
                    run.withdraw(now, &mut alerts);
                }
                tables.save_changes(runs, &mut alerts, revision)?;
            }
            state.details.alerts = Some(alerts);
            Ok(tables.save_if_changed(&before, state)?.details.alerts)
        })?;
        match alerts {
            Some(alerts) if alerts.has_marked_runs => self.correct_runs().map(Some),
            alerts => Ok(alerts),
        }
    }

    /// Records that the feed has been delivered up to a position.
    pub fn acknowledge_alerts(self, position: u64) -> Result<AlertState, Error> {
        self.change_alerts(|_, alerts, _| {
            alerts.acknowledged = alerts.acknowledged.max(position.min(alerts.revision));
            Ok(())
        })
    }

    /// Runs a transaction that also works on a full disk, and stores the changed state.
    fn change_alerts(
        self,
        mut change: impl FnMut(&mut Tables<'_>, &mut AlertState, u64) -> Result<(), Error>,
    ) -> Result<AlertState, Error> {
        self.write_even_if_full(|tables, rows_max| {
            let before = tables.existing_state()?;
            let mut alerts = before.alerts().cloned().ok_or_else(table::alerts_lost)?;
            change(tables, &mut alerts, rows_max)?;
            let mut state = before.clone();
            state.details.alerts = Some(alerts.clone());
            tables.save_if_changed(&before, state)?;
            Ok(alerts)
        })
    }
}
