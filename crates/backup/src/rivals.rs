//! Compares a running server's history with the other histories in its store.
//!
//! Each survey lists the store's writers. If there are other histories, it also looks for new
//! objects of the own cluster's members and of a limited number of other writers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::log;
use parking_lot::Mutex;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::State;
use crate::history::{Choice, Origin, Start, Summary, choose};
use crate::survey::{Writer, read_available_writers};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// The shortest time between two surveys, however many checks are requested.
const SURVEY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// Each survey reads this many of the newest other writers, and as many older ones in turn.
const WRITERS_PER_SURVEY: usize = 4;

/// Another history, because of which a restore does not take this server's backup by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rival {
    pub relation: Relation,
    /// The ID of the other backup, or of its cluster.
    pub id: String,
    pub description: String,
    /// Whether a restore takes the other backup, which therefore cannot be removed.
    pub is_default: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The other history has everything that this one has, and is the default.
    Replaced,
    /// The two have a common ancestor, and clients have written to both.
    Diverged,
    /// The store also has the backups of this cluster from before most members were rolled back.
    RolledBack,
    /// This server started empty beside the other history.
    StartedEmpty,
    /// The other history belongs to another server, or cannot be read.
    Unrelated,
}

/// The state that the uploader, the survey's thread and the status share.
#[derive(Default)]
pub struct Histories(Mutex<Shared>);

#[derive(Default)]
struct Shared {
    start: Start,
    /// This server's writer ID and latest state.
    own: Option<(String, State)>,
    rival: Option<Rival>,
    is_surveyed: bool,
    /// Why the last survey could not read another writer.
    error: Option<Error>,
    replaced: Vec<Summary>,
    /// When the last survey began that had no error and found no rival.
    unrivalled_ms: Option<u64>,
    requested_survey: u64,
    answered_survey: u64,
}

impl Histories {
    pub fn set_start(&self, start: Start) {
        self.0.lock().start = start;
    }

    pub(crate) fn start(&self) -> Start {
        self.0.lock().start.clone()
    }

    pub(crate) fn set_own(&self, id: &str, state: State) {
        self.0.lock().own = Some((id.to_owned(), state));
    }

    pub(crate) fn unrivalled_ms(&self) -> Option<u64> {
        self.0.lock().unrivalled_ms
    }

    /// Whether a survey has succeeded. Until then, there may be an unknown rival.
    pub fn is_surveyed(&self) -> bool {
        self.0.lock().is_surveyed
    }

    pub fn rival(&self) -> Option<Rival> {
        self.0.lock().rival.clone()
    }

    /// Why another backup could not be compared with this server's.
    pub fn error(&self) -> Option<Error> {
        self.0.lock().error.clone()
    }

    fn set_error(&self, error: Option<&Error>) {
        let previous = std::mem::replace(&mut self.0.lock().error, error.cloned());
        if let (None, Some(error)) = (previous, error) {
            log::warn(
                "cannot read another backup in the store: a restore may need --from",
                &[("why", &error.to_string())],
            );
        }
    }

    /// Returns the IDs of the histories that this server's has replaced, and that ended more than
    /// `retention_seconds` ago, oldest first.
    pub fn removable(&self, retention_seconds: u64) -> Vec<String> {
        let cutoff_ms = system_ms().saturating_sub(retention_seconds.saturating_mul(1000));
        let shared = self.0.lock();
        let mut expired: Vec<_> = shared
            .replaced
            .iter()
            .filter(|history| history.time_ms < cutoff_ms)
            .collect();
        expired.sort_by_key(|history| (history.depth, history.time_ms));
        expired.iter().map(|history| history.id.clone()).collect()
    }

    /// Requests a survey. The returned function tells whether one has begun and succeeded since.
    pub(crate) fn request_survey(&self) -> impl Fn() -> bool {
        let mut shared = self.0.lock();
        shared.requested_survey += 1;
        let survey = shared.requested_survey;
        move || self.0.lock().answered_survey >= survey
    }
}

