//! Chooses the history that a restore or a standby takes by default.
//!
//! Invariant: a history is chosen only if it accounts for the writes of all others.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Summary;

#[derive(Debug)]
pub(crate) enum Choice<'a> {
    Nothing,
    /// The default. It is unreadable only if all histories are.
    One(&'a Summary),
    /// Each of these has writes that the others lack, or cannot be read.
    Conflict(Vec<&'a Summary>),
}

/// A history with the IDs of all that it replaces, including its own.
struct Candidate<'a> {
    history: &'a Summary,
    replaced: BTreeSet<&'a str>,
}

pub(crate) fn choose(all: &[Summary]) -> Choice<'_> {
    if crate::planted::is_planted("newest_wins") {
        let newest = all.iter().max_by_key(|one| one.time_ms);
        return newest.map_or(Choice::Nothing, Choice::One);
    }
    let is_outlasted = |one: &Summary| one.is_single && all.iter().any(|other| other.outlasts(one));
    let mut ranked: Vec<_> = all.iter().filter(|one| !is_outlasted(one)).collect();
    // Of two histories with the same writes, the earlier in this order is preferred.
    ranked.sort_by_key(|one| Reverse((one.error.is_none(), one.depth, one.time_ms, &one.id)));
    let first = match ranked.first() {
        None => return Choice::Nothing,
        Some(first) if first.error.is_some() => return Choice::One(first),
        Some(first) => first,
    };

    let replaces_all = |history: &&Summary| {
        let candidate = Candidate::new(history, all);
        ranked.iter().all(|other| candidate.replaces(other))
    };
    // No history descends from the first, so a direct comparison with it excludes most candidates.
    let mut candidates = ranked.iter().copied().filter(|one| one.outranks(first));
    let Some(best) = candidates.find(replaces_all) else {
        return Choice::Conflict(alternatives(&ranked, all));
    };

    // With the same writes, a history that consumers have used is better than an unused one.
    let is_more_used = |other: &&Summary| {
        other.replaces(best)
            && other.has_minor_changes_beyond(best)
            && !best.has_minor_changes_beyond(other)
    };
    let more_used = ranked
        .iter()
        .copied()
        .filter(is_more_used)
        .find(replaces_all);
    Choice::One(more_used.unwrap_or(best))
}

/// Returns histories that together account for all of `ranked`.
fn alternatives<'a>(ranked: &[&'a Summary], all: &'a [Summary]) -> Vec<&'a Summary> {
    let mut kept: Vec<Candidate<'_>> = Vec::new();
    for history in ranked {
        if !kept.iter().any(|one| one.replaces(history)) {
            let candidate = Candidate::new(history, all);
            kept.retain(|one| !candidate.replaces(one.history));
            kept.push(candidate);
        }
    }
    // What a dropped candidate had given up is a candidate again.
    for history in ranked {
        if !kept.iter().any(|one| one.replaces(history)) {
            kept.push(Candidate::new(history, all));
        }
    }
    kept.iter().map(|one| one.history).collect()
}

impl<'a> Candidate<'a> {
    /// A history records a limited number of ancestors, so their own records are also followed.
    fn new(history: &'a Summary, all: &'a [Summary]) -> Self {
        let mut replaced = BTreeSet::from([&*history.id]);
        let mut pending = vec![history];
        while let Some(successor) = pending.pop() {
            for other in all {
                if !replaced.contains(&*other.id) && successor.outranks(other) {
                    replaced.insert(&other.id);
                    if successor.is_full() && successor.succeeds(other) {
                        pending.push(other);
                    }
                }
            }
        }
        Self { history, replaced }
    }

    fn replaces(&self, other: &Summary) -> bool {
        self.replaced.contains(&*other.id)
    }
}

/// Explains a conflict. `command` returns the command that selects the history with an ID.
pub(crate) fn describe_conflict(
    histories: &[&Summary],
    command: &dyn Fn(&str) -> String,
) -> String {
    let mut lines = vec![
        "no backup is known to have all that clients wrote, so you must choose one:".to_owned(),
    ];
    for history in histories {
        let unique = history
            .describe_unique_writes(histories)
            .map_or_default(|text| format!("; {text}"));
        lines.push(format!("  {}{unique}", history.describe()));
        lines.extend(
            history
                .clock_warning()
                .map(|warning| format!("    {warning}")),
        );
        lines.push(format!("    {}", command(&history.id)));
    }
    lines.join("\n")
}
