//! One round of a standby: it updates the copy, and then moves to another history if necessary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::log;

use super::Standby;
use super::decision::{Decision, candidates, decide, describe_missing_writes, known_histories};
use super::mirrors::Slot;
use super::stored::{StoredState, cluster_states, summarize};
use super::view::View;
use crate::error::Error;
use crate::history::{Choice, Summary, choose, describe_conflict};
use crate::names::BaseName;
use crate::read_back::read_back;
use crate::replicas::plan;

/// The shortest time between two probes, unless `standby_poll_ms_max` is shorter.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The most requests of one probe that later rounds make up for.
const PROBE_COST_MAX: u64 = 3;
/// How often an idle standby stores the time from which its lag is counted.
const STORE_LAG_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    Routine,
    BeforePromotion,
    /// The operator has chosen the current copy for a promotion, so it must not be replaced.
    BeforePromotionOfCopy,
}

/// The state of the thread that runs the rounds.
pub(super) struct Follower<'a> {
    pub(super) standby: &'a Standby,
    pub(super) stored: StoredState,
    pub(super) view: View,
    pub(super) round: Round,
    /// When a mirror last advanced.
    pub(super) advanced_at: Instant,
    /// The base of each writer that was skipped because it is damaged.
    pub(super) damaged_bases: BTreeMap<String, BaseName>,
    pub(super) warnings: Vec<String>,
    /// All known histories, including those that have no base yet.
    pub(super) histories: Vec<Summary>,
    /// When the store was last probed or surveyed; `None` if a survey is needed.
    probed_at: Option<Instant>,
    /// The probes that are left out because the last one needed several requests.
    probes_to_skip: u64,
    /// Whether the store failed to provide the copy's data. Finding that out takes a download, so
    /// it is not repeated until a mirror has a new base.
    pub(super) is_only_copy: bool,
}

impl<'a> Follower<'a> {
    pub(super) fn new(standby: &'a Standby, stored: StoredState) -> Self {
        Self {
            standby,
            stored,
            view: View::default(),
            round: Round::Routine,
            advanced_at: Instant::now(),
            damaged_bases: BTreeMap::new(),
            warnings: Vec::new(),
            histories: Vec::new(),
            probed_at: None,
            probes_to_skip: 0,
            is_only_copy: false,
        }
    }

    pub(super) fn idle_time(&self) -> Duration {
        self.advanced_at.elapsed()
    }

    /// Runs a round. It fails if the copy may lack data of its history.
    pub(super) fn run_round(&mut self, round: Round) -> Result<(), Error> {
        let began_ms = system_ms();
        self.round = round;
        self.warnings.clear();
        // The copy advances even if the store refuses the objects of another history.
        let viewed = self.update_view();
        let updated = self.update_mirrors(Slot::Current);
        let is_surveyed = viewed?;

        let mut next = self.next_history()?;
        if next.is_some() && !is_surveyed {
            // A move is decided on the current state of every history.
            self.view.survey(&self.standby.archive)?;
            next = self.next_history()?;
        }
        match next {
            Some(next) if round != Round::BeforePromotionOfCopy => self.move_to(&next)?,
            Some(_) | None => updated?,
        }
        let is_due = self.stored.up_to_date_ms.is_none() || self.stored.lag() >= STORE_LAG_EVERY;
        if self.stored.obstacle.is_none() && is_due {
            // After a failure, a restart only overstates the lag.
            let _ = self.save(|stored| stored.up_to_date_ms = Some(began_ms));
        }
        Ok(())
    }

