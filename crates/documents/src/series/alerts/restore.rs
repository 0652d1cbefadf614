//! Repeats in a restore what the collection's writer did to the alerts between two batches.

use std::collections::HashMap;

use super::definition::Definition;
use super::run::Run;
use super::silence::{end_runs, to_reading};
use crate::Error;
use crate::document::Row;
use crate::series::arrivals::Arrival;
use crate::series::{Series, State, readings};

const PAGE_ROWS: u64 = 8192;

impl Series<'_> {
    /// Applies the definitions and the last correction as the writer did at the time `now`, after
    /// the document `last_id`. Alerts that are past that document do not change.
    pub fn repeat_alerts(
        self,
        definitions: &[Definition],
        last_id: u64,
        now: i64,
    ) -> Result<(), Error> {
        let mut state = match self.state()? {
            Some(state) => state,
            None if definitions.is_empty() => return Ok(()),
            #[expect(
                clippy::redundant_closure_for_method_calls,
                reason = "the method is not generic over the lifetime"
            )]
            None => self.write(|tables| tables.state_or_create())?,
        };
        let checked_id = state.alerts().map_or(0, |alerts| alerts.checked_id);
        if checked_id.max(state.counted_id) > last_id {
            return Ok(());
        }
        while state.counted_id < last_id {
            let before = std::mem::replace(&mut state, self.check_alerts(last_id)?);
            if state == before {
                break;
            }
        }
        let has_alerts = self.define_alerts(definitions, last_id, now)?.is_some();
        if has_alerts && state.counted_id == last_id {
            self.change_alerts(|tables, alerts, _| {
                let revision = alerts.revision;
                let mut runs = tables.open_runs()?;
                end_runs(tables, alerts, &mut runs, None, now)?;
                tables.save_changes(runs, alerts, revision)
            })?;
        }
        Ok(())
    }

    /// Ends each silence at its device's first reading in the uncounted documents up to `until`.
    /// Once they are counted, only the last arrival is known.
    pub fn repeat_ends_of_silences(self, until: u64) -> Result<(), Error> {
        let Some(state) = self.state()?.filter(|state| state.alerts().is_some()) else {
            return Ok(());
        };
        self.change_alerts(|tables, alerts, _| {
            let mut silences: HashMap<String, Vec<Run>> = HashMap::new();
            for run in tables.open_runs()? {
                if run.condition.silence_ms().is_some() {
                    silences.entry(run.topic.clone()).or_default().push(run);
                }
            }
            let revision = alerts.revision;
            let mut ended = Vec::new();
            let mut after = state.counted_id;
            while after < until && silences.values().any(|runs| !runs.is_empty()) {
                let (rows, last) = tables.read_documents(after, until, PAGE_ROWS, None)?;
                for row in &rows {
                    let Some(runs) = silences.get_mut(&*readings::topic(row, &state)) else {
                        continue;
                    };
                    for mut run in runs.extract_if(.., |run| ends_silence(row, run, &state)) {
                        let mut end = to_reading(Arrival::from_row(row));
                        end.time = end.time.max(run.span.first.time);
                        run.end_with(end, alerts);
                        ended.push(run);
                    }
                }
                after = last;
            }
            tables.save_changes(ended, alerts, revision)
        })?;
        Ok(())
    }
}

fn ends_silence(row: &Row, run: &Run, state: &State) -> bool {
    let mut has_reading = false;
    readings::visit_all(row, state, &mut String::new(), &mut |field, _| {
        has_reading |= run.field.as_ref().is_none_or(|own| own == field);
    });
    has_reading && row.id.cast_signed() > run.span.first.id
}
