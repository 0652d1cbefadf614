//! One history, as the last states of its writers describe it, and its comparison with others.

use std::collections::{BTreeMap, BTreeSet};

use menzil_base::clock::system_ms;

use super::descent::OTHERS_MAX;
use super::{Account, History, Origin, Predecessor, Writes};
use crate::error::Error;
use crate::format::{State, format_time};
use crate::survey::{CLOCK_JUMP_MS, Writer};

/// The history of one single server or cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// The ID of the cluster, or of the single server's writer.
    pub(crate) id: String,
    /// Whether `menzil backup` took the backup.
    pub(crate) is_single: bool,
    /// Why the history cannot be read.
    pub(crate) error: Option<Error>,
    pub(crate) time_ms: u64,
    pub(crate) origin: Origin,
    pub(crate) predecessor: Option<Predecessor>,
    pub(crate) depth: u64,
    /// Whether the history or an ancestor started empty beside other backups.
    pub(crate) has_empty_start: bool,
    /// Whether this is a cluster with backups from both before and after a rollback.
    pub(crate) is_rolled_back: bool,
    pub(super) replaced_until_ms: u64,
    /// The writer of the server of which a single backup was taken.
    taken_of: Option<String>,
    node: String,
    pub(super) clusters: Vec<String>,
    pub(super) writer_ids: BTreeSet<String>,
    /// The accounts of its own writers and of others.
    pub(super) accounts: BTreeMap<String, Account>,
    /// The end time of each writer whose newest objects cannot be read. They may hold any number of
    /// batches, so only that time shows whether another history accounts for them.
    pub(crate) unknown_ends: BTreeMap<String, u64>,
}