    /// Surveys or probes the store if that is due. Returns whether it was surveyed.
    fn update_view(&mut self) -> Result<bool, Error> {
        let archive = &self.standby.archive;
        let interval = PROBE_EVERY.min(self.standby.options.poll_max);
        let needs_survey = self.round != Round::Routine
            || self.probed_at.is_none()
            || self.stored.mirrors.is_empty();
        if !needs_survey && self.probed_at.is_some_and(|at| at.elapsed() < interval) {
            return Ok(false);
        }
        self.probed_at = None;
        if needs_survey {
            self.view.survey(archive)?;
        } else if self.probes_to_skip > 0 {
            self.probes_to_skip -= 1;
        } else {
            let reads = archive.completed_reads();
            self.view.probe(archive, &self.stored.mirrors)?;
            self.probes_to_skip = (archive.completed_reads() - reads).clamp(1, PROBE_COST_MAX) - 1;
        }
        self.probed_at = Some(Instant::now());
        Ok(needs_survey)
    }

    /// Records whether the copy is of the right history, and returns the one to move to, if any.
    fn next_history(&mut self) -> Result<Option<Summary>, Error> {
        let histories = known_histories(&self.view, &self.stored);
        let named = self.named_history();
        let candidates = candidates(&histories, named.as_deref());
        let unfinished = Summary::of_unfinished(&self.view.writers);
        self.histories = [&*histories, &*unfinished].concat();

        let obstacle = match decide(&candidates, &self.stored.source, named.as_deref()) {
            Decision::Follow(own) if own.id == self.stored.source => {
                self.warn_of_others(own, &histories);
                match describe_missing_writes(own, &histories, &unfinished, named.as_deref()) {
                    Some(obstacle) => obstacle,
                    None => return self.keep_copy().map(|()| None),
                }
            }
            Decision::Follow(next)
                if self.is_only_copy && !next.contains(&summarize(&self.stored.mirrors)) =>
            {
                Self::only_copy_obstacle(&next.id)
            }
            Decision::Follow(next) => {
                self.set_obstacle(format!(
                    "the standby is moving to backup {}, and can be promoted once it has a \
                     complete copy of that",
                    next.id
                ))?;
                return Ok(Some(next.clone()));
            }
            Decision::Conflict(rivals) => describe_conflict(&rivals, &|id| self.command_for(id)),
            Decision::Nothing => format!(
                "{} has no complete continuous backup{}: check backup_url on the server",
                self.standby.archive,
                named.map_or_default(|id| format!(" {id:?}"))
            ),
        };
        if self.stored.mirrors.is_empty() {
            return Err(Error::Other(obstacle));
        }
        self.set_obstacle(obstacle).map(|()| None)
    }

    /// Returns the ID of the history that `standby_from` names, directly or by one of its writers.
    fn named_history(&self) -> Option<String> {
        let from = self.standby.options.from.as_deref()?;
        let id = match self.view.writer(from) {
            _ if self.stored.is_copy_of(from) => &self.stored.source,
            Some(writer) => writer.source_id(),
            None => from,
        };
        Some(id.to_owned())
    }

    fn command_for(&self, id: &str) -> String {
        let promote = format!("`menzil ctl promote --from {id}`");
        if id == self.stored.source {
            return promote;
        }
        format!("restart the standby with `--set standby_from={id}`, and later run {promote}")
    }

    fn only_copy_obstacle(next: &str) -> String {
        format!(
            "the standby does not move to backup {next}, because its copy has writes that the \
             store cannot restore. To use that backup, start a standby in an empty directory with \
             `--set standby_from={next}`"
        )
    }

    fn warn_of_others(&mut self, own: &Summary, histories: &[Summary]) {
        let continuous = candidates(histories, None);
        if self.standby.options.from.is_none() {
            self.warnings.extend(own.warnings(&continuous));
            return;
        }
        let rivals = match choose(&continuous) {
            Choice::Nothing => Vec::new(),
            Choice::One(default) => vec![default],
            Choice::Conflict(rivals) => rivals,
        };
        for rival in rivals {
            if rival.id != own.id && !own.contains(rival) {
                self.warnings.push(format!(
                    "backup {} has other writes, which the standby lacks because standby_from is set",
                    rival.id
                ));
            }
        }
    }