pub(crate) struct Rivals {
    archive: Archive,
    interval: Duration,
    /// The other writers as they were last read.
    writers: BTreeMap<String, Writer>,
    /// The index of the next older writer to read.
    turn: usize,
}

impl Rivals {
    /// Starts the thread, which ends when `histories` is dropped. A shutdown does not wait for it.
    pub(crate) fn start(archive: &Archive, histories: &Arc<Histories>, interval: Duration) {
        let rivals = Self {
            archive: archive
                .with_patience(SURVEY_PAUSE_MIN)
                .with_separate_retries(),
            interval,
            writers: BTreeMap::new(),
            turn: 0,
        };
        let histories = Arc::downgrade(histories);
        let thread = thread::Builder::new().name("backup-survey".to_owned());
        if let Err(error) = thread.spawn(move || rivals.run(&histories)) {
            log::warn(
                "cannot watch the other backups in the store",
                &[("why", &error.to_string())],
            );
        }
    }

    fn run(mut self, histories: &Weak<Histories>) {
        let mut surveyed_at = None::<Instant>;
        let mut attempted_survey = 0;
        let mut compared_batch = 0;
        while let Some(histories) = histories.upgrade() {
            thread::sleep(POLL_EVERY);
            let shared = histories.0.lock();
            let request = shared.requested_survey;
            let pause = if request > attempted_survey {
                SURVEY_PAUSE_MIN
            } else {
                self.interval
            };
            let is_due = surveyed_at.is_none_or(|at| at.elapsed() >= pause);
            // This server's own writes can change a result without any news from the store.
            let may_change =
                |state: &State| shared.rival.is_some() && state.mark.last_batch != compared_batch;
            let Some((id, state)) = shared
                .own
                .as_ref()
                .filter(|(_, state)| is_due || may_change(state))
                .cloned()
            else {
                continue;
            };
            drop(shared);

            let began_ms = system_ms();
            if is_due {
                surveyed_at = Some(Instant::now());
                attempted_survey = request;
                let outcome = self.survey(&id, &state);
                histories.set_error(outcome.as_ref().map_or_else(Some, Option::as_ref));
                // A restore of this server's backup would fail too, so no check is answered.
                if outcome.is_err() {
                    continue;
                }
            }
            compared_batch = state.mark.last_batch;
            let (own, all) = self.summarize(&id, &state);
            Self::report(&histories, &own, &all);
            if is_due {
                let mut shared = histories.0.lock();
                shared.answered_survey = request;
                shared.is_surveyed = true;
                if shared.rival.is_none() && shared.error.is_none() {
                    shared.unrivalled_ms = Some(began_ms);
                }
            }
        }
    }

    /// Updates the other writers, and returns the error of one that cannot be read. Such a writer
    /// keeps its last state, and does not hide the others.
    fn survey(&mut self, own_id: &str, own: &State) -> Result<Option<Error>, Error> {
        let mut ids = self.archive.list_writer_ids()?;
        ids.retain(|id| id != own_id);
        self.writers.retain(|id, _| ids.contains(id));
        ids.retain(|id| !self.writers.contains_key(id));
        let (new_writers, mut failure) = read_available_writers(&self.archive, &ids)?;

        let (members, mut others): (Vec<_>, Vec<_>) = self
            .writers
            .values_mut()
            .partition(|writer| is_fellow_member(writer, own));
        if !others.is_empty() || !new_writers.is_empty() {
            others.sort_by_key(|writer| std::cmp::Reverse(writer.time_ms.max(writer.written_ms)));
            if let Some(older) = others.get_mut(WRITERS_PER_SURVEY..)
                && !older.is_empty()
            {
                self.turn = (self.turn + WRITERS_PER_SURVEY) % older.len();
                older.rotate_left(self.turn);
            }
            for writer in others
                .into_iter()
                .take(2 * WRITERS_PER_SURVEY)
                .chain(members)
            {
                failure = writer.refresh(&self.archive).err().or(failure);
            }
        }
        self.writers.extend(
            new_writers
                .into_iter()
                .map(|writer| (writer.id.clone(), writer)),
        );
        // A cluster's restore needs every writer, because any of them could be a member.
        match failure {
            Some(error) if own.cluster.is_some() && !error.is_temporary() => Err(error),
            failure => Ok(failure.or_else(|| {
                let mut errors = self
                    .writers
                    .values()
                    .filter_map(|writer| writer.state.as_ref().err());
                errors.find(|error| error.is_download_denied()).cloned()
            })),
        }
    }

