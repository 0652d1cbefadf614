//! Chooses the history that a standby follows, without any I/O.
//!
//! The choice is that of a restore, with two differences. The standby's copy counts even if the
//! store has lost it. And a standby leaves its history only by descent or for `standby_from`, never
//! because of a time.

use std::collections::BTreeMap;

use super::stored::StoredState;
use super::view::View;
use crate::history::{Choice, Summary, choose};

pub(super) enum Decision<'a> {
    Follow(&'a Summary),
    /// The operator must choose one of these.
    Conflict(Vec<&'a Summary>),
    Nothing,
}

/// Summarizes the histories in the store. For the copy's history, each writer counts with the later
/// of its states in the store and in the copy.
pub(super) fn known_histories(view: &View, stored: &StoredState) -> Vec<Summary> {
    let (own, others): (Vec<_>, Vec<_>) = view
        .writers
        .iter()
        .partition(|writer| !stored.mirrors.is_empty() && stored.is_copy_of(writer.source_id()));
    let in_store = own
        .iter()
        .filter_map(|writer| Some((&*writer.id, writer.state.as_ref().ok()?)));
    let in_copy = stored
        .mirrors
        .values()
        .map(|mirror| (&*mirror.id, &mirror.state));
    let mut states: Vec<_> = in_store.chain(in_copy).collect();
    // The map keeps the last state of each writer.
    states.sort_by_key(|(_, state)| {
        let last_batch = state.mark.last_batch;
        // The store can show writes after the last batch that it can restore.
        let last_write = state
            .history
            .as_ref()
            .map_or(0, |history| history.writes.last_batch);
        (last_batch.max(last_write), last_batch, state.time_ms)
    });
    let states = BTreeMap::from_iter(states);

    let mut histories = Summary::of_writers(others);
    if !states.is_empty() {
        histories.push(Summary::of_states(states).with_unknown_ends(&own));
    }
    histories
}

/// Returns the histories that the standby may follow. With `standby_from`, these are the history
/// `named` and those that have continued and replaced it.
pub(super) fn candidates(histories: &[Summary], named: Option<&str>) -> Vec<Summary> {
    let is_candidate = |history: &&Summary| {
        let Some(id) = named else {
            return !history.is_single;
        };
        let ancestor = histories.iter().find(|other| other.id == id);
        let has_replaced = ancestor.is_none_or(|ancestor| history.replaces(ancestor));
        history.id == id || (!history.is_single && history.descends_from(id) && has_replaced)
    };
    histories.iter().filter(is_candidate).cloned().collect()
}

/// Decides among `candidates`, for a standby that has a copy of the history `own`.
pub(super) fn decide<'a>(
    candidates: &'a [Summary],
    own: &str,
    named: Option<&str>,
) -> Decision<'a> {
    let find = |id: &str| candidates.iter().find(|history| history.id == id);
    let chosen = match choose(candidates) {
        Choice::Nothing => return Decision::Nothing,
        Choice::Conflict(rivals) => return Decision::Conflict(rivals),
        Choice::One(chosen) => chosen,
    };
    // The operator has asked for the writes of the named history, even if a restore gave them up.
    if let Some(named) = named.and_then(find)
        && named.id != chosen.id
        && !chosen.contains(named)
    {
        return if named.id == own {
            Decision::Conflict(vec![named, chosen])
        } else {
            Decision::Follow(named)
        };
    }
    match find(own) {
        Some(own) if own.id != chosen.id && !chosen.replaces(own) && named != Some(&chosen.id) => {
            Decision::Conflict(vec![own, chosen])
        }
        Some(_) | None => Decision::Follow(chosen),
    }
}

/// Describes a backup that a standby cannot follow, and that may have writes that `own` lacks.
/// With `standby_from`, only the successors of `own` count.
pub(super) fn describe_missing_writes(
    own: &Summary,
    histories: &[Summary],
    unfinished: &[Summary],
    named: Option<&str>,
) -> Option<String> {
    let is_ahead = |other: &&Summary| {
        other.competes_with(own) && !own.outranks(other) && (named.is_none() || other.succeeds(own))
    };
    if let Some(other) = unfinished.iter().find(is_ahead) {
        let subject = if other.succeeds(own) {
            "a successor"
        } else {
            "another backup"
        };
        return Some(format!(
            "{subject} has writes, but has not finished its first base: {}. Wait for that base, \
             or use `menzil restore` if its server is lost",
            other.describe()
        ));
    }
    if named.is_some() {
        return None;
    }
    let single = histories
        .iter()
        .filter(|other| other.is_single && !own.outranks(other))
        .filter(|single| !histories.iter().any(|other| other.outlasts(single)))
        .max_by_key(|single| single.time_ms)?;
    Some(format!(
        "a single backup may have writes that the standby lacks: {}. To use it, run `menzil \
         restore` with `--from {}`",
        single.describe(),
        single.id
    ))
}