    /// Downloads `next` beside the copy, and then replaces the copy.
    fn move_to(&mut self, next: &Summary) -> Result<(), Error> {
        if let Some(error) = &next.error {
            return Err(error.clone());
        }
        if self.stored.incoming_source != next.id {
            log::info(
                "the standby has chosen a backup",
                &[("source", &next.describe())],
            );
            self.save(|stored| {
                stored.incoming_source.clone_from(&next.id);
                stored.incoming.clear();
            })?;
            self.delete_unused_files()?;
        }
        self.warnings.clear();
        let updated = self.update_mirrors(Slot::Incoming);
        // A standby without a copy also takes the part before any damage.
        if !self.stored.mirrors.is_empty() || self.stored.incoming.is_empty() {
            updated.clone()?;
            self.check_incoming()?;
            if !self.can_discard_copy()? {
                self.is_only_copy = true;
                return self.set_obstacle(Self::only_copy_obstacle(&next.id));
            }
        }
        let is_encrypted = self.standby.archive.envelope.is_encrypted();
        self.save(|stored| {
            stored.source.clone_from(&next.id);
            stored.is_encrypted = is_encrypted;
            stored.mirrors = std::mem::take(&mut stored.incoming);
        })?;
        self.is_only_copy = false;
        self.next_history()?;
        updated
    }

    fn check_incoming(&self) -> Result<(), Error> {
        let missing = plan(&cluster_states(&self.stored.incoming), None).missing_vhosts;
        let problem = if self.stored.incoming.is_empty() {
            "has no complete base yet".to_owned()
        } else if missing.is_empty() {
            return Ok(());
        } else {
            format!("lacks the virtual hosts {missing:?}")
        };
        let id = &self.stored.incoming_source;
        Err(Error::Unreadable(format!("backup {id} {problem}")))
    }

    /// Whether the copy's writes are in the incoming copy, or can be restored from the store.
    fn can_discard_copy(&self) -> Result<bool, Error> {
        if summarize(&self.stored.incoming).contains(&summarize(&self.stored.mirrors)) {
            return Ok(true);
        }
        for mirror in self.stored.mirrors.values() {
            match read_back(&self.standby.archive, &mirror.id, &self.standby.progress) {
                Ok(state) if state.mark.last_batch >= mirror.state.mark.last_batch => {}
                Ok(_) | Err(Error::Damaged { .. } | Error::Unreadable(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Records that the copy is of the right history, and deletes the files of any other.
    fn keep_copy(&mut self) -> Result<(), Error> {
        if !self.stored.incoming_source.is_empty() {
            // The ID stays until the files are deleted, so that a crash cannot leave them behind.
            self.save(|stored| stored.incoming.clear())?;
            self.delete_unused_files()?;
        } else if self.stored.obstacle.is_none() {
            return Ok(());
        }
        self.save(|stored| {
            stored.incoming_source.clear();
            stored.obstacle = None;
        })
    }

    fn set_obstacle(&mut self, obstacle: String) -> Result<(), Error> {
        let obstacle = Some(obstacle);
        if self.stored.obstacle == obstacle {
            return Ok(());
        }
        // The obstacle prevents a promotion even if the file cannot be written.
        self.stored.obstacle.clone_from(&obstacle);
        self.standby.shared.lock().stored.obstacle = obstacle;
        self.save(|_| ())
    }

    fn delete_unused_files(&self) -> Result<(), Error> {
        let target = &self.standby.target;
        let in_use: Vec<_> = self
            .stored
            .mirrors
            .values()
            .map(|mirror| mirror.directory(&target.download_dir))
            .collect();
        self.standby
            .progress
            .modify_files(|| target.clear_downloads(&in_use))
    }

    /// Changes the stored state, first in the file and then in memory.
    pub(super) fn save(&mut self, change: impl FnOnce(&mut StoredState)) -> Result<(), Error> {
        let mut next = self.stored.clone();
        change(&mut next);
        self.standby.progress.modify_files(|| {
            next.write(&self.standby.target)?;
            self.stored.clone_from(&next);
            self.standby.shared.lock().stored = next;
            Ok(())
        })
    }
}
