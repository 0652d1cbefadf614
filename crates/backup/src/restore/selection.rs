//! Selects the backup that a restore uses, and records that choice in the restored directory.

use menzil_base::clock::system_ms;
use menzil_journal::backup::Until;

use crate::assembly::StagedRestore;
use crate::continuation::admit_successors;
use crate::error::Error;
use crate::history::{Choice, Descent, Origin, Summary, choose, describe_conflict};
use crate::mirror::Mirror;
use crate::restore::Restore;
use crate::survey::{Writer, read_available_writers, read_writers, restore_point_ms};

/// The maximum number of unused backups that are mentioned to the user.
const UNUSED_BACKUPS_REPORTED_MAX: usize = 3;

/// The writers of one server, or of one cluster.
pub struct Selection {
    /// The writers, newest first.
    pub(crate) writers: Vec<Writer>,
    /// The index in `writers` of the member that the user has named.
    pub(crate) named_index: Option<usize>,
    /// All writers in the store that have a log, but no base yet.
    pub(crate) unfinished: Vec<Writer>,
    /// The histories that the user's options have decided against.
    given_up: Vec<Summary>,
    /// The end of the last replaced backup that the descent does not record, or 0.
    unrivalled_ms: u64,
}

impl Selection {
    pub(crate) fn named_or_newest(&self) -> Result<&Writer, Error> {
        self.writers
            .get(self.named_index.unwrap_or(0))
            .ok_or(Error::PointNotCovered)
    }

    /// Whether the backup was taken of a cluster.
    pub fn is_cluster(&self) -> bool {
        let is_member = |writer: &Writer| writer.state.as_ref().is_ok_and(|state| state.is_member);
        self.writers.iter().any(is_member)
    }
}