impl Summary {
    /// Summarizes the states of one history, each with the ID of its writer.
    pub(crate) fn of_states<'a>(states: impl IntoIterator<Item = (&'a str, &'a State)>) -> Self {
        let states: Vec<_> = states.into_iter().collect();
        let has_joined = |state: &State| {
            state
                .history
                .as_ref()
                .is_some_and(|history| history.origin == Origin::Join)
        };
        let lacks_founder = states.iter().all(|(_, state)| has_joined(state));
        let mut summary = Self {
            origin: Origin::Join,
            ..Self::default()
        };
        for &(id, state) in &states {
            let mut history = History::of(state);
            // A member does not count the data that it receives when it joins.
            if lacks_founder {
                history.assume_write(1);
            }
            summary.add(id, state, history);
        }
        summary.is_rolled_back = summary.has_rolled_back_majority(&states);
        summary
    }

    /// Groups the writers that have uploaded a base into histories.
    pub(crate) fn of_writers<'a>(writers: impl IntoIterator<Item = &'a Writer>) -> Vec<Self> {
        let mut unreadable = Vec::new();
        let mut sources: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        let writers = Vec::from_iter(writers);
        for writer in writers.iter().filter(|writer| writer.has_uploaded_base()) {
            match &writer.state {
                Ok(state) => sources
                    .entry(writer.source_id())
                    .or_default()
                    .push((&*writer.id, state)),
                Err(error) => unreadable.push(Self::unreadable(&writer.id, writer.time_ms, error)),
            }
        }
        sources
            .into_values()
            .map(|states| Self::of_states(states).with_unknown_ends(&writers))
            .chain(unreadable)
            .collect()
    }

    /// Records those of `writers` that belong to this history and have an unknown end.
    pub(crate) fn with_unknown_ends(mut self, writers: &[&Writer]) -> Self {
        for writer in writers {
            if writer.has_unknown_end() && self.writer_ids.contains(&writer.id) {
                self.unknown_ends.insert(writer.id.clone(), writer.time_ms);
            }
        }
        self
    }

    /// Summarizes each writer that has a log, but has not uploaded its first base.
    pub(crate) fn of_unfinished(writers: &[Writer]) -> Vec<Self> {
        writers
            .iter()
            .filter_map(|writer| Some((&*writer.id, writer.unfinished.as_ref()?)))
            .map(|state| Self::of_states([state]))
            .collect()
    }

    pub(super) fn unreadable(id: &str, time_ms: u64, error: &Error) -> Self {
        Self {
            id: id.to_owned(),
            error: Some(error.clone()),
            unknown_ends: [(id.to_owned(), time_ms)].into(),
            time_ms,
            ..Self::default()
        }
    }

    fn add(&mut self, id: &str, state: &State, history: History) {
        let source = state.cluster.as_ref().map_or(id, |cluster| &cluster.id);
        source.clone_into(&mut self.id);
        self.is_single = state.is_single;
        self.taken_of.clone_from(&state.taken_of);
        self.has_empty_start |= history.has_empty_start || history.origin == Origin::Empty;
        self.replaced_until_ms = self.replaced_until_ms.max(history.replaced_until_ms);
        self.time_ms = self.time_ms.max(state.time_ms);
        let continues_member = history
            .predecessor
            .as_ref()
            .is_some_and(|from| from.id == source);
        if self.origin == Origin::Join || (history.predecessor.is_some() && !continues_member) {
            self.origin = history.origin;
            self.predecessor = history.predecessor;
            self.node = state.node.replace(char::is_control, " ");
        }
        self.depth = self.depth.max(history.depth);
        self.writer_ids.insert(id.to_owned());
        self.clusters.extend(history.clusters);
        let last_batch = state.mark.last_batch.max(history.writes.last_batch);
        let own = Account {
            writes: Some(history.writes),
            contained_batch: last_batch,
            accounted_batch: last_batch,
            end_ms: state.time_ms,
            is_rolled_back: false,
            depth: history.depth,
        };
        for (id, account) in history.others.into_iter().chain([(id.to_owned(), own)]) {
            self.accounts.entry(id).or_default().merge(&account);
        }
    }

    /// The writes that the history may contain, with the IDs of their writers.
    fn writes(&self) -> impl Iterator<Item = (&String, Writes)> {
        self.accounts
            .iter()
            .filter_map(|(id, account)| Some((id, account.writes?)))
    }

    fn own_writes(&self) -> impl Iterator<Item = Writes> {
        self.writer_ids
            .iter()
            .filter_map(|id| self.accounts.get(id)?.writes)
    }

    pub(super) fn account(&self, id: &str) -> Account {
        self.accounts.get(id).copied().unwrap_or_default()
    }

    /// The time of the newest state without descent that the history continues.
    fn unrecorded_ms(&self) -> u64 {
        self.writes()
            .map(|(_, writes)| writes.unrecorded_ms)
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn has_data(&self) -> bool {
        self.error.is_some() || self.writes().any(|(_, writes)| writes.last_batch > 0)
    }

    /// Whether this history descends from `other`, or has given it up.
    pub(crate) fn succeeds(&self, other: &Self) -> bool {
        other
            .writer_ids
            .iter()
            .any(|id| self.accounts.contains_key(id))
    }

    /// Returns the point at which this history began, and its predecessor if that is readable.
    pub(crate) fn find_predecessor<'h>(
        &'h self,
        all: &'h [Self],
    ) -> Option<(&'h Predecessor, &'h Self)> {
        let fork = self.predecessor.as_ref()?;
        let earlier = all.iter().find(|other| {
            other.id == fork.id && other.depth < self.depth && other.error.is_none()
        })?;
        Some((fork, earlier))
    }

    /// Whether the writer or cluster `id` is an ancestor or a member of this history.
    pub(crate) fn descends_from(&self, id: &str) -> bool {
        self.account(id).writes.is_some() || self.clusters.iter().any(|cluster| cluster == id)
    }

    /// Whether one of the two descends from the other, or both from a third.
    pub(crate) fn is_related_to(&self, other: &Self) -> bool {
        other
            .writes()
            .any(|(id, _)| self.account(id).writes.is_some())
    }

    /// Whether the writes of this history, which has no base, count against the choice of `head`.
    pub(crate) fn competes_with(&self, head: &Self) -> bool {
        self.id != head.id && (self.succeeds(head) || self.is_related_to(head) || !head.has_data())
    }

    /// Whether this history accounts for every write of `other`.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        self.accounts_for(other, 0)
    }

    /// As [`Self::replaces`], but of two backups without descent, the newer accounts for the older.
    pub(crate) fn outranks(&self, other: &Self) -> bool {
        self.accounts_for(other, self.unrecorded_ms())
    }

    fn accounts_for(&self, other: &Self, unrecorded_ms: u64) -> bool {
        if self.error.is_some() {
            return false;
        }
        if other.error.is_some() {
            let end_ms = self
                .accounts
                .get(&other.id)
                .map_or(unrecorded_ms, |account| account.end_ms);
            return other.time_ms <= end_ms.max(self.replaced_until_ms);
        }
        let has_continued = |(id, time_ms): (&String, &u64)| {
            self.accounts
                .get(id)
                .is_some_and(|account| *time_ms > account.end_ms.max(self.replaced_until_ms))
        };
        if self.id != other.id && other.unknown_ends.iter().any(has_continued) {
            return false;
        }
        other
            .writes()
            .all(|(id, writes)| match self.accounts.get(id) {
                Some(account) => writes.last_batch <= account.accounted_batch,
                None => {
                    writes.last_batch == 0
                        || self.has_dropped(id, other)
                        || (writes.are_unrecorded() && writes.unrecorded_ms <= unrecorded_ms)
                }
            })
    }

    /// Whether the history may have dropped accounts.
    pub(super) fn is_full(&self) -> bool {
        self.accounts.len() > OTHERS_MAX
    }

    /// Whether the writer `id`, which has no account here, is an ancestor that this history
    /// inherited from `other` and dropped because of the limit.
    fn has_dropped(&self, id: &str, other: &Self) -> bool {
        self.is_full() && !other.writer_ids.contains(id) && self.succeeds(other)
    }

    /// Whether this history has every write of `other`, so that none was given up.
    pub(crate) fn contains(&self, other: &Self) -> bool {
        let descends = other
            .writer_ids
            .iter()
            .any(|id| self.account(id).contained_batch > 0);
        let is_contained = |(id, writes): (&String, Writes)| {
            let is_inherited = descends && !other.writer_ids.contains(id);
            is_inherited || writes.last_batch <= self.account(id).contained_batch
        };
        self.error.is_none() && other.error.is_none() && other.writes().all(is_contained)
    }

    /// Whether this history has inherited writes that the backup of `ancestor` lacks.
    pub(crate) fn has_writes_missing_from(&self, ancestor: &Self) -> bool {
        self.writes().any(|(id, writes)| {
            ancestor.writer_ids.contains(id)
                && writes.last_batch > ancestor.account(id).contained_batch
        })
    }

    /// Whether this history has minor changes that `other` does not account for.
    pub(super) fn has_minor_changes_beyond(&self, other: &Self) -> bool {
        self.writes().any(|(id, writes)| {
            writes.minor_batch > other.account(id).accounted_batch
                && (other.accounts.contains_key(id) || !other.has_dropped(id, self))
        })
    }

    /// Whether this continuous backup makes the single backup `single` unnecessary, because it has
    /// reached its position or has later writes. A start alone does not make it later.
    pub(crate) fn outlasts(&self, single: &Self) -> bool {
        if self.error.is_some() || self.is_single {
            return false;
        }
        let end = single.account(&single.id).contained_batch;
        let has_later_write = self
            .writes()
            .any(|(_, writes)| writes.last_ms.max(writes.unrecorded_ms) >= single.time_ms);
        if let Some(id) = &single.taken_of {
            let may_descend = self.descends_from(id) || self.is_full();
            return self.account(id).accounted_batch >= end || (may_descend && has_later_write);
        }
        // The single backup names no server, so it is assumed to be of this one.
        let has_same_end = |id: &String| self.account(id).contained_batch == end;
        let has_passed_end = self.time_ms >= single.time_ms
            && self.writes().any(|(_, writes)| writes.last_batch >= end);
        self.has_data()
            && !self.has_empty_start
            && (has_later_write || has_passed_end || self.writer_ids.iter().any(has_same_end))
    }

    /// Describes the history with its origin, and the number and times of its clients' writes.
    pub(crate) fn describe(&self) -> String {
        let until = format_time(self.time_ms);
        match &self.error {
            Some(error) => format!(
                "backup {}, until {until}, which cannot be read: {error}",
                self.id
            ),
            None => format!(
                "backup {} of {}, until {until}: {}",
                self.id,
                self.node,
                self.describe_descent()
            ),
        }
    }

    pub(crate) fn describe_descent(&self) -> String {
        let origin = match self.origin {
            _ if self.is_single => return "taken once by `menzil backup`".to_owned(),
            Origin::New => "began as a new server",
            Origin::Empty => "started empty beside other backups",
            Origin::Join => "joined a cluster",
            Origin::Restore => "restored",
            Origin::Promotion => "promoted",
            Origin::Copy => "copied or rolled back",
            Origin::Repair => "repaired",
            Origin::Reconfiguration => "continued with another key or cluster",
            Origin::NewStore => "continued in a new or emptied store",
            Origin::Unrecorded => "begun by release 0.3.0 without descent",
            Origin::Existing => "began with existing data",
        };
        let from = self
            .predecessor
            .as_ref()
            .map(|from| format!(" from {} as of {}", from.id, format_time(from.time_ms)));
        format!(
            "{origin}{}; {}",
            from.unwrap_or_default(),
            self.describe_writes()
        )
    }

    fn describe_writes(&self) -> String {
        // Each member of a cluster counts the writes to its own replicas.
        let most = self
            .own_writes()
            .max_by_key(|writes| writes.count)
            .unwrap_or_default();
        let is_uncertain = self.own_writes().any(|writes| {
            writes.is_uncertain || writes.unrecorded_ms > 0 || writes.count != most.count
        });
        let last_ms = self.own_writes().map(|writes| writes.last_ms).max();
        match most.count {
            0 if is_uncertain => "an unknown number of writes by clients".to_owned(),
            0 => "no writes by clients".to_owned(),
            count => format!(
                "{}{count} {} by clients from {} to {}",
                if is_uncertain { "at least " } else { "" },
                if count == 1 { "write" } else { "writes" },
                format_time(most.first_ms),
                format_time(last_ms.unwrap_or(0))
            ),
        }
    }

    /// Describes the counted writes that each of the other `choices` is known to lack.
    pub(super) fn describe_unique_writes(&self, choices: &[&Self]) -> Option<String> {
        let count = choices
            .iter()
            .filter(|other| other.id != self.id)
            .map(|other| self.count_beyond(other))
            .min()
            .filter(|count| *count > 0)?;
        let writes = if self.own_writes().any(|writes| writes.count >= count) {
            "its writes"
        } else {
            "the writes that it inherited from earlier backups"
        };
        Some(format!(
            "each other choice lacks at least {count} of {writes}"
        ))
    }

    /// The number of counted writes that `other` lacks, as a lower bound.
    fn count_beyond(&self, other: &Self) -> u64 {
        // These do not record whose writes they contain.
        if other.is_single || other.error.is_some() || other.origin == Origin::Unrecorded {
            return 0;
        }
        let lacking = |(id, writes): (&String, Writes)| {
            let shared = other.account(id).writes.unwrap_or_default();
            writes.count.saturating_sub(shared.count)
        };
        self.writes().map(lacking).max().unwrap_or(0)
    }

    /// Returns a warning if the history ends in the future.
    pub(crate) fn clock_warning(&self) -> Option<String> {
        (self.time_ms > system_ms() + CLOCK_JUMP_MS).then(|| {
            format!(
                "backup {} has the time {}, which is in the future: the clock of its server or of \
                 this machine is wrong",
                self.id,
                format_time(self.time_ms)
            )
        })
    }

    /// Returns what an operator should know if this history is the default among `all`.
    pub(crate) fn warnings(&self, all: &[Self]) -> Vec<String> {
        let mut warnings: Vec<_> = all.iter().filter_map(Self::clock_warning).collect();
        let mut by_time = Vec::new();
        for other in all.iter().filter(|other| other.id != self.id) {
            let has_unknown_descent = |(id, writes): (&String, Writes)| {
                writes.are_unrecorded() && !self.accounts.contains_key(id)
            };
            if other.error.is_some() {
                warnings.push(format!(
                    "backup {} is not used, and cannot be read to confirm that it was replaced",
                    other.id
                ));
            } else if !other.is_single && other.writes().any(has_unknown_descent) {
                by_time.push(&*other.id);
            }
        }
        if !by_time.is_empty() {
            warnings.push(format!(
                "backup {} is preferred to {} only because it is the newest: release 0.3.0 recorded \
                 no descent, so check that it has the data that you expect",
                self.id,
                by_time.join(", ")
            ));
        }
        warnings
    }
}
