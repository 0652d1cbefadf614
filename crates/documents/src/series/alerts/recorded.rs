//! Passes the changes of silences from a collection's writer to a restore.
//!
//! A restore finds the excursions of limits in the documents. Silences also depend on when the broker
//! was running, so the writer records them in the journal.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::run::Run;
use super::span::Span;
use super::state::AlertState;
use crate::Error;
use crate::series::Series;

/// The silences that one transaction repeats.
const SILENCES_PER_TRANSACTION: usize = 4096;

/// A silence after it has started or ended. This is part of the stored format.
#[derive(Serialize, Deserialize)]
pub struct RecordedSilence {
    /// The name of its ingest rule, if its alert still existed.
    rule: Option<String>,
    run: Run,
}

impl Series<'_> {
    /// Returns the silences that have started or ended since the state `earlier`.
    pub fn changed_silences(self, earlier: &AlertState) -> Result<Vec<RecordedSilence>, Error> {
        let mut silences = Vec::new();
        self.change_alerts(|tables, alerts, _| {
            let condition = format!(
                "revision > {} AND is_excursion = 1 ORDER BY revision",
                earlier.revision
            );
            silences = tables
                .read_runs(&condition, None)?
                .into_iter()
                .filter(|run| run.condition.silence_ms().is_some())
                .map(|run| RecordedSilence {
                    rule: alerts
                        .definition(run.definition)
                        .map(|own| own.rule.clone()),
                    run,
                })
                .collect();
            Ok(())
        })?;
        Ok(silences)
    }

    /// Adds recorded silences, in their order. One that is already stored only gets its end.
    pub fn repeat_silences(self, silences: &[&RecordedSilence]) -> Result<(), Error> {
        if self.state()?.is_none_or(|state| state.alerts().is_none()) {
            return Ok(());
        }
        // Only the last record of each silence is needed.
        let mut seen = HashSet::new();
        let mut latest: Vec<_> = silences
            .iter()
            .rev()
            .filter(|own| seen.insert(identity(&own.run)))
            .collect();
        latest.reverse();
        for silences in latest.chunks(SILENCES_PER_TRANSACTION) {
            let topics: BTreeSet<_> = silences.iter().map(|own| own.run.topic.as_str()).collect();
            let topics = Vec::from_iter(topics);
            let earliest = silences.iter().map(|own| own.run.span.first.time).min();
            let condition = format!(
                "end_time >= {} AND is_excursion = 1 AND topic",
                earliest.unwrap_or(0)
            );
            self.change_alerts(|tables, alerts, _| {
                let revision = alerts.revision;
                let mut runs: HashMap<_, _> = tables
                    .read_runs(&condition, Some(&topics))?
                    .into_iter()
                    .filter(|run| run.condition.silence_ms().is_some())
                    .map(|run| (identity(&run), run))
                    .collect();
                for silence in silences {
                    let run = runs
                        .entry(identity(&silence.run))
                        .or_insert_with(|| silence.start(alerts));
                    if let Some(end) = silence.run.span.end {
                        run.end_with(end, alerts);
                    }
                    if silence.run.definition == 0 {
                        run.definition = 0;
                    }
                }
                tables.save_changes(runs.into_values().collect(), alerts, revision)
            })?;
        }
        Ok(())
    }
}

impl RecordedSilence {
    /// Returns a new firing run. If its alert no longer exists, it gets a number that no definition
    /// has, so that the next review withdraws it unless it has ended.
    fn start(&self, alerts: &mut AlertState) -> Run {
        let mut run = self.run.clone();
        run.id = alerts.next_revision();
        alerts.added_runs += 1;
        let definition = alerts.definitions.iter().find(|(_, own)| {
            Some(&own.rule) == self.rule.as_ref()
                && own.name == run.alert
                && own.field == run.field
                && own.condition == run.condition
        });
        run.definition = definition.map_or(run.id, |(number, _)| *number);
        run.span = Span {
            end: None,
            ..run.span
        };
        run.raise(alerts);
        run
    }
}

/// A silence in the backup's copy has the id that it had on the server. Runs that the restore has
/// added can have the same id, but not with the same device and last arrival.
fn identity(run: &Run) -> (u64, String, i64) {
    (run.id, run.topic.clone(), run.span.first.id)
}