impl Restore<'_> {
    /// Reads all writers. A single server's backup that is named does not need the others, whereas
    /// any writer could be the default, or a member of a cluster.
    fn read_candidates(&self, from: Option<&str>) -> Result<Vec<Writer>, Error> {
        let ids = self.archive.list_writer_ids()?;
        let Some(id) = from else {
            return read_writers(self.archive, &ids);
        };
        let (writers, failure) = read_available_writers(self.archive, &ids)?;
        if let Some(error) = failure {
            let is_sufficient = |writer: &Writer| {
                writer.id == id && writer.state.as_ref().is_ok_and(|state| !state.is_member)
            };
            if !writers.iter().any(is_sufficient) {
                return Err(error);
            }
            (self.on_message)(super::RestoreMessage::Warning(format!(
                "another backup cannot be read, and may have later writes: {error}"
            )));
        }
        Ok(writers)
    }

    /// Selects the backup of the writer or cluster with the ID `from`, or else the default. Returns
    /// `None` if the store has no complete backup. `command` is the user's command line, to which
    /// a refusal adds the option for each choice.
    pub fn select(&self, from: Option<&str>, command: &str) -> Result<Option<Selection>, Error> {
        let mut writers = self.read_candidates(from)?;
        admit_successors(self.archive, &mut writers)?;
        for writer in &mut writers {
            writer.identify_member(self.archive)?;
        }
        let (mut writers, unfinished): (Vec<_>, Vec<_>) =
            writers.into_iter().partition(Writer::has_uploaded_base);
        if self.allows_partial || self.until != Until::End {
            self.use_earlier_states(&mut writers, from)?;
        }
        let all = Summary::of_writers(&writers);
        let head = match from {
            Some(id) => Some(self.find_named(&all, &writers, id)?),
            None => self.find_default(&all, command)?,
        };
        let mut given_up = self.check_unfinished(&unfinished, head, from.is_some())?;
        let Some(head) = head else {
            return Ok(None);
        };
        if let Some(error) = &head.error {
            let partial = if error.is_object_inaccessible() && !self.allows_partial {
                ". If the object cannot be made readable, --partial tries the objects before it"
            } else {
                ""
            };
            return Err(Error::Unreadable(format!(
                "{}: cannot use {}. `--list` shows all backups, and `--from ID` selects one{partial}",
                self.archive,
                head.describe()
            )));
        }
        self.report_others(head, &all, from.is_some());

        let chosen = self.follow_descent(head, &all, &writers);
        // A command that names a backup cannot take the option a second time.
        let command = if from.is_some() { "" } else { command };
        let is_named = from.is_some() && chosen.id == head.id;
        self.check_clocks(chosen, &all, &writers, is_named, command)?;
        if from.is_some() {
            given_up.extend_from_slice(&all);
        } else if self.until != Until::End || self.allows_partial {
            given_up.push(head.clone());
        }
        writers.retain(|writer| writer.source_id() == chosen.id);
        let named_index = writers.iter().position(|writer| Some(&*writer.id) == from);
        if chosen.is_rolled_back && named_index.is_none() {
            return Err(Error::Ambiguous(
                chosen.describe_rollback(&writers, command),
            ));
        }
        Ok(Some(Selection {
            unrivalled_ms: last_unrecorded_end_ms(head, &all, &unfinished),
            writers,
            named_index,
            unfinished,
            given_up,
        }))
    }

    /// Writes the history of a directory that was restored from `mirrors`.
    pub(crate) fn record_descent(
        &self,
        selection: &Selection,
        mirrors: &[Mirror],
        staged: &StagedRestore<'_>,
    ) -> Result<(), Error> {
        let mut states: Vec<_> = mirrors
            .iter()
            .map(|mirror| (&*mirror.id, &mirror.state))
            .collect();
        // The other members of a cluster have no replica that is more recent than the mirrors'.
        let unused = selection
            .writers
            .iter()
            .filter(|writer| mirrors.iter().all(|mirror| mirror.id != writer.id));
        states.extend(unused.filter_map(|writer| Some((&*writer.id, writer.state.as_ref().ok()?))));
        let mut descent = Descent::new(Origin::Restore, &Summary::of_states(states));
        let is_one_member = selection.named_index.is_some() && selection.writers.len() > 1;
        if self.until != Until::End || self.allows_partial || is_one_member {
            descent = descent.cut(staged.outcome.time_ms);
        }
        let mut history = descent.give_up(&selection.given_up).into_file(self.archive);
        history.unrivalled_ms = selection.unrivalled_ms;
        history.store(&staged.directory)
    }

    /// Looks for a readable part of each unreadable writer that is named or was not replaced.
    fn use_earlier_states(&self, writers: &mut [Writer], from: Option<&str>) -> Result<(), Error> {
        let all = Summary::of_writers(&*writers);
        for history in all.iter().filter(|history| history.error.is_some()) {
            if (from == Some(&history.id) || !all.iter().any(|other| other.outranks(history)))
                && let Some(writer) = writers.iter_mut().find(|writer| writer.id == history.id)
            {
                writer.use_earlier_state(self.archive)?;
            }
        }
        Ok(())
    }

    fn find_named<'h>(
        &self,
        all: &'h [Summary],
        writers: &[Writer],
        id: &str,
    ) -> Result<&'h Summary, Error> {
        let source = writers
            .iter()
            .find(|writer| writer.id == id)
            .map_or(id, Writer::source_id);
        all.iter()
            .find(|history| history.id == source)
            .ok_or_else(|| {
                Error::Other(format!(
                    "{} has no complete backup {id:?}: see `menzil restore {0} --list`",
                    self.archive
                ))
            })
    }

    fn find_default<'h>(
        &self,
        all: &'h [Summary],
        command: &str,
    ) -> Result<Option<&'h Summary>, Error> {
        match choose(all) {
            Choice::Nothing => Ok(None),
            Choice::One(history) => Ok(Some(history)),
            Choice::Conflict(histories) => Err(Error::Ambiguous(format!(
                "{}: {}",
                self.archive,
                describe_conflict(&histories, &|id| format!("{command} --from {id}"))
            ))),
        }
    }

    /// Reports the writers that have no base. Fails if one of them has clients' writes that `head`
    /// should have, unless the user has accepted their loss; those writers are then returned.
    fn check_unfinished(
        &self,
        unfinished: &[Writer],
        head: Option<&Summary>,
        is_named: bool,
    ) -> Result<Vec<Summary>, Error> {
        let mut given_up = Vec::new();
        for writer in unfinished {
            let id = &*writer.id;
            let history = Summary::of_states(writer.unfinished.iter().map(|state| (id, state)));
            let problem = format!(
                "backup {id} cannot be restored: {id}/base/ has no manifest, because its first \
                 upload was not finished or the object is missing"
            );
            match head {
                Some(head) if head.outranks(&history) => continue,
                Some(head) if history.competes_with(head) => {
                    let is_after_head = self.until == Until::End
                        || restore_point_ms(self.until) > Some(head.time_ms.next_multiple_of(1000));
                    if !is_named && !self.allows_partial && is_after_head {
                        return Err(Error::Incomplete(format!(
                            "{problem}. It has writes that backup {} lacks ({}). Use --partial to \
                             restore without these writes",
                            head.id,
                            history.describe_descent()
                        )));
                    }
                    given_up.push(history);
                }
                None if history.has_data() => {
                    return Err(Error::Unfinished {
                        id: id.to_owned(),
                        descent: history.describe_descent(),
                    });
                }
                Some(_) | None => {}
            }
            self.warn(problem);
        }
        Ok(given_up)
    }

    fn report_others(&self, head: &Summary, all: &[Summary], is_named: bool) {
        let mut others: Vec<_> = all.iter().filter(|other| other.id != head.id).collect();
        others.sort_by_key(|other| std::cmp::Reverse((other.depth, other.time_ms)));
        if is_named {
            others.retain(|other| !other.is_single && !head.outranks(other));
        }
        for other in others.iter().take(UNUSED_BACKUPS_REPORTED_MAX) {
            self.inform(format!("not using {}", other.describe()));
        }
        let warnings = if is_named {
            Vec::from_iter(head.clock_warning())
        } else {
            head.warnings(all)
        };
        for warning in warnings {
            self.warn(warning);
        }
    }

    /// Returns the ancestor of `head` that has the restore point, if that is before `head` began.
    fn follow_descent<'h>(
        &self,
        head: &'h Summary,
        all: &'h [Summary],
        writers: &[Writer],
    ) -> &'h Summary {
        let Some(time_ms) = restore_point_ms(self.until) else {
            return head;
        };
        let has_begun = |history: &Summary| {
            let mut own = writers
                .iter()
                .filter(|writer| writer.source_id() == history.id);
            let fork = history.predecessor.as_ref();
            let is_after_fork = fork.is_some_and(|fork| fork.time_ms < time_ms);
            own.any(|writer| {
                (is_after_fork && writer.continuation().is_some())
                    || writer.bases.iter().any(|base| base.time_ms < time_ms)
            })
        };
        let mut history = head;
        while !has_begun(history)
            && let Some((fork, earlier)) = history.find_predecessor(all)
        {
            if time_ms > fork.time_ms.next_multiple_of(1000) {
                self.inform(format!(
                    "backup {} has no base before that time; `--from {}` selects its predecessor",
                    history.id, earlier.id
                ));
                break;
            }
            if earlier.time_ms < time_ms.min(fork.time_ms)
                && history.has_writes_missing_from(earlier)
            {
                self.inform(format!(
                    "backup {0} lacks its last writes, so its successor is tried; `--from {0}` \
                     restores without them",
                    earlier.id
                ));
                break;
            }
            self.inform(format!(
                "that time is before backup {} began, so its predecessor is used",
                history.id
            ));
            history = earlier;
        }
        history
    }
}

/// Returns the end of the last backup that lost to `head` without being its ancestor, or 0. A time
/// in the future is left out, because it would also cover writes after the restore.
fn last_unrecorded_end_ms(head: &Summary, all: &[Summary], unfinished: &[Writer]) -> u64 {
    let unfinished = Summary::of_unfinished(unfinished);
    all.iter()
        .chain(unfinished.iter().filter(|other| head.outranks(other)))
        .filter(|other| other.error.is_none() && !head.succeeds(other))
        .map(|other| other.time_ms)
        .filter(|time_ms| *time_ms <= system_ms())
        .max()
        .unwrap_or(0)
}