    /// Returns this server's history, and all histories.
    fn summarize(&self, id: &str, state: &State) -> (Summary, Vec<Summary>) {
        let (members, others): (Vec<_>, Vec<_>) = self
            .writers
            .values()
            .partition(|writer| is_fellow_member(writer, state));
        let members = members
            .into_iter()
            .filter_map(|writer| Some((&*writer.id, writer.state.as_ref().ok()?)));
        let own = Summary::of_states(members.chain([(id, state)]));
        let mut all = Summary::of_writers(others);
        // Single backups are usually taken of this server.
        all.retain(|other| !other.is_single || own.has_empty_start);
        all.push(own.clone());
        (own, all)
    }

    fn report(histories: &Histories, own: &Summary, all: &[Summary]) {
        histories.0.lock().replaced = crate::removal::replaced_by(&own.id, all);
        let rival = find_rival(own, all);
        let previous = std::mem::replace(&mut histories.0.lock().rival, rival.clone());
        if let Some(rival) = rival
            && previous.is_none_or(|known| known.id != rival.id || known.relation != rival.relation)
        {
            log::warn(rival.relation.describe(), &[("other", &rival.description)]);
        }
    }
}

impl Relation {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Replaced => "this server was replaced: a restore takes another server's backup",
            Self::Diverged => {
                "clients have written both to this server and to one that it replaced or that \
                 replaced it: a restore needs --from"
            }
            Self::RolledBack => {
                "most members were rolled back to older copies of their data: a restore needs \
                 --from until the cluster has a new backup_url"
            }
            Self::StartedEmpty => {
                "this server started empty, but backup_url has other backups: see `menzil restore --list`"
            }
            Self::Unrelated => {
                "backup_url also has an unrelated backup: a restore of this server needs --from"
            }
        }
    }
}

fn is_fellow_member(writer: &Writer, own: &State) -> bool {
    own.cluster
        .as_ref()
        .is_some_and(|cluster| cluster.id == writer.source_id())
}

fn find_rival(own: &Summary, all: &[Summary]) -> Option<Rival> {
    if own.is_rolled_back {
        return Some(Rival {
            relation: Relation::RolledBack,
            id: own.id.clone(),
            description: "the members' backups from before the rollback".to_owned(),
            is_default: false,
        });
    }
    let mut candidates = match choose(all) {
        Choice::Nothing => return None,
        Choice::One(history) => vec![history],
        Choice::Conflict(histories) => histories,
    };
    let is_default = candidates.len() == 1;
    let is_candidate = candidates.iter().any(|history| history.id == own.id);
    candidates.retain(|history| history.id != own.id);
    // The backup of a copy's original is related even if it has another key.
    let is_related = |other: &Summary| {
        own.is_related_to(other) || (own.origin == Origin::Copy && own.descends_from(&other.id))
    };
    let other = candidates
        .into_iter()
        .max_by_key(|history| is_related(history))?;
    let relation = match (is_related(other), is_candidate) {
        (true, true) => Relation::Diverged,
        (true, false) => Relation::Replaced,
        (false, _) if !other.has_data() => return None,
        (false, _) if own.origin == Origin::Empty => Relation::StartedEmpty,
        (false, _) => Relation::Unrelated,
    };
    Some(Rival {
        relation,
        id: other.id.clone(),
        description: other.describe(),
        is_default,
    })
}
